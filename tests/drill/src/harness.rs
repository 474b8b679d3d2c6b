//! The state that every drill operates on.

use std::sync::Arc;

use anyhow::Result;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
use crate::nemesis::Target;
use crate::options::Options;
use crate::place::Place;
use crate::recorder::Recorder;
use crate::recording::Recording;
use crate::traffic::Load;

/// The cluster, its clients and the seeded choices of one drill.
pub(crate) struct Harness<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) recorder: &'a Arc<Recorder>,
    pub(crate) options: &'a Options,
    pub(crate) random: StdRng,
}

impl Harness<'_> {
    /// Starts a phase, after the user has pressed Enter if the drill is being stepped through.
    pub(crate) async fn phase(&self, text: impl Into<String>) {
        self.recorder.phase_or_step(text, self.options.step).await;
    }

    pub(crate) async fn record(&self, place: &dyn Place) -> Result<Recording> {
        let Options { drill, step, seed, .. } = self.options;
        let is_about_application = drill.spec.procedure.is_none() && drill.has_application();
        let load = if *step || is_about_application { Load::Light } else { Load::Heavy };
        let watches = drill.spec.topology.watches.map_or(self.cluster.apis.len(), usize::from);
        Recording::start(
            &self.cluster.apis,
            self.cluster.names(),
            self.recorder,
            place.load(load),
            watches,
            *seed,
        )
        .await
    }
}
