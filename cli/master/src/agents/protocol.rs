//! What a master and its controller process exchange over their HTTP/2 connection.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use client::HeldLease;
use client::quarantine::Suspect;
use cluster::bootstrap::master_config::MasterConfig;
use endpoints::pressure::Backlog;
use serde::{Deserialize, Serialize};

/// The `Host` of API requests by the scheduler.
pub(super) const SCHEDULER: &str = "scheduler";
/// The `Host` of API requests by the controllers and the informers.
pub(super) const CONTROLLER_MANAGER: &str = "controller-manager";
/// The `Host` of heartbeats. The body is a [`Heartbeat`]. The master responds with the current [`View`] as
/// soon as it differs from the one seen, or after [`HEARTBEAT_INTERVAL`].
pub(super) const SUPERVISOR: &str = "supervisor";
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The `Host` to which the process sends its metrics whenever [`View::scrapes`] changes.
pub(super) const METRICS: &str = "metrics";

/// The HTTP/2 flow control window of a stream.
pub(super) const STREAM_WINDOW: u32 = 1 << 20;
/// The window of the connection. It is large so that unread streams cannot block the heartbeat.
pub(super) const CONNECTION_WINDOW: u32 = 1 << 30;
/// The limit on headers, which include the URL. It exceeds any selector that an object can contain.
pub(super) const HEADER_BYTES_MAX: u32 = 16 << 20;

/// The configuration of a controller process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    pub(crate) master: MasterConfig,
    pub(crate) node_monitor_grace: Duration,
    /// The limit on the process's anonymous resident memory, in bytes.
    pub(crate) memory_limit: u64,
}

/// What the controller process needs to know of its master's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct View {
    /// The leader lease, if this master holds it.
    pub(super) lease: Option<HeldLease>,
    /// The names that no node certificate may have.
    pub(super) master_names: Vec<String>,
    /// The addresses of the masters that are ready.
    pub(super) ready_masters: BTreeSet<Ipv4Addr>,
    pub(super) set_aside: Vec<Suspect>,
    /// The number of times that the master has been asked for metrics.
    pub(super) scrapes: u64,
}

/// What the controller process tells its master.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    /// The last view received.
    pub(super) seen: View,
    /// The work that waits, if the scheduler or a controller is behind.
    pub(super) backlog: Option<Backlog>,
    /// Why informers cannot list or watch, if any cannot.
    pub(super) informer_failure: Option<String>,
}
