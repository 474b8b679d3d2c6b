//! Replaces masters' data directories with a restored state, for `xebec snapshot restore` and `xebec
//! recover`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use component_base::env;
use store::backup::{DataDirLock, RestoredState};
use store::{Member, recovery};
use succession::Succession;

use crate::bootstrap::local_cluster::{Cluster, ClusterDir};
use crate::bootstrap::master_config::MasterConfig;
use crate::bootstrap::multi_host;
use crate::files;
use crate::networking::PEER_PORT;
use crate::succession::record;

/// Returns a member's name, or its ID in hexadecimal if it has none.
pub fn display_name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id.0) } else { member.name.clone() }
}

/// Replaces the absolute path `data_dir` with a new cluster that has `member` as its only member, and renames the
/// old directory. `succession` is for a standalone master, as opposed to a member of `xebec store`. Returns a summary
/// for the operator.
pub(crate) async fn force_new_cluster(
    data_dir: &Path,
    member: &Member,
    state: &RestoredState,
    succession: Option<Succession>,
) -> Result<String> {
    let mut time = SystemTime::from(env::now()).duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let sibling = |suffix: &str| {
        let mut name = data_dir.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        data_dir.with_file_name(name)
    };
    while sibling(&format!(".before-{time}")).exists() {
        time += 1;
    }
    let rename = |from: &Path, to: &Path| {
        fs::rename(from, to)
            .with_context(|| format!("failed to rename {} to {}", from.display(), to.display()))
    };
    let staged = sibling(".recovered");
    if staged.exists() {
        fs::remove_dir_all(&staged).with_context(|| format!("failed to remove {}", staged.display()))?;
    }
    let cluster_id = state.force_new_cluster(&staged, member).await?;
    if let Some((dir, succession)) = multi_host::dir_of(data_dir).zip(succession) {
        // Update the configuration before the data, so that an interrupted run can be repeated.
        multi_host::reset_to_survivor(dir, &cluster_id, member, succession)?;
    }
    let mut moved = String::new();
    if data_dir.exists() {
        let previous = sibling(&format!(".before-{time}"));
        rename(data_dir, &previous)?;
        moved = format!("moved {} to {}\n", data_dir.display(), previous.display());
    }
    rename(&staged, data_dir)?;
    Ok(format!(
        "{moved}{} is the only member of new cluster {cluster_id} at revision {}",
        display_name(member),
        state.revision()
    ))
}

/// Returns instructions for starting `master` in `dir` as the only one of a new cluster, and for adding others.
pub(crate) fn next_steps(dir: &Path, master: &Member, succession: &Succession) -> String {
    let own = multi_host::addresses([master]);
    let mut steps = String::new();
    let mut pending = succession.pending.clone().unwrap_or_default();
    pending.stopped.extend(own.values());
    let awaited = pending.awaited();
    if !awaited.is_empty() {
        steps += &format!(
            "it serves once a majority of the masters of cluster {} has stopped for good; {}\n",
            succession.supersedes,
            record::how_to_proceed(dir, &awaited)
        );
    }
    let command = format!("xebec token create --master --print-join-command --dir {}", dir.display());
    let others: BTreeSet<&str> = pending.voters.iter().flatten().map(|voter| voter.name.as_str()).collect();
    let others: Vec<&str> = others.into_iter().filter(|name| *name != master.name).collect();
    steps += &format!(
        "to add a master, run this here and the command that it prints on the other host:\n  {command}"
    );
    if !others.is_empty() {
        steps += &format!(
            "\nbefore {} can join again, stop each, move `cluster` and `master` out of its --dir, and delete its Node if \
             it has one",
            others.join(", ")
        );
    }
    steps
}

/// Replaces the data of all masters of a stopped `xebec up` cluster. The old data directories are renamed.
pub(crate) async fn restore_local_cluster(state: &RestoredState, dir: &Path) -> Result<()> {
    let cluster_dir = ClusterDir::new(dir)?;
    let mut cluster = Cluster::read(&cluster_dir)?;
    let mut masters = Vec::new();
    for master in &cluster.masters {
        let master_dir = cluster_dir.master(&master.name);
        let config: MasterConfig = files::read_json(&master_dir.join("config.json"))?;
        // Held until the directory has been replaced, so that the master cannot start in between.
        let lock = DataDirLock::acquire(&master_dir.join("data"))
            .with_context(|| format!("{} is running; stop the cluster first", master.name))?;
        masters.push((master_dir, config, lock));
    }
    let mut time = SystemTime::from(env::now()).duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    while masters.iter().any(|(master_dir, ..)| master_dir.join(format!("data.before-{time}")).exists()) {
        time += 1;
    }
    // A new cluster ID keeps out any master that was not restored.
    let id = format!("{}-restored-{time:x}", cluster.id.split("-restored-").next().unwrap_or_default());
    for (master_dir, config, lock) in masters {
        let config = MasterConfig { cluster_id: id.clone(), ..config };
        let (data_dir, staged) = (master_dir.join("data"), master_dir.join("data.restored"));
        if staged.exists() {
            fs::remove_dir_all(&staged)?;
        }
        config.store_builder(&staged).restore(state).await?;
        store::allow_bootstrap(&master_dir)?;
        let previous = master_dir.join(format!("data.before-{time}"));
        fs::rename(&data_dir, &previous)?;
        fs::rename(&staged, &data_dir)?;
        drop(lock);
        files::write_json(&master_dir.join("config.json"), &config)?;
        tracing::info!(path = %previous.display(), "moved the previous data directory");
    }
    cluster.id = id;
    files::write_json(&cluster_dir.cluster(), &cluster)
}

/// Makes a stopped standalone master the only member of a new cluster. `lost` names former voters that it need not
/// wait for. Returns instructions for the operator.
pub(crate) async fn restore_standalone_master(
    state: &RestoredState,
    dir: &Path,
    name: &str,
    lost: &[String],
) -> Result<String> {
    let dir = std::path::absolute(dir)?;
    let shared = multi_host::shared_dir(&dir);
    ensure!(
        shared.exists(),
        "{} is not a cluster or master directory: {} not found",
        dir.display(),
        shared.display()
    );
    let (mut others, master) = multi_host::masters_of(&dir, name)?;
    let data_dir = multi_host::data_dir(&dir);
    // Held until the directory has been replaced. A freshly installed host has no data directory.
    let lock = || {
        let lock = data_dir.exists().then(|| DataDirLock::acquire(&data_dir)).transpose();
        lock.with_context(|| format!("{} is running; stop it first", master.name))
    };
    // Reading the voters takes the lock itself.
    drop(lock()?);
    let voters = record::read_voters(&dir).await?;
    let lock = lock()?;
    let succession =
        record::read(&dir)?.plan_successor(voters, lost, state.revision().0).context("invalid --lost")?;
    others.remove(&master.name);
    for (other, address) in &others {
        ensure!(
            !recovery::is_listening(&format!("{address}:{PEER_PORT}")).await,
            "{other} is still running at {address}; stop all masters first, or try the backup with --rehearsal"
        );
    }
    let steps = next_steps(&dir, &master, &succession);
    let summary = force_new_cluster(&data_dir, &master, state, Some(succession)).await?;
    drop(lock);
    Ok(format!("{summary}; start it as before\n{steps}"))
}
