//! The state that every drill operates on, and the recording of its traffic.

use std::sync::Arc;

use anyhow::Result;
use checker::History;
use rand::rngs::StdRng;
use serde_json::Value;

use crate::api::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::leases::LeaseWatch;
use crate::options::{Drill, Options};
use crate::record::{self, Change};
use crate::recorder::{Recorder, member_id};
use crate::traffic::{PREFIX, Request, Traffic};
use crate::watch::Watch;

/// The number of watches in the watch drill. The others have one per master.
const MANY_WATCHES: usize = 60;

/// The cluster, its clients and the seeded choices of one drill.
pub(crate) struct Harness<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) recorder: &'a Arc<Recorder>,
    pub(crate) options: &'a Options,
    pub(crate) random: StdRng,
}

/// The clients and observers that run throughout a drill.
pub(crate) struct Recording {
    claims: LeaseWatch,
    traffic: Traffic,
    watches: Vec<Watch>,
}

impl Harness<'_> {
    /// Starts a phase, after the user has pressed Enter if the drill is being stepped through.
    pub(crate) async fn phase(&self, text: impl Into<String>) {
        self.recorder.phase_or_step(text, self.options.step).await;
    }

    pub(crate) async fn record(&self) -> Result<Recording> {
        let apis = &self.cluster.apis;
        let since = record::now(&apis[0]).await?;
        let count = if self.options.drill == Drill::Watch { MANY_WATCHES } else { apis.len() };
        let watches = apis
            .iter()
            .cycle()
            .take(count)
            .map(|api| Watch::start(api.clone(), CONFIG_MAPS, since))
            .collect();
        let claims = LeaseWatch::start(apis, self.recorder);
        Ok(Recording { claims, traffic: Traffic::start(apis, self.recorder, self.options.seed), watches })
    }

    /// Stops the clients, adds what they and `more` requests saw to the history, and returns the changes.
    pub(crate) async fn finish(&self, recording: Recording, more: Vec<Request>) -> Result<Vec<Change>> {
        let requests = [recording.traffic.stop().await?, more].concat();
        let claims = recording.claims.stop().await?;
        self.recorder.note(record::summary(&requests));
        let until = record::mark(&self.cluster.apis[0]).await?;
        let mut watches = Vec::new();
        for watch in recording.watches {
            let lines: Vec<String> = watch.finish(until).await?.iter().map(Value::to_string).collect();
            watches.push(record::parse_watch(&lines.join("\n"), PREFIX)?);
        }
        let History { operations, by_value, watches: logs, lease_claims, final_revision, .. } =
            record::history(&watches, &requests, claims);
        let clients = requests.iter().map(|request| (request.client, member_id(request.master))).collect();
        let mut history = self.recorder.history();
        let rest = std::mem::take(&mut *history);
        *history =
            History { operations, by_value, watches: logs, lease_claims, final_revision, clients, ..rest };
        Ok(watches.swap_remove(0))
    }
}
