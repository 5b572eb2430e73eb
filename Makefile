# The commands of this project. Each does its own set-up on Debian. `make help` prints the comments that begin with ##.
SHELL := /bin/bash
.DELETE_ON_ERROR:
.PHONY: help setup setup-test setup-full up down build test test-full test-slow test-long check fix deny sim soak test-power test-compose test-image test-upgrade \
  test-kubernetes test-pods test-helm test-alerts test-connections test-snapshot test-standby test-follow test-absence test-space test-large test-model bench cost profile scale release package test-package

# Set-up puts nextest there if the machine has none.
export PATH := $(CURDIR)/target/tools/bin:$(PATH)

# The crates of the slow tests, and the executable that they start. Cargo chooses the dependencies' features by the packages in
# a command, so every command of the profile `full` names the same ones. `--examples` adds the features that tests need.
SLOW := -p plinth -p 'plinth-test-*' -p plinth-bench -p plinth-examples
BUILD := cargo build --profile full $(SLOW) --examples --bin plinth
PLINTH := target/full/plinth
# Many tests wait for timers, so more of them run than there are processors.
NEXTEST := cargo nextest run --no-fail-fast --test-threads $$(($$(nproc) + 2))
PYTHON := env PYTHONPATH=tests/trials PYTHONDONTWRITEBYTECODE=1 python3 -u

help:
	@awk -F ':.*## ' '/^## / { print substr($$0, 4) } /^[a-z-]+:.*## / { printf "  %-16s %s\n", $$1, $$2 }' Makefile

## Run

up: setup ## build, and start three nodes in data/
	cargo build --bin plinth
	target/debug/plinth up --nodes 3 --data-dir data --detach

down: ## stop them
	target/debug/plinth down --data-dir data

## Develop

setup: ## install the build's dependencies, including a compiled RocksDB
	@tools/setup

setup-test:
	@tools/setup test

setup-full:
	@tools/setup full

build: setup-full
	cargo build --profile full $(SLOW) --bins --tests

test: setup-test ## run the quick tests: those of the crates, and a few simulated and real clusters; CRATE=log for one crate
	PLINTH_TEST_ROUNDS=1 $(NEXTEST) $(if $(CRATE),--filterset 'package(plinth-$(CRATE))',$(SELECTION))
	$(if $(CRATE)$(FILTER),,cargo test --quiet --doc)

test-full: test ## run the quick tests, and then the slow ones
	$(MAKE) test-slow

SELECTION = $(if $(FILTER),--filterset '$(FILTER)') $(if $(PART),--partition hash:$(PART))
test-slow: build ## run the simulation's tests and all real clusters, and then test-long; FILTER='test(lease)' or PART=1/3 for some
	$(NEXTEST) $(SELECTION) --cargo-profile full $(SLOW)
	$(if $(FILTER)$(PART),,$(MAKE) test-long)

test-long: setup-test ## run the few tests of the crates that are too long for `make test`, in its build
	$(NEXTEST) $(SELECTION) --profile long --run-ignored only

# What `cargo clippy` sets. With the same values, `cargo doc` does not check the workspace's crates a second time.
# `--examples` gives it the same features, by including the dependencies of tests.
AS_CLIPPY = RUSTC_WORKSPACE_WRAPPER="$$(rustc --print sysroot)/bin/clippy-driver" \
  CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__
check: setup-full ## check formatting, lints, types, docs, the chart and house rules
	cargo fmt --all --check
	grep -rlx '#!/usr/bin/env bash' tools packages .ci | xargs -n 1 bash -n
	.venv/bin/ruff check --quiet
	.venv/bin/ruff format --quiet --check
	.venv/bin/mypy
	tools/external/promtool check rules monitoring/alerts.yml
	tools/external/promtool test rules monitoring/alerts.test.yml
	cargo clippy --workspace --all-targets -- -D warnings
	$(AS_CLIPPY) RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --quiet --lib --examples
	cargo build --bin plinth --bin xtask
	target/debug/xtask deps
	target/debug/xtask openapi --check
	target/debug/xtask docs --check
	target/debug/xtask tidy
	tools/external/conda-programs helm
	PYTHONPATH=tests/trials .venv/bin/python -B -m deployment.lint target/debug/plinth

fix: setup-full ## format, and apply the lints' suggestions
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

# The results are recorded below RECORD, in one file for each build.
RECORD ?= target/full/simulation
SEEDS ?= 1000
sim: setup ## simulate clusters under faults
	$(if $(OPTIMISED),cargo build --profile campaign -p plinth-test-simulation,$(BUILD)) --bin simulate
	target/$(if $(OPTIMISED),campaign,full)/simulate campaign --seeds $(SEEDS) --record $(RECORD) $(if $(FIRST),--first $(FIRST)) $(if $(VARIANT),--variant $(VARIANT))

test-model: ## search every state of a small model of commits and recoveries
	@tools/setup model
	tests/model/check $(ONLY)

soak: SECONDS ?= 600
soak: build ## kill, freeze and wipe real processes
	PLINTH_SOAK_SECONDS=$(SECONDS) $(if $(SEED),PLINTH_SOAK_SEED=$(SEED)) cargo nextest run --cargo-profile full $(SLOW) --no-capture \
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
	  $(PYTHON) -m power $(PLINTH) $(POWER) --rounds $(ROUNDS) \
	    --filesystem $$filesystem $(if $(SEED),--seed $(SEED)) $(if $(LIMIT),--limit $(LIMIT)) $(if $(ONLY),--only $(ONLY)) \
	    $(if $(REBUILD_MB),--only rebuild --filler-mb $(REBUILD_MB)) || exit; \
	done

test-compose: build ## partition the containers of compose.yaml
	@tools/images/setup-compose
	RUST_LIB_BACKTRACE=0 cargo nextest run --cargo-profile full $(SLOW) --run-ignored only --no-capture \
	  --filterset 'package(plinth-test-compose)'

test-image: ## build the image from a fresh clone, and run the tour
	@tools/trials/test-image

PREVIOUS ?= a9808060
test-upgrade: setup-full ## upgrade the previous release under load, roll it back, and run its programs on this one
	$(BUILD)
	@previous=$$(tools/packaging/previous-release $(PREVIOUS)) && tools/isolate $(PYTHON) -m upgrade "$$previous" $(PLINTH) && \
	  tools/isolate env PYTHONPATH=tests/trials PYTHONDONTWRITEBYTECODE=1 .venv/bin/python -u -m upgrade.programs "$$previous" $(PLINTH)

test-kubernetes: GIGABYTES ?= 3
test-kubernetes: TRIALS ?= controllers move kubeadm
test-kubernetes: setup-full ## run a Kubernetes control plane
	$(if $(EXECUTABLE),,$(BUILD))
	tools/isolate $(PYTHON) -m kube $(or $(EXECUTABLE),$(PLINTH)) \
	  $(or $(KUBE_BIN),$(error set KUBE_BIN)) $(TRIALS) --gigabytes $(GIGABYTES) $(if $(QUIET_MINUTES),--minutes $(QUIET_MINUTES)) \
	  $(if $(SECONDS),--seconds $(SECONDS)) $(if $(PHASES),--phases $(PHASES)) $(if $(SYSTEMS),--systems $(SYSTEMS)) $(if $(NO_LIMITS),--no-limits)

test-pods: SYSTEMS ?= plinth etcd
test-pods: setup-full ## run real pods on a Kubernetes whose store is upgraded, killed and frozen
	$(if $(EXECUTABLE),,$(BUILD))
	@previous=$(or $(PREVIOUS_EXECUTABLE),$$(tools/packaging/previous-release $(PREVIOUS))) && \
	  tools/trials/test-pods $(or $(EXECUTABLE),$(PLINTH)) "$$previous" $(SYSTEMS)

test-helm: setup-full ## restart, empty, scale and restore the Helm chart on a real kubelet
	$(if $(EXECUTABLE),,$(BUILD))
	tools/trials/test-helm $(or $(EXECUTABLE),$(PLINTH)) $(TRIALS)

test-alerts: setup-full ## raise etcd's alerts in a real Prometheus
	$(BUILD)
	@tools/external/prometheus --version >/dev/null
	tools/isolate $(PYTHON) -m alerts $(PLINTH) $(if $(RULES),--rules $(RULES))

CONNECTIONS ?= 10000
TTL ?= 60
test-connections: setup ## restart a gateway with many watches and leases
	$(BUILD)
	tools/isolate $(PYTHON) -m connections $(PLINTH) --connections $(CONNECTIONS) --ttl $(TTL)

test-snapshot: GIGABYTES ?= 5
test-snapshot: setup-full ## save a large snapshot beside writers, and restore it in etcd
	$(BUILD)
	tools/isolate $(PYTHON) -m large_snapshot $(PLINTH) --gigabytes $(GIGABYTES) $(if $(VALUE_BYTES),--value-bytes $(VALUE_BYTES))

test-standby: KEYS ?= 1000000
test-standby: SECONDS ?= 30
test-standby: setup ## measure a standby's lag, switch to it and back, and promote it by force
	@tools/external/s3-server
	$(if $(EXECUTABLE),,$(BUILD))
	tools/isolate $(PYTHON) -m standby $(or $(EXECUTABLE),$(PLINTH)) --keys $(KEYS) --seconds $(SECONDS) $(if $(KEEP),--keep $(KEEP))

test-follow: MEGABYTES ?= 2000
test-follow: SECONDS ?= 30
test-follow: setup-full ## measure the lag, the forwarding and the pause of a move from a running etcd
	$(if $(EXECUTABLE),,$(BUILD))
	tools/isolate $(PYTHON) -m follow $(or $(EXECUTABLE),$(PLINTH)) --megabytes $(MEGABYTES) --seconds $(SECONDS)

test-absence: MINUTES ?= 30
test-absence: DISK_MIB ?= 2048
test-absence: setup ## keep a node away on disks that are 60 % full, and let it return as another fails
	$(if $(EXECUTABLE),,$(BUILD))
	tools/isolate unshare --mount $(PYTHON) -m absence $(or $(EXECUTABLE),$(PLINTH)) --minutes $(MINUTES) --disk-mib $(DISK_MIB)

test-space: MEGABYTES ?= 100
test-space: TURNOVERS ?= 9
test-space: setup ## overwrite a fixed set of values, and show where the use of space settles
	$(if $(EXECUTABLE),,$(BUILD))
	@$(PYTHON) -m doctest tests/trials/space.py
	tools/isolate $(PYTHON) -m space $(or $(EXECUTABLE),$(PLINTH)) --megabytes $(MEGABYTES) --turnovers $(TURNOVERS)

MEMORY_MIB ?= 1024
test-large: KEYS ?= 20000000
test-large: setup ## load more data than fits in memory
	BENCH_PARTS=large tools/bench/run --large-keys $(KEYS) --memory-mib $(MEMORY_MIB) $(if $(PHASES),--phases $(PHASES))

## Measure (docs/internals/benchmarks.md)

bench: setup ## compare with etcd
	tools/bench/run

cost: setup ## count instructions, allocations and system calls; needs valgrind
	cargo rustc --release --package plinth --bin plinth -- -C strip=none
	tools/bench/cost $${CARGO_TARGET_DIR:-target}/release/plinth --output $${CARGO_TARGET_DIR:-target}/cost

profile: setup ## profile a loaded cluster
	tools/bench/profile

scale: setup ## simulate the cost of large clusters
	$(BUILD) --bin simulate
	target/full/simulate scale

## Release (docs/start/install.md)

release: setup ## build target/release/plinth with profile-guided optimisation
	tools/packaging/release

package: release ## build the archive, the .deb and the image
	@tools/packaging/package

test-package: package ## run a cluster from each package
	@tools/trials/test-package
