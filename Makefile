# Build, test, benchmark and packaging tasks. `make` lists them.

SHELL := /bin/bash

# Where cargo builds: outside the checkout, so that several checkouts share the native build.
export CARGO_TARGET_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/quorate/target
# rustup's directory and the administration programs are not on the path of every shell.
export PATH := $(PATH):$(HOME)/.cargo/bin:/usr/sbin:/sbin

# Cargo compiles shared dependencies again for each selection of packages, so every test target selects all.
ALL := --locked --workspace
LINT_FEATURES := --features quorate-fuzz/engine,quorate/otel
LINTS := lint-scripts lint-packaging lint

# The third tier, and the whole second. Every ignored test names one of these, or test-s3.
RELEASE_TARGETS := test-rest test-slow test-simulated test-majors test-upgrade test-packages model sim mutants differential fuzz chaos ledger marathon storm

# `cargo test` succeeds if its filter matches nothing, so a target first checks that its test exists.
require-test = cargo test $(ALL) $(1) --list | grep ': test$$' >/dev/null \
	|| { echo "cargo test $(1) selects no test" >&2; exit 1; }

# Leaves out the cluster tests that are not in the gate's list.
gate-filter = not test(/^(cluster|proxy)::/) $(shell sed -n 's/^[a-z].*/or test(=&)/p' .config/gate-tests.txt)

# Without server headers or write access, the pool runs without its library, and the tests of that are skipped.
try-pool-library = scripts/pool-library.sh install || [ $$? -eq 3 ]

.PHONY: help setup pool-library native build release demo demo-tour demo-stop clean-demo check lint test gate test-all test-rest test-release test-slow test-background test-simulated test-majors test-packages test-s3 test-upgrade verify fix bench compare chaos ledger differential marathon storm model sim mutants teeth fuzz install deb dist dist-native dist-arm64 deny lint-packaging lint-scripts lint-docs

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

setup: ## install missing prerequisites of all tests and lints
	scripts/setup.sh
	$(try-pool-library)

pool-library: ## build the pool's optional server library, and install it for the PostgreSQL in PGBIN
	scripts/pool-library.sh install

native: ## compile RocksDB: a few minutes, once per machine
	scripts/native.sh

build: native ## build hanode and hactl for development
	cargo build --locked --bins

# Never with --workspace: the test crates would enable the simulator's mutants in the product.
release: native ## build hanode and hactl, optimized, with OpenTelemetry export
	cargo build --locked --release --bins --features quorate/otel

demo: ## start or resume three nodes on this machine, with proxy, pooling, backups and web UI
	@echo "==> 1 of 4: installing missing prerequisites"
	scripts/setup.sh build run
	@echo "==> 2 of 4: compiling RocksDB; about four minutes on two cores, once per machine"
	scripts/native.sh
	@echo "==> 3 of 4: compiling Quorate; about four minutes the first time"
	cargo build --locked --bins
	@echo "==> 4 of 4: starting three nodes"
	@scripts/demo.sh

demo-tour: ## switchover, failover and PITR in the running demo; UPGRADE=18 adds a major upgrade
	@scripts/demo-tour.sh $(UPGRADE)

demo-stop: ## stop the demo and keep its data
	scripts/demo-stop.sh

clean-demo: ## stop the demo and delete its data
	scripts/clean-demo.sh

check: native lint ## quick checks: rustfmt, clippy, and every test that starts no PostgreSQL server
	scripts/nextest.sh --profile check

test: ## unit tests, simulator, single servers and a cluster test of each capability; ONLY=name, REPEAT=n
	@scripts/setup.sh test
	@$(try-pool-library)
	@scripts/native.sh
ifdef ONLY
	scripts/test-only.sh '$(ONLY)' $(if $(REPEAT),--stress-count $(REPEAT))
else
	scripts/nextest.sh --profile quick
endif

gate: ## what every change must pass: `make test-all`, with only the cluster tests in .config/gate-tests.txt
	$(MAKE) test-all GATE=1

test-all: setup ## `make test`, then `make test-rest`
	scripts/with-test-report.sh $(MAKE) -j1 ONLY= test test-rest

# Tests of servers wait much of the time, so the lints run beside them at idle priority.
test-rest: setup native ## all other cluster tests, drivers, browser, mutants, MinIO and lints
	scripts/get-minio.sh >/dev/null
	cargo nextest run $(ALL) --no-run
	QUORATE_RESERVED_SLOTS=1 scripts/with-background-make.sh test-background \
		scripts/nextest.sh --profile quick --ignore-default-filter -E 'not default()$(if $(GATE), and ($(gate-filter)))'
	$(MAKE) test-s3

# The scripts come first: clippy locks the build directory, which the test runner needs while it starts.
test-background: $(LINTS) $(if $(GATE),,lint-docs)
	cargo test $(ALL) --doc

test-release: setup native ## everything that is too slow for the gate: several hours
	scripts/with-test-report.sh $(MAKE) -j1 --keep-going $(RELEASE_TARGETS)

test-slow: setup native ## run the ignored tests that no other target runs
	scripts/get-ha-systems.sh >/dev/null
	scripts/nextest.sh --run-ignored only \
		-E 'not test(/(^|::)(minio|major_upgrade)::|^package::|^proxy::ledger::|^cluster::(marathon|storm|upgrade)::/)$(if $(BACKUP_SITE),, - test(configured_store))'

test-simulated: native ## run the model checker and the simulations of the gate, with twice the seeds
	QUORATE_SIM_FULL=1 scripts/nextest.sh -E 'test(/^(quick|gate)::/)'

test-majors: setup native ## run the tests that start servers against other major versions: MAJORS="14 18" or --short
	scripts/test-majors.sh $(MAJORS)

test-s3: native ## test backups against a real S3 server: MinIO, which is downloaded if necessary
	minio=$$(scripts/get-minio.sh) && MINIO_BIN=$$minio scripts/nextest.sh --run-ignored only -E 'test(/(^|::)minio::/)'

test-packages: setup native dist-native ## install and run the packages, image, role and chart: ONLY="rpm tarball ansible image helm helm-recovery helm-rendered cargo"
	scripts/setup.sh test-packages
	tests/package/run.sh dist $(ONLY)
ifndef ONLY
	scripts/nextest.sh --run-ignored only -E 'test(/^package::/)'
endif

test-upgrade: setup native ## build each release, and upgrade its cluster node by node under load
	scripts/upgrade-test.sh

lint: ## check format and run clippy
	cargo fmt --all --check
	cargo clippy $(ALL) $(LINT_FEATURES) --all-targets -- -D warnings -D clippy::too_many_lines

lint-packaging: ## lint the Ansible role, the Helm chart and the workflow
	scripts/lint-packaging.sh

deny: ## check the dependencies' advisories, licenses and sources; OFFLINE=1 uses the advisories fetched earlier
	prefix=$$(scripts/get-conda.sh cargo-deny cargo-deny=0.19) && $$prefix/bin/cargo-deny --locked --workspace check $(if $(OFFLINE),--disable-fetch)

lint-scripts: ## lint the shell scripts, Python and JavaScript
	scripts/lint-scripts.sh

lint-docs: ## check the API documentation
	RUSTDOCFLAGS="-D warnings" cargo doc $(ALL) $(LINT_FEATURES) --no-deps --lib

verify: $(LINTS) lint-docs ## all lints, and the API documentation; never writes to the checkout

fix: ## apply rustfmt and clippy's automatic fixes
	cargo clippy $(ALL) --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

# Fails if an acknowledged row is lost, two servers accept writes, or the cluster does not recover.
chaos: SEED := $(shell date +%s)
chaos: SELECTION = --test it -- --exact cluster::chaos::cluster_recovers_from_random_faults
chaos: setup native ## inject random faults into a cluster: MINUTES=10, SEED=n, NODES=3, UPGRADE=1, FAULTS="WalDamaged RepliesSlow"
	$(call require-test,$(SELECTION))
	mkdir -p $(CARGO_TARGET_DIR)/chaos/$(SEED)
	$(if $(UPGRADE),QUORATE_CHAOS_RELEASED=$$(scripts/released.sh)) QUORATE_CHAOS_NODES=$(or $(NODES),3) \
		QUORATE_CHAOS_FAULTS="$(FAULTS)" QUORATE_CHAOS_SEED=$(SEED) QUORATE_CHAOS_SECONDS=$$(($(or $(MINUTES),10) * 60)) \
		QUORATE_CHAOS_OUT=$(CARGO_TARGET_DIR)/chaos/$(SEED) cargo test $(ALL) $(SELECTION) --nocapture
	@if command -v elle-cli >/dev/null; then elle-cli --model list-append $(CARGO_TARGET_DIR)/chaos/$(SEED)/history.edn; \
	else echo "elle-cli is not installed: only the built-in checker verified the history"; fi
	@echo "schedule, timeline, history and logs: $(CARGO_TARGET_DIR)/chaos/$(SEED)"

ledger: SELECTION = --test it -- --exact proxy::ledger::outcomes_are_known_under_random_faults --ignored
ledger: setup native ## check the outcome of every commit through FAULTS=200 crashes and partitions; SEED=n
	$(call require-test,$(SELECTION))
	QUORATE_LEDGER_FAULTS=$(or $(FAULTS),200) QUORATE_LEDGER_SEED=$(or $(SEED),$$(date +%s)) \
		cargo test $(ALL) $(SELECTION) --nocapture

differential: setup native ## compare the proxy's ports with PostgreSQL: SEEDS=300 random programs starting at FROM=1, or one SEED=n; PORT=pool
	$(call require-test,--test differential -- $(PORT))
	QUORATE_DIFFERENTIAL_SEEDS=$(or $(SEEDS),300) QUORATE_DIFFERENTIAL_FROM=$(FROM) QUORATE_DIFFERENTIAL_SEED=$(SEED) \
		QUORATE_DIFFERENTIAL_FEATURES=$(FEATURES) cargo test $(ALL) --test differential -- --nocapture $(PORT)

marathon: SELECTION = --test it -- --exact cluster::marathon::switchovers_leak_no_resources --ignored
marathon: setup native ## run SWITCHOVERS=500 switchovers under load, and report resource leaks
	$(call require-test,$(SELECTION))
	QUORATE_SWITCHOVERS=$(or $(SWITCHOVERS),500) cargo test $(ALL) $(SELECTION) --nocapture

storm: SELECTION = --test it -- --exact cluster::storm::overload_causes_no_failover --ignored
storm: setup native ## run MINUTES=60 of CPU and disk load, 2,000 sessions and backups; expects no failover
	$(call require-test,$(SELECTION))
	ulimit -n 8192 && QUORATE_STORM_MINUTES=$(or $(MINUTES),60) cargo test $(ALL) $(SELECTION) --nocapture

model: ## model-check the protocol with the larger bounds: about half an hour, 2 GB
	cargo run --locked -p quorate-model -- full

sim: ## run the deterministic simulation: SEEDS=n seeds starting at FROM=n, or replay one SEED=n; FAST=1
	cargo build --locked --profile sim -p quorate-sim
ifdef SEED
	$(CARGO_TARGET_DIR)/sim/quorate-sim replay --seed $(SEED) --profile $(or $(PROFILE),all) $(if $(FAST),--fast) \
		$(if $(OPTIONS),--options $(OPTIONS))
else
	$(CARGO_TARGET_DIR)/sim/quorate-sim regressions tests/sim/regressions
	$(CARGO_TARGET_DIR)/sim/quorate-sim run --seeds $(or $(SEEDS),100) --from $(or $(FROM),1) \
		--jobs $(or $(JOBS),2) --profile $(or $(PROFILE),all) $(if $(FAST),--fast) $(if $(VERIFY),--verify) \
		$(if $(OPTIONS),--options $(OPTIONS)) --out $(CARGO_TARGET_DIR)/sim-plans
endif

mutants: ## disable one protocol rule at a time, and report how soon the simulator notices
	cargo build --locked --profile sim -p quorate-sim
	$(CARGO_TARGET_DIR)/sim/quorate-sim mutants --seeds-max $(or $(SEEDS),300) --jobs $(or $(JOBS),2) \
		$(if $(ONLY),--only $(ONLY))

# The former name of `mutants`.
teeth: mutants

fuzz: setup ## fuzz the parsers, messages and stores: TIME=60 seconds per target
	scripts/fuzz.sh $(or $(TIME),60) $(TARGETS)

bench: ## run the optimized benchmarks, and install the tools they are compared with
	scripts/setup.sh build run bench
	$(try-pool-library)
	scripts/native.sh
	barman=$$(scripts/get-barman.sh) && PATH=$$PATH:$$barman cargo bench --locked
	ulimit -n 20000 && cargo bench --locked -p quorate-proxy -- --idle 10000

compare: ## benchmark Quorate against Patroni, pg_auto_failover and repmgr: ROUNDS=5, ONLY="quorate patroni"
	scripts/setup.sh build run compare
	scripts/native.sh
	$(try-pool-library)
	cargo bench --locked --bench compare -- $(or $(ONLY),all) --rounds $(or $(ROUNDS),5)

install: release ## install the binaries, systemd units and an example configuration; honors DESTDIR
	packaging/install.sh "$(CARGO_TARGET_DIR)/release"
	[ -n "$(DESTDIR)" ] || $(try-pool-library)

deb: ## build the Debian package into dist/
	scripts/setup.sh package
	$(MAKE) release
	scripts/pool-library.sh build "$(CARGO_TARGET_DIR)/release/pool" || [ $$? -eq 3 ]
	scripts/deb.sh release dist

dist: dist-native $(if $(filter x86_64,$(shell uname -m)),dist-arm64) ## build the .deb, the .rpm and the tarball for glibc 2.28 and later, for this machine and arm64

dist-native: ## build those for this machine's architecture into dist/
	scripts/setup.sh dist
	scripts/build-portable.sh
	scripts/dist.sh portable dist

dist-arm64: export QUORATE_ARCH := aarch64
dist-arm64: ## cross-build those for arm64 into dist/arm64/
	scripts/setup.sh dist
	scripts/build-portable.sh
	scripts/dist.sh portable dist/arm64
