# The commands of this project. `make test` and `make up` do their own set-up on Debian.
SHELL := /bin/bash
.DELETE_ON_ERROR:
.PHONY: help setup setup-test up down test test-compose test-image test-power test-package sim scale soak check deny fix bench profile \
  cost package release test-rocksdb test-large test-upgrade test-kubernetes

help:
	@echo 'make up      set up, build, start a three-node cluster in data/, print what to curl; make down stops it'
	@echo 'make test    set up, build, run every test; CRATE=log only those of one service or library'
	@echo 'make test-compose   run compose.yaml on the local Docker engine and test it; make test does not'
	@echo 'make test-image     build the image from a fresh clone, time it, run the tour and the tests of the store; PARTS=compose or store'
	@echo 'make test-power     cut the power of a real ext4 or xfs ROUNDS=20 times and start on what is left: FILESYSTEM=ext4;'
	@echo '             SEED=n; LIMIT=s begins no round after so many seconds; needs root, loop devices and FUSE'
	@echo 'make test-package   build the packages, unpack them, run a cluster from each; make test does not'
	@echo 'make test-rocksdb   run the tests of the store against the RocksDB of releases; part of make test-package'
	@echo 'make test-large     import KEYS=20000000 with MEMORY_MIB=1024 per node; PHASES=sorted,random,rates,restart,rebuild,backup,values; needs root'
	@echo 'make test-upgrade   build the release PREVIOUS=$(PREVIOUS) and upgrade it to this one, node by node and under load'
	@echo 'make sim     simulate the cluster under faults: SEEDS=1000 fresh seeds, or from FIRST=n on; resumes if interrupted'
	@echo 'make test-kubernetes   run a real control plane from KUBE_BIN=dir on a cluster; TRIALS=names, GIGABYTES=10, QUIET_MINUTES=20'
	@echo 'make scale   what clusters of many sizes cost, by simulation: the tables of docs/scale.md'
	@echo 'make soak    kill, freeze and wipe at random for SECONDS=600, with a ledger of what was acknowledged; SEED=n'
	@echo 'make check   formatting, lints and types of Rust and Python, docs, dependency directions; changes no file'
	@echo 'make deny    licences, sources and bans of dependencies, by cargo-deny, which it installs once'
	@echo 'make fix     format, and apply what lints suggest'
	@echo 'make release build target/release/plinth with a current RocksDB and profile-guided optimisation; see docs/packages.md'
	@echo 'make package build for release: .tar.gz, .deb and an image; see docs/packages.md'
	@echo 'make bench   compare with etcd and ZooKeeper on this machine; BENCH_QUICK=1 for a short run; see docs/performance.md'
	@echo 'make cost    count instructions, allocations and system calls per operation; needs valgrind'
	@echo 'make profile where the processor time of a loaded cluster goes'

setup:
	@tools/setup

setup-test:
	@tools/setup test

up: setup
	@tools/build --quick plinth
	target/debug/plinth up --nodes 3 --data-dir data --detach

down:
	target/debug/plinth down --data-dir data

# A service's tests mostly wait for its timers, so two share a processor.
test: setup-test
ifdef CRATE
	cargo nextest run --package plinth-features --package plinth-$(CRATE) --no-fail-fast --test-threads $$((2 * $$(nproc)))
else
	cargo build --workspace --all-targets
	cargo nextest run --workspace --no-fail-fast --test-threads $$(($$(nproc) + 2))
	cargo test --quiet --doc --package plinth-features --package plinth-client
endif

# Of the same build as `make test`: a narrower one would choose other features and build anew.
test-compose: setup-test
	@tools/setup-compose
	cargo build --workspace --all-targets
	RUST_LIB_BACKTRACE=0 cargo nextest run --workspace --run-ignored only --no-capture \
	  --filterset 'package(plinth-test-compose)'

# Outside CI: it compiles the image's executable twice, which takes a quarter of an hour on two cores.
test-image:
	@tools/test-image $(PARTS)

# Its disk, what was written there, and of rounds that fail the disk and the cluster's logs.
POWER ?= target/power
ROUNDS ?= 20
FILESYSTEM ?= ext4
test-power:
	@tools/setup power
	@tools/build plinth
	@PYTHONPATH=tests PYTHONDONTWRITEBYTECODE=1 python3 -m unittest --quiet power.test_rules
	@for filesystem in $(FILESYSTEM); do \
	  PYTHONPATH=tests PYTHONDONTWRITEBYTECODE=1 python3 -m power target/debug/plinth $(POWER) --rounds $(ROUNDS) \
	    --filesystem $$filesystem $(if $(SEED),--seed $(SEED)) $(if $(LIMIT),--limit $(LIMIT)) || exit; \
	done

# Outside CI: the first run builds the previous release, which takes about ten minutes.
PREVIOUS ?= 7da9564
test-upgrade: setup
	@tools/build plinth
	@previous=$$(tools/previous-release $(PREVIOUS)) && PYTHONPATH=tests PYTHONDONTWRITEBYTECODE=1 \
	  tools/isolate python3 -u -m upgrade "$$previous" target/debug/plinth

# Outside CI: KUBE_BIN is a directory with kube-apiserver and kube-controller-manager.
GIGABYTES ?= 10
TRIALS ?= controllers move
test-kubernetes: setup
	@tools/etcd
	@tools/build plinth
	PYTHONPATH=tests/etcd PYTHONDONTWRITEBYTECODE=1 tools/isolate python3 -u -m kube target/debug/plinth \
	  $(or $(KUBE_BIN),$(error set KUBE_BIN)) $(TRIALS) --gigabytes $(GIGABYTES) $(if $(QUIET_MINUTES),--minutes $(QUIET_MINUTES))

# What was run is noted in RECORD, by default below target/debug/simulation, a file for each build.
SEEDS ?= 1000
sim: setup
	@tools/build xtask
	target/debug/xtask sim --seeds $(SEEDS) $(if $(FIRST),--first $(FIRST)) $(if $(VARIANT),--variant $(VARIANT)) $(if $(RECORD),--record $(RECORD))

scale: setup
	@tools/build xtask
	target/debug/xtask scale

SECONDS ?= 600
soak: setup-test
	cargo build --workspace --all-targets
	PLINTH_SOAK_SECONDS=$(SECONDS) $(if $(SEED),PLINTH_SOAK_SEED=$(SEED)) cargo nextest run --workspace --no-capture \
	  --profile soak --filterset 'package(plinth-test-processes) and test(nothing_acknowledged_is_lost_whatever_is_killed)'

# What `cargo clippy` sets. With the same values, `cargo doc` does not check the workspace's crates a second time.
AS_CLIPPY = RUSTC_WORKSPACE_WRAPPER="$$(rustc --print sysroot)/bin/clippy-driver" \
  CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__
check: setup-test
	cargo fmt --all --check
	.venv/bin/ruff check --quiet
	.venv/bin/ruff format --quiet --check
	.venv/bin/mypy
	tools/promtool check rules monitoring/alerts.yml
	tools/promtool test rules monitoring/alerts.test.yml
	cargo clippy --workspace --all-targets -- -D warnings
	$(AS_CLIPPY) RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --quiet
	@tools/build xtask
	target/debug/xtask deps
	target/debug/xtask openapi --check
	target/debug/xtask docs --check
	target/debug/xtask tidy

# Apart from `check`, for what it takes to build. Advisories need a network that CI may lack.
DENY := target/tools/bin/cargo-deny
deny: setup $(DENY)
	$(DENY) --workspace --locked check licenses bans sources

$(DENY):
	cargo install --quiet --locked --root target/tools cargo-deny

fix: setup-test
	cargo fmt --all
	.venv/bin/ruff check --quiet --fix
	.venv/bin/ruff format --quiet
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

bench: setup
	tools/bench/run

cost: setup
	ROCKSDB_LIB_DIR=$$(tools/rocksdb) cargo rustc --release --package plinth --bin plinth -- -C strip=none
	tools/cost $${CARGO_TARGET_DIR:-target}/release/plinth --output $${CARGO_TARGET_DIR:-target}/cost

KEYS ?= 20000000
MEMORY_MIB ?= 1024
test-large: setup
	BENCH_PARTS=large tools/bench/run --large-keys $(KEYS) --memory-mib $(MEMORY_MIB) $(if $(PHASES),--phases $(PHASES))

profile: setup
	tools/bench/profile

release: setup
	tools/release

test-rocksdb: setup-test
	library=$$(tools/rocksdb) && ROCKSDB_LIB_DIR=$$library \
	  cargo nextest run --package plinth-features --package plinth-store-rocksdb --no-fail-fast

package: release
	@tools/package

# Cargo builds only what has changed since.
test-package: package test-rocksdb
	@tools/build plinth
	@tools/test-package
