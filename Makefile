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
    log_file log_entry value_file sstable value_cache frame snapshot_file resp table config \
    record record_key upload_pem schema policy_text token issuer_call plain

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
# Always the same packages: with others, cargo picks other features and builds all again.
PACKAGES = --workspace --exclude cinnabar-protos --exclude xtask --locked
TOOLS = --package cinnabar-protos --package xtask --locked
BUILD = $(CARGO) build $(PACKAGES) --bins --tests
CLUSTER = $(CARGO) test $(PACKAGES) --test system --

SHIPPED = $(addprefix --package ,cinnabar $(addprefix cinnabar-,authority issuer keyserver terminator))
# At a terminal, cargo shows a progress bar.
BUILD_DEMO = $(CARGO) build --profile demo --locked $(SHIPPED) --package cinnabar-demo --bins

# Histories of `make sim`, or its seconds; SEED is its first seed, BIN a prebuilt simulator.
HISTORIES ?= 500
SECONDS ?=
SIM = $(or $(BIN),target/debug/cinnabar-sim)

.PHONY: build check-shipped test-attacks packages test-packages protos check ci ci-full test-tools sim-faults
.PHONY: help setup demo demo-down demo-abe test test-docs constant-time verify fmt-check lint docs deny tidy fix bench bench-kv bench-authority bench-edge bench-rotate fuzz powercut storm siege sim sim-planted advisories

help: ## list the targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 16

setup: ## get missing tools; as root also Debian packages, which it names; safe to repeat
	@scripts/setup $(SETUP)

# Each target gets only what it needs.
demo demo-abe: SETUP := build
test: SETUP := test
deny: SETUP := check
fuzz: SETUP := fuzz

demo: $(if $(BIN),,setup) ## run the whole system on loopback; CHECK=1 checks and stops it; BIN=FILE to run
	@$(if $(BIN),,$(BUILD_DEMO))
	@$(dir $(or $(BIN),target/demo/cinnabar))cinnabar-demo up $(if $(CHECK),--check)

demo-down: ## stop the demo by its recorded process ids; BIN=FILE as for demo
	@$(dir $(or $(BIN),target/demo/cinnabar))cinnabar-demo down

demo-abe: setup ## only the encryption: a policy, a machine that may open and one that may not
	@$(BUILD_DEMO)
	@scripts/demo target/demo/cinnabar

test: setup ## all tests; FILTER=TEXT selects them by name
	@CARGO="$(CARGO)" scripts/test $(PACKAGES)

build: ## every program, test, example and benchmark, for debugging
	$(CARGO) build $(PACKAGES) --all-targets

check-shipped: ## the programs compile as they are shipped: without assertions and the features of tests
	$(CARGO) clippy --profile demo --locked $(SHIPPED) --package cinnabar-demo --bins -- -D warnings

test-attacks: ## the attacks on the encryption, with more random policies: make test-attacks POLICIES=2000
	POLICIES=$(or $(POLICIES),2000) $(CARGO) test $(PACKAGES) --lib --quiet attacks::random_policies

.PHONY: thief
thief: ## a thief that forgets nothing, in random histories: make thief HISTORIES=500 SEED=17
	HISTORIES=$(HISTORIES) SEED=$(SEED) $(CARGO) test $(PACKAGES) --lib --quiet the_thief_holds_in_random_histories

ci: ## what CI runs; records the green suites in .ci/green
	@bash .ci/run --record

ci-full: ## the same, with every suite
	@bash .ci/run --record --all

test-tools: ## lint and test the tools that `make test` does not build; the generated code is that of the .proto files
	$(CARGO) clippy $(TOOLS) --all-targets -- -D warnings
	$(CARGO) test $(TOOLS)

packages: nginx-module ## Debian packages, in target/packages; BIN=FILE as for demo
	@$(if $(BIN),,$(CARGO) build --release --locked $(SHIPPED) --package cinnabar-provider)
	@scripts/packages $(or $(BIN),target/release/cinnabar) target/packages

.PHONY: release test-release
release: ## packages, a container image, an SBOM and checksums of this commit, in target/dist; BIN=FILE as for demo
	@scripts/release --check
	@$(MAKE) --no-print-directory nginx-module
	@$(if $(BIN),,$(CARGO) build --release --locked $(SHIPPED) --package cinnabar-provider)
	@scripts/release $(or $(BIN),target/release/cinnabar) target/dist

test-release: nginx-module ## make a release twice, run its image and validate its SBOM (needs root); BIN=FILE as for demo
	@$(if $(BIN),,$(BUILD) --lib)
	@scripts/setup test-release
	@tests/release $(or $(BIN),target/debug/cinnabar)

test-packages: DRILLS := packages
test-packages: test-hosts ## install, run, upgrade and remove the packages in a container (needs root); BIN=FILE as for demo

.PHONY: test-hosts
test-hosts: nginx-module ## drills on hosts with systemd (needs root); SHORT=1, DRILLS="failover day-8"; BIN=FILE as for demo
	@$(if $(BIN),,$(BUILD) --lib)
	@scripts/setup hosts
	@python3 -B tests/hosts $(or $(BIN),target/debug/cinnabar) $(DRILLS) $(if $(SHORT),--short)

test-docs: ## run the shell lines of the pages and the expressions of the dashboards; BIN=FILE as for demo
	@$(if $(BIN),,$(BUILD))
	@scripts/setup docs
	@python3 -B tests/examples $(or $(BIN),target/debug/cinnabar)

.PHONY: test-servers demo-servers for-servers
test-servers: for-servers ## nginx, HAProxy, Apache and Go with real edge nodes; FILTER=TEXT selects; BIN=FILE as for demo
	@python3 -B tests/servers $(or $(BIN),target/debug/cinnabar) $(if $(FILTER),-k '$(FILTER)')

demo-servers: for-servers ## Debian's nginx and HAProxy serve with a key that they never see; CHECK=1 checks and stops
	@python3 -B tests/servers/demo.py $(or $(BIN),target/debug/cinnabar) $(if $(CHECK),--check)

.PHONY: nginx-module
nginx-module: ## the module for Debian's nginx, in target/nginx
	@scripts/setup nginx-module
	@scripts/nginx-module

demo-servers: SETUP := demo-servers
for-servers:
	@scripts/setup $(or $(SETUP),servers)
	@scripts/nginx-module
	@$(if $(BIN),,$(CARGO) build $(PACKAGES) --bins --lib)

.PHONY: test-console
test-console: ## test the web console in Chromium, against a demonstration; BIN=FILE as for demo
	@$(if $(BIN),,$(BUILD))
	@scripts/test-console $(or $(BIN),target/debug/cinnabar)

constant-time: ## count instructions with different secrets, and find branches on them (needs valgrind)
	@scripts/constant-time

verify: check lint docs ## all checks that run no test; never writes to the tree

check: fmt-check tidy deny ## the cheap checks, which do not build the product

fmt-check: ## check the formatting
	$(CARGO) fmt --all --check

lint: ## clippy, a warning is an error
	$(CARGO) clippy $(PACKAGES) --all-targets -- -D warnings

docs: ## build the documentation; a warning is an error
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(PACKAGES) --no-deps

deny: setup ## licences, sources and banned dependencies
	$(CARGO) deny --offline --locked check bans licenses sources

tidy: ## rules for code and pages that compilers and linters do not check
	$(CARGO) run --quiet --locked --package xtask

advisories: ## compare the lock file with the public advisory database (needs the network)
	$(CARGO) deny check advisories

protos: ## generate the Rust code of the .proto files again
	$(CARGO) run --locked --package cinnabar-protos

fix: ## apply lints' suggestions and format
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

bench: ## benchmark the encryption: a summary (ARGS="--runs 40 --json"), then criterion
	$(CARGO) build --release --locked --package cinnabar
	$(CARGO) bench --locked -p cinnabar-bench --bench abe -- $(ARGS)
	$(CARGO) bench --locked -p cinnabar-bench --bench tkn20

bench-kv: ## compare the store with Valkey and etcd; make bench-kv ARGS="--quick --parts small,puts"
	@scripts/bench-kv $(ARGS)

.PHONY: bench-puts
bench-puts: ## writes to a running cluster; make bench-puts ARGS="--server HOST:PORT --ca FILE --cert FILE --key FILE"
	@$(CARGO) bench --quiet --locked -p cinnabar-bench --bench puts -- $(ARGS)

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
	$(BUILD)
	$(STORM) $(CLUSTER) $(STORM_ARGS) disk_full partition rolling snapshot storm
	$(STORM) WIRING=mesh $(CLUSTER) $(STORM_ARGS) partition
	STATE_MIB=1024 $(CARGO) test $(PACKAGES) --test store -- $(STORM_ARGS) memory::installing
	RENEWALS=$(RENEWALS) $(CLUSTER) $(STORM_ARGS) renewals_by_a_newer_authority
	KEYS=5000 $(CLUSTER) $(STORM_ARGS) keys_are_replaced_and_restricted

sim: sim-world sim-faults ## sim-world, then sim-faults

sim-faults: ## production code under simulated faults: make sim-faults HISTORIES=500, SECONDS=3600, SEED=17
	$(if $(BIN),,$(BUILD))
	$(SIM) faults --seed $(or $(SEED),1) $(if $(SECONDS),--seconds $$(($(SECONDS) / 2)),--iterations $(HISTORIES))
	$(SIM) faults --seed $(or $(SEED),1) --with-authority $(if $(SECONDS),--seconds $$(($(SECONDS) / 2)),--iterations $$(($(HISTORIES) / 12)))

sim-planted: ## plant defects under the simulator and see that it finds each again, within 5 minutes
	$(if $(BIN),,$(BUILD))
	$(SIM) faults --every-defect --seconds 300

siege: ## honest users under denial-of-service attacks: make siege ATTACK=silent (a quiet machine)
	$(BUILD)
	DOS_SECONDS=$(SECONDS_EACH) ATTACK="$(ATTACK)" $(CLUSTER) $(STORM_ARGS) dos::

.PHONY: sim-world
sim-world: ## experiments with the whole world, as a page: var/world.html (docs/simulation.md)
	@mkdir -p var
	$(if $(BIN),,$(BUILD))
	$(SIM) world all --html var/world.html
