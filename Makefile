# `make up` starts a local cluster and `make down` removes it. See docs/CONTRIBUTING.md for the other targets.

export CARGO_TARGET_DIR ?= $(CURDIR)/target
DIR ?= $(CURDIR)/.xebec
UP_FLAGS ?=
# The Cargo profile of the binary. `quick` builds sooner than `release`; see Cargo.toml.
PROFILE ?= quick
XEBEC = $(CARGO_TARGET_DIR)/$(PROFILE)/xebec
# The architectures of `make package`.
ARCHITECTURES ?= amd64 arm64
KUBECTL := $(CARGO_TARGET_DIR)/kubectl
# The virtual environment with the Python libraries of tests/e2e/requirements.txt.
VENV := $(CARGO_TARGET_DIR)/venv

# Parts of the names of the scenarios that `make scenarios` runs; empty means all.
FILTER ?=
# Parts of `make acceptance` to run; empty means all. `--list` lists them, and `--again` repeats those that have passed.
PARTS ?=
# A regular expression that selects among the tests of `make conformance`; empty means all. If it matches no
# conformance test, such as `Netpol`, it selects among all of upstream's e2e tests.
FOCUS ?=
# The Ginkgo label filter of `make e2e`. The disruptive tests need SSH.
E2E_LABELS ?= !Conformance && Feature: isEmpty && !Disruptive && !Flaky
# A further label filter, with which `make acceptance` cuts that run into pieces.
E2E_SHARE ?=
# The tests that it skips: those of particular clouds, and those that need an NFS client if that is missing.
E2E_NFS := Driver: nfs|PersistentVolumes NFS
E2E_CLOUDS := \[Provider:|gce-localssd
E2E_SKIP ?= $(E2E_CLOUDS)$(shell grep -qw nfs /proc/filesystems && [ -x /sbin/mount.nfs ] || echo '|$(E2E_NFS)')
# Targets of `make fuzz`, and the time for each; empty means all.
TARGETS ?=
FUZZ_SECONDS ?= 300
# Mutants of `make mutants` and `make cluster-mutants`; empty means all.
MUTANTS ?=
# `make nightly` starts no further part after this time.
NIGHTLY_MINUTES ?= 360
BENCH_DIR ?= $(CARGO_TARGET_DIR)/bench-etcd
BENCH_FLAGS ?=
BENCHMARK ?= api
BENCHMARK_FLAGS ?=
# The size of `make bench-scale`.
NODES ?= 5000
PODS ?= 150000

# Error messages name source files, including generated and downloaded ones. The release binary must not depend on
# where those are, or nobody could reproduce it. For the same reason, mimalloc and age get a constant time to embed.
PATH_MAPS = $(abspath $(CARGO_TARGET_DIR))=/target $(or $(CARGO_HOME),$(HOME)/.cargo)=/cargo
BUILD_ENV = $(if $(filter release,$(PROFILE)),RUSTFLAGS="$$RUSTFLAGS $(PATH_MAPS:%=--remap-path-prefix=%)" \
  CFLAGS="$$CFLAGS $(PATH_MAPS:%=-ffile-prefix-map=%)" SOURCE_DATE_EPOCH=0)

# As root, even a cluster without workers creates a bridge and nftables rules. This prefix keeps them off the host.
SANDBOX = $(if $(filter 0,$(shell id -u)),tests/e2e/scripts/sandbox)

# `cargo clean` deletes the binary but leaves the cluster running, so rebuild it when needed.
ENSURE_XEBEC = { [ -x $(XEBEC) ] || $(MAKE) build >&2; }

.PHONY: up down build release package generate go-modules lint check test scenarios nightly picture acceptance conformance e2e e2e-guest cgroup-v2 fuzz mutants cluster-mutants api-diff cel-diff bench-envtest bench-etcd bench-cross-check bench-outages bench-overload bench-scale bench-upstream registry audit

# Installs missing packages, builds, starts a cluster and waits until it is ready.
up: build
	@$(XEBEC) up --dir $(DIR) --detach --kubectl "$$(python3 -B tests/e2e/scripts/kubectl $(KUBECTL) user)" $(UP_FLAGS)

# Stops the cluster and deletes its data.
down:
	@[ ! -e $(DIR)/registry ] || tests/e2e/scripts/registry stop $(DIR)/registry
	@if [ -e $(DIR) ]; then $(ENSURE_XEBEC) && $(XEBEC) down --dir $(DIR) --purge; fi

# With `--workspace`, each dependency has the same features as in `make test`, which then reuses this build.
build:
	@.ci/packages run
	$(BUILD_ENV) cargo build --profile $(PROFILE) --locked --workspace --bin xebec

# The fully optimized binary, which packages, acceptance and benchmarks use unless PROFILE is on the command line.
release package acceptance bench-envtest bench-etcd bench-cross-check bench-outages bench-overload bench-scale bench-upstream: PROFILE = release
release: build

# Builds only the binary that the packages of an architecture contain, and prints its path.
binary-%:
	@$(BUILD_ENV) cli/xebec/packaging/cross $* $(PROFILE)

# Builds a .deb, an .rpm, a tarball, an OCI image, an SBOM and their checksums in target/package/, for each architecture.
package:
	@.ci/packages package
	for architecture in $(ARCHITECTURES); do \
	  xebec=$$($(BUILD_ENV) cli/xebec/packaging/cross $$architecture $(PROFILE)) && \
	  cli/xebec/packaging/build "$$xebec" $(CARGO_TARGET_DIR)/package || exit; \
	done

# Regenerates the tables that come from Kubernetes' sources; see docs/kubernetes-upgrade.md.
generate:
	@.ci/packages api-diff
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream tables

# Regenerates each go.mod and go.sum in tests/e2e/go from the versions in tests/e2e/scripts/upstream.
go-modules:
	@.ci/packages build
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream modules

lint:
	@.ci/packages build
	cargo fmt --all --check
	cargo clippy --profile quick --all-targets --locked -- -D warnings

# Formatting, lints and unit tests. The kubelet's live tests start containers, so they are left to `make test`.
check: lint
	tests/e2e/scripts/test --profile quick --locked --lib --bins -- --skip live_tests::

# Everything: lints, unit, integration, documentation and end-to-end tests. It reuses the build of `make up`.
test: lint
	@.ci/packages test
	tests/e2e/scripts/test --profile quick --locked

# Only the end-to-end scenarios.
scenarios: build
	@.ci/packages test
	XEBEC=$(XEBEC) cargo test --profile quick --locked --workspace --test e2e -- $(FILTER)

# The long-running tests. Resumable; writes the results to docs/acceptance{.md,/}, and the logs to target/acceptance/.
acceptance: build
	@.ci/packages acceptance
	XEBEC=$(XEBEC) PROFILE=$(PROFILE) tests/e2e/scripts/acceptance $(PARTS)

# Every drill and Jepsen workload with the day's seeds. Resumable; the index is target/nightly/DATE/index.html.
nightly: build
	@.ci/packages test
	tests/e2e/scripts/nightly $(XEBEC) $(CARGO_TARGET_DIR)/nightly $(NIGHTLY_MINUTES)

# Regenerates the README's pictures. It needs root, and the packages chromium and chromium-driver.
picture: build
	$(XEBEC) sim split-brain --seed 7 --html $(CARGO_TARGET_DIR)/split-brain.html
	chromium --headless --no-sandbox --hide-scrollbars --window-size=1200,1240 \
	  --screenshot=docs/images/split-brain.png $(CARGO_TARGET_DIR)/split-brain.html
	ACCEPTANCE=$(CARGO_TARGET_DIR)/picture.md $(MAKE) scenarios FILTER=cli::dashboard_page
	cp $(CARGO_TARGET_DIR)/dashboard-past-1440.png docs/images/dashboard.png

# The runs of upstream's tests share one directory, so a second run waits. It would otherwise remove the first's cluster.
UPSTREAM_TESTS = flock --close $(CARGO_TARGET_DIR)/conformance.lock tests/e2e/scripts/conformance $(CARGO_TARGET_DIR)

# Upstream's conformance suite; reports go to target/conformance/. The images are local stand-ins unless
# REAL_IMAGES=1.
conformance: build
	@.ci/packages conformance
	XEBEC=$(XEBEC) $(UPSTREAM_TESTS) '$(FOCUS)'

# Upstream's other e2e tests that need no opt-in feature, cloud or SSH, judged against the list of expected failures.
e2e: build
	@.ci/packages conformance
	XEBEC=$(XEBEC) LABELS='$(E2E_LABELS)$(if $(E2E_SHARE), && $(E2E_SHARE))' SKIP='$(E2E_SKIP)' TIMEOUT=$${TIMEOUT:-8h} \
	  EXPECTED_FAILURES=tests/e2e/testdata/e2e-expected-failures.txt \
	  $(UPSTREAM_TESTS) '$(FOCUS)'

# Those tests of `make e2e` that need NFS or cgroup v2, in a QEMU guest.
e2e-guest:
	@.ci/packages cgroup-v2
	GUEST=1 $(MAKE) e2e E2E_SKIP='$(E2E_CLOUDS)' FOCUS='$(or $(FOCUS),$(E2E_NFS)|Pod Level Resources Fix Defaulting)'

# Runs the worker scenarios in a QEMU guest with cgroup v2, and joins upstream's kubelet there. SCENARIOS selects others.
cgroup-v2: build
	@.ci/packages cgroup-v2
	XEBEC=$(XEBEC) tests/e2e/scripts/cgroup-v2 $(CARGO_TARGET_DIR) $(SCENARIOS)

# Fuzzes the decoders that outsiders reach; corpora and findings go to target/fuzz/.
fuzz:
	@.ci/packages fuzz
	tests/e2e/scripts/fuzz $(CARGO_TARGET_DIR) $(FUZZ_SECONDS) $(TARGETS)

# Checks that the simulator catches each deliberate bug in the store. SEED repeats a run.
mutants:
	@.ci/packages build
	cargo run --locked --profile mutants -p sim --features mutants --bin mutants -- $(or $(SEED),$$(date +%s)000) $(MUTANTS)

# The same for the bugs in masters and workers. The profile keeps that binary apart from the one of `make up`.
cluster-mutants:
	@.ci/packages build
	cargo run --locked --profile cluster-mutants -p xebec --features mutants -- \
	  sim cluster --seed $(or $(SEED),$$(date +%s)000) --seeds 500 --find-mutants $(MUTANTS)

# Creates the virtual environment again if the requirements have changed, or its interpreter has been removed.
.PHONY: venv
venv: build
	@[ -x $(VENV)/bin/python3 ] && cat .python-version tests/e2e/requirements.txt | cmp -s - $(VENV)/installed || { \
	  python3 -m venv --clear $(VENV) && $(VENV)/bin/python3 -m pip install --quiet -r tests/e2e/requirements.txt && \
	  cat .python-version tests/e2e/requirements.txt >$(VENV)/installed; }

# Compares responses with those of a real kube-apiserver. SEED repeats a run; reports go to target/api-diff/.
api-diff: build venv
	@.ci/packages api-diff
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream kube-apiserver etcd
	$(SANDBOX) $(VENV)/bin/python3 -B tests/e2e/api-diff/main.py --xebec $(XEBEC) --upstream $(CARGO_TARGET_DIR)/upstream/bin \
	  --dir $(CARGO_TARGET_DIR)/api-diff $(if $(SEED),--seed $(SEED))

# Runs the same pods under our kubelet and upstream's, and compares what they get. Reports go to target/kubelet-diff/.
.PHONY: kubelet-diff
kubelet-diff: build venv
	@.ci/packages test && .ci/packages api-diff
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream kubelet
	tests/e2e/scripts/containerd-2 $(CARGO_TARGET_DIR)/containerd-2
	PATH=$(CARGO_TARGET_DIR)/containerd-2/bin:$$PATH tests/e2e/scripts/sandbox $(VENV)/bin/python3 -B tests/e2e/kubelet-diff/main.py \
	  --xebec $(XEBEC) --kubelet $(CARGO_TARGET_DIR)/upstream/bin/kubelet --dir $(CARGO_TARGET_DIR)/kubelet-diff

# Compares CEL with kube-apiserver's, on cel-spec's conformance data and on expressions generated from SEED.
cel-diff:
	@.ci/packages build
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream cel-oracle
	cd $(CARGO_TARGET_DIR)/upstream && bin/cel-oracle manifests/cel-spec $(or $(SEED),1) 15000 >cel-answers.json
	cargo run --profile quick --locked --example differential <$(CARGO_TARGET_DIR)/upstream/cel-answers.json

# Measures start time and memory under envtest, beside kube-apiserver and etcd. UPSTREAM_ASSETS names prebuilt ones.
bench-envtest: build
	tests/e2e/scripts/envtest $(XEBEC) $(CARGO_TARGET_DIR) bench

# Benchmarks the store against etcd 3.7, or ETCD_BIN. BENCH_FLAGS=--full runs every workload.
bench-etcd: build
	@command -v strace >/dev/null || .ci/packages test
	@[ -n "$$ETCD_BIN" ] || tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream etcd
	$(XEBEC) bench store-suite --etcd "$${ETCD_BIN:-$(CARGO_TARGET_DIR)/upstream/bin/etcd}" --dir $(BENCH_DIR) $(BENCH_FLAGS)

# Checks the client of `xebec bench store` against etcd's own `benchmark` tool, on both stores.
bench-cross-check: build
	@.ci/packages api-diff
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream benchmark $(if $(ETCD_BIN),,etcd)
	tests/e2e/scripts/bench-cross-check $(XEBEC) "$${ETCD_BIN:-$(CARGO_TARGET_DIR)/upstream/bin/etcd}" \
	  $(CARGO_TARGET_DIR)/upstream/bin/benchmark $(CARGO_TARGET_DIR)/bench-cross-check

# Measures write outages on slow disks and links beside etcd 3.7, or ETCD_BIN. BENCH_FLAGS="--hold 1m" is a short run.
bench-outages: build
	@command -v strace >/dev/null || .ci/packages test
	@[ -n "$$ETCD_BIN" ] || tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream etcd
	$(XEBEC) bench outages --etcd "$${ETCD_BIN:-$(CARGO_TARGET_DIR)/upstream/bin/etcd}" $(BENCH_FLAGS)

# Overloads three masters tenfold with each mix, and then kube-apiserver with etcd. BENCH_FLAGS="--hold 10s" is a short run.
bench-overload: build
	@.ci/packages api-diff
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream kube-apiserver etcd
	$(XEBEC) bench overload --dir $(CARGO_TARGET_DIR)/bench-overload --etcd $(CARGO_TARGET_DIR)/upstream/bin/etcd \
	  --kube-apiserver $(CARGO_TARGET_DIR)/upstream/bin/kube-apiserver $(BENCH_FLAGS)

# Benchmarks three masters with NODES hollow nodes and PODS preloaded pods, then kills the lease holder.
bench-scale: build
	tests/e2e/scripts/bench-scale $(XEBEC) $(CARGO_TARGET_DIR)/bench-scale $(NODES) $(PODS) $(BENCHMARK_FLAGS)

# Benchmarks one master against upstream, three times each. BENCHMARK is `api`, `scale`, `footprint`, or `stores` for
# upstream's kube-apiserver on each store.
bench-upstream: build
	@.ci/packages api-diff
	tests/e2e/scripts/upstream $(CARGO_TARGET_DIR)/upstream kube-apiserver etcd \
	  $(if $(filter scale footprint,$(BENCHMARK)),kube-scheduler kube-controller-manager)
	tests/e2e/scripts/bench-upstream $(XEBEC) $(CARGO_TARGET_DIR)/upstream/bin $(CARGO_TARGET_DIR)/bench-upstream 3 \
	  $(BENCHMARK) $(BENCHMARK_FLAGS)

# Starts a local image registry that the workers can reach, and prints an image reference.
registry:
	@[ -e $(DIR)/ready ] || { echo "xebec: no cluster is running in $(DIR): run \`make up\` first" >&2; exit 1; }
	@.ci/packages test
	@$(ENSURE_XEBEC) && address=$$($(XEBEC) status --dir $(DIR) --registry-address) && \
	  tests/e2e/scripts/registry start $(DIR)/registry "$$address"

# Checks dependencies for licenses, sources and security advisories. Requires `cargo install cargo-deny`.
audit:
	cargo deny check
