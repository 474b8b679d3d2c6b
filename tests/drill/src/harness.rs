//! The state that every drill operates on.

use std::io::Write;
use std::sync::Arc;

use anyhow::Result;
use checker::{LeaseClaim, Verdict};

use crate::api::Api;
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::options::Options;
use crate::record::{self, Change};
use crate::traffic::Request;

/// The cluster, clients and output shared by all drills.
pub(crate) struct Harness<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) apis: Vec<Arc<Api>>,
    pub(crate) clock: Clock,
    pub(crate) options: &'a Options,
    pub(crate) out: &'a mut (dyn Write + Send),
}

impl Harness<'_> {
    /// Checks the history, and saves it if requested or if the check fails.
    pub(crate) fn judge(
        &mut self,
        watches: &[Vec<Change>],
        requests: &[Request],
        claims: Vec<LeaseClaim>,
    ) -> Result<Verdict> {
        let (history, verdict) = record::judge(watches, requests, claims);
        let Options { history: requested, drill, seed, .. } = self.options;
        let file = match (requested, verdict.is_pass()) {
            (Some(file), _) => file.clone(),
            (None, true) => return Ok(verdict),
            (None, false) => std::env::temp_dir().join(format!("xebec-{}-{seed}.json", drill.name())),
        };
        // Failing to save the history does not affect the verdict.
        match std::fs::write(&file, history.to_json()?) {
            Ok(()) => {
                writeln!(self.out, "history saved; check it again with: xebec check lin {}", file.display())?
            }
            Err(error) => writeln!(self.out, "failed to write {}: {error}", file.display())?,
        }
        Ok(verdict)
    }
}
