//! `xebec upgrade`. `$XEBEC_NEXT` names a second build to upgrade to; without it, a copy of the tested one serves.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::k8s_openapi::jiff::Timestamp;
use e2e::api::Api;
use e2e::binary::{Output, binary, run, xebec};
use e2e::masters::Masters;
use e2e::{Cluster, eventually, note};
use serde_json::json;

use crate::fencing::Fixture;

/// The time for which the client repeats a request.
const RETRY_TIME: Duration = Duration::from_secs(10);
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const SERVERS: [&str; 5] = ["master-1", "master-2", "master-3", "worker-1", "worker-2"];

/// Returns the binary that `variable` names, or else the tested one. The scenario's report says which it was.
pub(super) fn other_build(variable: &str) -> Result<PathBuf> {
    let Some(program) = std::env::var_os(variable) else {
        note(format!("{variable} is not set, so both builds are the same"));
        return binary();
    };
    let version = run(Command::new(&program).args(["version", "--client"]))?.ok()?;
    note(format!("{variable} is {}", version.trim().replace('\n', ", ")));
    Ok(program.into())
}

/// Replaces a program as a package manager does.
fn install(path: &Path, contents: &[u8]) -> Result<()> {
    let unpacked = path.with_extension("new");
    fs::write(&unpacked, contents)?;
    fs::set_permissions(&unpacked, Permissions::from_mode(0o755))?;
    Ok(fs::rename(unpacked, path)?)
}

fn upgrade(dir: &Path, flags: &[&str]) -> Result<Command> {
    let mut command = Command::new(binary()?.canonicalize()?);
    command.arg("upgrade").arg("--dir").arg(dir).args(flags).current_dir(dir).stdin(Stdio::null());
    Ok(command)
}

/// Runs `work` while a client writes to the masters in turn, and checks that every write succeeds and is kept.
fn under_load(masters: &[Api], work: impl FnOnce() -> Result<()>) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let write = || {
        let (mut names, mut slowest, mut turns) = (Vec::new(), Duration::ZERO, masters.iter().cycle());
        while !is_done.load(Ordering::Relaxed) {
            let (name, started) = (format!("load-{}", names.len()), Instant::now());
            eventually("a write succeeds", RETRY_TIME, || {
                match turns.next().context("no masters")?.create_config_map(&name) {
                    // Only the response to an earlier attempt was lost.
                    Err(error) if error.to_string().contains("AlreadyExists") => Ok(()),
                    outcome => outcome.map(drop),
                }
            })?;
            slowest = slowest.max(started.elapsed());
            names.push(name);
            std::thread::sleep(WRITE_INTERVAL);
        }
        anyhow::Ok((names, slowest))
    };
    let (names, slowest) = std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let outcome = work();
        is_done.store(true, Ordering::Relaxed);
        outcome.and(writer.join().ok().context("the writer panicked")?)
    })?;
    note(format!("{} writes, of which the slowest took {} ms", names.len(), slowest.as_millis()));
    masters.iter().try_for_each(|master| master.expect_config_maps(&names))
}

/// Returns the servers that run the file which is now at `program`, according to the kernel.
fn upgraded(cluster: &Cluster, program: &Path) -> Result<Vec<&'static str>> {
    let mut names = Vec::new();
    for name in SERVERS {
        if fs::read_link(format!("/proc/{}/exe", cluster.pid(name)?))? == program {
            names.push(name);
        }
    }
    Ok(names)
}

pub(super) fn with_fenced_pods() -> Result<()> {
    let root = tempfile::tempdir()?;
    let (program, dir) = (root.path().join("xebec"), root.path().join("cluster"));
    install(&program, &fs::read(binary()?)?)?;
    let cluster = Cluster::found_in(&dir)?;
    run(Command::new(&program).args(["up", "--detach", "--workers", "2", "--dir"]).arg(&dir))?.ok()?;
    let fixture = Fixture::on(cluster)?;
    fixture.start_fenced_writer()?;
    let cluster = &fixture.cluster;
    let masters = SERVERS[..3].iter().map(|name| Api::new(&cluster.url(name)?, &dir.join("pki"), "ca.crt"));
    let masters = masters.collect::<Result<Vec<_>>>()?;

    only_administrators_may_ask(cluster, &masters[0])?;
    under_load(&masters, || {
        interrupt_and_resume(cluster, &program)?;
        fail_and_roll_back(cluster, &program)
    })?;
    fixture.expect_no_stop()?;
    let events = cluster.kubectl()?.ok(&["get", "events", "--field-selector=reason=NodeUnreachable"])?;
    ensure!(events.is_empty(), "the restarts raised a false alarm: {events}");
    let children =
        run(Command::new("ps").args(["-o", "stat=", "--ppid", &cluster.pid("worker-1")?.to_string()]))?;
    ensure!(!children.ok()?.contains('Z'), "the worker has left zombies");
    Ok(())
}

fn only_administrators_may_ask(cluster: &Cluster, admin: &Api) -> Result<()> {
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["create", "clusterrole", "proxy", "--verb=*", "--resource=nodes/proxy"])?;
    kubectl.ok(&[
        "create",
        "clusterrolebinding",
        "proxy",
        "--clusterrole=proxy",
        "--serviceaccount=db:default",
    ])?;
    let user = admin.with_token(kubectl.within("db").ok(&["create", "token", "default"])?.trim());
    user.get("/api/v1/nodes/worker-1/proxy/pods")?;
    for (path, body) in [
        ("/xebec/v1/upgrade", json!({"action": "describe"})),
        ("/api/v1/nodes/worker-1/proxy/xebec/v1/upgrade", json!("describe")),
    ] {
        let error = user.post(path, &body).err().with_context(|| format!("{path} is open"))?;
        ensure!(error.to_string().contains("403"), "{error}");
    }
    Ok(())
}

fn interrupt_and_resume(cluster: &Cluster, program: &Path) -> Result<()> {
    let (dir, holder) = (cluster.dir(), cluster.holder()?);
    install(program, &fs::read(other_build("XEBEC_NEXT")?)?)?;
    run(&mut upgrade(dir, &["--dry-run"])?)?.ok()?;
    ensure!(run(&mut upgrade(dir, &[])?)?.rejected()?.contains("--yes"), "it did not ask");
    ensure!(upgraded(cluster, program)?.is_empty(), "servers restarted without consent");

    let mut command = upgrade(dir, &["--yes", "--backup-dir", "saved"])?.stdout(Stdio::piped()).spawn()?;
    let first = eventually("a master has restarted", Duration::from_secs(60), || {
        upgraded(cluster, program)?.first().copied().context("none has")
    });
    command.kill()?;
    command.wait()?;
    ensure!(first? != holder, "the holder restarted first");
    let backup = fs::read_dir(dir.join("saved"))?.next().context("there is no backup")??.path();
    run(Command::new(program).args(["snapshot", "status"]).arg(backup).arg("--dir").arg(dir))?.ok()?;

    let output = run(&mut upgrade(dir, &["--yes"])?)?.ok()?;
    ensure!(output.contains(&format!("[2/4] Restarting master {holder}")), "{output}");
    ensure!(upgraded(cluster, program)? == SERVERS, "{output}");
    ensure!(run(&mut upgrade(dir, &[])?)?.ok()?.contains("No server needs a restart"), "it starts over");
    Ok(())
}

fn fail_and_roll_back(cluster: &Cluster, program: &Path) -> Result<()> {
    let (dir, old) = (cluster.dir(), fs::read(binary()?)?);
    install(program, &old[..old.len() / 2])?;
    let error = run(&mut upgrade(dir, &["--yes"])?)?.rejected()?;
    ensure!(error.contains("nothing was restarted") && error.contains("cannot start"), "{error}");

    // This program passes its trial, and fails only when it is to serve.
    let real = binary()?.canonicalize()?;
    let script = format!("#!/bin/sh\ncase \"$*\" in *--print-build) exec {real:?} \"$@\";; esac\nexit 1\n");
    install(program, script.as_bytes())?;
    let error = run(&mut upgrade(dir, &["--yes", "--timeout", "10s"])?)?.rejected()?;
    ensure!(error.contains("stopped at step 1") && error.contains("To go back"), "{error}");
    // One master is down now, so no flag may restart another.
    let error = run(&mut upgrade(dir, &["--yes", "--allow-degraded", "--timeout", "2s"])?)?.rejected()?;
    ensure!(error.contains("nothing was restarted"), "{error}");

    install(program, &old)?;
    let output = run(&mut upgrade(dir, &["--yes"])?)?.ok()?;
    ensure!(upgraded(cluster, program)? == SERVERS, "{output}");
    Ok(())
}

/// Runs an upgrade, and kills the server of step `victim_step` once the next step has begun. Its supervisor restarts it.
fn expect_stop_after_crash(cluster: &Cluster, victim_step: usize) -> Result<()> {
    let mut command = upgrade(cluster.dir(), &["--yes", "--skip-backup", "--max-unavailable=1"])?;
    let mut command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut restarted = Vec::new();
    for line in BufReader::new(command.stdout.take().context("no output")?).lines() {
        let line = line?;
        if line.contains("] Restarting ") {
            restarted.push(line.rsplit(' ').next().context("a name")?.to_owned());
            if restarted.len() == victim_step + 1 {
                cluster.signal(&restarted[victim_step - 1], "KILL")?;
            }
        }
    }
    let error = Output::from(command.wait_with_output()?).rejected()?;
    ensure!(restarted.len() == victim_step + 1, "it restarted {restarted:?}: {error}");
    let expected = format!("{} started, but did not keep running", restarted[victim_step - 1]);
    ensure!(error.contains(&expected) && error.contains("To go back"), "{error}");
    Ok(())
}

/// A server that crashes after its own step stops the upgrade, although the cluster is soon healthy again.
pub(super) fn late_crashes() -> Result<()> {
    let root = tempfile::tempdir()?;
    let (program, dir) = (root.path().join("xebec"), root.path().join("cluster"));
    install(&program, &fs::read(binary()?)?)?;
    let cluster = Cluster::found_in(&dir)?;
    run(Command::new(&program).args(["up", "--detach", "--workers", "3", "--dir"]).arg(&dir))?.ok()?;
    install(&program, &fs::read(binary()?)?)?;
    expect_stop_after_crash(&cluster, 1).context("the first master crashed")?;
    // The second run starts with the last master.
    expect_stop_after_crash(&cluster, 2).context("the first worker crashed")?;
    let output = run(&mut upgrade(&dir, &["--yes"])?)?.ok()?;
    ensure!(output.contains("[1/1] Restarting worker worker-3"), "{output}");
    Ok(())
}

/// Masters without a supervisor. If their release cannot restart itself, the test follows the command's instructions.
pub(super) fn from_previous_release() -> Result<()> {
    let mut masters = Masters::new(3)?;
    let program = PathBuf::from(masters.path("xebec"));
    install(&program, &fs::read(other_build("XEBEC_PREVIOUS")?)?)?;
    masters.create(&program, &[])?;
    install(&program, &fs::read(binary()?)?)?;
    let clients = (0..3).map(|host| masters.api(host)).collect::<Result<Vec<_>>>()?;
    under_load(&clients, || {
        let mut command =
            upgrade(&masters.dir(0), &["--yes", "--timeout", "1m"])?.stdout(Stdio::piped()).spawn()?;
        for line in BufReader::new(command.stdout.take().context("no output")?).lines() {
            let line = line?;
            let asked = (0..3).find(|host| line.contains(&format!("master {} by hand", masters.name(*host))));
            if let Some(host) = asked {
                masters.stop(host)?;
                masters.spawn(host, &program, "master", &[])?;
            }
        }
        ensure!(command.wait()?.success(), "the upgrade failed");
        Ok(())
    })?;
    let output = run(&mut upgrade(&masters.dir(0), &[])?)?.ok()?;
    ensure!(output.contains("No server needs a restart"), "{output}");
    Ok(())
}

/// A master that an older release has left at feature level 1 keeps the whole cluster there. The store records the time
/// of a write only from level 2 on.
pub(super) fn feature_level() -> Result<()> {
    let mut masters = Masters::new(3)?;
    let dir = masters.dir(0);
    fs::create_dir_all(dir.join("master"))?;
    fs::write(dir.join("master/feature-level"), "1")?;
    masters.create(&binary()?, &[])?;
    let records_times = || {
        let api = masters.api(1)?;
        api.post("/api/v1/namespaces/default/configmaps", &json!({"metadata": {"generateName": "a"}}))?;
        anyhow::Ok(api.get("/xebec/v1/changes?sinceOnly=true&oldest=true")?["oldest"]["time"].is_string())
    };

    let output = run(&mut upgrade(&dir, &["--yes"])?)?.ok()?;
    ensure!(output.contains("xebec upgrade --finalize"), "{output}");
    run(&mut upgrade(&dir, &["--finalize"])?)?.rejected()?;
    ensure!(!records_times()?, "the level rose without confirmation");

    run(&mut upgrade(&dir, &["--finalize", "--yes"])?)?.ok()?;
    eventually("the level has risen", RETRY_TIME, || {
        ensure!(records_times()?, "writes have no time");
        Ok(())
    })
}

/// No master restarts while that could cost the quorum, or with settings that it would reject.
pub(super) fn refusals() -> Result<()> {
    let trial = |flag: &str| xebec(&["master", "--node", "--print-build", flag]);
    trial("--worker-arg=--static-pods=/etc/pods")?.ok()?;
    ensure!(trial("--worker-arg=--absent")?.rejected()?.contains("absent"));
    ensure!(trial("--authentication-config=/absent")?.rejected()?.contains("absent"));

    let mut masters = Masters::new(3)?;
    let (program, dir) = (PathBuf::from(masters.path("xebec")), masters.dir(0));
    install(&program, &fs::read(binary()?)?)?;
    masters.create(&program, &[])?;
    install(&program, &fs::read(binary()?)?)?;

    // Another command is about to restart the holder, which this command would restart last.
    let name = masters.api(0)?.get("/xebec/v1/leader")?["holder"].take();
    let holder = (0..3).find(|host| name == masters.name(*host)).context("there is no holder")?;
    let state = masters.api(holder)?.post("/xebec/v1/upgrade", &json!({"action": "describe"}))?;
    let process = format!("{} {}", masters.name(holder), state["started"].as_str().context("no start")?);
    let spec = json!({"holderIdentity": process, "renewTime": format!("{:.6}", Timestamp::now())});
    let lease = json!({"metadata": {"name": "xebec-upgrade"}, "spec": spec});
    masters.api(0)?.post("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases", &lease)?;
    let error = run(&mut upgrade(&dir, &["--yes", "--timeout", "5s"])?)?.rejected()?;
    ensure!(error.contains("another `xebec upgrade`"), "{error}");

    // This copy of a master's directory has another master in the place of a current one.
    let stale = PathBuf::from(masters.path("stale"));
    fs::create_dir(&stale)?;
    run(Command::new("cp").arg("-r").arg(dir.join("cluster")).arg(&stale))?.ok()?;
    let file = stale.join("cluster/cluster.json");
    let follower = format!("{:?}", masters.name((holder + 1) % 3));
    fs::write(&file, fs::read_to_string(&file)?.replace(&follower, "\"former\""))?;
    let error = run(&mut upgrade(&stale, &["--dry-run", "--timeout", "2s"])?)?.rejected()?;
    ensure!(error.contains("but this command found"), "{error}");

    // Once the holder is back, two commands at once both succeed.
    masters.stop(holder)?;
    masters.spawn(holder, &program, "master", &[])?;
    let mut other = upgrade(&dir, &["--yes", "--skip-backup"])?.stdout(Stdio::null()).spawn()?;
    let outcome = run(&mut upgrade(&dir, &["--yes", "--skip-backup"])?);
    ensure!(other.wait()?.success(), "the other command failed");
    outcome?.ok().map(drop)
}
