//! Disaster recovery after a permanent loss of quorum, for `xebec recover`. [`store::recovery`] selects the survivor;
//! this module replaces the data of the masters on this host with its state.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use component_base::env;
use futures::future::LocalBoxFuture;
use store::backup::{REVISION_BUMP, RestoredState};
use store::recovery::{self, Inspection, Plan, Survivor};
use store::{Member, Revision};

use crate::backup::restore::revision_bump;
use crate::bootstrap::local_cluster::{Cluster, ClusterDir};
use crate::bootstrap::master_config::MasterConfig;
use crate::bootstrap::multi_host;
use crate::bootstrap::relocation;
use crate::bootstrap::restore::{self, display_name, force_new_cluster, next_steps};
use crate::files;
use crate::succession::record;

/// The operator's choices for a recovery.
pub struct Options<'a> {
    /// The directory of the cluster or master, if the survivors were found through it.
    pub dir: Option<&'a Path>,
    /// The names or hexadecimal IDs of the members that are permanently lost.
    pub lost: &'a [String],
    /// The amount to add to the revision. By default a standalone master's revision becomes the time, as in a restore.
    pub bump_revision: Option<u64>,
}

/// The stopped members on this host. Their data directories stay locked until this is dropped.
pub struct LocalSurvivors {
    inspected: Vec<(PathBuf, Inspection)>,
    /// The data directories that could not be read. Their members are not survivors.
    pub skipped: Vec<(PathBuf, anyhow::Error)>,
}

/// Returns the data directories in the directory of an `xebec up` cluster or of a standalone master.
pub fn data_dirs(dir: &Path) -> Result<Vec<PathBuf>> {
    let cluster_dir = ClusterDir::new(dir)?;
    if !cluster_dir.cluster().exists() {
        return Ok(vec![multi_host::data_dir(cluster_dir.path())]);
    }
    let cluster: Cluster = files::read_json(&cluster_dir.cluster())?;
    Ok(cluster.masters.iter().map(|master| cluster_dir.master(&master.name).join("data")).collect())
}

/// Points out the data that a master has kept from before a change of its address.
fn mention_kept_data(data_dir: &Path, error: anyhow::Error) -> anyhow::Error {
    let siblings = data_dir.parent().into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    let mut names = siblings.map(|entry| entry.file_name().to_string_lossy().into_owned());
    match names.find(|name| name.starts_with(relocation::KEPT_DATA_PREFIX)) {
        Some(kept) => error.context(format!("to recover from {kept} beside it, rename that to `data`")),
        None => error,
    }
}

impl LocalSurvivors {
    /// Locks and reads the data directories. Fails if a member is running.
    pub fn inspect(data_dirs: Vec<PathBuf>) -> LocalBoxFuture<'static, Result<LocalSurvivors>> {
        Box::pin(async move {
            let mut found = LocalSurvivors { inspected: Vec::new(), skipped: Vec::new() };
            for data_dir in data_dirs {
                match recovery::inspect(&data_dir).await {
                    Ok(inspection) => found.inspected.push((data_dir, inspection)),
                    Err(error @ store::Error::DataDirInUse(_)) => bail!("{error}; stop the survivors first"),
                    Err(error) => {
                        let error = mention_kept_data(&data_dir, error.into());
                        found.skipped.push((data_dir, error));
                    }
                }
            }
            Ok(found)
        })
    }

    /// Returns the survivors. The list that is given to [`recovery::plan`] must start with these.
    pub fn summaries(&self) -> Vec<Survivor> {
        self.inspected.iter().map(|(_, inspection)| inspection.survivor.clone()).collect()
    }

    /// Creates a new cluster from `best`, the survivor that `plan` selects. Returns its first revision and the
    /// operator's next steps. Changes nothing if `best` is on another host or the lost members are not as named.
    pub fn recover<'a>(
        self,
        best: &'a Survivor,
        plan: &'a Plan,
        options: &'a Options<'a>,
    ) -> LocalBoxFuture<'a, Result<(Revision, String)>> {
        Box::pin(async move {
            check_lost(plan, options.lost)?;
            let mut local = self.inspected;
            ensure!(
                plan.best < local.len(),
                "the best survivor is {}, whose data directory is on another host; run this command there, with \
                 --data-dir for its directory and --from for the other survivors",
                best.name()
            );
            let (data_dir, chosen) = local.swap_remove(plan.best);
            let data_dir = std::path::absolute(data_dir)?;
            let (mut backup, mut bump) = (chosen.state.latest(), REVISION_BUMP);
            if let Some(dir) = multi_host::dir_of(&data_dir) {
                // Workers that have seen a restore follow only a cluster with a later revision.
                backup.advance_to(store::Revision(record::read(dir)?.latest_start()));
                bump = revision_bump(backup.revision(), SystemTime::from(env::now()));
            }
            let state = backup.restore(options.bump_revision.unwrap_or(bump))?;
            drop(backup);
            let summary = match options.dir {
                Some(dir) if ClusterDir::new(dir)?.cluster().exists() => {
                    // Release the locks, because the restore locks every data directory itself.
                    drop((chosen, local));
                    restore::restore_local_cluster(&state, dir).await?;
                    format!("recovered all masters at revision {}; start the cluster", state.revision())
                }
                _ => recover_member(&data_dir, chosen, &state, plan).await?,
            };
            Ok((state.revision(), summary))
        })
    }
}

/// Checks that `--lost` names exactly the missing voters. Only the operator can know that they are gone.
fn check_lost(plan: &Plan, named: &[String]) -> Result<()> {
    let names = |lost: &str, member: &Member| lost == member.name || lost == format!("{:x}", member.id.0);
    for member in &plan.lost {
        ensure!(
            named.iter().any(|lost| names(lost, member)),
            "{0} is not among the survivors, and would cause a split brain if it is still running; pass \
                 --lost {0} if it is permanently lost, or include its data directory",
            display_name(member)
        );
    }
    for lost in named {
        ensure!(
            plan.lost.iter().any(|member| names(lost, member)),
            "--lost {lost}: there is no such voter, or it is among the survivors"
        );
    }
    Ok(())
}

/// Makes the chosen survivor, whose absolute path is `data_dir`, the only member of a new cluster. Returns the next
/// steps.
async fn recover_member(
    data_dir: &Path,
    chosen: Inspection,
    state: &RestoredState,
    plan: &Plan,
) -> Result<String> {
    ensure!(
        files::read_json::<MasterConfig>(&data_dir.with_file_name("config.json")).is_err(),
        "{} belongs to a master of `xebec up`; use --dir with the cluster directory",
        data_dir.display()
    );
    let own = data_dir.with_file_name("data");
    ensure!(
        own == data_dir || multi_host::dir_of(&own).is_none(),
        "{} belongs to a master, which starts only from {}; rename it to that first",
        data_dir.display(),
        own.display()
    );
    let survivor = &chosen.survivor;
    let member = survivor.members.iter().find(|member| member.id == survivor.member);
    let member =
        member.with_context(|| format!("{} is no longer a member of its cluster", survivor.name()))?;
    let Some(dir) = multi_host::dir_of(data_dir) else {
        let summary = force_new_cluster(data_dir, member, state, None).await?;
        return Ok(format!(
            "{summary}; start it with its previous flags, then add the other members with empty data directories \
             (member add, --initial-cluster-state existing)"
        ));
    };
    let mut succession =
        record::read(dir)?.plan_successor(record::voters_of(survivor), &[], state.revision().0)?;
    if let Some(pending) = &mut succession.pending {
        pending.stopped.extend(multi_host::addresses(plan.lost.iter().chain([member])).into_values());
    }
    let steps = next_steps(dir, member, &succession);
    let summary = force_new_cluster(data_dir, member, state, Some(succession)).await?;
    Ok(format!("{summary}; start it as before\n{steps}"))
}
