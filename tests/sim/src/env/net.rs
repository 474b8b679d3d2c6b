//! The network between members: delay, loss, reordering, cuts in one direction or both.
//!
//! A message in flight belongs to the network. It outlives the member that sent it, and it reaches
//! whatever runs under its addressee's id when it arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Formatter};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use store_api::{Member, MemberId};
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use tokio::sync::oneshot;

use super::executor::{Executor, Tag, record};
use super::random::SimRng;
use super::runtime::SimRuntime;

/// How the links behave that are not cut.
#[derive(Clone, Debug)]
pub struct NetConfig {
    /// What a message takes, from and to. Messages overtake each other.
    pub delay: (Duration, Duration),
    /// Of how many messages one takes up to [`NetConfig::late_max`].
    pub late_one_in: u64,
    /// The longest that a message takes.
    pub late_max: Duration,
    /// Of how many messages one is lost. 0 loses none.
    pub lost_one_in: u64,
}

impl Default for NetConfig {
    fn default() -> NetConfig {
        NetConfig {
            delay: (Duration::from_micros(100), Duration::from_millis(2)),
            late_one_in: 100,
            late_max: Duration::from_millis(60),
            lost_one_in: 200,
        }
    }
}

/// The whole network, to make trouble with. Clones are the same network.
#[derive(Clone)]
pub struct SimNet {
    core: Arc<Mutex<Core>>,
}

/// The network as one member sees it.
#[derive(Clone, Debug)]
pub struct SimPeers {
    net: SimNet,
    member: MemberId,
}

struct Core {
    config: NetConfig,
    rng: SimRng,
    services: BTreeMap<MemberId, Arc<dyn PeerService>>,
    /// Directed: what the first sends does not reach the second.
    cuts: BTreeSet<(MemberId, MemberId)>,
}

impl SimNet {
    pub(crate) fn new(config: NetConfig, rng: SimRng) -> SimNet {
        let core = Core { config, rng, services: BTreeMap::new(), cuts: BTreeSet::new() };
        SimNet { core: Arc::new(Mutex::new(core)) }
    }

    pub(crate) fn of(&self, member: MemberId) -> SimPeers {
        SimPeers { net: self.clone(), member }
    }

    /// Cuts what `from` sends to `to`.
    pub fn cut_one_way(&self, from: MemberId, to: MemberId) {
        record(format_args!("cut {from} to {to}"));
        self.core().cuts.insert((from, to));
    }

    /// Cuts a link, both ways.
    pub fn cut(&self, one: MemberId, other: MemberId) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts every link between the members of `one` and those of `other`.
    pub fn partition(&self, one: &[MemberId], other: &[MemberId]) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cut(a, b);
        }
    }

    /// Mends a link, both ways.
    pub fn mend(&self, one: MemberId, other: MemberId) {
        record(format_args!("mend {one} and {other}"));
        let mut core = self.core();
        core.cuts.remove(&(one, other));
        core.cuts.remove(&(other, one));
    }

    /// Mends every link.
    pub fn heal(&self) {
        record(format_args!("heal the network"));
        self.core().cuts.clear();
    }

    /// Whether what `from` sends reaches `to`.
    pub fn reaches(&self, from: MemberId, to: MemberId) -> bool {
        !self.core().cuts.contains(&(from, to))
    }

    /// Changes how the links behave from now on.
    pub fn set_config(&self, config: NetConfig) {
        self.core().config = config;
    }

    /// How the links behave.
    pub fn config(&self) -> NetConfig {
        self.core().config.clone()
    }

    /// The member no longer answers. Returns what answered for it, to be dropped where nothing is locked.
    pub(crate) fn remove_service(&self, member: MemberId) -> Option<Arc<dyn PeerService>> {
        self.core().services.remove(&member)
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long a message takes; `None` if it is lost.
    fn fate(&self) -> Option<Duration> {
        let mut core = self.core();
        let NetConfig { delay, late_one_in, late_max, lost_one_in } = core.config.clone();
        if lost_one_in > 0 && core.rng.chance(1, lost_one_in) {
            return None;
        }
        let late = late_one_in > 0 && core.rng.chance(1, late_one_in);
        let (min, max) = delay;
        Some(core.rng.duration(min, if late { late_max } else { max }))
    }

    /// Carries a message. `None` if it does not arrive.
    async fn carry(&self, from: MemberId, to: MemberId, what: &str, method: PeerMethod) -> Option<()> {
        let fate = self.fate();
        if !self.reaches(from, to) || fate.is_none() {
            record(format_args!("{what} {method:?} {from} to {to} is lost"));
            return None;
        }
        SimRuntime::sleep(fate?).await;
        if !self.reaches(from, to) {
            record(format_args!("{what} {method:?} {from} to {to} is cut off"));
            return None;
        }
        record(format_args!("{what} {method:?} {from} to {to} arrives"));
        Some(())
    }

    /// Takes a call to its addressee and the answer back.
    async fn round_trip(
        self,
        from: MemberId,
        to: MemberId,
        method: PeerMethod,
        body: Bytes,
        reply: oneshot::Sender<Result<Bytes, PeerCallError>>,
    ) {
        if self.carry(from, to, "call", method).await.is_none() {
            return;
        }
        let service = self.core().services.get(&to).cloned();
        let answer = match service {
            None => Err(PeerCallError::Unreachable(format!("member {to} does not run"))),
            Some(service) => {
                let handler = async move { service.handle(from, method, body).await };
                // A member that is killed over it gives no answer at all.
                match SimRuntime::spawn_as(Tag::member(to), handler).await {
                    Ok(answer) => answer,
                    Err(_) => return,
                }
            }
        };
        if self.carry(to, from, "answer to", method).await.is_some() {
            // Whoever asked may be gone.
            reply.send(answer).ok();
        }
    }
}

impl Debug for SimNet {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNet").finish_non_exhaustive()
    }
}

impl PeerNet for SimPeers {
    async fn call(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerCallError> {
        let (reply, answer) = oneshot::channel();
        let trip = self.net.clone().round_trip(self.member, to.id, method, body, reply);
        SimRuntime::spawn_as(Tag::NETWORK, trip);
        let wait = async {
            match answer.await {
                Ok(answer) => answer,
                // Lost on the way: that shows only in the time it takes.
                Err(_) => pending().await,
            }
        };
        SimRuntime::timeout(timeout, wait).await.unwrap_or(Err(PeerCallError::Timeout))
    }

    fn serve(&self, service: Arc<dyn PeerService>) {
        debug_assert!(
            Executor::current().tag() == Tag::member(self.member),
            "invariant: a member serves for itself"
        );
        let before = self.net.core().services.insert(self.member, service);
        drop(before);
    }
}
