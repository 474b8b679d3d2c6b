//! `xebec down`: stops a local cluster and optionally deletes its directory.

use anyhow::Result;
use clap::Args;
use cluster::bootstrap::local_cluster::ClusterDir;
use serde_json::json;

use crate::flags::cluster::LocalDirArgs;
use crate::output::format::OutputArgs;

/// Stop a local cluster. Its data is kept, and `xebec up` resumes it.
#[derive(Args, Clone, Debug)]
pub(crate) struct Down {
    #[command(flatten)]
    dir: LocalDirArgs,
    /// Also delete the cluster directory and all data in it.
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `xebec down`.
pub(crate) fn run(down: &Down) -> Result<()> {
    let cluster_dir = ClusterDir::new(&down.dir.resolve()?)?;
    let result = |state: &str| json!({"dir": cluster_dir.path().display().to_string(), "state": state});
    if !cluster_dir.path().exists() {
        let message = format!("{} does not exist: nothing to stop", cluster_dir.path().display());
        return down.output.print(&result("absent"), &message);
    }
    local::down(&cluster_dir)?;
    if down.purge {
        local::purge(&cluster_dir)?;
        ctl::cluster_dirs::remove_stale_records();
    }
    let state = if down.purge { "purged" } else { "stopped" };
    down.output.print(&result(state), &format!("{state} the cluster in {}", cluster_dir.path().display()))
}
