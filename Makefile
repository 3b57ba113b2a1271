# Cinnabar: every task of the project, by people and by machines. `make` lists them.
SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
export PATH := $(CURDIR)/var/tools/bin:$(PATH)

CARGO ?= cargo
# Seconds that `make fuzz` spends on each target, and which targets.
SECS ?= 60
TARGET ?= policy public_key system_secret_key attribute_key ciphertext changed_ciphertext wrapped_key \
    sealed_file \
    log_file log_entry value_file frame snapshot_file resp config \
    record record_key upload_pem schema policy_text token issuer_call

# Power cuts that `make powercut` makes; SEED repeats a run.
CUTS ?= 200
SEED ?=

# Minimum kills, leader kills and checked operations of `make storm`, and how often each partition and each
# rolling restart is made there; SEED repeats a run.
KILLS ?= 100
LEADER_KILLS ?= 20
OPERATIONS ?= 100000
ROUNDS ?= 5
ROLLS ?= 3
# Certificates that it renews with a newer authority and an edge node of the previous version.
RENEWALS ?= 5000
# Seconds of each attack of `make siege`, and of the quiet time before it; ATTACK=TEXT selects attacks by name.
SECONDS_EACH ?= 20
STORM = $(if $(SEED),SEED=$(SEED)) KILLS=$(KILLS) LEADER_KILLS=$(LEADER_KILLS) OPERATIONS=$(OPERATIONS) ROUNDS=$(ROUNDS) ROLLS=$(ROLLS)
# One after the other, so that each has the machine for itself.
STORM_ARGS = --nocapture --test-threads 1
# Always the whole workspace, as in `make test`: with fewer packages cargo picks other features and builds all again.
CLUSTER = $(CARGO) test --workspace --locked --test system --

# At a terminal, cargo shows a progress bar.
BUILD_DEMO = $(CARGO) build --profile demo --locked --package cinnabar --package cinnabar-authority \
    --package cinnabar-harness --bin cinnabar --bin cinnabar-authority --bin cinnabar-demo

# Histories of `make sim`, or its seconds; SEED is its first seed, BIN a prebuilt simulator.
HISTORIES ?= 500
SECONDS ?=
SIM = $(or $(BIN),target/debug/cinnabar-sim)

.PHONY: packages test-packages protos
.PHONY: help setup demo demo-down demo-abe test test-docs test-planted constant-time e2e verify fmt-check lint docs deny tidy fix bench bench-kv bench-authority bench-edge bench-rotate fuzz powercut storm siege sim sim-planted advisories

help: ## list the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 16

setup: ## install missing tools, without root; safe to repeat
	@scripts/setup $(SETUP_ARGS)

# The demonstrations need a compiler only, and the tests no tool that setup may have to compile.
demo demo-abe: SETUP_ARGS := --build
test: SETUP_ARGS := --quick

demo: $(if $(BIN),,setup) ## run the whole system on loopback; CHECK=1 checks and stops it; BIN=FILE to run
	@$(if $(BIN),,$(BUILD_DEMO))
	@$(or $(BIN),target/demo/cinnabar) demo up $(if $(CHECK),--check)

demo-down: ## stop the demo by its recorded process ids; BIN=FILE as for demo
	@$(or $(BIN),target/demo/cinnabar) demo down

demo-abe: setup ## only the encryption: a policy, a machine that may open and one that may not
	@$(BUILD_DEMO)
	@scripts/demo target/demo/cinnabar

test: setup ## all tests
	$(CARGO) test --workspace --locked

packages: ## Debian packages, in target/packages; BIN=FILE as for demo
	@$(if $(BIN),,$(CARGO) build --release --locked --package cinnabar --package cinnabar-authority)
	@scripts/packages $(or $(BIN),target/release/cinnabar) target/packages

test-packages: ## install, run, upgrade and remove the packages in a chroot (needs root); BIN=FILE as for demo
	@$(if $(BIN),,$(CARGO) build --workspace --bins --locked)
	@scripts/test-packages $(or $(BIN),target/debug/cinnabar)

test-docs: ## run the shell lines of the pages and the expressions of the dashboards; BIN=FILE as for demo
	@$(if $(BIN),,$(CARGO) build --workspace --bins --locked)
	@python3 -B tests/examples $(or $(BIN),target/debug/cinnabar)

.PHONY: test-console
test-console: ## test the web console in Chromium, against a demonstration; BIN=FILE as for demo
	@$(if $(BIN),,$(CARGO) build --workspace --bins --locked)
	@scripts/test-console $(or $(BIN),target/debug/cinnabar)

test-planted: ## plant each known defect and check that the attack tests fail
	@scripts/test-planted

constant-time: ## count instructions with different secrets, and find branches on them (needs valgrind)
	@scripts/constant-time

e2e: ## only the tests that run the real binary
	$(CARGO) test --workspace --locked --test e2e

verify: fmt-check lint docs deny tidy ## formatting, lints, docs, dependencies, tidiness; never writes to the tree

fmt-check: ## check the formatting
	$(CARGO) fmt --all --check

lint: ## clippy, a warning is an error
	$(CARGO) clippy --workspace --all-targets --locked -- -D warnings

docs: ## build the documentation; a warning is an error
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --locked

deny: ## licences, sources and banned dependencies
	@command -v cargo-deny >/dev/null || { echo "cargo-deny is missing: run make setup"; exit 1; }
	$(CARGO) deny --offline --locked check bans licenses sources

tidy: ## project rules that compilers and linters do not check
	$(CARGO) test --workspace --locked --test tidy

advisories: ## compare the lock file with the public advisory database (needs the network)
	$(CARGO) deny check advisories

protos: ## generate the Rust code of the .proto files again
	$(CARGO) run --locked --package cinnabar-protos

fix: ## apply lints' suggestions and format
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

bench: ## benchmark the encryption: a summary, then criterion
	$(CARGO) run --release --locked -- abe bench
	$(CARGO) bench --locked -p cinnabar-abe

bench-kv: ## compare the store with etcd and Redis; make bench-kv ARGS="--quick --parts puts"
	@scripts/bench-kv $(ARGS)

bench-authority: ## the authority with a large network's data; make bench-authority ARGS="--quick"
	@scripts/bench-authority $(ARGS)

bench-edge: ## signatures and handshakes of the edge node; make bench-edge ARGS="--quick --parts sign,stream"
	@scripts/bench-edge $(ARGS)

bench-rotate: ## key rotation under visitor load; make bench-rotate ARGS="--quick"
	@scripts/bench-rotate $(ARGS)

fuzz: setup ## fuzz every decoder: make fuzz SECS=30 TARGET="policy ciphertext"
	@scripts/fuzz $(SECS) $(TARGET)

powercut: ## cut the power of a whole store, again and again: make powercut CUTS=200 (needs root)
	@scripts/powercut $(CUTS) $(SEED)

storm: ## kills, partitions, snapshots and full disks under checked load: make storm KILLS=100 (best as root)
	$(CARGO) test --workspace --locked --no-run
	$(STORM) $(CLUSTER) $(STORM_ARGS) disk_full partition rolling snapshot storm
	$(STORM) WIRING=mesh $(CLUSTER) $(STORM_ARGS) partition
	STATE_MIB=1024 $(CARGO) test --workspace --locked --test memory -- $(STORM_ARGS) installing
	RENEWALS=$(RENEWALS) $(CLUSTER) $(STORM_ARGS) renewals_by_a_newer_authority

sim: sim-world ## sim-world, then production code under simulated faults: make sim HISTORIES=500, SECONDS=3600, SEED=17
	$(SIM) faults --seed $(or $(SEED),1) $(if $(SECONDS),--seconds $$(($(SECONDS) / 2)),--iterations $(HISTORIES))
	$(SIM) faults --seed $(or $(SEED),1) --with-authority $(if $(SECONDS),--seconds $$(($(SECONDS) / 2)),--iterations $$(($(HISTORIES) / 12)))

sim-planted: ## plant defects under the simulator and see that it finds each again, within 5 minutes
	$(if $(BIN),,$(CARGO) build --workspace --bins --locked)
	$(SIM) faults --every-defect --seconds 300

siege: ## honest users under denial-of-service attacks: make siege ATTACK=silent (a quiet machine)
	$(CARGO) test --workspace --locked --no-run
	SIEGE=$(SECONDS_EACH) ATTACK="$(ATTACK)" $(CLUSTER) $(STORM_ARGS) siege

.PHONY: sim-world
sim-world: ## experiments with the whole world, as a page: var/world.html (docs/simulation.md)
	@mkdir -p var
	$(if $(BIN),,$(CARGO) build --workspace --bins --locked)
	$(SIM) world all --html var/world.html
