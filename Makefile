# Everything that is done around the build. `make` alone lists it.

SHELL := /bin/bash

# Where cargo builds: outside the checkout, so that several checkouts share the native build.
export CARGO_TARGET_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/quorate/target
# Profile of the test runner; .ci/run sets it to ci.
NEXTEST_PROFILE ?= default
# One test more than there are cores: those with clusters, which run in pairs, wait more than they compute.
export NEXTEST_TEST_THREADS ?= $(shell echo $$(($$(nproc) + 1)))
# rustup's directory is not on the path of every shell.
export PATH := $(PATH):$(HOME)/.cargo/bin

# Cargo compiles shared dependencies again for each choice of packages, so that there are only two: the packages with
# the feature `mutants`, with which the product does not compile, and all others.
WITH_MUTANTS := quorate-model quorate-sim quorate-world
MUTANTS := $(addprefix -p ,$(WITH_MUTANTS))
OTHERS := --workspace $(addprefix --exclude ,$(WITH_MUTANTS))

# Rules that the model checker does not know, and whose lack a simulation finds within a few plans.
QUICK_MUTANTS := names-after-promotion walsenders-not-refreshed grant-is-lease followed-epoch-counts timeline-not-epoch \
	record-not-synced reopens-after-crash death-is-proof guard-not-armed guard-counts-monotonic follows-diverged \
	opens-with-newest counting-member-leaves asks-one-controller peer-missing promise-forgotten promise-not-kept \
	failed-promotion-keeps-rank no-catch-up unreadable-wal-counts regressed-counts clone-counts late-reply-dropped no-forwarding \
	unreachable-primary-kept no-damping reverted-not-resent reverted-votes

SCRIPTS := $(wildcard scripts/*.sh) $(wildcard packaging/*.sh) $(wildcard packaging/debian/*) \
	$(wildcard tests/*/*.sh) .ci/run

.PHONY: help setup native build release demo demo-stop clean-demo test test-simulated test-majors test-s3 test-upgrade verify fix bench compare chaos differential marathon storm model sim mutants teeth fuzz install deb

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

setup: ## install what is missing for everything below: Debian packages, cargo-nextest
	scripts/setup.sh

native: ## compile RocksDB: some minutes, once a machine
	scripts/native.sh

build: native ## build hanode and hactl for development
	cargo build --locked --bins

release: native ## build hanode and hactl, optimised
	cargo build --locked --release --bins

demo: ## start, or go on with, a cluster of three nodes on this machine
	@echo "==> 1 of 4: what is missing on this machine"
	scripts/setup.sh build run
	@echo "==> 2 of 4: RocksDB; about four minutes on two cores, once a machine"
	scripts/native.sh
	@echo "==> 3 of 4: Quorate and its other dependencies; about four minutes the first time"
	cargo build --locked --bins
	@echo "==> 4 of 4: three nodes"
	scripts/demo.sh

demo-stop: ## stop the demo, keep its data
	scripts/demo-stop.sh

clean-demo: ## stop the demo, remove its data
	scripts/clean-demo.sh

# Examples are not built for the tests, since clippy checks them. All is built first: no compiler shares the disk with
# a cluster.
test: export PROPTEST_RNG_SEED ?= 1
test: ## everything that a change has to pass: what is missing is installed, lints, all tests
	scripts/setup.sh build
	scripts/beside.sh native scripts/setup.sh
	$(MAKE) verify
	cargo nextest run --locked $(OTHERS) --no-run
	cargo test --locked $(MUTANTS) --tests --no-run
	scripts/beside.sh test-simulated cargo nextest run --locked --profile $(NEXTEST_PROFILE) $(OTHERS)
	cargo nextest run --locked --profile $(NEXTEST_PROFILE) $(MUTANTS) --tests
	cargo test --locked --doc $(OTHERS)

# Simulator and model checker as their tests build them: `cargo run` would build them again, with fewer features of
# their dependencies. All of it is bounded by seeds and states, so it can wait for a processor.
test-simulated: SIM = $(CARGO_TARGET_DIR)/debug/quorate-sim
test-simulated: MODEL = $(CARGO_TARGET_DIR)/debug/quorate-model
test-simulated: ## the part of `make test` that runs model checker and simulator
	cargo test --locked $(MUTANTS) --tests --no-run
	$(MODEL) quick
	$(SIM) regressions crates/sim/regressions
	for profile in all data control crashes operator jobs members; do \
		$(SIM) run --seeds 12 --verify --profile $$profile \
			--out $(CARGO_TARGET_DIR)/sim-plans || exit 1; done
	for profile in failsafe early; do \
		$(SIM) run --seeds 8 --verify --profile $$profile \
			--out $(CARGO_TARGET_DIR)/sim-plans || exit 1; done
		$(SIM) run --seeds 6 --verify --profile degraded --out $(CARGO_TARGET_DIR)/sim-plans
	for profile in settings data rude operator failsafe early witnesses; do \
		$(SIM) run --seeds 8 --fast --profile $$profile \
			--out $(CARGO_TARGET_DIR)/sim-plans || exit 1; done
	$(SIM) mutants --seeds-max 100 --wall-s-max 1800 --jobs 2 $(addprefix --only ,$(QUICK_MUTANTS))

test-majors: setup native ## run the tests that start servers against other major versions: MAJORS="14 18"
	scripts/test-majors.sh $(MAJORS)

# The same packages as `make test`, so that nothing is compiled again.
test-s3: native ## run the backup path against a real S3 server: MinIO, which is fetched if necessary
	minio=$$(scripts/get-minio.sh) && MINIO_BIN=$$minio cargo nextest run --locked --profile $(NEXTEST_PROFILE) \
		$(OTHERS) --run-ignored only --no-tests fail -E 'test(/(^|::)minio::/)'

test-upgrade: setup native ## build the released version, and upgrade its cluster node by node under load
	scripts/upgrade-test.sh

verify: ## check format, lints, documentation and scripts; never writes to the checkout
	cargo fmt --all --check
	cargo clippy --locked $(OTHERS) --features quorate-fuzz/engine,quorate/otel --all-targets -- -D warnings
	cargo clippy --locked $(MUTANTS) --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps $(OTHERS) --features quorate-fuzz/engine,quorate/otel
	@if command -v shellcheck >/dev/null; then \
		echo shellcheck $(SCRIPTS); shellcheck -x $(SCRIPTS); \
	else echo "shellcheck is not installed: scripts are not checked"; fi

fix: ## mend format and what clippy can mend
	cargo clippy --locked --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

# Ends with an error if an acknowledged row is lost, two servers take writes, or it does not heal.
chaos: SEED := $(shell date +%s)
chaos: setup native ## a cluster under faults of all kinds, drawn from SEED, for MINUTES=10; NODES=3, UPGRADE=1, FAULTS="WalDamaged RepliesSlow"
	mkdir -p $(CARGO_TARGET_DIR)/chaos/$(SEED)
	$(if $(UPGRADE),QUORATE_CHAOS_RELEASED=$$(scripts/released.sh)) QUORATE_CHAOS_NODES=$(or $(NODES),3) \
		QUORATE_CHAOS_FAULTS="$(FAULTS)" QUORATE_CHAOS_SEED=$(SEED) QUORATE_CHAOS_SECONDS=$$(($(or $(MINUTES),10) * 60)) \
		QUORATE_CHAOS_OUT=$(CARGO_TARGET_DIR)/chaos/$(SEED) cargo test --locked $(OTHERS) --test it -- \
		--exact cluster::chaos::it_survives_and_heals --nocapture
	@if command -v elle-cli >/dev/null; then elle-cli --model list-append $(CARGO_TARGET_DIR)/chaos/$(SEED)/history.edn; \
	else echo "elle-cli is not installed: the lists were checked by the test alone"; fi
	@echo "schedule, timeline, history and logs: $(CARGO_TARGET_DIR)/chaos/$(SEED)"

differential: setup native ## compare the proxy's ports with PostgreSQL: SEEDS=300 programs from FROM=1 on, or one SEED=n; PORT=pool
	QUORATE_DIFFERENTIAL_SEEDS=$(or $(SEEDS),300) QUORATE_DIFFERENTIAL_FROM=$(FROM) QUORATE_DIFFERENTIAL_SEED=$(SEED) \
		QUORATE_DIFFERENTIAL_FEATURES=$(FEATURES) cargo test --locked $(OTHERS) --test differential -- --nocapture $(PORT)

marathon: setup native ## SWITCHOVERS=500 in a row under load: says what grows with them
	QUORATE_SWITCHOVERS=$(or $(SWITCHOVERS),500) cargo test --locked $(OTHERS) --test it -- \
		--exact cluster::marathon::switchovers_leave_nothing_behind --ignored --nocapture

storm: setup native ## MINUTES=60 of busy processors, a busy disk, 2,000 sessions and backups: no false alarm
	ulimit -n 8192 && QUORATE_STORM_MINUTES=$(or $(MINUTES),60) cargo test --locked $(OTHERS) --test it -- \
		--exact cluster::storm::load_is_no_failure --ignored --nocapture

model: ## explore the protocol exhaustively within its larger bounds: about half an hour, 2 GB
	cargo run --locked -p quorate-model -- full

sim: ## run production code in a simulated world: SEEDS=n seeds from FROM=n on, or one SEED=n again; FAST=1
	cargo build --locked --profile sim -p quorate-sim
ifdef SEED
	$(CARGO_TARGET_DIR)/sim/quorate-sim replay --seed $(SEED) --profile $(or $(PROFILE),all) $(if $(FAST),--fast)
else
	$(CARGO_TARGET_DIR)/sim/quorate-sim regressions crates/sim/regressions
	$(CARGO_TARGET_DIR)/sim/quorate-sim run --seeds $(or $(SEEDS),100) --from $(or $(FROM),1) \
		--jobs $(or $(JOBS),2) --profile $(or $(PROFILE),all) $(if $(FAST),--fast) $(if $(VERIFY),--verify) \
		--out $(CARGO_TARGET_DIR)/sim-plans
endif

mutants: ## leave out one rule of the protocol after the other, and see how soon a simulation finds it
	cargo build --locked --profile sim -p quorate-sim
	$(CARGO_TARGET_DIR)/sim/quorate-sim mutants --seeds-max $(or $(SEEDS),300) --jobs $(or $(JOBS),2) \
		$(if $(ONLY),--only $(ONLY))

# Its released name.
teeth: mutants

fuzz: setup ## feed production code with inputs that nobody would write: TIME=60 seconds a target
	scripts/fuzz.sh $(or $(TIME),60) $(TARGETS)

bench: ## run the benchmarks, optimised, beside the peers, which are installed
	scripts/setup.sh build run bench
	scripts/native.sh
	barman=$$(scripts/barman.sh) && PATH=$$PATH:$$barman cargo bench --locked
	ulimit -n 20000 && cargo bench --locked -p quorate-proxy -- --idle 10000

compare: ## measure Quorate beside Patroni, pg_auto_failover and repmgr: ROUNDS=3, ONLY="quorate patroni"
	scripts/setup.sh build run compare
	scripts/native.sh
	cargo bench --locked --bench compare -- $(or $(ONLY),all) --rounds $(or $(ROUNDS),3)

install: release ## install programs, units and an example configuration; DESTDIR is respected
	packaging/install.sh "$(CARGO_TARGET_DIR)/release"

deb: ## build the Debian package into dist/
	scripts/setup.sh package
	$(MAKE) release
	scripts/deb.sh release dist
