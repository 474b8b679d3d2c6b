//! The state that every drill operates on, and the recording of its traffic.

use std::sync::Arc;

use anyhow::Result;
use checker::History;
use rand::rngs::StdRng;
use serde_json::Value;

use crate::api::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::leases::LeaseWatch;
use crate::nemesis::Target;
use crate::observer::Observer;
use crate::options::Options;
use crate::record::{self, Change};
use crate::recorder::{Recorder, member_id};
use crate::traffic::{Load, PREFIX, Request, Traffic};
use crate::watch::Watch;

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
    _observer: Observer,
}

impl Harness<'_> {
    /// Starts a phase, after the user has pressed Enter if the drill is being stepped through.
    pub(crate) async fn phase(&self, text: impl Into<String>) {
        self.recorder.phase_or_step(text, self.options.step).await;
    }

    pub(crate) async fn record(&self) -> Result<Recording> {
        let Options { drill, step, seed, .. } = self.options;
        let is_about_application = drill.spec.procedure.is_none() && drill.has_application();
        let load = if *step || is_about_application { Load::Light } else { Load::Heavy };
        let watches = drill.spec.topology.watches.map_or(self.cluster.apis.len(), usize::from);
        Recording::start(self.cluster, self.recorder, load, watches, *seed).await
    }
}

impl Recording {
    pub(crate) async fn start(
        cluster: &Cluster,
        recorder: &Arc<Recorder>,
        load: Load,
        watches: usize,
        seed: u64,
    ) -> Result<Recording> {
        recorder.history().members = (1..).zip(cluster.names()).collect();
        let apis = &cluster.apis;
        let since = record::now(&apis[0]).await?;
        let watches = apis
            .iter()
            .cycle()
            .take(watches)
            .map(|api| Watch::start(api.clone(), CONFIG_MAPS, since))
            .collect();
        let observer = Observer::start(apis, recorder).await?;
        let claims = LeaseWatch::start(apis, recorder, load);
        Ok(Recording {
            claims,
            traffic: Traffic::start(apis, recorder, load, seed),
            watches,
            _observer: observer,
        })
    }

    /// Stops the clients, adds what they and `more` requests saw to the history, and returns the changes.
    pub(crate) async fn finish(
        self,
        cluster: &Cluster,
        recorder: &Recorder,
        more: Vec<Request>,
    ) -> Result<Vec<Change>> {
        let requests = [self.traffic.stop().await?, more].concat();
        let claims = self.claims.stop().await?;
        recorder.note(record::summary(&requests));
        let until = record::mark(&cluster.apis[0]).await?;
        let mut watches = Vec::new();
        for watch in self.watches {
            let lines: Vec<String> = watch.finish(until).await?.iter().map(Value::to_string).collect();
            watches.push(record::parse_watch(&lines.join("\n"), PREFIX)?);
        }
        let History { operations, by_value, watches: logs, lease_claims, final_revision, .. } =
            record::history(&watches, &requests, claims);
        let clients = requests.iter().map(|request| (request.client, member_id(request.master))).collect();
        let mut history = recorder.history();
        let rest = std::mem::take(&mut *history);
        *history =
            History { operations, by_value, watches: logs, lease_claims, final_revision, clients, ..rest };
        Ok(watches.swap_remove(0))
    }
}
