//! `xebec doctor`: examines a host before or after installation, and writes support bundles. The counterparts are
//! `k3s check-config` and kubeadm's preflight checks.
//!
//! # Invariants
//! - A worker is examined with its own checks (`problem-detector`), run once and at once.
//! - Nothing on the host is changed. The only trace is a probe pod, which ends with the process.
//! - A bundle has only what `bundle` lists, and all of it passes through `bundle::redact`.

pub mod bundle;
mod host;
mod installation;
mod report;
mod worker;

use anyhow::Result;
use cluster::bootstrap::local_cluster::ClusterDir;
use cluster::clients::admin::Masters;
use cluster::process::current_thread_runtime;
use cluster::status::{self, verdict};
use http::Uri;
use problem_detector::{Finding, Outcome};

pub use installation::Installation;
pub use problem_detector::Severity;
pub use report::{Report, Section, Test};

/// What a host on which nothing is installed yet is meant for.
#[derive(Clone, Debug, Default)]
pub struct Plans {
    /// Whether it will run no pods.
    pub is_master_only: bool,
    /// The masters that it will join.
    pub servers: Vec<Uri>,
}

/// Examines this host and its workers. Most tests need root. It must not be called within a runtime.
pub fn examine_host(installation: &Installation, plans: &Plans) -> Result<Vec<Section>> {
    let mut sections = vec![current_thread_runtime()?.block_on(host::examine(installation, plans))];
    for dir in &installation.workers {
        sections.push(worker::examine(dir)?);
    }
    Ok(sections)
}

/// Returns what `xebec status` says about a cluster. It must not be called within a runtime.
pub fn examine_cluster(masters: &Masters, dir: Option<&ClusterDir>) -> Result<(Section, status::Report)> {
    let report = current_thread_runtime()?.block_on(status::collect(dir, masters))?;
    // These lines include their remedies.
    let failures = verdict::judge(&report).1.into_iter().map(|line| Finding::failure("Degraded", line, ""));
    let warnings = verdict::warnings(&report).into_iter().map(|line| Finding::warning("Warning", line, ""));
    let mut section = Section::new(format!("cluster {}", report.cluster));
    section.add("status", Outcome::Checked(failures.chain(warnings).collect()));
    Ok((section, report))
}
