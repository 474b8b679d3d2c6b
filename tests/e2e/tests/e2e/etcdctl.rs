//! Runs every etcdctl command against three `xebec store` members with TLS and authentication enabled. The
//! slow `check` commands run only in `make acceptance`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::Scenario;
use e2e::scenario::{eventually, is_acceptance, note};
use e2e::store::StoreCluster;
use serde_json::Value;

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "etcdctl::keys", run: keys }, Scenario { name: "etcdctl::members", run: members }];

/// Maximum wait for a cluster change to take effect.
const CHANGE: Duration = Duration::from_secs(20);

fn keys() -> Result<()> {
    let stores = StoreCluster::start(3)?;
    enable_certificate_auth(&stores)?;
    key_values(&stores)?;
    transactions(&stores)?;
    watches(&stores)?;
    leases(&stores)?;
    locks_and_elections(&stores)?;
    maintenance(&stores)?;
    mirror(&stores)?;
    gateway(&stores)?;
    if is_acceptance() {
        checks(&stores)?;
    }
    stores.ok(&["auth", "disable"])?;
    for user in ["client", "root"] {
        stores.ok(&["user", "delete", user])?;
    }
    users(&stores)
}

/// Enables authentication and grants the root role to the user named in the client certificate.
fn enable_certificate_auth(stores: &StoreCluster) -> Result<()> {
    stores.ok(&["user", "add", "root:top"])?;
    stores.ok(&["user", "add", "client", "--no-password"])?;
    for user in ["root", "client"] {
        stores.ok(&["user", "grant-role", user, "root"])?;
    }
    stores.ok(&["auth", "enable"]).map(drop)
}

/// Exercises the JSON gateway and the HTTP endpoints on the client port.
fn gateway(stores: &StoreCluster) -> Result<()> {
    let curl = |path: &str, body: Option<&str>| -> Result<String> {
        let dir = stores.dir();
        let mut command = Command::new("curl");
        command.args(["-sS", "--max-time", "10", &format!("{}{path}", stores.endpoint("m2")?)]);
        for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
            command.arg(flag).arg(dir.join(file));
        }
        let output = command.args(body.map(|body| ["-d", body]).into_iter().flatten()).output()?;
        ensure!(output.status.success(), "curl {path}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    curl("/v3/kv/put", Some(r#"{"key":"Zm9v","value":"YmFy"}"#))?;
    ensure!(stores.ok(&["get", "foo"])? == "foo\nbar\n");
    let read: Value = serde_json::from_str(&curl("/v3/kv/range", Some(r#"{"key":"Zm9v"}"#))?)?;
    ensure!(read["kvs"][0]["value"] == "YmFy" && read["count"] == "1", "{read}");
    let rejected: Value = serde_json::from_str(&curl("/v3/kv/put", Some("{}"))?)?;
    ensure!(rejected["error"] == "etcdserver: key is not provided" && rejected["code"] == 3, "{rejected}");
    let health: Value = serde_json::from_str(&curl("/health", None)?)?;
    ensure!(health["health"] == "true", "{health}");
    let version: Value = serde_json::from_str(&curl("/version", None)?)?;
    ensure!(version["etcdserver"].as_str().is_some_and(|version| version.starts_with("3.5")), "{version}");
    ensure!(curl("/readyz", None)? == "ok\n");
    let metrics = curl("/metrics", None)?;
    for expected in [
        "etcd_server_has_leader 1",
        "process_resident_memory_bytes ",
        "etcd_network_client_grpc_received_bytes_total ",
        "grpc_server_started_total{grpc_method=\"Put\"",
    ] {
        ensure!(metrics.contains(&format!("\n{expected}")), "no {expected} in {metrics}");
    }
    Ok(())
}

/// Runs `etcdctl check`. Its throughput verdict is ignored, because it depends on the host.
fn checks(stores: &StoreCluster) -> Result<()> {
    let perf = stores.ctl(&["check", "perf"])?;
    let throughput = perf.out.lines().find(|line| line.contains("writes/s"));
    ensure!(throughput.is_some() && !perf.out.contains("too many errors"), "{perf:?}");
    // etcdctl fetches /metrics without the configured CA.
    let scale = stores.ok(&["--insecure-skip-tls-verify", "check", "datascale"])?;
    let memory = scale.lines().find(|line| line.contains("Approximate system memory used"));
    ensure!(memory.is_some(), "{scale}");
    throughput.into_iter().chain(memory).for_each(note);
    Ok(())
}

fn key_values(stores: &StoreCluster) -> Result<()> {
    ensure!(stores.ok(&["put", "a", "1"])? == "OK\n");
    ensure!(stores.ok(&["put", "a", "2", "--prev-kv"])?.contains("a\n1"));
    for name in ["m1", "m2", "m3"] {
        let read = stores.ctl_with(stores.endpoint(name)?, &["get", "a"], "")?.ok()?;
        ensure!(read == "a\n2\n", "{name} reads {read:?}");
    }
    for (key, value) in [("p/1", "c"), ("p/2", "b"), ("p/3", "a")] {
        stores.ok(&["put", key, value])?;
    }
    let sorted = ["get", "--prefix", "p/", "--sort-by", "VALUE", "--order", "ASCEND", "--keys-only"];
    ensure!(stores.ok(&sorted)?.split_whitespace().eq(["p/3", "p/2", "p/1"]));
    ensure!(stores.ok(&["get", "--prefix", "p/", "--limit", "1", "--print-value-only"])? == "c\n");
    ensure!(stores.ok(&["get", "p/2", "--from-key", "--keys-only"])?.split_whitespace().eq(["p/2", "p/3"]));
    let counted = stores.ok(&["get", "--prefix", "p/", "--count-only", "-w", "fields"])?;
    ensure!(counted.contains("\"Count\" : 3"), "{counted}");
    ensure!(stores.ok(&["get", "a", "--consistency", "s"])?.starts_with("a\n"));
    let first = stores.json(&["get", "a"])?["kvs"][0]["create_revision"].to_string();
    ensure!(stores.ok(&["get", "a", "--rev", &first])? == "a\n1\n");
    stores.rejected(
        &["get", "a", "--rev", "999999"],
        "etcdserver: mvcc: required revision is a future revision",
    )?;
    stores.rejected(&["put", "--ignore-value", "nothing"], "etcdserver: key not found")?;
    ensure!(stores.ok(&["del", "--prefix", "p/", "--prev-kv"])?.starts_with("3\np/1\nc\n"));
    let large = "x".repeat(2 * 1024 * 1024);
    let rejected = stores.ctl_with(&stores.endpoints(), &["put", "large"], &large)?.rejected()?;
    ensure!(rejected.contains("request is too large") || rejected.contains("larger than max"), "{rejected}");
    Ok(())
}

fn transactions(stores: &StoreCluster) -> Result<()> {
    let run = |text: &str| stores.ctl_with(&stores.endpoints(), &["txn"], text);
    let put = run("mod(\"t\") = \"0\"\nver(\"t\") < \"1\"\n\nput t then\nget t\n\nput t else\n\n")?.ok()?;
    ensure!(put.contains("SUCCESS") && put.contains("then"), "{put}");
    let other = run("val(\"t\") > \"zzz\"\n\nput t then\n\nget t\n\n")?.ok()?;
    ensure!(other.contains("FAILURE") && other.contains("then"), "{other}");
    let twice = run("\nput t 1\nput t 2\n\n\n")?.rejected()?;
    ensure!(twice.contains("duplicate key given in txn request"), "{twice}");
    let many: String = (0..129).map(|n| format!("put t{n} x\n")).collect();
    let rejected = run(&format!("\n{many}\n\n"))?.rejected()?;
    ensure!(rejected.contains("too many operations in txn request"), "{rejected}");
    Ok(())
}

/// A long-running etcdctl command whose output is read line by line.
struct Streaming {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl Streaming {
    fn start(stores: &StoreCluster, args: &[&str]) -> Result<Streaming> {
        let mut child = stores.ctl_command(&stores.endpoints(), args).spawn()?;
        let out = child.stdout.take().context("etcdctl has no stdout")?;
        Ok(Streaming { child, lines: BufReader::new(out).lines() })
    }

    fn expect(&mut self, expected: &[&str]) -> Result<()> {
        for expected in expected {
            let line = self.lines.next().context("etcdctl exited")??;
            ensure!(line == *expected, "expected {expected:?}, got {line:?}");
        }
        Ok(())
    }
}

impl Drop for Streaming {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn watches(stores: &StoreCluster) -> Result<()> {
    let revision = stores.json(&["put", "w", "1"])?["header"]["revision"].to_string();
    let mut historical = Streaming::start(stores, &["watch", "w", "--rev", &revision, "--prev-kv"])?;
    historical.expect(&["PUT", "w", "1"])?;
    stores.ok(&["put", "w", "2"])?;
    historical.expect(&["PUT", "w", "1", "w", "2"])?;
    stores.ok(&["del", "w"])?;
    historical.expect(&["DELETE", "w", "2", "w", ""])?;
    let now = stores.json(&["get", "w"])?["header"]["revision"].to_string();
    stores.ok(&["compaction", &now])?;
    stores.rejected(&["compaction", &now], "etcdserver: mvcc: required revision has been compacted")?;
    // Watches are not linearizable: on a member that has not applied the compaction yet, the watch below
    // would never fail.
    for name in ["m1", "m2", "m3"] {
        let read = stores.ctl_with(stores.endpoint(name)?, &["get", "w", "--rev", &revision], "")?;
        ensure!(
            read.rejected()?.contains("required revision has been compacted"),
            "{name} has not compacted"
        );
    }
    let late = stores.ctl(&["watch", "w", "--rev", &revision])?;
    ensure!(late.code != 0 && late.err.contains("required revision has been compacted"), "{late:?}");
    stores.ok(&["put", "w", "3"])?;
    let now = stores.json(&["get", "w"])?["header"]["revision"].to_string();
    ensure!(stores.ok(&["compaction", &now, "--physical"])?.contains("compacted revision"));
    Ok(())
}

fn leases(stores: &StoreCluster) -> Result<()> {
    let granted = stores.json(&["lease", "grant", "600"])?;
    let id = granted["ID"].as_u64().map(|id| format!("{id:x}")).context("a lease id")?;
    stores.ok(&["put", "leased", "v", "--lease", &id])?;
    let ttl_output = stores.ok(&["lease", "timetolive", &id, "--keys"])?;
    ensure!(
        ttl_output.contains("granted with TTL(600s)") && ttl_output.contains("attached keys([leased])"),
        "{ttl_output}"
    );
    ensure!(stores.ok(&["lease", "list"])?.contains(&id));
    ensure!(stores.ok(&["lease", "keep-alive", "--once", &id])?.contains("keepalived with TTL(600)"));
    ensure!(stores.ok(&["lease", "revoke", &id])?.contains("revoked"));
    ensure!(stores.ok(&["get", "leased"])?.is_empty());
    ensure!(stores.ok(&["lease", "timetolive", &id])?.contains("already expired"));
    stores.rejected(&["lease", "revoke", &id], "etcdserver: requested lease not found")?;
    stores.rejected(&["put", "x", "y", "--lease", &id], "etcdserver: requested lease not found")?;
    let short = stores.json(&["lease", "grant", "8"])?;
    let short = short["ID"].as_u64().map(|id| format!("{id:x}")).context("a lease id")?;
    stores.ok(&["put", "short", "v", "--lease", &short])?;
    eventually("the lease expires and its key is deleted", CHANGE, || {
        ensure!(stores.ok(&["get", "short"])?.is_empty());
        Ok(())
    })
}

fn locks_and_elections(stores: &StoreCluster) -> Result<()> {
    ensure!(stores.ok(&["lock", "l", "echo", "held"])?.contains("held"));
    let mut leader = Streaming::start(stores, &["elect", "e", "first"])?;
    let key = leader.lines.next().context("the leader's key")??;
    ensure!(key.starts_with("e/"), "{key}");
    leader.expect(&["first"])?;
    let mut observer = Streaming::start(stores, &["elect", "--listen", "e"])?;
    observer.expect(&[&key, "first"])
}

/// `make-mirror` copies existing keys and later writes to another prefix.
fn mirror(stores: &StoreCluster) -> Result<()> {
    stores.ok(&["put", "source/1", "before"])?;
    let file = |name: &str| stores.dir().join(name).display().to_string();
    let (ca, cert, key) = (file("ca.crt"), file("client.crt"), file("client.key"));
    let secure = ["--dest-cacert", &ca, "--dest-cert", &cert, "--dest-key", &key];
    let prefixes = ["make-mirror", "--prefix", "source/", "--dest-prefix", "mirror/"];
    let args = [&prefixes[..], &secure, &[stores.endpoint("m2")?]].concat();
    let _running = Streaming::start(stores, &args)?;
    let shows = |expected: &str| {
        eventually("the mirror is up to date", CHANGE, || {
            let found = stores.ok(&["get", "--prefix", "mirror/", "--print-value-only"])?;
            ensure!(found == expected, "{found}");
            Ok(())
        })
    };
    shows("before\n")?;
    stores.ok(&["put", "source/2", "after"])?;
    shows("before\nafter\n")
}

fn maintenance(stores: &StoreCluster) -> Result<()> {
    let status = stores.json(&["endpoint", "status"])?;
    let all = status.as_array().context("endpoint status is not an array")?;
    ensure!(all.len() == 3, "{status}");
    let of = |status: &Value, field: &str| status["Status"][field].as_u64();
    ensure!(
        all.iter().all(|status| status["Status"]["version"].as_str().is_some_and(|v| v.starts_with("3.5")))
    );
    eventually("all members agree on the leader", CHANGE, || {
        let status = stores.json(&["endpoint", "status"])?;
        let all = status.as_array().context("endpoint status is not an array")?;
        ensure!(all.iter().all(|status| of(status, "leader") == of(&all[0], "leader")), "{status}");
        Ok(())
    })?;
    eventually("all members report the same hash", CHANGE, || {
        let revision = stores.json(&["get", "a"])?["header"]["revision"].to_string();
        let hashes = stores.json(&["endpoint", "hashkv", "--rev", &revision])?;
        let hash = |n: usize| hashes[n]["HashKV"]["hash"].as_u64();
        ensure!(hash(0).is_some() && hash(0) == hash(1) && hash(1) == hash(2), "{hashes}");
        Ok(())
    })?;
    ensure!(stores.ok(&["defrag"])?.matches("Finished defragmenting").count() == 3);
    ensure!(stores.ok(&["alarm", "list"])?.is_empty());
    ensure!(stores.ok(&["alarm", "disarm"])?.is_empty());
    ensure!(stores.ok(&["version"])?.contains("etcdctl version"));
    let file = |name: &str| stores.dir().join(name).display().to_string();
    let (snapshot, restored) = (file("snapshot.db"), file("restored"));
    // `snapshot save` requires a single endpoint.
    stores.ctl_with(stores.endpoint("m3")?, &["snapshot", "save", &snapshot], "")?.ok()?;
    let kept = stores.json(&["snapshot", "status", &snapshot])?;
    ensure!(kept["revision"].as_u64().is_some_and(|revision| revision > 1), "{kept}");
    stores.ok(&["snapshot", "restore", &snapshot, "--data-dir", &restored])?;
    eventually("all members are healthy", CHANGE, || {
        let health = stores.json(&["endpoint", "health"])?;
        ensure!(health.as_array().is_some_and(|all| all.iter().all(|one| one["health"] == true)), "{health}");
        Ok(())
    })?;
    let members = stores.json(&["member", "list"])?;
    let ids: Vec<u64> = members["members"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|member| member["ID"].as_u64())
        .collect();
    ensure!(ids.len() == 3, "{members}");
    eventually("leadership is transferred", CHANGE, || {
        let status = stores.json(&["endpoint", "status"])?;
        let leader = of(&status[0], "leader").context("a leader")?;
        let other = ids.iter().find(|id| **id != leader).context("another member")?;
        let moved = stores.ok(&["move-leader", &format!("{other:x}")])?;
        ensure!(moved.contains("Leadership transferred"), "{moved}");
        Ok(())
    })?;
    stores.wait_ready()
}

fn users(stores: &StoreCluster) -> Result<()> {
    stores.rejected(&["auth", "enable"], "root user")?;
    stores.ok(&["user", "add", "root:top"])?;
    stores.ok(&["user", "grant-role", "root", "root"])?;
    stores.ok(&["role", "add", "app"])?;
    stores.ok(&["role", "grant-permission", "app", "readwrite", "app/", "--prefix=true"])?;
    stores.ok(&["user", "add", "ann:secret"])?;
    stores.ok(&["user", "grant-role", "ann", "app"])?;
    ensure!(stores.ok(&["auth", "enable"])?.contains("Authentication Enabled"));
    let root = |args: &[&str]| stores.ok(&[&["--user", "root:top"], args].concat());
    let ann = |args: &[&str]| stores.ok(&[&["--user", "ann:secret"], args].concat());
    root(&["put", "x", "1"])?;
    ann(&["put", "app/1", "v"])?;
    ensure!(ann(&["get", "app/", "--prefix"])? == "app/1\nv\n");
    let denied = "etcdserver: permission denied";
    stores.rejected(&["--user", "ann:secret", "put", "x", "2"], denied)?;
    stores.rejected(&["--user", "ann:secret", "get", "", "--prefix"], denied)?;
    stores.rejected(&["--user", "ann:secret", "user", "list"], denied)?;
    stores.rejected(
        &["--user", "ann:wrong", "get", "app/1"],
        "authentication failed, invalid user ID or password",
    )?;
    // The common name in the client certificate is no longer a user.
    stores.rejected(&["get", "x"], denied)?;
    ensure!(root(&["role", "get", "app"])?.contains("(prefix app/)"));
    ensure!(root(&["user", "get", "ann"])?.contains("Roles: app"));
    ensure!(root(&["user", "list"])? == "ann\nroot\n");
    ensure!(root(&["role", "list"])? == "app\n");
    ensure!(root(&["auth", "status"])?.contains("Authentication Status: true"));
    root(&["role", "revoke-permission", "app", "app/", "--prefix=true"])?;
    stores.rejected(&["--user", "ann:secret", "get", "app/1"], denied)?;
    let passwd = ["--user", "root:top", "user", "passwd", "ann", "--interactive=false"];
    stores.ctl_with(&stores.endpoints(), &passwd, "other\n")?.ok()?;
    stores.rejected(&["--user", "ann:secret", "get", "app/1"], "authentication failed")?;
    root(&["user", "revoke-role", "ann", "app"])?;
    root(&["user", "delete", "ann"])?;
    root(&["role", "delete", "app"])?;
    root(&["auth", "disable"])?;
    ensure!(stores.ok(&["get", "x"])? == "x\n1\n");
    Ok(())
}

fn members() -> Result<()> {
    let mut stores = StoreCluster::start(3)?;
    enable_certificate_auth(&stores)?;
    stores.ok(&["put", "before", "1"])?;
    let peer = stores.prepare("m4")?;
    // Use only an existing member until m4 has started.
    let three = stores.endpoint("m1")?.to_owned();
    let added = stores.ctl_with(&three, &["member", "add", "m4", "--peer-urls", &peer], "")?.ok()?;
    ensure!(added.contains("added to cluster"), "{added}");
    let again = stores.ctl_with(&three, &["member", "add", "m4", "--peer-urls", &peer], "")?.rejected()?;
    ensure!(again.contains("Peer URLs already exists"), "{again}");
    stores.join("m4")?;
    stores.wait_ready()?;
    ensure!(stores.ctl_with(stores.endpoint("m4")?, &["get", "before"], "")?.ok()? == "before\n1\n");
    eventually("the new member is a voter", CHANGE, || {
        let members = stores.json(&["member", "list"])?;
        let members = members["members"].as_array().cloned().unwrap_or_default();
        let fourth = members.iter().find(|member| member["name"] == "m4").context("m4 is listed")?;
        ensure!(members.len() == 4 && fourth["isLearner"].as_bool() != Some(true), "{members:?}");
        let status =
            stores.ctl_with(stores.endpoint("m4")?, &["endpoint", "status", "-w", "json"], "")?.ok()?;
        ensure!(!status.contains("\"isLearner\":true"), "{status}");
        Ok(())
    })?;
    stores.kill("m2")?;
    stores.restart("m2")?;
    stores.wait_ready()?;
    let members = stores.json(&["member", "list"])?;
    let first = members["members"].as_array().into_iter().flatten().find(|member| member["name"] == "m1");
    let id = first.and_then(|member| member["ID"].as_u64()).context("m1 is listed")?;
    let from = stores.endpoint("m4")?.to_owned();
    stores.remove(&from, &format!("{id:x}"))?;
    stores.forget("m1")?;
    stores.wait_ready()?;
    ensure!(stores.ok(&["get", "before"])? == "before\n1\n");
    learner(&mut stores)?;
    stores.rejected(&["member", "remove", "1234"], "etcdserver: member not found")
}

/// Adds a learner and promotes it.
fn learner(stores: &mut StoreCluster) -> Result<()> {
    let from = stores.endpoint("m4")?.to_owned();
    let peer = stores.prepare("m5")?;
    let add = ["member", "add", "m5", "--learner", "--peer-urls", &peer];
    let added = stores.ctl_with(&from, &add, "")?.ok()?;
    ensure!(added.contains("to cluster"), "{added}");
    stores.join("m5")?;
    stores.wait_ready()?;
    eventually("the learner is promoted", CHANGE, || {
        let output = stores.ctl(&["member", "promote", &stores.id("m5")?])?;
        // An earlier attempt may have succeeded without its response arriving.
        let votes = output.out.contains("promoted in cluster")
            || output.err.ends_with("can only promote a learner member\n");
        ensure!(votes, "{output:?}");
        Ok(())
    })?;
    let updated = stores.ok(&["member", "update", &stores.id("m5")?, "--peer-urls", &peer])?;
    ensure!(updated.contains("updated in cluster"), "{updated}");
    Ok(())
}
