//! `xebec upgrade`: restarts the masters and workers into the binary that is installed on their hosts.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use cluster::backup::backup_file::ReadOptions;
use cluster::backup::location::Location;
use cluster::flags::duration::duration;
use cluster::upgrade::plan::{self, Plan, Server};
use cluster::upgrade::protocol::Build;
use cluster::upgrade::rollout::{Rollout, WATCHED_MAX};
use ctl::terminal;

use crate::flags::cluster::ClusterArgs;
use crate::output::table;

/// Restart the masters and workers, in a safe order, into the binary that you have installed.
///
/// First install the new package on all hosts; Xebec never downloads or copies a binary. This command then checks the
/// cluster, shows its plan and takes a backup. It restarts the followers, the holder of the leader lease and the
/// workers, and waits for a healthy cluster after each step. Pods keep running.
///
/// To resume an interrupted upgrade, run the command again. To roll back, install the previous package and run it again.
#[derive(Args, Clone, Debug)]
pub(crate) struct Upgrade {
    /// Run the checks and show the plan, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// After an upgrade, let the store use the formats of the new release. A rollback then needs a backup.
    #[arg(long)]
    finalize: bool,
    /// Number of workers to restart at a time. The first worker always restarts alone.
    #[arg(long, value_name = "COUNT", default_value = "3", conflicts_with = "finalize")]
    max_unavailable: NonZeroUsize,
    /// Time to wait for the servers of one step to restart, and again for the cluster to be healthy.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
    timeout: Duration,
    /// Directory or s3://BUCKET/PREFIX for the backup.
    #[arg(long, value_name = "DIR", default_value = ".")]
    backup_dir: Location,
    /// Take no backup.
    #[arg(long, conflicts_with = "backup_dir")]
    skip_backup: bool,
    /// Node to leave out, such as one that is switched off. Can be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    skip_node: Vec<String>,
    /// Go on although `xebec status` is not healthy, as a rollback may have to. All masters must still be ready.
    #[arg(long)]
    allow_degraded: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Runs `xebec upgrade`.
pub(crate) async fn run(upgrade: &Upgrade) -> Result<()> {
    let rollout = Rollout {
        masters: &upgrade.cluster.masters().await?,
        skipped_nodes: &upgrade.skip_node,
        allow_degraded: upgrade.allow_degraded,
        timeout: upgrade.timeout,
        report_wait: &|reason| terminal::notice(&format!("      waiting: {reason}")),
    };
    terminal::line("Checking the cluster and the installed binaries")?;
    let (servers, holder) = rollout.survey().await.context("nothing was restarted")?;
    let plan = match upgrade.finalize {
        true => plan::finalize(&servers, &holder),
        false => plan::upgrade(&servers, &holder, &Build::current(), upgrade.max_unavailable),
    };
    let plan = plan.context("nothing was restarted")?;
    if plan.steps.is_empty() {
        terminal::line("No server needs a restart.")?;
        return upgrade.print_result(&plan, &servers);
    }
    upgrade.print_plan(&plan, &holder)?;
    if rollout.masters.urls.len() < 3 {
        terminal::line("With fewer than three masters, the API is unavailable while one of them restarts.")?;
    }
    if upgrade.dry_run {
        return Ok(());
    }
    if !upgrade.yes
        && !terminal::confirm("Continue?")?.context("there is no terminal to ask on; pass --yes")?
    {
        bail!("canceled; nothing was restarted");
    }
    if !upgrade.skip_backup {
        upgrade
            .back_up()
            .await
            .context("nothing was restarted, because the backup failed (see --backup-dir)")?;
    }
    // The servers that an interrupted run has upgraded must keep running too. Half of the room is left for this run.
    let upgraded = servers.iter().filter(|server| !plan.restarts(server));
    let mut watched: Vec<Server> = upgraded.take(WATCHED_MAX / 2).cloned().collect();
    for (number, step) in (1..).zip(&plan.steps) {
        // A server may have failed during the confirmation or the backup.
        if let Err(error) = rollout.wait_until_healthy(&watched).await {
            bail!("stopped before step {number}: {error:#}\n\n{}", upgrade.remedy());
        }
        let (started, names) = (Instant::now(), plan::names(step));
        let instruction = match step.iter().all(|server| server.state.is_some()) {
            true => format!("Restarting {names}"),
            false => format!("Now restart {names} by hand, as with `systemctl restart {}`", unit(&step[0])),
        };
        terminal::line(format!("[{number}/{}] {instruction}", plan.steps.len()))?;
        if let Err(error) = rollout.run_step(&plan, step, &mut watched).await {
            bail!("stopped at step {number}: {error:#}\n\n{}", upgrade.remedy());
        }
        terminal::line(format!("      done after {} s", started.elapsed().as_secs()))?;
    }
    upgrade.print_result(&plan, &servers)
}

/// Returns the name of a server's systemd unit.
fn unit(server: &Server) -> &'static str {
    if server.is_master() { "xebec-master" } else { "xebec-worker" }
}

impl Upgrade {
    fn print_plan(&self, plan: &Plan, holder: &str) -> Result<()> {
        let mut rows = vec![["STEP", "NAME", "ROLE", "FROM", "TO"].map(str::to_owned)];
        for (number, step) in (1..).zip(&plan.steps) {
            for server in step {
                let role = match server.is_master() {
                    true if server.name == holder => "lease holder",
                    true => "follower",
                    false => "worker",
                };
                let from = match &server.state {
                    Some(state) => state.running.to_string(),
                    None => "a release that you must restart by hand".to_owned(),
                };
                rows.push([
                    format!("{number}"),
                    server.name.clone(),
                    role.to_owned(),
                    from,
                    plan.target.to_string(),
                ]);
            }
        }
        terminal::line(format!("\n{}\n", table::lines(&rows).join("\n")))?;
        if self.finalize {
            let level = plan.target.feature_level;
            terminal::line(format!(
                "This raises the feature level to {level}. Only a restore of a backup can undo that."
            ))?;
        }
        Ok(())
    }

    async fn back_up(&self) -> Result<()> {
        terminal::line("Taking a backup")?;
        let name = jiff::Timestamp::now().strftime("before-upgrade-%Y%m%dT%H%M%SZ.xebec").to_string();
        let backup = self.cluster.backup(&ReadOptions::default()).await?;
        terminal::line(format!("      {}", backup.write(&self.backup_dir.join(&name)).await?))
    }

    fn remedy(&self) -> String {
        let mut remedy = String::from(
            "No later step was started. A server's log shows why it fails: `journalctl -u 'xebec-*'` on its host.\n\
             To go on, remove the cause and run this command again.",
        );
        if !self.finalize {
            remedy += "\nTo go back, install the previous package on all hosts, make sure that all masters run, \
                       and run `xebec upgrade`. While a worker is down, add `--allow-degraded --skip-node NAME`.";
        }
        remedy
    }

    fn print_result(&self, plan: &Plan, servers: &[Server]) -> Result<()> {
        terminal::line(format!("The cluster runs {}.", plan.target))?;
        if self.allow_degraded {
            terminal::line("Because of --allow-degraded, it may not be healthy; check `xebec status`.")?;
        }
        if !self.skip_node.is_empty() {
            terminal::line(format!("These nodes were not checked: {}.", plan::names(&self.skip_node)))?;
        }
        let highest = plan.target.feature_level;
        let mut levels = servers.iter().filter_map(|server| server.state.as_ref()?.feature_level);
        if self.finalize {
            terminal::line(format!("Its feature level is {highest}, the highest of this release."))?;
        } else if levels.any(|level| level < highest) {
            terminal::line("Once you are sure that you will not roll back, run `xebec upgrade --finalize`.")?;
        }
        Ok(())
    }
}
