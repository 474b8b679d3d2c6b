//! The parameters that the command line adds to a drill's file.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::file::Drill;
use crate::file::spec::Procedure;
use crate::live::{LIVE_DRILL, LIVE_FAULTS, Master};

/// The parameters of a drill.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary under test.
    pub binary: PathBuf,
    /// The drill to run.
    pub drill: Drill,
    /// The seed for faults and traffic.
    pub seed: u64,
    /// How often the drill's faults are repeated.
    pub runs: u32,
    /// The least time for which the faults are repeated.
    pub duration: Duration,
    /// Maximum time after a partition or pause for all masters to serve and agree on the holder.
    pub converge: Duration,
    /// Whether to wait for Enter between phases.
    pub step: bool,
    /// The masters of the user's own cluster, to use in place of a temporary one.
    pub live: Option<Vec<Master>>,
}

impl Options {
    /// The default of [`Options::converge`].
    pub const CONVERGE_SECONDS: u32 = 5;

    /// Rejects parameters that the drill would ignore, and a live drill that stops a process or risks the quorum.
    pub fn validate(&self) -> Result<()> {
        let procedure = self.drill.spec.procedure;
        let is_timed = matches!(procedure, None | Some(Procedure::SplitBrain));
        let is_restore = matches!(procedure, Some(Procedure::Restore | Procedure::CarelessRestore));
        ensure!(
            self.duration.is_zero() || is_timed,
            "--seconds does not apply to this drill; use --runs or --seeds"
        );
        ensure!(self.runs == 1 || !is_restore, "--runs does not apply to this drill; use --seeds");
        let is_safe =
            self.drill.source == LIVE_DRILL && self.drill.by().iter().all(|by| LIVE_FAULTS.contains(by));
        ensure!(
            self.live.is_none() || is_safe,
            "only `xebec drill run failover --by transfer,cut` is safe on a live cluster"
        );
        Ok(())
    }

    /// Returns the command that repeats the run.
    pub(crate) fn replay(&self, command: &str) -> String {
        let Options { drill, seed, runs, duration, converge, .. } = self;
        let cluster = match self.live {
            Some(_) => "--live".to_owned(),
            None => format!("--masters {}", drill.spec.topology.masters),
        };
        let mut replay = format!("{command} {} --seed {seed} {cluster}", drill.source);
        if *runs != 1 {
            replay += &format!(" --runs {runs}");
        }
        if !duration.is_zero() {
            replay += &format!(" --seconds {}", duration.as_secs());
        }
        if converge.as_secs() != u64::from(Options::CONVERGE_SECONDS) {
            replay += &format!(" --converge-seconds {}", converge.as_secs());
        }
        if !drill.by().is_empty() {
            replay +=
                &format!(" --by {}", drill.by().iter().map(|by| by.name()).collect::<Vec<_>>().join(","));
        }
        replay
    }
}
