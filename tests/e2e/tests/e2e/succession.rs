//! A restored or recovered cluster never runs beside the one that it supersedes. The drill `careless-restore` covers
//! masters that return before it serves.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::k8s_openapi::api::core::v1::Namespace;
use client::{ClientTls, ConnectConfig, Trust};
use e2e::api::Api;
use e2e::binary::binary;
use e2e::masters::Masters;
use e2e::{Scenario, eventually};
use serde_json::json;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "succession::lost_masters_return", run: lost_masters_return },
    Scenario { name: "succession::copies_and_old_backups", run: copies_and_old_backups },
    Scenario { name: "succession::rehearsal", run: rehearsal },
];

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "succession::restored_on_every_host", run: restored_on_every_host },
    Scenario { name: "succession::backup_predates_a_join", run: backup_predates_a_join },
    Scenario { name: "succession::unknown_masters_return", run: unknown_masters_return },
    Scenario { name: "succession::ca_rotation", run: ca_rotation },
];

const TIMEOUT: Duration = Duration::from_secs(40);
const PATH: &str = "/xebec/v1/succession";
const WAITING: &str = "does not serve until a majority";
const SUPERSEDED: &str = "no longer serves";

/// Runs a command on a host with its `--dir`.
fn xebec(masters: &Masters, host: usize, args: &[&str]) -> Result<e2e::Output> {
    masters.run(host, &[args, &["--dir", &masters.path(masters.name(host))]].concat())
}

fn save(masters: &Masters) -> Result<()> {
    eventually("a backup is saved", TIMEOUT, || xebec(masters, 0, &["snapshot", "save", "backup"])?.ok())
        .map(drop)
}

fn restore(masters: &Masters, host: usize, flags: &[&str]) -> Result<String> {
    xebec(masters, host, &[&["snapshot", "restore", "backup"], flags].concat())?.ok()
}

fn recovery_key(masters: &Masters) -> Result<String> {
    let log = masters.log(0);
    Ok(log.split_whitespace().find(|word| word.starts_with("AGE-SECRET-KEY-1")).context("no key")?.to_owned())
}

fn spawn(masters: &mut Masters, hosts: &[usize]) -> Result<()> {
    hosts.iter().try_for_each(|host| masters.spawn(*host, &binary()?, "master", &[]))
}

fn create_one(masters: &mut Masters) -> Result<()> {
    let address = masters.address(0).to_owned();
    masters.start(0, &["--new-cluster", "--address", &address])
}

fn join(masters: &mut Masters, host: usize, through: usize) -> Result<()> {
    let command = xebec(masters, through, &["token", "create", "--master", "--print-join-command"])?.ok()?;
    masters.start(host, &command.split_whitespace().skip(2).collect::<Vec<_>>())?;
    eventually("the master votes", TIMEOUT, || xebec(masters, host, &["status"])?.ok()).map(drop)
}

/// Waits until a master refuses requests with `reason`.
fn expect_refusal(masters: &Masters, host: usize, reason: &str) -> Result<()> {
    let refused = eventually(&format!("{} says {reason:?}", masters.name(host)), TIMEOUT, || {
        let error = masters.api(host)?.get("/api/v1/namespaces").err().context("it serves")?;
        ensure!(error.to_string().contains(reason), "{error:#}");
        Ok(())
    });
    refused.with_context(|| masters.log(host))
}

/// Lists the namespaces as a worker would that has saved `floor`, and returns its new floor.
fn follow(masters: &Masters, host: usize, floor: u64) -> Result<u64> {
    let read = |name: &str| fs::read_to_string(masters.dir(host).join("cluster").join(name));
    let config = ConnectConfig {
        servers: vec![masters.url(host).parse()?],
        tls: ClientTls {
            trust: Trust::Ca(read("ca.crt")?),
            identity: Some((read("admin.crt")?, read("admin.key")?)),
        },
        bearer_token: None,
        follow_leader: true,
        leader_floor: floor,
        user_agent: "xebec-e2e".to_owned(),
        request_timeout: TIMEOUT,
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut connection = client::transport::connect_lazy(config)?;
        let leader = connection.wait_for_leader(Duration::from_secs(1)).await;
        client::kube::Api::<Namespace>::all(connection.client()).get("default").await?;
        Ok(leader.context("no leader")?.since().0)
    })
}

fn lost_masters_return() -> Result<()> {
    let mut masters = Masters::new(3)?;
    masters.create(&binary()?, &[])?;
    save(&masters)?;
    masters.api(1)?.create_config_map("after-the-backup")?;
    (0..3).for_each(|host| masters.kill(host));
    let error = xebec(&masters, 0, &["snapshot", "restore", "backup", "--lost", "z"])?.rejected()?;
    ensure!(error.contains("z is not a former voter"), "{error}");

    // A second restore still waits for the masters that the first one never reached.
    restore(&masters, 0, &[])?;
    let output = restore(&masters, 0, &[])?;
    ensure!(output.contains("xebec member declare-lost b c"), "{output}");
    spawn(&mut masters, &[0])?;
    expect_refusal(&masters, 0, WAITING)?;
    let status = xebec(&masters, 0, &["status"])?;
    ensure!(status.code == 2 && status.out.contains("declare-lost b c"), "{status:?}");

    // Without the cluster's keys, nobody stops a master, whether it waits or serves.
    let mut forged = masters.api(0)?.get(PATH)?;
    forged["cluster"]["startRevision"] = json!(u64::MAX);
    let stranger = masters.api(0)?.with_token("guess");
    ensure!(stranger.post(PATH, &forged).is_err(), "a stranger's announcement was accepted");
    xebec(&masters, 0, &["member", "declare-lost", "b", "c"])?.ok()?;
    masters.wait_ready(0)?;
    ensure!(stranger.post(PATH, &forged).is_err(), "a stranger's announcement was accepted");
    let floor = eventually("a worker follows the restored cluster", TIMEOUT, || follow(&masters, 0, 0))?;

    // The declaration was wrong. With the restored master down, the others serve, but not its workers.
    masters.kill(0);
    spawn(&mut masters, &[1, 2])?;
    masters.wait_ready(1)?;
    eventually("a worker that has not seen the restore follows", TIMEOUT, || follow(&masters, 1, 0))?;
    ensure!(follow(&masters, 1, floor).is_err(), "a worker went back");
    masters.start(0, &[])?;
    for host in [1, 2] {
        expect_refusal(&masters, host, SUPERSEDED)?;
    }
    eventually("the restored cluster is healthy", TIMEOUT, || xebec(&masters, 0, &["status"])?.ok())?;

    // Going back is a recovery from the data that a superseded master has kept. It supersedes the restore in turn.
    (0..3).for_each(|host| masters.kill(host));
    xebec(&masters, 1, &["recover", "--execute", "--lost", "a", "--lost", "c"])?.ok()?;
    masters.start(1, &[])?;
    masters.api(1)?.expect_config_maps(&["after-the-backup".to_owned()])?;
    eventually("the worker follows the recovered cluster", TIMEOUT, || follow(&masters, 1, floor))?;
    spawn(&mut masters, &[0])?;
    expect_refusal(&masters, 0, SUPERSEDED)?;

    // The way back in is the one that the master describes.
    masters.kill(0);
    for name in ["cluster", "master"] {
        fs::rename(masters.dir(0).join(name), masters.path(&format!("old-{name}")))?;
    }
    join(&mut masters, 0, 1)
}

/// Neither a copy of a sole master's directory nor its backup, restored after others have taken over, becomes a second
/// cluster. The backup knows only the virtual IP.
fn copies_and_old_backups() -> Result<()> {
    let mut masters = Masters::new(4)?;
    let [first, spare] = [0, 3].map(|host| masters.address(host).to_owned());
    masters.start(0, &["--new-cluster", "--address", &first, "--vip", "10.98.3.100"])?;
    save(&masters)?;
    let key = recovery_key(&masters)?;
    let copy = std::process::Command::new("cp").arg("-a").args([masters.dir(0), masters.dir(3)]).status()?;
    ensure!(copy.success());
    let error = xebec(&masters, 3, &["master", "--address", &spare])?.rejected()?;
    ensure!(error.contains("this cluster is running on a"), "{error}");
    fs::remove_dir_all(masters.dir(3))?;

    [1, 2].into_iter().try_for_each(|host| join(&mut masters, host, 0))?;
    masters.kill(0);
    eventually("another master has the virtual IP", TIMEOUT, || {
        xebec(&masters, 1, &["get", "namespace", "default"])?.ok()
    })?;
    restore(&masters, 3, &["--recovery-key", &key, "--name", "a", "--lost", "a"])?;
    let _restored = masters.spawn_beside(3, &["master", "--dir", &masters.path("d"), "--address", &spare])?;
    [1, 2].into_iter().try_for_each(|host| expect_refusal(&masters, host, SUPERSEDED))?;
    masters.wait_ready(3)
}

/// Masters that joined after the backup return once the restored cluster serves. Only the load balancer leads to them.
fn unknown_masters_return() -> Result<()> {
    let mut masters = Masters::new(4)?;
    let [balancer, spare] = [1, 3].map(|host| masters.address(host).to_owned());
    create_one(&mut masters)?;
    save(&masters)?;
    let key = recovery_key(&masters)?;
    [1, 2].into_iter().try_for_each(|host| join(&mut masters, host, 0))?;
    (0..3).for_each(|host| masters.kill(host));

    restore(&masters, 3, &["--recovery-key", &key, "--name", "a", "--lost", "a"])?;
    let dir = masters.path("d");
    let command = ["master", "--dir", &dir, "--address", &spare, "--control-plane-endpoint", &balancer];
    let _restored = masters.spawn_beside(3, &command)?;
    masters.wait_ready(3)?;
    spawn(&mut masters, &[1, 2])?;
    [1, 2].into_iter().try_for_each(|host| expect_refusal(&masters, host, SUPERSEDED))?;
    masters.wait_ready(3)
}

/// A rehearsal runs on the host of a live master, and calls none of the webhooks in the backup.
fn rehearsal() -> Result<()> {
    let mut masters = Masters::new(1)?;
    create_one(&mut masters)?;
    let (api, webhook) = (masters.api(0)?, std::net::TcpListener::bind((masters.gateway(), 0))?);
    webhook.set_nonblocking(true)?;
    let secret = json!({"metadata": {"name": "kept"}, "stringData": {"password": "hunter2"}});
    api.post("/api/v1/namespaces/default/secrets", &secret)?;
    let hook = json!({"metadata": {"name": "hook"}, "webhooks": [{
        "name": "hook.example.com", "clientConfig": {"url": format!("https://{}", webhook.local_addr()?)},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["namespaces"]}],
        "failurePolicy": "Ignore", "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 1,
    }]});
    api.post("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", &hook)?;
    save(&masters)?;

    let (dir, key) = (masters.path("rehearsal"), recovery_key(&masters)?);
    let command = ["snapshot", "restore", "backup", "--rehearsal", "--recovery-key", &key];
    let error = xebec(&masters, 0, &command)?.rejected()?;
    ensure!(error.contains("needs an empty --dir"), "{error}");
    masters.run(0, &[&command[..], &["--dir", &dir]].concat())?.ok()?;
    let error = masters.run(0, &["master", "--dir", &dir, "--vip", "10.98.3.100"])?.rejected()?;
    ensure!(error.contains("takes no virtual IP"), "{error}");
    let _rehearsal = masters.spawn_beside(0, &["master", "--dir", &dir])?;
    let client = |args: &[&str]| masters.run(0, &[args, &["--dir", &dir]].concat())?.ok();
    eventually("the rehearsal is healthy", TIMEOUT, || client(&["status"]))?;
    let password = client(&["get", "secret", "kept", "-o", "jsonpath={.data.password}"])?;
    ensure!(password.trim() == "aHVudGVyMg==", "{password}");
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "new"}});
    fs::write(masters.path("namespace.json"), namespace.to_string())?;
    client(&["apply", "-f", "namespace.json"])?;
    ensure!(webhook.accept().is_err(), "the rehearsal called a webhook");
    api.post("/api/v1/namespaces", &namespace).context("the original cluster was affected")?;
    webhook.accept().context("the original cluster did not call the webhook")?;
    let intruder = Api::new(&masters.url(0), &Path::new(&dir).join("cluster"), "../../a/cluster/ca.crt")?;
    ensure!(intruder.get("/api/v1/namespaces").is_err(), "the rehearsal's credentials work in the original");
    Ok(())
}

/// This is etcd's procedure. Here it makes three clusters, of which the last one wins.
fn restored_on_every_host() -> Result<()> {
    let mut masters = Masters::new(3)?;
    masters.create(&binary()?, &[])?;
    save(&masters)?;
    (0..3).for_each(|host| masters.kill(host));
    (0..3).try_for_each(|host| restore(&masters, host, &[]).map(drop))?;
    spawn(&mut masters, &[0, 1, 2])?;
    masters.wait_ready(2)?;
    [0, 1].into_iter().try_for_each(|host| expect_refusal(&masters, host, SUPERSEDED))
}

/// A restore on an empty host knows only the masters in the backup, and learns of the others from them.
fn backup_predates_a_join() -> Result<()> {
    let mut masters = Masters::new(5)?;
    masters.create(&binary()?, &[])?;
    save(&masters)?;
    [3, 4].into_iter().try_for_each(|host| join(&mut masters, host, 0))?;
    let key = recovery_key(&masters)?;
    (0..5).for_each(|host| masters.kill(host));
    fs::remove_dir_all(masters.dir(0))?;
    restore(&masters, 0, &["--recovery-key", &key])?;
    spawn(&mut masters, &[0, 1])?;
    expect_refusal(&masters, 0, "declare-lost c d e")?;
    spawn(&mut masters, &[4])?;
    masters.wait_ready(0)?;
    spawn(&mut masters, &[2, 3])?;
    (1..5).try_for_each(|host| expect_refusal(&masters, host, SUPERSEDED))
}

/// Keys that a rotation has revoked stop nobody, and a master that has missed a rotation is still stopped.
fn ca_rotation() -> Result<()> {
    let rotate = |masters: &Masters, host: usize| {
        xebec(masters, host, &["certs", "rotate", "--ca"])?.ok()?;
        xebec(masters, host, &["certs", "rotate", "--finish"])?.ok()
    };
    let mut masters = Masters::new(3)?;
    masters.create(&binary()?, &[])?;
    save(&masters)?;
    rotate(&masters, 0)?;
    let key = recovery_key(&masters)?;
    (0..3).for_each(|host| masters.kill(host));
    fs::remove_dir_all(masters.dir(0))?;
    restore(&masters, 0, &["--recovery-key", &key, "--lost", "b,c"])?;
    spawn(&mut masters, &[1, 2])?;
    [1, 2].into_iter().try_for_each(|host| masters.wait_ready(host))?;
    spawn(&mut masters, &[0])?;
    expect_refusal(&masters, 0, "must be stopped by hand")?;
    masters.api(1)?.create_config_map("unaffected")?;

    (0..3).for_each(|host| masters.kill(host));
    restore(&masters, 1, &["--lost", "a,c"])?;
    masters.start(1, &[])?;
    rotate(&masters, 1)?;
    spawn(&mut masters, &[2])?;
    expect_refusal(&masters, 2, SUPERSEDED)
}
