//! Hosts that join by DNS name while the cluster is down, and a CA rotation from a laptop while clients write.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::api::Api;
use e2e::{Kubectl, eventually, note};
use serde_json::Value;
use testbed::lan::Bridge;

use super::{BRIDGE, Machine, NETWORK, NODE_CONFIG, READY};

/// Returns a command line that runs `line` with the hosts' names in `/etc/hosts`.
fn with_names(host: &Machine, line: &str) -> Result<String> {
    fs::write(
        host.path("hosts"),
        format!("127.0.0.1 localhost\n{NETWORK}.1 a.example\n{NETWORK}.2 b.example\n"),
    )?;
    let line = line.replace(&format!("{NETWORK}.1:"), "a.example:");
    Ok(format!("unshare --mount sh -c 'mount --bind hosts /etc/hosts && exec {line}'"))
}

/// Returns a client for each master, with the credentials that the first one has now.
fn admin_clients(first: &Machine) -> Result<[Api; 2]> {
    let client = |number: u8| {
        Api::new(&format!("https://{NETWORK}.{number}:6443"), &first.path("lib/cluster"), "ca.crt")
    };
    Ok([client(1)?, client(2)?])
}

/// Runs `work` while writing through both masters, each time on a new connection. No write may fail.
fn while_writing(apis: &[Api; 2], prefix: &str, work: impl FnOnce() -> Result<Value>) -> Result<Value> {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut count = 0;
            while !done.load(Ordering::Relaxed) {
                apis[count % 2].create_config_map(&format!("{prefix}-{count}"))?;
                count += 1;
                std::thread::sleep(Duration::from_millis(50));
            }
            anyhow::Ok(count)
        });
        let outcome = work();
        done.store(true, Ordering::Relaxed);
        let count = writer.join().ok().context("the writer panicked")??;
        note(format!("{count} writes during the {prefix}, none failed"));
        outcome
    })
}

pub(super) fn dns_names_and_ca_rotation() -> Result<()> {
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    // Two masters have a quorum only while they trust each other. A busy host must not cause an election.
    let config = "election-timeout: 1500\n";
    let mut a = Machine::new("a", 1, &format!("{config}{NODE_CONFIG}"))?;
    let (mut b, mut c) = (Machine::new("b", 2, config)?, Machine::new("c", 3, NODE_CONFIG)?);
    let create =
        with_names(&a, "xebec master --new-cluster --address a.example --node --node-label disk=ssd")?;
    a.start(&create)?;
    let join_master = with_names(&b, &a.printed_command()?.replace("--node", "--address b.example"))?;
    fs::copy(a.path("lib/admin.kubeconfig"), c.path("old"))?;
    // The worker's host has no cluster directory, so it serves as the laptop.
    let json = |host: &Machine, kubeconfig: &str, command: &str| -> Result<Value> {
        let output = host.run(&format!("env KUBECONFIG={kubeconfig} xebec {command} -o json"))?.ok()?;
        serde_json::from_str(&output).context(output)
    };
    let token = eventually("a token is created", READY, || json(&c, "old", "token create"))?;
    let join_worker = token["joinCommand"].as_str().context("a join command")?;
    let join_worker = with_names(&c, &format!("{join_worker} --node-label zone=east"))?;

    a.kill()?;
    let waiting = [b.spawn(&join_master)?, c.spawn(&join_worker)?];
    for host in [&b, &c] {
        eventually("the join is retried", READY, || {
            host.log().contains("retrying").then_some(()).context(host.log())
        })?;
    }
    a.start(&create)?;
    b.wait_ready(&waiting[0])?;
    c.wait_ready(&waiting[1])?;
    let old = Kubectl::new("1.36", &c.path("old"))?;
    for (label, node) in [("disk=ssd", "node/a\n"), ("zone=east", "node/c\n")] {
        eventually("the node has its label", READY, || {
            ensure!(old.ok(&["get", "nodes", "--selector", label, "--output=name"])? == node);
            Ok(())
        })?;
    }
    eventually("the cluster is healthy", READY, || json(&c, "old", "status"))?;
    old.ok(&["create", "secret", "generic", "kept", "--from-literal=a=hunter2"])?;
    let described = json(&c, "old", "describe secret kept")?;
    ensure!(described["items"][0]["object"]["data"] == serde_json::json!({"a": null}), "{described}");
    ensure!(json(&c, "old", "secrets-encrypt status")?["enabled"] == true);

    c.rejects("xebec certs rotate --finish --kubeconfig old", "no CA rotation is in progress")?;
    let (old_admins, old_ca) = (admin_clients(&a)?, fs::read_to_string(a.path("lib/cluster/ca.crt"))?);
    let old_peer_ca = fs::read_to_string(a.path("lib/cluster/peer-ca.crt"))?;
    while_writing(&old_admins, "switch", || json(&c, "old", "certs rotate --ca"))?;
    c.rejects("xebec certs rotate --finish --kubeconfig old", "copy admin.kubeconfig")?;
    fs::copy(a.path("lib/admin.kubeconfig"), c.path("new"))?;
    while_writing(&admin_clients(&a)?, "finish", || json(&c, "new", "certs rotate --finish"))?;

    // Clients that know only the old CA still verify the masters, but its certificates no longer authenticate.
    for api in &old_admins {
        eventually("the old admin certificate is rejected", READY, || {
            let error = api.get("/api").err().context("it is accepted")?.to_string();
            ensure!(error.contains("401"), "{error}");
            Ok(())
        })?;
    }
    let new = Kubectl::new("1.36", &c.path("new"))?;
    eventually("nothing trusts the old CAs", READY, || {
        let published =
            new.ok(&["get", "configmaps", "--namespace=kube-system", "--output=jsonpath={..data.*}"])?;
        ensure!(published.contains("X-Remote-User") && !published.contains(old_ca.trim()), "{published}");
        Ok(())
    })?;
    ensure!(!fs::read_to_string(b.path("lib/cluster/peer-ca.crt"))?.contains(old_peer_ca.trim()));

    // The restarted master reaches the one that kept running, and its token of the old CA is no obstacle.
    b.kill()?;
    b.start(&join_master)?;
    for (master, node) in [("a", "a"), ("a", "c"), ("b", "c")] {
        let path = format!("/api/v1/nodes/{node}/proxy/healthz");
        eventually("the master reaches the kubelet", READY, || new.at(master).ok(&["get", "--raw", &path]))?;
    }
    for (host, node) in [(&a, "a"), (&c, "c")] {
        let pem = host.path("lib/worker/client.pem");
        let flags = ["certificate", "key"].map(|part| format!("--client-{part}={}", pem.display()));
        let (ca, server) = (a.path("lib/cluster/ca.crt"), format!("--server=https://{NETWORK}.1:6443"));
        let ca = format!("--certificate-authority={}", ca.display());
        Kubectl::new("1.36", Path::new("/dev/null"))?
            .ok(&[&server, &ca, &flags[0], &flags[1], "get", "node", node])?;
    }
    ensure!(new.at("b").json(&["get", "secret", "kept"])?["data"]["a"] == "aHVudGVyMg==");
    ensure!(json(&c, "new", "certs check")?["caRotationInProgress"] == false);
    Ok(())
}
