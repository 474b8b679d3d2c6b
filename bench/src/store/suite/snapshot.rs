//! Measures puts with and without a concurrent Raft snapshot.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use store_raft::backup::SNAPSHOT_DIR;

use super::figures::Figures;
use super::load::{Extent, Load};
use crate::store::cluster::{Cluster, System};

/// The method, for the report.
pub(crate) const DESCRIPTION: &str = "64 clients put on the filled store, before and after a restart with a small \
    --snapshot-count. The systems do different work: Xebec writes its whole state and is measured only while the \
    leader does so; etcd's state is already in bbolt, so it writes only metadata and is measured for a fixed time";
const SNAPSHOT_COUNT: &str = "1000";
/// Xebec spaces snapshots in proportion to their size, so a large store needs many writes to start one.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(300);
/// Minimum measurement time, for stores whose snapshot is too short to measure.
const WINDOW_MIN: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(5);

/// Runs `load` without and with a snapshot. Restarts the members in between.
pub(crate) fn snapshot_under_load(
    load: &Load,
    system: System,
    cluster: &mut Cluster,
) -> Result<[Figures; 2]> {
    let named = |suffix: &str| Load { name: format!("{}-{suffix}", load.name), ..load.clone() };
    let dir = cluster.data(0).join(SNAPSHOT_DIR);
    wait_until_building(&dir, false)?;
    let without = named("without").run(&cluster.target())?;
    cluster.kill();
    cluster.flags.extend(["--snapshot-count", SNAPSHOT_COUNT]);
    cluster.run()?;
    if system == System::Etcd {
        return Ok([without, named("with").run(&cluster.target())?]);
    }
    // Skip a snapshot that began before the load.
    let started = || wait_until_building(&dir, false).and_then(|()| wait_until_building(&dir, true));
    let load = Load { extent: Extent::Time(WINDOW_MIN), ..named("with") };
    let (with, ()) = load.run_after(&cluster.target(), &started, || wait_until_building(&dir, false))?;
    Ok([without, with])
}

/// Waits until the temporary file of a Xebec snapshot exists in `dir`, or no longer does.
fn wait_until_building(dir: &Path, wanted: bool) -> Result<()> {
    let begun = Instant::now();
    loop {
        let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
        if files.any(|file| file.file_name().to_string_lossy().starts_with("building-")) == wanted {
            return Ok(());
        }
        let event = if wanted { "start" } else { "finish" };
        ensure!(begun.elapsed() < SNAPSHOT_WAIT, "a snapshot did not {event} in {}", dir.display());
        std::thread::sleep(POLL);
    }
}
