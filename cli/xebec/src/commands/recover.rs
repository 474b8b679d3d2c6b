//! `xebec recover`: disaster recovery after a permanent loss of quorum. The closest etcd counterpart is
//! `--force-new-cluster`.
//!
//! Nothing is changed without `--execute`. `--plan` inspects the survivors, selects the best one, reports
//! what is lost and rejects anything that could cause a split brain. To compare survivors on several hosts,
//! run with `--output` on each and pass the files to `--from` on one of them.

use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{ArgGroup, Parser};
use cluster::bootstrap::recovery::{LocalSurvivors, Options, data_dirs};
use cluster::bootstrap::restore::display_name;
use cluster::files;
use ctl::terminal::Escaping;
use serde_json::json;
use store::recovery::{self, Survivor};

use crate::output::format::{OutputArgs, Structured};
use crate::output::table;

/// Recover a cluster that has permanently lost quorum.
///
/// Use --plan to compare the surviving members, then --execute to create a new cluster from the most up-to-date
/// one.
#[derive(Parser, Clone, Debug)]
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
    /// Amount to add to the revision. It must exceed the number of writes that only the lost members had [default:
    /// 1000000000; for `xebec master`, the revision is instead set to the current time in microseconds].
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=crate::flags::REVISION_BUMP_MAX))]
    bump_revision: Option<u64>,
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
        let stream: &mut dyn Write =
            if self.format.is_some() { &mut io::stderr() } else { &mut io::stdout() };
        let mut out = Escaping(stream);
        let data_dirs = match &self.dir {
            Some(dir) => data_dirs(dir)?,
            None => self.data_dir.clone(),
        };
        ensure!(
            !data_dirs.is_empty() || !self.from.is_empty(),
            "no survivors specified; use --dir or --data-dir for those on this host, and --from for those on \
             other hosts"
        );
        let local = LocalSurvivors::inspect(data_dirs).await?;
        for (data_dir, error) in &local.skipped {
            writeln!(out, "skipping {}: {error:#}", data_dir.display())?;
        }
        let mut survivors = local.summaries();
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
        let options =
            Options { dir: self.dir.as_deref(), lost: &self.lost, bump_revision: self.bump_revision };
        let (revision, summary) = local.recover(best, &plan, &options).await?;
        writeln!(out, "{summary}")?;
        result["startRevision"] = json!(revision.0);
        output.print(&result, "")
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
    Ok(writeln!(out, "{}", table::lines(&rows).join("\n"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_survivors_error_names_the_flags() {
        let error = run(&Recover::parse_from(["recover", "--plan"])).expect_err("no survivors").to_string();
        assert!(error.contains("--dir") && error.contains("--from"), "{error}");
    }
}
