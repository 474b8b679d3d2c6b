"""The parts of `make acceptance`: what each runs, which test files it depends on, and what it needs of the machine."""

import os
import re
import shutil
from dataclasses import dataclass, field, replace

from common import SCRIPTS, Failure, output, quote, read

TESTS = SCRIPTS.parent
DOCS = "../../docs"
# The whole workspace is selected so that dependencies keep the features that they have in `make test`.
CARGO_FLAGS = "--quiet --locked --profile quick --workspace"
E2E = f"cargo test {CARGO_FLAGS} --test e2e --"
MAKE = 'make --no-print-directory --assume-old=build XEBEC="$XEBEC"'

# What groups of scenarios use besides their Rust modules.
SCENARIO_FILES = {
    "admission": "testdata/pod-certificate-signer",
    "backups": "testdata/0.3.0 testdata/obsolete.tar.gz",
    "cli": f"kubectl-diff testdata/dashboard {DOCS}/guide/client.md",
    "controller_faults": "testdata/faulty-controller go/envtest testdata/kuberay go/kuberay "
                         f"{DOCS}/guide/controller-faults.md",
    "csi": "testdata/csi-driver",
    "devices": "testdata/device-plugin",
    "drill_files": f"testdata/pod-features.yaml {DOCS}/guide/drills.md",
    "ecosystem": "testdata/cert-manager testdata/chart testdata/cloud-provider testdata/csi-driver testdata/fabric8 "
                 "testdata/operator testdata/prometheus testdata/replacements.yaml testdata/traefik.yaml go/add-ons "
                 f"testdata/metrics-adapter go/metrics-server {DOCS}/guide/ingress-and-storage.md",
    "examples": f"{DOCS}/examples/*/*.yaml",
    "extensions": "testdata/extensions",
    "judges": "testdata/etcd3.test testdata/robustness.test go/etcd go/kubernetes",
    "migration": "testdata/kube-apiserver-1.36",
    "node": "testdata/device-plugin",
    "security": f"{DOCS}/SECURITY.md",
    "single_writer": f"{DOCS}/guide/drills.md",
}
SCENARIO_NEEDS = {"cli": "root chromedriver", "disaster": "root micromamba", "ecosystem": "root micromamba mvn java"}

# Ginkgo label filters. Each test of `make e2e` matches exactly one.
E2E_SHARES = {
    "serial": "Serial && !sig-storage",
    "storage-serial": "Serial && sig-storage",
    "storage-slow": "!Serial && sig-storage && Slow",
    "storage": "!Serial && sig-storage && !Slow",
    "node": "!Serial && sig-node",
    "network": "!Serial && sig-network",
    "other": "!Serial && !sig-storage && !sig-node && !sig-network",
}
# A test takes minutes in an emulated guest, so only this sample of `make e2e-guest` runs.
GUEST_SAMPLE = {"nfs": "PersistentVolumes NFS", "pod-resources": "Pod Level Resources Fix Defaulting"}
GUEST_SCENARIOS = ["kubelet", "containers", "metrics", "workloads", "csi", "nfs", "runtimes", "fencing"]


@dataclass
class Part:
    """One row of the page."""

    name: str
    # A shell command, or one for each named piece. A command finds these scripts in $SCRIPTS, the target directory in
    # $TARGET, and a fresh seed in $SEED. Its report is what it writes to $REPORT, or else its output.
    commands: str | dict[str, str]
    # The part's test files and directories: glob patterns relative to tests/e2e, separated by spaces.
    files: str = ""
    # Any of `root`, programs and devices, separated by spaces.
    needs: str = "root"
    # How many of the last lines of output to report. With None, the whole output is a report in Markdown.
    lines: int | None = 10
    # A command that compiles what the part needs. It does not count toward the time limit.
    build: str = ""
    # The time after which a piece is stopped, and fails.
    minutes_max: int = 90
    # Further `files` on which only one piece depends, by its name in `commands`.
    piece_files: dict[str, str] = field(default_factory=dict)

    def pieces(self):
        """Returns the command of each piece, by the piece's full name."""
        if isinstance(self.commands, str):
            return {self.name: self.commands}
        return {f"{self.name}::{piece}": command for piece, command in self.commands.items()}

    def paths(self, piece):
        """Returns the absolute paths of the test files of a piece, given its full name."""
        own_files = self.piece_files.get(piece.partition("::")[2], "")
        paths = set()
        for pattern in f"{self.files} {own_files}".split():
            matches = [path.resolve() for path in TESTS.glob(pattern)]
            if not matches:
                raise Failure(f"the part {self.name} depends on {pattern}, which does not exist; correct {__file__}")
            paths.update(matches)
        return sorted(paths)

    def obstacle(self):
        """Returns why this machine cannot run the part, or None if it can."""
        for need in self.needs.split():
            if need == "root":
                if os.geteuid() != 0:
                    return "it needs root"
            elif need.startswith("/"):
                if not os.path.exists(need):
                    return f"{need} does not exist"
            elif not shutil.which(need):
                return f"{need} is not in PATH"
        return None


def scenario_files(group):
    """Returns the files of a group of scenarios: its data, its modules, what those import, and the harness."""
    directory = TESTS / "tests/e2e"
    files = ["src", "scripts/sandbox", "scripts/registry", SCENARIO_FILES.get(group, "")]
    modules = []
    for file in directory.glob("*.rs"):
        if f'name: "{group}::' in read(file) or file.stem == group:
            modules.append(file.stem)
    # The list grows while the loop runs, so imports of imports are found too.
    for module in modules:
        for file in [directory / f"{module}.rs", *directory.glob(f"{module}/**/*.rs")]:
            files.append(str(file.relative_to(TESTS)))
            modules.extend(set(re.findall(r"\bcrate::(\w+)", read(file))) - set(modules))
    return " ".join(files)


def scenario_parts():
    """Returns a part for each group of scenarios. Each scenario is a piece, which the harness limits to 65 minutes."""
    listing = output(*E2E.split(), "--list", env={"ACCEPTANCE": "1"})
    scenarios = [line.removesuffix(": test") for line in listing.splitlines()]
    groups = {}
    for scenario in scenarios:
        group, _, piece = scenario.partition("::")
        # A filter selects every scenario whose name contains it.
        skips = [f"--skip={other}" for other in scenarios if scenario in other and other != scenario]
        groups.setdefault(group, {})[piece] = f'ACCEPTANCE="$REPORT" {E2E} {quote(scenario, *skips)}'
    return [Part(group, commands, scenario_files(group), SCENARIO_NEEDS.get(group, "root"))
            for group, commands in groups.items()]


def each(pieces, template):
    """Returns a command for each piece, in which the piece's name replaces `{}`."""
    if not pieces:
        raise Failure(f"found no pieces for `{template}`; correct {__file__}")
    return {str(piece): template.format(piece) for piece in pieces}


def mutants(path):
    """Returns the variants of the enum `Mutant` in a Rust file."""
    body = read(path).partition("enum Mutant {")[2].partition("\n}")[0]
    return re.findall(r"^    (\w+),$", body, re.MULTILINE)


def simulation_parts():
    model = '"$TARGET/quick/model"'
    fuzz_targets = re.findall(r'^    \("([\w-]+)",', read("tests/fuzz/src/lib.rs"), re.MULTILINE)
    return [
        Part("model", {"three": f"{model} 3 2 2", "five": f"{model} 5 3 2 60"}, "../model/src", needs="",
             build=f"cargo build {CARGO_FLAGS} --bins"),
        # With fewer than 500 seeds, the simulator would not judge its coverage.
        Part("sim", each(range(1, 5), '"$XEBEC" sim --first-seed $SEED --seeds 500 --seconds 60'), needs="", lines=3),
        # A seed takes 13 to 18 CPU seconds, so a piece stays within the time limit even on one core.
        Part("cluster-sim", each(range(1, 9), '"$XEBEC" sim cluster --first-seed $SEED --seeds 250'), needs="", lines=3),
        Part("mutants", each(mutants("raftstore/store-probes/src/mutant.rs"), MAKE + " mutants MUTANTS={}"),
             needs=""),
        Part("cluster-mutants", each(mutants("agents/cluster-probes/src/lib.rs"), MAKE + " cluster-mutants MUTANTS={}"),
             needs="", lines=3, build="cargo build --locked --profile cluster-mutants -p xebec --features mutants"),
        Part("fuzz", each(fuzz_targets, MAKE + " fuzz FUZZ_SECONDS=600 TARGETS={}"), "../fuzz scripts/fuzz*",
             needs="", lines=1),
    ]


def upstream_parts():
    suite = "scripts/conformance scripts/*-images scripts/e2e-verdict testdata/storage-stand-ins go/kubernetes"
    wider_suite = f"{suite} testdata/e2e-expected-failures.txt"
    build = '"$SCRIPTS/upstream" "$TARGET/upstream" e2e.test ginkgo kubectl'
    snapshots = "Feature: consistsOf VolumeSnapshotDataSource && !Serial && !Slow"
    # The next piece would delete the logs that explain a failure.
    shares = {name: f"""
        {MAKE} e2e E2E_SHARE='{labels}' && exit
        rm -rf "$TARGET/acceptance/e2e-{name}"
        mv "$TARGET/conformance" "$TARGET/acceptance/e2e-{name}"
        exit 1
    """ for name, labels in E2E_SHARES.items()}
    # This target calls make again, which does not inherit --assume-old and would build a binary that nothing uses.
    guest = f"{MAKE} e2e-guest MAKE='make --assume-old=build'"
    return [
        Part("api-diff", f"{MAKE} api-diff SEED=", "api-diff requirements.txt go/kubernetes", needs=""),
        Part("cel-diff", f"{MAKE} cel-diff SEED=", "testdata/cel-oracle go/kubernetes", needs="", lines=20),
        Part("kubelet-diff", f"{MAKE} kubelet-diff", "kubelet-diff requirements.txt go/kubernetes", lines=20),
        Part("envtest-suites", '"$SCRIPTS/envtest" "$XEBEC" "$TARGET" suites', "scripts/envtest go/envtest go/kuberay",
             needs="", lines=None),
        Part("conformance", f"{MAKE} conformance", suite, build=build),
        Part("snapshots", f"LABELS='{snapshots}' {MAKE} conformance FOCUS=csi-hostpath", suite, build=build),
        Part("e2e", shares, wider_suite, lines=20, build=build),
        Part("e2e-guest", {name: f"{guest} FOCUS='{focus}'" for name, focus in GUEST_SAMPLE.items()},
             f"{wider_suite} scripts/*guest", needs="root qemu-system-x86_64", lines=20, build=build),
    ]


def trial_part(name, files, trials=None, needs="", lines=10):
    """Returns a part that runs `trials` of tests/e2e/systemd, or else the one trial of the same name.

    `trials` maps the name of each trial to the files that it alone uses.
    """
    template = '"$SCRIPTS/systemd" "$TARGET" {}'
    files += " scripts/systemd systemd/trial.py systemd/machines.py systemd/programs.py ../../cli/xebec/packaging"
    needs = f"root systemd-nspawn {needs}"
    if not trials:
        return Part(name, template.format(name), f"{files} systemd/{name}", needs, lines)
    piece_files = {trial: f"systemd/{trial} {own_files}" for trial, own_files in trials.items()}
    return Part(name, each(trials, template), files, needs, lines, piece_files=piece_files)


def reference_cluster_parts():
    files = ("testdata/patroni systemd/reference_cluster.py systemd/databases.py systemd/rows.py go/production "
             f"{DOCS}/examples/production {DOCS}/guide/production.md")
    soak = trial_part("soak", f"{files} scripts/trends.py scripts/admin_api.py", needs="/dev/loop-control gnuplot")
    # The next piece would overwrite the samples and the journals.
    soaks = {name: f"""
        SOAK_MINUTES=120 SOAK_FAULTS={has_faults} {soak.commands} || status=$?
        rm -rf "$TARGET/systemd/soak-{name}"
        mv "$TARGET/systemd/soak" "$TARGET/systemd/soak-{name}"
        install -Dm644 "$TARGET/systemd/soak-{name}/soak.png" docs/acceptance/soak-{name}.png
        exit ${{status:-0}}
    """ for name, has_faults in (("steady", 0), ("faults", 1))}
    return [
        trial_part("production", files, needs="/dev/loop-control", lines=40),
        # A soak cannot be cut into pieces, because a restart would hide a leak.
        replace(soak, commands=soaks, minutes_max=150, build='"$SCRIPTS/production-programs" "$TARGET/upstream"'),
    ]


def host_parts():
    networks = f"systemd/networks.py {DOCS}/guide/networking.md"
    trials = {"install": "", "upgrade": f"{DOCS}/guide/upgrade.md", "power-cuts": "scripts/guest"}
    cross = 'make --no-print-directory binary-arm64 PROFILE="${ARM64_PROFILE:-release}"'
    # The scenario switches the members of a store between the architectures under load.
    arm64 = f"""
        arm64=$({cross})
        "$SCRIPTS/arm64" "$arm64" "$XEBEC"
        printf '#!/bin/bash\\nexec qemu-aarch64 %q "$@"\\n' "$arm64" >"$arm64-emulated"
        chmod +x "$arm64-emulated"
        XEBEC_PREVIOUS="$arm64-emulated" {E2E} membership::two_releases
    """
    return [
        Part("guides", '"$SCRIPTS/guides" "$TARGET"',
             f"scripts/guides testdata/guides.toml ../../Makefile ../../README.md {DOCS}", lines=None),
        trial_part("systemd", f"{DOCS}/guide/multi-host.md", trials, needs="qemu-system-x86_64", lines=30),
        *reference_cluster_parts(),
        trial_part("flannel", f"{networks} testdata/flannel-plugin-stand-in"),
        trial_part("cilium", f"{networks} go/cilium", needs="micromamba /sys/kernel/btf/vmlinux"),
        trial_part("opa", f"go/opa {DOCS}/guide/extending-the-api.md"),
        trial_part("keycloak", f"{DOCS}/guide/identity.md", needs="mvn java"),
        Part("cgroup-v2", each(GUEST_SCENARIOS, MAKE + " cgroup-v2 SCENARIOS={}::"),
             "scripts/cgroup-v2 scripts/*guest", needs="root qemu-system-x86_64",
             piece_files={group: scenario_files(group) for group in GUEST_SCENARIOS}),
        Part("arm64", arm64, f"scripts/arm64 {scenario_files('membership')}", lines=12, build=cross),
        Part("reproducible", '"$SCRIPTS/reproducible" "$XEBEC" "$TARGET"', "scripts/reproducible ../../Makefile",
             needs="", lines=1),
    ]


def load_parts():
    sandbox = '"$SCRIPTS/sandbox"'
    # All nodes run for longer than the node monitor's grace period.
    scale = "NODES=5000 PODS=10000 BENCHMARK_FLAGS='--reduce-to 2000 --steady 60'"
    return [
        Part("too-many-nodes", f"{sandbox} {MAKE} bench-scale {scale}", "scripts/bench-scale", lines=30),
        Part("many-workers", '"$SCRIPTS/many-workers" "$XEBEC" "$TARGET/many-workers"',
             "scripts/many-workers scripts/admin_api.py", lines=None),
        Part("pods", f'{sandbox} "$XEBEC" bench pods', lines=30),
        Part("footprint", f'{sandbox} "$XEBEC" bench footprint', lines=30),
        Part("bench-overload", f'{sandbox} "$XEBEC" bench overload --dir "$TARGET/bench-overload"', lines=105),
        Part("churn", f'{sandbox} "$SCRIPTS/churn" "$XEBEC" "$TARGET/churn"',
             "scripts/churn scripts/admin_api.py scripts/trends.py", lines=2),
    ]


def all_parts():
    """Returns the parts in the order of the page."""
    return [*scenario_parts(), *simulation_parts(), *upstream_parts(), *host_parts(), *load_parts()]
