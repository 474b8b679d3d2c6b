//! Records what clients see of a cluster: their requests, watches, lease claims, workers and pods.

use std::sync::Arc;

use anyhow::Result;
use checker::History;
use serde_json::Value;

use crate::api::{Api, CONFIG_MAPS};
use crate::leases::LeaseWatch;
use crate::observer::Observer;
use crate::record::{self, Change};
use crate::recorder::{Recorder, member_id};
use crate::traffic::{Load, PREFIX, Request, Traffic};
use crate::watch::Watch;

/// The clients and observers that run throughout a drill.
pub struct Recording {
    first_master: Arc<Api>,
    recorder: Arc<Recorder>,
    claims: LeaseWatch,
    traffic: Traffic,
    watches: Vec<Watch>,
    _observer: Observer,
}

impl Recording {
    /// Starts clients on the masters called `names`, and spreads `watches` over them. The first master must serve.
    pub async fn start(
        apis: &[Arc<Api>],
        names: Vec<String>,
        recorder: &Arc<Recorder>,
        load: Load,
        watches: usize,
        seed: u64,
    ) -> Result<Recording> {
        recorder.history().members = (1..).zip(names).collect();
        recorder.history().has_few_writes = load == Load::Trickle;
        let since = record::now(&apis[0]).await?;
        let watches = apis
            .iter()
            .cycle()
            .take(watches)
            .map(|api| Watch::start(api.clone(), CONFIG_MAPS, since))
            .collect();
        let observer = Observer::start(apis, recorder).await?;
        let claims = LeaseWatch::start(apis, 1, recorder, load);
        Ok(Recording {
            first_master: apis[0].clone(),
            recorder: recorder.clone(),
            claims,
            traffic: Traffic::start(apis, recorder, load, seed),
            watches,
            _observer: observer,
        })
    }

    /// Stops the clients, adds what they and `more` requests saw to the history, and returns the changes.
    pub async fn finish(self, more: Vec<Request>) -> Result<Vec<Change>> {
        let recorder = self.recorder;
        let requests = [self.traffic.stop().await?, more].concat();
        let mut claims = self.claims.stop().await;
        claims.append(&mut recorder.history().lease_claims);
        recorder.note(record::summary(&requests));
        let until = record::mark(&self.first_master).await?;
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
