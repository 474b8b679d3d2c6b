//! Masters with little memory are filled until they refuse, and then maintained and emptied (ADR 35).

mod random_pods;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::binary::binary;
use e2e::masters::Masters;
use e2e::memory_limit::MemoryLimit;
use e2e::{Scenario, eventually, note};
use http::Method;
use serde_json::{Value, json};
use testbed::block_on;

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "capacity::mib_512_large_secrets", run: || fill_and_empty(512, &large_secret()) },
    Scenario {
        name: "capacity::mib_512_small_config_maps",
        run: || fill_and_empty(512, &small_config_map()),
    },
    Scenario { name: "capacity::mib_512_small_pods", run: || fill_and_empty(512, &pod(0)) },
    Scenario { name: "capacity::mib_512_annotated_pods", run: || fill_and_empty(512, &pod(250_000)) },
    Scenario { name: "capacity::mib_512_custom_objects", run: || fill_and_empty(512, &custom_object()) },
    Scenario { name: "capacity::mib_512_many_volumes", run: || fill_and_empty(512, &many_volumes()) },
    Scenario { name: "capacity::gib_2_large_secrets", run: || fill_and_empty(2048, &large_secret()) },
    Scenario { name: "capacity::gib_2_small_config_maps", run: || fill_and_empty(2048, &small_config_map()) },
    Scenario { name: "capacity::history_larger_than_memory", run: history_larger_than_memory },
    Scenario { name: "capacity::catch_up_from_the_log", run: catch_up_from_the_log },
    Scenario { name: "capacity::restart_with_long_history", run: restart_with_long_history },
    Scenario { name: "capacity::far_above_a_new_quota", run: far_above_a_new_quota },
    Scenario { name: "capacity::random_pods", run: random_pods::fit_the_controller_process },
];

const NAMESPACE: &str = "/api/v1/namespaces/full";
const WAIT: Duration = Duration::from_secs(240);

/// An object with which a cluster is filled.
struct Filler {
    collection: &'static str,
    object: Value,
}

fn large_secret() -> Filler {
    let object = json!({"metadata": {"generateName": "s-"}, "data": {"value": "abcd".repeat(250_000)}});
    Filler { collection: "/api/v1/namespaces/full/secrets", object }
}

fn small_config_map() -> Filler {
    let object =
        json!({"metadata": {"generateName": "c-", "labels": {"app": "a"}}, "data": {"key": "value"}});
    Filler { collection: "/api/v1/namespaces/full/configmaps", object }
}

fn pod(annotation_bytes: usize) -> Filler {
    let object = json!({
        "metadata": {"generateName": "p-", "annotations": {"note": "x".repeat(annotation_bytes)}},
        "spec": {"containers": [{"name": "c", "image": "none"}]},
    });
    Filler { collection: "/api/v1/namespaces/full/pods", object }
}

fn custom_object() -> Filler {
    let object = json!({
        "apiVersion": "example.com/v1", "kind": "Blob", "spec": vec!["x".repeat(50); 2000],
        "metadata": {"generateName": "b-", "annotations": {"note": "x".repeat(250_000)}},
    });
    Filler { collection: "/apis/example.com/v1/namespaces/full/blobs", object }
}

/// A ReplicaSet that takes dozens of times its size when a controller decodes it.
fn many_volumes() -> Filler {
    let volumes: Vec<_> = (0..500).map(|index| json!({"name": format!("v{index}")})).collect();
    let template = json!({
        "metadata": {"labels": {"app": "a"}},
        "spec": {"containers": [{"name": "c", "image": "none"}], "volumes": volumes},
    });
    let object = json!({
        "metadata": {"generateName": "r-"},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"app": "a"}}, "template": template},
    });
    Filler { collection: "/apis/apps/v1/namespaces/full/replicasets", object }
}

fn fill_and_empty(mebibytes: u64, filler: &Filler) -> Result<()> {
    let mut masters = start(mebibytes, &[])?;
    step(&mut masters, "fill", |masters| fill(masters, filler))?;
    step(&mut masters, "list", |masters| {
        read(masters, 0, filler.collection)?;
        read(masters, 0, &format!("{}?labelSelector=app%21%3Dother", filler.collection))
    })?;
    step(&mut masters, "scrape", |masters| (0..3).try_for_each(|host| read(masters, host, "/metrics")))?;
    step(&mut masters, "back up", |masters| {
        let (file, dir) = (masters.path("backup"), masters.path(masters.name(0)));
        masters.run(0, &["snapshot", "save", &file, "--dir", &dir])?.ok().map(drop)
    })?;
    maintain_and_empty(&mut masters)
}

fn maintain_and_empty(masters: &mut Masters) -> Result<()> {
    step(masters, "restart", |masters| (0..3).try_for_each(|host| restart(masters, host)))?;
    step(masters, "replace", |masters| {
        wipe(masters, 2)?;
        restart(masters, 2)
    })?;
    step(masters, "delete", |masters| empty(masters))?;
    step(masters, "restart when empty", |masters| restart(masters, 1))
}

/// Old values are on the disk, also while the log is replayed and while a snapshot is written or received.
fn history_larger_than_memory() -> Result<()> {
    let mut masters = start(512, &[])?;
    let mut secret = large_secret();
    let created = masters.api(0)?.post(secret.collection, &secret.object)?;
    let name = created["metadata"]["name"].as_str().context("the Secret has no name")?;
    step(&mut masters, "fill", |masters| fill(masters, &secret))?;
    step(&mut masters, "rewrite", |masters| {
        let (api, path) = (masters.api(0)?, format!("{}/{name}", secret.collection));
        for round in 0..700 {
            secret.object["metadata"] = json!({"name": name});
            secret.object["data"]["value"] = json!(format!("{round:04}").repeat(249_000));
            api.send(Method::PUT, &path, Some(&secret.object))?;
        }
        Ok(())
    })?;
    maintain_and_empty(&mut masters)
}

/// A master has missed writes of twice the size of its memory, and receives them faster than it can apply them.
fn catch_up_from_the_log() -> Result<()> {
    let mut masters = start(512, &[])?;
    let mut secret = large_secret();
    secret.object["data"]["round"] = json!("none");
    let created = masters.api(0)?.post(secret.collection, &secret.object)?;
    let name = created["metadata"]["name"].as_str().context("the Secret has no name")?;
    let path = format!("{}/{name}", secret.collection);
    step(&mut masters, "fill", |masters| fill(masters, &secret))?;
    masters.stop(2)?;
    step(&mut masters, "rewrite", |masters| {
        let api = masters.api(0)?;
        block_on(async {
            let client = api.connect()?;
            for round in 0..1000 {
                // However small the patch, the log gets the whole Secret.
                let patch = json!({"data": {"round": format!("{round:04}")}});
                let reply = client.request(Method::PATCH, &path, Some(&patch), WAIT).await?;
                ensure!(reply.status.is_success(), "{}", reply.text());
            }
            Ok(())
        })
    })?;
    step(&mut masters, "catch up", |masters| {
        restart(masters, 2)?;
        ensure!(masters.api(2)?.get(&path)? == masters.api(0)?.get(&path)?, "the masters' Secrets differ");
        Ok(())
    })
}

/// A starting master reads its whole history, and must not keep the memory that it used for that.
fn restart_with_long_history() -> Result<()> {
    const GROWTH_MEBIBYTES_MAX: u64 = 64;
    let mut masters = start(4096, &[])?;
    let (api, path) = (masters.api(0)?, format!("{NAMESPACE}/configmaps"));
    let memory = masters.memory[2].clone();
    let empty = memory.anonymous_mebibytes()?;
    let mut config_map = json!({"metadata": {"name": "large"}});
    api.post(&path, &config_map)?;
    for round in 0..600 {
        config_map["data"] = json!({"value": format!("{round:04}").repeat(64 << 10)});
        api.send(Method::PUT, &format!("{path}/large"), Some(&config_map))?;
    }
    // Whether freed pages are reused depends on timing, so one start could be lucky.
    for _ in 0..3 {
        restart(&mut masters, 2)?;
        std::thread::sleep(Duration::from_secs(3));
        let used = memory.anonymous_mebibytes()?;
        note(format!("{used} MiB after a restart, {empty} MiB when empty"));
        ensure!(
            used <= empty + GROWTH_MEBIBYTES_MAX,
            "{used} MiB after a restart, but {empty} MiB when empty"
        );
    }
    Ok(())
}

/// The cluster holds three times the default quota. A new master with that quota does not join. The members start with
/// it, as after an upgrade.
fn far_above_a_new_quota() -> Result<()> {
    let mut masters = start(512, &["--store-quota", "220"])?;
    step(&mut masters, "fill", |masters| fill(masters, &large_secret()))?;
    wipe(&mut masters, 2)?;
    masters.spawn(2, &binary()?, "master", &[])?;
    eventually("the new master says that it is too small", WAIT, || {
        ensure!(masters.log(2).contains("has too little memory for this cluster"), "{}", masters.log(2));
        Ok(())
    })?;
    ensure!(!masters.dir(2).join("master/data").exists(), "it has joined");
    step(&mut masters, "restart", |masters| {
        restart(masters, 0)?;
        eventually("the lowest quota applies on every master", WAIT, || {
            let space = space(masters, 1)?;
            ensure!(space["quotaBytes"].as_u64().is_some_and(|quota| quota < 100 << 20), "{space}");
            Ok(())
        })?;
        restart(masters, 1)
    })?;
    step(&mut masters, "delete", |masters| empty(masters))?;
    step(&mut masters, "join", |masters| restart(masters, 2))
}

fn start(mebibytes: u64, flags: &[&str]) -> Result<Masters> {
    let mut masters = Masters::new(3)?;
    masters.memory = (0..3).map(|_| MemoryLimit::new(mebibytes).map(Arc::new)).collect::<Result<_>>()?;
    masters.create(&binary()?, flags)?;
    let api = masters.api(0)?;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"metadata": {"name": "blobs.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "blobs", "kind": "Blob"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)?;
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "full"}}))?;
    eventually("the namespace takes pods", WAIT, || {
        api.get(&format!("{NAMESPACE}/serviceaccounts/default"))
    })?;
    Ok(masters)
}

/// Runs `action`, notes the most memory that a master used meanwhile, and fails if a process ran out of it.
fn step(
    masters: &mut Masters,
    name: &str,
    action: impl FnOnce(&mut Masters) -> Result<()> + Send,
) -> Result<()> {
    let (limits, started, mut peak) = (masters.memory.clone(), Instant::now(), 0);
    let result = std::thread::scope(|scope| {
        let running = scope.spawn(|| action(masters));
        while !running.is_finished() {
            for limit in &limits {
                peak = peak.max(limit.anonymous_mebibytes()?);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        running.join().ok().context("the step panicked")?
    });
    note(format!("{name}: {:.0?}, at most {peak} MiB", started.elapsed()));
    for (host, limit) in limits.iter().enumerate() {
        let log = masters.log(host);
        ensure!(
            limit.kills()? == 0 && !log.contains("exceeded its memory limit"),
            "{name}: out of memory:\n{log}"
        );
    }
    result.context(name.to_owned())
}

fn space(masters: &Masters, host: usize) -> Result<Value> {
    Ok(masters.api(host)?.get("/xebec/v1/status")?["pressure"]["space"].take())
}

/// Creates objects until the store reports that it is full.
fn fill(masters: &Masters, filler: &Filler) -> Result<()> {
    let mut created = create_until_refused(masters, filler)?;
    loop {
        let space = space(masters, 0)?;
        if space["full"] == true {
            note(format!(
                "{created} objects count as {} of {} bytes",
                space["usedBytes"], space["quotaBytes"]
            ));
            return Ok(());
        }
        // A nearly full store deletes Events early, which can free space after the last refusal.
        let more = create_until_refused(masters, filler)?;
        ensure!(more > 0, "the store refuses objects, but does not report that it is full: {space}");
        created += more;
    }
}

/// Creates objects through all masters at once until each refuses, and returns their number.
fn create_until_refused(masters: &Masters, filler: &Filler) -> Result<u64> {
    let created = &AtomicU64::new(0);
    let writers = if filler.object.to_string().len() < 1000 { 48 } else { 6 };
    let apis = (0..writers).map(|writer| masters.api(writer % 3)).collect::<Result<Vec<_>>>()?;
    let writers = apis.into_iter().map(|api| async move {
        let client = api.connect()?;
        loop {
            let reply = client.request(Method::POST, filler.collection, Some(&filler.object), WAIT).await?;
            match reply.status.as_u16() {
                201 => {
                    created.fetch_add(1, Ordering::Relaxed);
                }
                429 | 504 => tokio::time::sleep(Duration::from_millis(200)).await,
                507 if reply.text().contains("in namespace full") => return Ok(()),
                _ => bail!("{}", reply.text()),
            }
        }
    });
    block_on(futures::future::try_join_all(writers))?;
    Ok(created.load(Ordering::Relaxed))
}

fn read(masters: &Masters, host: usize, path: &str) -> Result<()> {
    let api = masters.api(host)?;
    let reply = block_on(async { api.connect()?.request(Method::GET, path, None, WAIT).await })?;
    ensure!(reply.status.is_success(), "{}", reply.text());
    Ok(())
}

fn restart(masters: &mut Masters, host: usize) -> Result<()> {
    masters.kill(host);
    masters.spawn(host, &binary()?, "master", &[])?;
    eventually("the master is ready", WAIT, || masters.wait_ready(host))
}

fn wipe(masters: &mut Masters, host: usize) -> Result<()> {
    masters.kill(host);
    Ok(fs::remove_dir_all(masters.dir(host).join("master/data"))?)
}

fn empty(masters: &Masters) -> Result<()> {
    let api = masters.api(0)?;
    eventually("the deletion is accepted", WAIT, || api.send(Method::DELETE, NAMESPACE, None))?;
    eventually("the namespace is gone", WAIT, || match api.get(NAMESPACE) {
        Ok(namespace) => bail!("{}", namespace["status"]),
        Err(error) if error.to_string().contains("404 Not Found") => Ok(()),
        Err(error) => Err(error),
    })?;
    ensure!(space(masters, 0)?["full"] == false, "the store is still full");
    api.create_config_map("after").map(drop)
}
