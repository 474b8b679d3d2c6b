//! Online membership changes and rolling upgrades of real member processes.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::store::{Release, StoreCluster};
use e2e::store_load::Load;
use e2e::{Cluster, Scenario, eventually, note};

/// Maximum wait for a master to restart; the supervisor backs off after each exit.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of concurrent writers during a rolling upgrade.
const WRITERS: usize = 16;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "membership::grow_to_five_and_shrink", run: grow_to_five_and_shrink },
    Scenario { name: "membership::changes_preserve_quorum", run: changes_preserve_quorum },
    Scenario { name: "membership::peer_url_update", run: peer_url_update },
    Scenario { name: "membership::two_releases", run: two_releases },
    Scenario {
        name: "membership::wiped_master_rejoins_under_new_id",
        run: wiped_master_rejoins_under_new_id,
    },
];

fn grow_to_five_and_shrink() -> Result<()> {
    let mut stores = StoreCluster::start(1)?;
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
    stores.rejected(
        &["member", "remove", &last],
        "etcdserver: re-configuration failed due to not enough started members",
    )
}

fn changes_preserve_quorum() -> Result<()> {
    let mut stores = StoreCluster::start(3)?;
    stores.ok(&["put", "k", "1"])?;
    let [first, second, third] = [stores.id("m1")?, stores.id("m2")?, stores.id("m3")?];
    stores.kill("m3")?;
    let through = stores.endpoint("m1")?.to_owned();
    let rejected = |stores: &StoreCluster, args: &[&str], expected: &str| -> Result<()> {
        let output = stores.ctl_with(&through, args, "")?.rejected()?;
        ensure!(output.contains(expected), "{args:?}: {output}");
        Ok(())
    };
    for id in [&first, &second] {
        rejected(&stores, &["member", "remove", id], "etcdserver: unhealthy cluster")?;
    }
    // A wiped member must not vote under its old ID.
    fs::remove_dir_all(stores.data("m3"))?;
    stores.restart("m3")?;
    let output = stores.ended("m3")?;
    ensure!(
        output.contains("member remove") && output.contains("--initial-cluster-state existing"),
        "{output}"
    );
    stores.join("m3")?;
    let again = stores.ended("m3")?;
    ensure!(again.matches("has already been bootstrapped").count() == 2, "{again}");
    stores.remove(&through, &third)?;
    stores.grow("m3")?;
    stores.wait_ready()?;
    ensure!(stores.id("m3")? != third, "the wiped member kept its old ID");
    // With two added members that never started, adding a third would lose the quorum.
    for (name, allowed) in [("m4", true), ("m5", true), ("m6", false)] {
        let url = format!("https://127.0.0.1:{}", 1000 + name.len() + usize::from(name.as_bytes()[1]));
        let args = ["member", "add", name, "--peer-urls", &url];
        match allowed {
            true => drop(stores.ctl_with(&through, &args, "")?.ok()?),
            false => rejected(&stores, &args, "not enough started members")?,
        }
    }
    ensure!(stores.ok(&["get", "k"])? == "k\n1\n");
    Ok(())
}

/// Members reach a peer through any of its updated URLs, even though they were started with the old one.
fn peer_url_update() -> Result<()> {
    let mut stores = StoreCluster::start(3)?;
    stores.ok(&["put", "k", "1"])?;
    let (id, through) = (stores.id("m2")?, stores.endpoint("m1")?.to_owned());
    stores.kill("m2")?;
    let peer = stores.move_peer("m2")?;
    let urls = format!("https://127.0.0.1:1,{peer}");
    eventually("the peer URLs are updated", TIMEOUT, || {
        let output = stores.ctl_with(&through, &["member", "update", &id, "--peer-urls", &urls], "")?.ok()?;
        ensure!(output.contains("updated in cluster"), "{output}");
        Ok(())
    })?;
    stores.restart("m2")?;
    stores.wait_ready()?;
    // With m3 down, the quorum requires m1 to reach m2 at its new URL.
    stores.kill("m3")?;
    eventually("a write succeeds", TIMEOUT, || stores.ctl_with(&through, &["put", "k", "2"], "")?.ok())?;
    let members = stores.ctl_with(&through, &["member", "list"], "")?.ok()?;
    ensure!(members.contains(&urls), "{members}");
    Ok(())
}

/// Upgrades and downgrades members one at a time under write load. Downgrades remain possible while at least
/// one member is capped at the old release's feature level.
fn two_releases() -> Result<()> {
    let new = Release::present()?;
    let old = Release::previous()?.unwrap_or_else(|| {
        note("XEBEC_PREVIOUS is not set: using the current binary, one feature level lower, as the old release");
        new.below()
    });
    let dir = tempfile::Builder::new().prefix("xebec-releases-").tempdir()?;
    // Disable compaction so that the watcher can replay the whole history.
    let flags = ["--auto-compaction-retention", "0"];
    let mut stores = StoreCluster::start_release(dir.path(), 3, &flags, &old)?;
    let mut load = Load::start(&stores.endpoints(), WRITERS)?;
    let capped_at_old_level = new.up_to(&old);
    let upgrade_and_downgrade = [("m1", &new), ("m2", &new), ("m1", &old), ("m1", &new)];
    let remaining_steps = [("m3", &capped_at_old_level), ("m2", &old), ("m2", &new), ("m3", &new)];
    for (name, release) in upgrade_and_downgrade.into_iter().chain(remaining_steps) {
        let before = load.acknowledged();
        stores
            .switch_release(name, release)
            .with_context(|| format!("failed to switch {name} to {release:?}"))?;
        eventually("writes make progress", TIMEOUT, || {
            ensure!(load.acknowledged() > before, "still at {before} acknowledged writes");
            Ok(())
        })?;
    }
    load.stop_writers();
    note(format!("{} acknowledged writes verified", load.check(TIMEOUT)?));
    Ok(())
}

/// A wiped master must not vote under its old ID. It rejoins as a new member and counts toward the quorum
/// again.
fn wiped_master_rejoins_under_new_id() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let kubectl = cluster.kubectl()?;
    kubectl.ok(&["create", "configmap", "before"])?;
    // Pause the master so that it cannot write while its data directory is moved.
    cluster.pause("master-2")?;
    let dir = cluster.dir().join("masters/master-2");
    fs::rename(dir.join("data"), dir.join("lost"))?;
    cluster.signal("master-2", "KILL")?;
    eventually("the master has caught up", TIMEOUT, || {
        kubectl.at("master-2").ok(&["get", "configmap", "before"])
    })?;
    eventually("the master is a voter", TIMEOUT, || {
        let log = fs::read_to_string(cluster.dir().join("logs/master-2.log"))?;
        ensure!(log.contains("rejoining under a new ID"), "{log}");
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
    // With master-3 paused, the quorum depends on the rejoined master.
    cluster.pause("master-3")?;
    let written = eventually("the remaining two masters commit a write", TIMEOUT, || {
        kubectl.at("master-2").create_config_map("after")
    });
    cluster.signal("master-3", "CONT")?;
    written
}
