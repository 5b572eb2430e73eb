# The commands of this project. Each does its own set-up on Debian. `make help` prints the comments that begin with ##.
SHELL := /bin/bash
.DELETE_ON_ERROR:
.PHONY: help setup setup-test up down build test check fix deny sim soak test-power test-compose test-image test-upgrade \
  test-kubernetes test-helm test-connections test-snapshot test-large bench cost profile scale release package test-package

# Builds the target/debug/plinth that the tests run. Selecting the workspace and a test gives the dependencies
# the same features as in `make test`, so nothing is compiled twice.
BUILD := cargo build --profile test --workspace --test executable
PYTHON := env PYTHONPATH=tests:tests/etcd PYTHONDONTWRITEBYTECODE=1 python3 -u

help:
	@awk -F ':.*## ' '/^## / { print substr($$0, 4) } /^[a-z-]+:.*## / { printf "  %-16s %s\n", $$1, $$2 }' Makefile

## Run

up: setup ## build, and start three nodes in data/
	cargo build --package plinth
	target/debug/plinth up --nodes 3 --data-dir data --detach

down: ## stop them
	target/debug/plinth down --data-dir data

## Develop

setup: ## install the build's dependencies, including a compiled RocksDB
	@tools/setup

setup-test:
	@tools/setup test

build: setup-test
	cargo build --profile test --workspace --all-targets

# Many tests wait for timers, so more of them run than there are processors.
test: build ## run the tests; CRATE=log for one crate
	cargo nextest run --workspace --no-fail-fast --test-threads $$(($$(nproc) + 2)) \
	  $(if $(CRATE),--filterset 'package(plinth-$(CRATE))')
	$(if $(CRATE),,cargo test --quiet --workspace --doc)

# What `cargo clippy` sets. With the same values, `cargo doc` does not check the workspace's crates a second time.
# `--examples` gives it the same features, by including the dependencies of tests.
AS_CLIPPY = RUSTC_WORKSPACE_WRAPPER="$$(rustc --print sysroot)/bin/clippy-driver" \
  CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__
check: setup-test ## check formatting, lints, types, docs, the chart and house rules
	cargo fmt --all --check
	.venv/bin/ruff check --quiet
	.venv/bin/ruff format --quiet --check
	.venv/bin/mypy
	tools/promtool check rules monitoring/alerts.yml
	tools/promtool test rules monitoring/alerts.test.yml
	cargo clippy --workspace --all-targets -- -D warnings
	$(AS_CLIPPY) RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --quiet --lib --examples
	$(BUILD) --bin xtask
	target/debug/xtask deps
	target/debug/xtask openapi --check
	target/debug/xtask docs --check
	target/debug/xtask tidy
	tools/conda-programs helm
	PYTHONPATH=tests .venv/bin/python -B -m deployment.lint target/debug/plinth

fix: setup-test ## format, and apply the lints' suggestions
	cargo fmt --all
	.venv/bin/ruff check --quiet --fix
	.venv/bin/ruff format --quiet
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Not part of `check`, because cargo-deny takes long to build. Its advisories need a network that CI may lack.
DENY := target/tools/bin/cargo-deny
deny: setup $(DENY) ## check the dependencies' licences and sources
	$(DENY) --workspace --locked check licenses bans sources

$(DENY):
	cargo install --quiet --locked --root target/tools cargo-deny

## Longer tests (options are in CONTRIBUTING.md)

# The results are recorded in RECORD, by default below target/debug/simulation, in one file for each build.
SEEDS ?= 1000
sim: setup ## simulate clusters under faults
	$(BUILD) --bin xtask
	target/debug/xtask sim --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST)) $(if $(VARIANT),--variant $(VARIANT)) $(if $(RECORD),--record $(RECORD))

SECONDS ?= 600
soak: build ## kill, freeze and wipe real processes
	PLINTH_SOAK_SECONDS=$(SECONDS) $(if $(SEED),PLINTH_SOAK_SEED=$(SEED)) cargo nextest run --workspace --no-capture \
	  --profile soak --filterset 'package(plinth-test-processes) and test(nothing_acknowledged_is_lost_whatever_is_killed)'

# POWER receives the disk, the record of its writes, and the disk and logs of each round that fails.
POWER ?= target/power
ROUNDS ?= 20
FILESYSTEM ?= ext4
test-power: setup ## cut the power below a real file system
	@tools/setup power
	$(BUILD)
	@$(PYTHON) -m unittest --quiet power.test_rules
	@for filesystem in $(FILESYSTEM); do \
	  $(PYTHON) -m power target/debug/plinth $(POWER) --rounds $(ROUNDS) \
	    --filesystem $$filesystem $(if $(SEED),--seed $(SEED)) $(if $(LIMIT),--limit $(LIMIT)) \
	    $(if $(REBUILD_MB),--only rebuild --filler-mb $(REBUILD_MB)) || exit; \
	done

test-compose: build ## partition the containers of compose.yaml
	@tools/setup-compose
	RUST_LIB_BACKTRACE=0 cargo nextest run --workspace --run-ignored only --no-capture \
	  --filterset 'package(plinth-test-compose)'

test-image: ## build the image from a fresh clone, and run the tour
	@tools/test-image

PREVIOUS ?= fbb1c8ad
test-upgrade: setup ## upgrade the previous release under load, and roll it back
	$(BUILD)
	@previous=$$(tools/previous-release $(PREVIOUS)) && tools/isolate $(PYTHON) -m upgrade "$$previous" target/debug/plinth

test-kubernetes: GIGABYTES ?= 3
test-kubernetes: TRIALS ?= controllers move kubeadm
test-kubernetes: setup-test ## run a Kubernetes control plane
	$(BUILD)
	tools/isolate $(PYTHON) -m kube target/debug/plinth \
	  $(or $(KUBE_BIN),$(error set KUBE_BIN)) $(TRIALS) --gigabytes $(GIGABYTES) $(if $(QUIET_MINUTES),--minutes $(QUIET_MINUTES))

test-helm: setup-test ## restart, empty, scale and restore the Helm chart on a real kubelet
	$(if $(EXECUTABLE),,$(BUILD))
	tools/test-helm $(or $(EXECUTABLE),target/debug/plinth) $(TRIALS)

CONNECTIONS ?= 10000
TTL ?= 60
test-connections: setup ## restart a gateway with many watches and leases
	$(BUILD)
	tools/isolate $(PYTHON) -m connections target/debug/plinth --connections $(CONNECTIONS) --ttl $(TTL)

test-snapshot: GIGABYTES ?= 5
test-snapshot: setup-test ## save a large snapshot beside writers, and restore it in etcd
	$(BUILD)
	tools/isolate $(PYTHON) -m large_snapshot target/debug/plinth --gigabytes $(GIGABYTES) $(if $(VALUE_BYTES),--value-bytes $(VALUE_BYTES))

KEYS ?= 20000000
MEMORY_MIB ?= 1024
test-large: setup ## load more data than fits in memory
	BENCH_PARTS=large tools/bench/run --large-keys $(KEYS) --memory-mib $(MEMORY_MIB) $(if $(PHASES),--phases $(PHASES))

## Measure (docs/performance.md)

bench: setup ## compare with etcd
	tools/bench/run

cost: setup ## count instructions, allocations and system calls; needs valgrind
	cargo rustc --release --package plinth --bin plinth -- -C strip=none
	tools/cost $${CARGO_TARGET_DIR:-target}/release/plinth --output $${CARGO_TARGET_DIR:-target}/cost

profile: setup ## profile a loaded cluster
	tools/bench/profile

scale: setup ## simulate the cost of large clusters
	$(BUILD) --bin xtask
	target/debug/xtask scale

## Release (docs/packages.md)

release: setup ## build target/release/plinth with profile-guided optimisation
	tools/release

package: release ## build the archive, the .deb and the image
	@tools/package

test-package: package ## run a cluster from each package
	@tools/test-package
