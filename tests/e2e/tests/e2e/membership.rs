//! The membership of real processes of `xebec store`, changed while they serve.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::store::{Release, Stores};
use e2e::store_load::Load;
use e2e::{Cluster, Scenario, eventually, note};

/// How long a master may take to be back; its supervisor waits longer after each end.
const PATIENCE: Duration = Duration::from_secs(30);
/// How many clients write while members are exchanged.
const WRITERS: usize = 16;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "membership::one_to_five_and_back", run: one_to_five_and_back },
    Scenario { name: "membership::quorum_is_kept", run: quorum_is_kept },
    Scenario { name: "membership::a_member_moves", run: a_member_moves },
    Scenario { name: "membership::two_releases", run: two_releases },
    Scenario { name: "membership::a_master_without_its_data", run: a_master_without_its_data },
];

fn one_to_five_and_back() -> Result<()> {
    let mut stores = Stores::start(1)?;
    stores.ok(&["put", "k", "1"])?;
    for name in ["m2", "m3", "m4", "m5"] {
        stores.prepare(name)?;
        stores.grow(name)?;
        stores.ok(&["put", "k", name])?;
    }
    for name in ["m1", "m4", "m2", "m5"] {
        let id = stores.id(name)?;
        stores.remove(&stores.endpoints(), &id)?;
        stores.forget(name)?;
        stores.ok(&["put", "k", &format!("without {name}")])?;
    }
    ensure!(stores.ok(&["get", "k"])? == "k\nwithout m5\n");
    let last = stores.id("m3")?;
    stores.refused(
        &["member", "remove", &last],
        "etcdserver: re-configuration failed due to not enough started members",
    )
}

fn quorum_is_kept() -> Result<()> {
    let mut stores = Stores::start(3)?;
    stores.ok(&["put", "k", "1"])?;
    let [first, second, third] = [stores.id("m1")?, stores.id("m2")?, stores.id("m3")?];
    stores.kill("m3")?;
    let through = stores.endpoint("m1")?.to_owned();
    let refused = |stores: &Stores, args: &[&str], expected: &str| -> Result<()> {
        let said = stores.ctl_with(&through, args, "")?.refused()?;
        ensure!(said.contains(expected), "{args:?}: {said}");
        Ok(())
    };
    for id in [&first, &second] {
        refused(&stores, &["member", "remove", id], "etcdserver: unhealthy cluster")?;
    }
    // A member that comes without its data must not vote under its old id.
    fs::remove_dir_all(stores.data("m3"))?;
    stores.restart("m3")?;
    let said = stores.ended("m3")?;
    ensure!(said.contains("member remove") && said.contains("--initial-cluster-state existing"), "{said}");
    stores.join("m3")?;
    let again = stores.ended("m3")?;
    ensure!(again.matches("has been a member already").count() == 2, "{again}");
    stores.remove(&through, &third)?;
    stores.grow("m3")?;
    stores.wait_ready()?;
    ensure!(stores.id("m3")? != third, "it came back under its old id");
    // Two that were added and never started make a third impossible.
    for (name, allowed) in [("m4", true), ("m5", true), ("m6", false)] {
        let url = format!("https://127.0.0.1:{}", 1000 + name.len() + usize::from(name.as_bytes()[1]));
        let args = ["member", "add", name, "--peer-urls", &url];
        match allowed {
            true => drop(stores.ctl_with(&through, &args, "")?.ok()?),
            false => refused(&stores, &args, "not enough started members")?,
        }
    }
    ensure!(stores.ok(&["get", "k"])? == "k\n1\n");
    Ok(())
}

/// The others find a member at one of the addresses at which they were told that it is, though they were started with
/// another one.
fn a_member_moves() -> Result<()> {
    let mut stores = Stores::start(3)?;
    stores.ok(&["put", "k", "1"])?;
    let (id, through) = (stores.id("m2")?, stores.endpoint("m1")?.to_owned());
    stores.kill("m2")?;
    let peer = stores.move_peer("m2")?;
    let urls = format!("https://127.0.0.1:1,{peer}");
    eventually("they are told", PATIENCE, || {
        let said = stores.ctl_with(&through, &["member", "update", &id, "--peer-urls", &urls], "")?.ok()?;
        ensure!(said.contains("updated in cluster"), "{said}");
        Ok(())
    })?;
    stores.restart("m2")?;
    stores.wait_ready()?;
    // Now the two need each other.
    stores.kill("m3")?;
    eventually("they write", PATIENCE, || stores.ctl_with(&through, &["put", "k", "2"], "")?.ok())?;
    let members = stores.ctl_with(&through, &["member", "list"], "")?.ok()?;
    ensure!(members.contains(&urls), "{members}");
    Ok(())
}

/// Members of two releases, exchanged one after the other while clients write: the way back is open as long as one of
/// them reads no more than the old release does.
fn two_releases() -> Result<()> {
    let new = Release::present()?;
    let old = Release::previous()?.unwrap_or_else(|| {
        note("XEBEC_PREVIOUS names no earlier release: the present one stands in for it, a feature level below");
        new.below()
    });
    let folder = tempfile::Builder::new().prefix("xebec-releases-").tempdir()?;
    // No compaction, so that the watcher may ask for everything.
    let flags = ["--auto-compaction-retention", "0"];
    let mut stores = Stores::start_release(folder.path(), 3, &flags, &old)?;
    let mut load = Load::start(&stores.endpoints(), WRITERS)?;
    let careful = new.up_to(&old);
    let forth_and_back = [("m1", &new), ("m2", &new), ("m1", &old), ("m1", &new)];
    let all_but_decided = [("m3", &careful), ("m2", &old), ("m2", &new), ("m3", &new)];
    for (name, release) in forth_and_back.into_iter().chain(all_but_decided) {
        let before = load.acknowledged();
        stores.exchange(name, release).with_context(|| format!("{name} is to run {release:?}"))?;
        eventually("clients write", PATIENCE, || {
            ensure!(load.acknowledged() > before, "nothing more than {before} writes");
            Ok(())
        })?;
    }
    load.end_writing();
    note(format!("{} acknowledged writes there", load.check(PATIENCE)?));
    Ok(())
}

/// It must not vote under its old id: it comes back as another member, and counts for the quorum again.
fn a_master_without_its_data() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["create", "configmap", "before"])?;
    // While it cannot write, and before it is started again.
    cluster.pause("master-2")?;
    let folder = cluster.dir().join("masters/master-2");
    fs::rename(folder.join("data"), folder.join("lost"))?;
    cluster.signal("master-2", "KILL")?;
    eventually("it is back with everything", PATIENCE, || {
        kubectl.at("master-2").ok(&["get", "configmap", "before"])
    })?;
    eventually("it votes", PATIENCE, || {
        let log = fs::read_to_string(cluster.dir().join("logs/master-2.log"))?;
        ensure!(log.contains("it comes back as another member"), "{log}");
        let status = cluster.status()?;
        let roles: Vec<&str> = status["members"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|member| member["role"].as_str())
            .collect();
        let count = |role: &str| roles.iter().filter(|known| **known == role).count();
        ensure!((count("Leader"), count("Follower")) == (1, 2), "{status}");
        Ok(())
    })?;
    // Without the third, the quorum is the one that never left and the one that came back.
    cluster.pause("master-3")?;
    let written =
        eventually("two of them write", PATIENCE, || kubectl.at("master-2").create_config_map("after"));
    cluster.signal("master-3", "CONT")?;
    written
}
