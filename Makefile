# Xebec. `make up` starts a cluster, `make test` tries everything, `make down` leaves nothing behind.

export CARGO_TARGET_DIR ?= $(CURDIR)/target
DIR ?= $(CURDIR)/.xebec
UP_FLAGS ?=
XEBEC := $(CARGO_TARGET_DIR)/release/xebec
KUBECTL := $(CARGO_TARGET_DIR)/kubectl

RUNS ?= 5
BENCH_DIR ?= $(CARGO_TARGET_DIR)/bench-etcd
BENCH_FLAGS ?= --minutes 55

# The binary that a running cluster is asked or stopped with: `cargo clean` does not stop a cluster.
HAVE_XEBEC := { [ -x $(XEBEC) ] || $(MAKE) build >&2; }

.PHONY: up down build test acceptance bench-etcd registry audit

# Installs what is missing, builds, starts a cluster and waits until it is ready.
up: build
	@$(XEBEC) up --dir $(DIR) --detach --kubectl "$$(tests/e2e/scripts/kubectl $(KUBECTL) user)" $(UP_FLAGS)

# Stops the cluster, deletes its folder and leaves nothing behind.
down:
	@tests/e2e/scripts/registry stop $(DIR)/registry
	@if [ -e $(DIR) ]; then $(HAVE_XEBEC) && $(XEBEC) down --dir $(DIR) --purge; fi

build:
	@.ci/packages run
	cargo build --release --locked -p xebec

# Clippy stands in for the compiler of our own crates, so that one build serves the lints and the tests. What
# incremental builds keep costs a first build minutes.
LINTED := CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings__CLIPPY_HACKERY__

# Every test, the end-to-end ones included. Examples in docstrings are text: there is none to run.
test:
	@.ci/packages test
	@tests/e2e/scripts/kubectl $(KUBECTL)
	cargo fmt --all --check
	$(LINTED) cargo build --workspace --all-targets --locked
	$(LINTED) XEBEC=$(CARGO_TARGET_DIR)/debug/xebec KUBECTL_DIR=$(KUBECTL) \
	  cargo test --workspace --all-targets --locked

# The long runs, in resumable parts; each writes a report under docs/reports/.
acceptance: build
	@.ci/packages test
	@tests/e2e/scripts/kubectl $(KUBECTL)
	$(LINTED) XEBEC=$(XEBEC) KUBECTL_DIR=$(KUBECTL) tests/e2e/scripts/acceptance

# The store beside etcd, RUNS times each in turn; what was run is not run again, so call it until it is done.
bench-etcd: build
	@etcd=$$(tests/e2e/scripts/etcd $(BENCH_DIR)/peer etcd) && \
	  $(XEBEC) bench store --etcd $$etcd --runs $(RUNS) --dir $(BENCH_DIR) $(BENCH_FLAGS)

# A local image registry that the workers reach; its last line is an image reference.
registry:
	@[ -e $(DIR)/ready ] || { echo "xebec: no cluster runs in $(DIR): run \`make up\` first" >&2; exit 1; }
	@.ci/packages test
	@$(HAVE_XEBEC) && address=$$($(XEBEC) status --dir $(DIR) --registry-address) && \
	  tests/e2e/scripts/registry start $(DIR)/registry "$$address"

# Licences, sources, duplicate and vulnerable dependencies.
audit:
	cargo deny check
