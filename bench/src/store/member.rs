//! How benchmarks run a member of either system.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use testbed::store::{Member, Program};

use super::endpoint::Endpoint;
use crate::interrupt;

const POLL: Duration = Duration::from_millis(50);

/// Returns the settings that all benchmarks use.
pub(crate) fn program(binary: &Path, is_etcd: bool) -> Program {
    let mut program = Program::new(binary, is_etcd);
    // Only the benchmark triggers compaction, and the quota is large enough for every workload.
    program.add_flags(&["--auto-compaction-retention", "0", "--quota-backend-bytes", "8589934592"]);
    if is_etcd {
        program.add_flags(&["--log-level", "warn"]);
    } else {
        program.env.push(("XEBEC_LOG", "warn,openraft=error".into()));
    }
    program
}

pub(crate) fn wait_until_healthy(member: &mut Member, timeout: Duration) -> Result<()> {
    let begun = Instant::now();
    while Endpoint::of(member).get("/health").is_err() {
        interrupt::sleep(POLL)?;
        let problem = match member.exit_status() {
            Some(status) => format!("ended with {status}"),
            None if begun.elapsed() > timeout => format!("was not healthy within {timeout:?}"),
            None => continue,
        };
        bail!("a member {problem}; its log ends with {:?}", member.log_tail(1));
    }
    Ok(())
}
