//! Turns for the expensive step of TLS handshakes, so that a flood of them delays neither established connections nor
//! the handshakes of other hosts. There is no upstream counterpart.
//!
//! A turn lasts for one round of the runtime's queue. An idle server therefore delays nobody, and a busy one signs only a
//! few handshakes between two steps of any other task.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Semaphore;

/// An ALPN name that is never negotiated. An administrator's tool offers it to get past a herd of other clients. Anyone
/// can do so, which gains an address one more handshake in each round.
pub const URGENT_PROTOCOL: &[u8] = b"xebec-urgent";

/// Returns a future that a handshake awaits during its turn. It must complete within a fraction of a second.
pub type Pace = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The number of groups into which addresses are hashed.
const GROUPS: usize = 64;
/// The handshakes in one round: of all addresses, and the recent ones of one group.
const TURNS: usize = 16;
const TURNS_PER_GROUP: usize = 4;
/// The wait after which a handshake moves to a slower queue. In a single queue, a lasting flood would make every
/// handshake wait until its client has given up.
const RECENT: Duration = Duration::from_millis(500);

/// The queues of one listener. Its connection limits and its handshake timeout bound them.
pub(super) struct Handshakes {
    recent: [Semaphore; GROUPS],
    late: Semaphore,
    all: Semaphore,
    urgent: [Semaphore; GROUPS],
    pace: Option<Pace>,
}

impl Handshakes {
    pub(super) fn new(pace: Option<Pace>) -> Handshakes {
        let recent = std::array::from_fn(|_| Semaphore::new(TURNS_PER_GROUP));
        let urgent = std::array::from_fn(|_| Semaphore::new(1));
        Handshakes { recent, late: Semaphore::new(1), all: Semaphore::new(TURNS), urgent, pace }
    }

    /// Waits until a handshake from `address` may continue.
    pub(super) async fn turn(&self, address: IpAddr, is_urgent: bool) {
        let mut hasher = DefaultHasher::new();
        address.hash(&mut hasher);
        let group = hasher.finish() as usize % GROUPS;
        if is_urgent {
            let _turn = self.urgent[group].acquire().await;
            return tokio::task::yield_now().await;
        }
        let _first_in_queue = match tokio::time::timeout(RECENT, self.recent[group].acquire()).await {
            Ok(permit) => permit,
            Err(_) => self.late.acquire().await,
        };
        let _turn = self.all.acquire().await;
        if let Some(pace) = &self.pace {
            pace().await;
        }
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn another_host_and_an_urgent_client_overtake_a_flood_that_is_served_too() {
        let (handshakes, mut tasks) = (Arc::new(Handshakes::new(None)), JoinSet::new());
        for (host, is_urgent) in [(1, false); 1000].into_iter().chain([(2, false), (1, true)]) {
            let handshakes = Arc::clone(&handshakes);
            tasks.spawn(async move {
                handshakes.turn([10, 0, 0, host].into(), is_urgent).await;
                (host, is_urgent)
            });
        }
        let order = tasks.join_all().await;
        assert!(order[..100].contains(&(2, false)) && order[..100].contains(&(1, true)));
    }
}
