//! The test suites of etcd and of Kubernetes' storage layer, run against `xebec store`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::binary::binary;
use e2e::scenario::report_file;
use e2e::{Scenario, note, upstream};

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "judges::etcd_common", run: etcd_common },
    Scenario { name: "judges::etcd_robustness", run: etcd_robustness },
    Scenario { name: "judges::kubernetes_storage", run: kubernetes_storage },
];

/// Stands in for the etcd binary. The version is the one that the store reports to its clients.
const WRAPPER: &str = r#"#!/bin/sh
[ "$1" != --version ] || exec echo "etcd Version: 3.5.30"
"#;

/// The tests of etcd's `tests/common` that do not apply, as patterns of `go test -skip`.
const NOT_APPLICABLE: &[&str] = &[
    // They configure JWT tokens.
    "^TestAuth(JWTExpire|JWTOnly|RevisionConsistency|TestCacheReload|LeaseTimeToLive)$",
    "^TestAuth(Txn|LeaseGrantLeases)$/^JWT$",
    // It reads the debug log of Go's HTTP/2 server, and uses Unix sockets.
    "^TestAuthority$",
    // They expect a NOSPACE alarm to last until it is disarmed. Here it ends when there is space again.
    "^Test(Auth)?Alarm$",
    // They expect a change to be refused because the members have been connected for less than five seconds.
    "^TestMemberAdd$/./^StrictReconfigCheck$/^NoWaitForQuorum$",
    "^TestMemberRemove$/^StrictReconfigCheck$/^NoWaitForQuorum$",
];

fn etcd_common() -> Result<()> {
    run_suite("common.test", &["-bin-dir=BIN", "-test.skip", &NOT_APPLICABLE.join("|")])
}

fn etcd_robustness() -> Result<()> {
    run_suite("robustness.test", &["-bin-dir=BIN", "-test.count=5"])
}

fn kubernetes_storage() -> Result<()> {
    run_suite("etcd3.test", &[])
}

/// Runs a Go test binary of `scripts/upstream`. In `args`, `BIN` is a directory with `etcd` and `etcdctl`.
fn run_suite(name: &str, args: &[&str]) -> Result<()> {
    let (suite, bin) = (upstream::program(name)?, tempfile::tempdir()?);
    let wrapper = bin.path().join("etcd");
    // etcd's framework clears the environment, so the path is part of the script.
    fs::write(&wrapper, format!("{WRAPPER}exec '{}' store \"$@\"\n", binary()?.display()))?;
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    symlink(upstream::program("etcdctl")?, bin.path().join("etcdctl"))?;
    let mut command = Command::new(&suite);
    command.env("ETCD_BIN", &wrapper).args(["-test.v", "-test.timeout=50m"]);
    command.args(args.iter().map(|arg| arg.replace("BIN", &bin.path().to_string_lossy())));
    // etcd's tests look for their certificates in `../fixtures`.
    let output = command.current_dir(suite.with_file_name("../manifests/fixtures")).output()?;
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if let Some(file) = report_file(&format!("{name}.log")) {
        fs::write(file, &log)?;
    }
    let with = |result: &str| -> Vec<&str> {
        log.lines().filter_map(|line| line.trim_start().strip_prefix("--- ")?.strip_prefix(result)).collect()
    };
    let (passed, skipped) = (with("PASS: ").len(), with("SKIP: ").len());
    ensure!(
        output.status.success() && passed > 0,
        "{name}: {}; failed: {:#?}",
        output.status,
        with("FAIL: ")
    );
    note(format!("{passed} tests and subtests passed, {skipped} skipped themselves"));
    Ok(())
}
