//! The `/metrics` endpoint: the metrics of the whole worker process, which include the proxy's.

use crate::metrics::{DESIRED_PODS, NODE_NAME};
use crate::pod::identity::mirrored;
use crate::server::state::Server;

/// Renders the current metrics in the Prometheus text format.
pub(crate) fn render(server: &Server) -> String {
    NODE_NAME.with([&server.node.config.node_name]).set(1.0);
    let pods = server.pods.list();
    let statics = pods.iter().filter(|pod| mirrored(pod).is_some()).count();
    DESIRED_PODS.with(["true"]).set(statics as f64);
    DESIRED_PODS.with([""]).set((pods.len() - statics) as f64);
    client::metrics::encode()
}
