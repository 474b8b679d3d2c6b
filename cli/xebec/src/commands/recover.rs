//! `xebec recover`: disaster recovery after a permanent loss of quorum. The closest etcd counterpart is
//! `--force-new-cluster`.
//!
//! Nothing is changed without `--execute`. `--plan` inspects the survivors, selects the best one, reports
//! what is lost and rejects anything that could cause a split brain. To compare survivors on several hosts,
//! run with `--output` on each and pass the files to `--from` on one of them.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir};
use cluster::bootstrap::master_config::MasterConfig;
use cluster::bootstrap::multi_host;
use cluster::bootstrap::restore::{self, display_name, force_new_cluster, next_steps};
use cluster::files;
use ctl::terminal::Escaping;
use serde_json::json;
use store::Member;
use store::backup::{REVISION_BUMP, RestoredState};
use store::recovery::{self, Inspection, Plan, Survivor};

use crate::output::format::{OutputArgs, Structured};

/// Recover a cluster that has permanently lost quorum.
///
/// Use --plan to compare the surviving members, then --execute to create a new cluster from the most up-to-date
/// one.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("mode").required(true))]
pub(crate) struct Recover {
    /// Show the survivors and the recovery plan without changing anything.
    #[arg(long, group = "mode")]
    plan: bool,
    /// Create a new single-member cluster from the best survivor. Its existing data is renamed, not deleted.
    #[arg(long, group = "mode")]
    execute: bool,
    /// Data directory of a stopped `xebec store` member or standalone master. Can be repeated.
    #[arg(long)]
    data_dir: Vec<PathBuf>,
    /// The --dir of `xebec up` or `xebec master`, as an alternative to --data-dir.
    #[arg(long, conflicts_with = "data_dir")]
    dir: Option<PathBuf>,
    /// File written with --output on another host. Can be repeated.
    #[arg(long)]
    from: Vec<PathBuf>,
    /// With --plan, write a summary of this host's survivors to a file, for --from on another host.
    #[arg(long, conflicts_with = "execute", value_name = "FILE", value_parser = summary_file)]
    output: Option<PathBuf>,
    /// With --execute, the name or ID of a member that is permanently lost. Required for every voter that is not
    /// a survivor.
    #[arg(long, conflicts_with = "plan")]
    lost: Vec<String>,
    /// Amount to add to the revision. It must exceed the number of writes that only the lost members had.
    #[arg(long, default_value_t = REVISION_BUMP)]
    bump_revision: u64,
    /// Print the result in a machine-readable format, and the rest to standard error.
    #[arg(short = 'o', long)]
    format: Option<Structured>,
}

/// Rejects the name of a format, which is what `--output` takes in the other commands.
fn summary_file(value: &str) -> Result<PathBuf> {
    ensure!(!matches!(value, "json" | "yaml"), "this flag names a file; use -o {value} to select the format");
    Ok(value.into())
}

/// Runs `xebec recover`.
pub(crate) fn run(recover: &Recover) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(recover.run())
}

impl Recover {
    async fn run(&self) -> Result<()> {
        let mut out: Box<dyn Write> = if self.format.is_some() {
            Box::new(Escaping(io::stderr()))
        } else {
            Box::new(Escaping(io::stdout()))
        };
        let data_dirs = self.data_dirs()?;
        ensure!(
            !data_dirs.is_empty() || !self.from.is_empty(),
            "no survivors specified; use --dir or --data-dir for those on this host, and --from for those on \
             other hosts"
        );
        let mut local = Vec::new();
        for data_dir in data_dirs {
            match recovery::inspect(&data_dir).await {
                Ok(inspection) => local.push((data_dir, inspection)),
                Err(error @ store::Error::DataDirInUse(_)) => bail!("{error}; stop the survivors first"),
                // An unreadable directory is not fatal; that member is just not a survivor.
                Err(error) => {
                    writeln!(out, "skipping {}: {:#}", data_dir.display(), anyhow::Error::new(error))?
                }
            }
        }
        let mut survivors: Vec<Survivor> = local.iter().map(|(_, local)| local.survivor.clone()).collect();
        if let Some(output) = &self.output {
            files::write_json(output, &survivors)?;
            writeln!(out, "{}: {} survivors on this host", output.display(), survivors.len())?;
        }
        for file in &self.from {
            survivors.extend(files::read_json::<Vec<Survivor>>(file)?);
        }
        write_table(&mut out, &survivors)?;
        let plan = recovery::plan(&survivors).await?;
        let best = &survivors[plan.best];
        writeln!(out, "best: {}, because {}", best.name(), plan.reason)?;
        for warning in &plan.warnings {
            writeln!(out, "note: {warning}")?;
        }
        let mut result = json!({
            "survivors": survivors,
            "best": best.name(),
            "reason": plan.reason,
            "warnings": plan.warnings,
            "lost": plan.lost.iter().map(display_name).collect::<Vec<_>>(),
        });
        let output = OutputArgs { output: self.format };
        if !self.execute {
            let mut lost: Vec<String> =
                plan.lost.iter().map(|member| format!(" --lost {}", display_name(member))).collect();
            lost.sort_unstable();
            writeln!(
                out,
                "if the other members are permanently lost, run on the host of {}: xebec recover --execute{} ...",
                best.name(),
                lost.concat()
            )?;
            return output.print(&result, "");
        }
        self.check_lost(&plan)?;
        ensure!(
            plan.best < local.len(),
            "the best survivor is {}, whose data directory is on another host; run this command there, with \
             --data-dir for its directory and --from for the other survivors",
            best.name()
        );
        let (data_dir, chosen) = local.swap_remove(plan.best);
        let state = chosen.state.latest().restore(self.bump_revision)?;
        match &self.dir {
            Some(dir) if ClusterDir::new(dir)?.cluster().exists() => {
                // Release the locks, because the restore locks every data directory itself.
                drop((chosen, local));
                restore::restore_local_cluster(&state, dir).await?;
                writeln!(out, "recovered all masters at revision {}; start the cluster", state.revision())?;
            }
            _ => recover_member(&mut out, &data_dir, chosen, &state).await?,
        }
        result["startRevision"] = json!(state.revision().0);
        output.print(&result, "")
    }

    /// Returns the data directories on this host.
    fn data_dirs(&self) -> Result<Vec<PathBuf>> {
        let Some(dir) = &self.dir else { return Ok(self.data_dir.clone()) };
        let cluster_dir = ClusterDir::new(dir)?;
        if !cluster_dir.cluster().exists() {
            return Ok(vec![multi_host::data_dir(cluster_dir.path())]);
        }
        let cluster: Cluster = files::read_json(&cluster_dir.cluster())?;
        Ok(cluster.masters.iter().map(|master| cluster_dir.master(&master.name).join("data")).collect())
    }

    /// Checks that `--lost` names exactly the missing voters. Only the operator can know that they are gone.
    fn check_lost(&self, plan: &Plan) -> Result<()> {
        let names = |lost: &str, member: &Member| lost == member.name || lost == format!("{:x}", member.id.0);
        for member in &plan.lost {
            ensure!(
                self.lost.iter().any(|lost| names(lost, member)),
                "{0} is not among the survivors, and would cause a split brain if it is still running; pass \
                 --lost {0} if it is permanently lost, or include its data directory",
                display_name(member)
            );
        }
        for lost in &self.lost {
            ensure!(
                plan.lost.iter().any(|member| names(lost, member)),
                "--lost {lost}: there is no such voter, or it is among the survivors"
            );
        }
        Ok(())
    }
}

fn write_table(out: &mut impl Write, survivors: &[Survivor]) -> Result<()> {
    let head = ["SURVIVOR", "TERM", "LAST ENTRY", "OF TERM", "COMMITTED", "REVISION", "HASH"];
    let rows = survivors.iter().map(|survivor| {
        [
            survivor.name(),
            survivor.term.to_string(),
            survivor.last.0.to_string(),
            survivor.last.1.to_string(),
            survivor.committed.to_string(),
            survivor.revision.to_string(),
            format!("{:016x}", survivor.state_hash),
        ]
    });
    let rows: Vec<[String; 7]> = std::iter::once(head.map(str::to_owned)).chain(rows).collect();
    for row in &rows {
        let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        let cells =
            row.iter().enumerate().map(|(column, cell)| format!("{cell:<width$}", width = width(column)));
        writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
    }
    Ok(())
}

/// Makes the chosen survivor the only member of a new cluster and prints the next steps.
async fn recover_member(
    out: &mut impl Write,
    data_dir: &Path,
    chosen: Inspection,
    state: &RestoredState,
) -> Result<()> {
    let data_dir = std::path::absolute(data_dir)?;
    ensure!(
        files::read_json::<MasterConfig>(&data_dir.with_file_name("config.json")).is_err(),
        "{} belongs to a master of `xebec up`; use --dir with the cluster directory",
        data_dir.display()
    );
    let survivor = &chosen.survivor;
    let member = survivor.members.iter().find(|member| member.id == survivor.member);
    let member =
        member.with_context(|| format!("{} is no longer a member of its cluster", survivor.name()))?;
    let summary = force_new_cluster(&data_dir, member, state).await?;
    match multi_host::dir_of(&data_dir) {
        Some(dir) => {
            let others = survivor.members.iter().filter(|member| member.id != survivor.member);
            writeln!(out, "{summary}; start it as before\n{}", next_steps(dir, others.map(display_name)))?;
        }
        None => writeln!(
            out,
            "{summary}; start it with its previous flags, then add the other members with empty data directories \
             (member add, --initial-cluster-state existing)"
        )?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        recover: Recover,
    }

    #[test]
    fn missing_survivors_error_names_the_flags() {
        let line = TestCli::parse_from(["recover", "--plan"]);
        let error = run(&line.recover).expect_err("no survivors").to_string();
        assert!(error.contains("--dir") && error.contains("--from"), "{error}");
    }
}
