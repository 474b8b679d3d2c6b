//! When each node last requested a resource from this master, which shows the master that a worker is using.
//! There is no upstream counterpart.

use std::collections::BTreeMap;
use std::time::Duration;

use auth::UserInfo;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time after which a node is forgotten. A kubelet renews its Lease more often than this.
const RETENTION: Duration = Duration::from_secs(40);
const NODES_MAX: usize = 8192;

/// The time of each node's latest request.
#[derive(Default)]
pub(crate) struct NodeActivity(Mutex<BTreeMap<String, Instant>>);

impl NodeActivity {
    /// Records a request, if `user` is a node.
    pub(crate) fn record(&self, user: &UserInfo) {
        let Some(node) = user.node_name() else { return };
        let mut nodes = self.0.lock();
        if let Some(latest) = nodes.get_mut(node) {
            *latest = Instant::now();
        } else if nodes.len() < NODES_MAX {
            nodes.insert(node.to_owned(), Instant::now());
        }
    }

    /// Returns the time since the latest request of each active node, and forgets the others.
    pub(crate) fn idle_milliseconds(&self) -> BTreeMap<String, u64> {
        let mut nodes = self.0.lock();
        nodes.retain(|_, latest| latest.elapsed() < RETENTION);
        nodes.iter().map(|(node, latest)| (node.clone(), latest.elapsed().as_millis() as u64)).collect()
    }
}
