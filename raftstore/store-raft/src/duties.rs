//! What a replica does by itself: it minds its leader lease, expires store leases and compacts while it
//! holds it, starts snapshots, and notices when it must stop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState};
use store_api::{Command, MemberId, StoreLeaseId, Term, WriteError};
use store_env::{BootInstant, Disk, Env, PeerMethod};
use store_mvcc::StoreLease;

use crate::folder::{LOG_DIR, folder_bytes};
use crate::log_store::last_log_id;
use crate::node::{Node, lock};
use crate::retention::{Keeper, Newest};
use crate::types::RaftLogId;
use crate::wire::{PositionWire, StatusAnswer, log_index};

/// How often upkeep looks.
const UPKEEP: Duration = Duration::from_secs(1);
/// How often a member that cut a tail off its log asks the others how far theirs go.
const CATCH_UP_POLL: Duration = Duration::from_millis(200);
/// After so many of the longest election timeouts without a sign of a leader, a member says that there is none.
const SILENCE_MAX: u32 = 5;
/// Every so many rounds of upkeep the data folder is measured.
const MEASURE_EVERY: u64 = 10;

/// Follows leadership and membership: keeps the lease's book, signals changes of the leader lease and of the members'
/// addresses, and stops the replica when openraft has stopped. Ends when the replica stops.
pub(crate) async fn attend<E: Env>(node: Arc<Node<E>>) {
    let mut server_metrics = node.raft.server_metrics();
    // Fine enough that a lost lease is signalled soon; that it is lost does not depend on the signal.
    let tick = node.shared.config.timings.heartbeat / 3;
    let mut last = None;
    let mut leader = None;
    let mut heard = Heard { leader: None, at: node.shared.env.now() };
    loop {
        node.update_lease_book();
        node.update_links();
        heard = listen(&node, heard);
        // That openraft stops after the replica has is no news.
        if let Some(fatal) = fatal(&node).filter(|_| node.shared.stop_reason().is_none()) {
            tracing::error!(reason = %fatal, "the replica stops");
            node.shared.stop(&fatal);
        }
        let leads = server_metrics.borrow_watched().state == ServerState::Leader;
        if leads && node.shared.voting().must_catch_up {
            caught_up(&node).await;
        }
        let lease = node.leader_lease().map(|lease| (lease.holder.id, lease.term));
        if lease != last {
            if let Some((holder, _)) = lease.filter(|(holder, _)| leader != Some(*holder)) {
                leader = Some(holder);
                node.shared.counters.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            last = lease;
            node.shared.lease_changes.send_modify(|count| *count += 1);
        }
        if node.shared.stop_reason().is_some() {
            return;
        }
        let changed = std::pin::pin!(server_metrics.changed());
        let sleep = std::pin::pin!(E::Runtime::sleep(tick));
        match select(node.shared.stopping(), select(changed, sleep)).await {
            Either::Right((Either::Left((Err(_), _)), _)) => node.shared.stop("raft is gone"),
            Either::Left(_) | Either::Right(_) => {}
        }
    }
}

/// Whom this member last took for the leader, and when there was last a sign of one.
#[derive(Clone, Copy)]
struct Heard {
    leader: Option<MemberId>,
    at: BootInstant,
}

/// Notes whether there is a leader, as far as this member hears.
fn listen<E: Env>(node: &Node<E>, before: Heard) -> Heard {
    let timeout = node.shared.config.timings.election_max;
    let (leader, now) = (node.leader_id(), node.shared.env.now());
    let is_new = leader.is_some() && leader != before.leader;
    let is_heard = node.shared.lease_book().is_led_since(now.minus(timeout), now);
    let at = if is_new || is_heard { now } else { before.at };
    node.shared.leaderless.store(now.since(at) > timeout * SILENCE_MAX, Ordering::Relaxed);
    Heard { leader: leader.or(before.leader), at }
}

/// Why openraft stopped, if it did.
fn fatal<E: Env>(node: &Node<E>) -> Option<String> {
    let receiver = node.raft.metrics();
    let metrics = receiver.borrow_watched();
    metrics.running_state.as_ref().err().map(|fatal| match fatal {
        openraft::errors::Fatal::StorageError(error) => format!("storage failed: {error}"),
        other => other.to_string(),
    })
}

/// The slow duties, once a second. Ends when the replica stops.
pub(crate) async fn upkeep<E: Env>(node: Arc<Node<E>>) {
    let mut retention = node.shared.config.retention.clone().map(Keeper::new);
    let mut round: u64 = 0;
    let mut last_snapshot = LastSnapshot::default();
    loop {
        if round.is_multiple_of(MEASURE_EVERY) {
            measure(&node).await;
        }
        round += 1;
        let sleep = std::pin::pin!(E::Runtime::sleep(UPKEEP));
        if let Either::Left(_) = select(node.shared.stopping(), sleep).await {
            return;
        }
        node.shared.hub.progress();
        snapshot_if_due(&node, &mut last_snapshot).await;
        node.finish_change().await;
        look_for_room(&node).await;

        let now = node.shared.env.now();
        let applied_in = node.shared.progress.term_start().term;
        let held = node.shared.lease_held(now).map(|(term, _)| term);
        // Until the term's first entry is applied, the leases known here may be out of date.
        let held = held.filter(|term| *term == applied_in);
        let (expired, compact_to) = {
            let mut expiries = lock(&node.shared.progress.expiries);
            let view = node.shared.reader.view();
            let expired = expiries.update(held, &view.leases(), now);
            (expired, retention.as_mut().and_then(|keeper| keeper.update(now, Newest::of(&view))))
        };
        let Some(term) = held else { continue };
        for id in expired {
            // Its client may have revoked it while others had their turn.
            if lock(&node.shared.progress.expiries).left(id, now) != Some(Duration::ZERO) {
                continue;
            }
            let revoked = node.propose_as_leader(term, Command::LeaseRevoke { id }, "lease-expire").await;
            report("a store lease was not revoked", revoked);
        }
        if let Some(revision) = compact_to.filter(|revision| *revision > node.shared.reader.compacted()) {
            report(
                "the history was not compacted",
                node.propose_as_leader(term, Command::Compact { revision }, "auto-compact").await,
            );
        }
    }
}

/// These are tried again a second later, by whoever leads then.
fn report(what: &str, outcome: crate::window::Outcome) {
    match outcome {
        Ok(_) | Err(WriteError::LeaseNotFound(_) | WriteError::Compacted { .. }) => {}
        Err(error) => tracing::debug!(%error, "{what}"),
    }
}

/// The newest snapshot when it was last looked at, and how many proposals had been applied then.
#[derive(Default)]
struct LastSnapshot {
    covers: Option<RaftLogId>,
    proposals: u64,
}

async fn snapshot_if_due<E: Env>(node: &Node<E>, last: &mut LastSnapshot) {
    let current = node.shared.current.get();
    let covers = current.as_ref().and_then(|file| file.meta.last_log_id);
    let proposals = node.shared.progress.proposals_applied();
    if covers != last.covers {
        *last = LastSnapshot { covers, proposals };
        node.shared.grown.store(0, Ordering::Relaxed);
        return;
    }
    let grown = node.shared.grown.load(Ordering::Relaxed);
    let size = current.map_or(0, |file| file.sum.bytes);
    let wanted = node.shared.snapshot_wanted.swap(false, Ordering::Relaxed);
    let applied = node.shared.progress.applied();
    let entries = applied.0.saturating_sub(covers.map_or(0, |covers| log_index(covers.index).0));
    // An entry may carry many, and each takes its time when the log is replayed.
    let writes = entries.max(proposals - last.proposals);
    let (config, stored) = (&node.shared.config.snapshots, node.shared.reader.stored_bytes());
    if !wanted && !config.is_due(grown, writes, size) && !config.pays(grown, stored) {
        return;
    }
    node.shared.grown.store(0, Ordering::Relaxed);
    if let Err(fatal) = node.raft.trigger().snapshot().await {
        tracing::debug!(%fatal, "no snapshot was begun");
    }
}

/// Raises the alarm when there is no room for what is written, and takes it back when there is again.
async fn look_for_room<E: Env>(node: &Node<E>) {
    let free = match node.shared.env.disk().free_bytes().await {
        Ok(free) => free,
        Err(error) => return tracing::debug!(%error, "how full the disk is, is not known"),
    };
    let reserve = node.shared.config.disk_reserve_bytes;
    let full = {
        let mut disk = lock(&node.shared.disk_health);
        let wanted = if disk.full { reserve + reserve / 4 } else { reserve };
        disk.full = free < wanted || node.shared.log.is_out_of_space();
        disk.full
    };
    let why = if full {
        let me = node.shared.config.member.id;
        Some(format!("the disk of member {me} has room for {free} bytes, {reserve} are kept"))
    } else {
        node.why_no_quorum_has_room()
    };
    let mut no_room = lock(&node.shared.no_room);
    match (&*no_room, &why) {
        (None, Some(why)) => tracing::error!(free, why, "alarm: no room; writes that add are refused"),
        (Some(_), None) => tracing::info!(free, "there is room again; writes are taken"),
        _ => {}
    }
    *no_room = why;
}

async fn measure<E: Env>(node: &Node<E>) {
    let snapshots = node.shared.snapshots.disk_bytes().await;
    let log = folder_bytes(&node.shared.env, LOG_DIR.as_ref()).await;
    match snapshots.and_then(|snapshots| Ok(snapshots + log?)) {
        Ok(bytes) => {
            let history = node.shared.archive.disk_bytes();
            node.shared.disk_bytes.store(bytes + history, Ordering::Relaxed);
        }
        Err(error) => tracing::debug!(%error, "the data folder was not measured"),
    }
}

/// When store leases expire. Only the holder of the leader lease counts, and it gives each its full time
/// from when it began to: so a change of leader prolongs a store lease, and never shortens it.
///
/// Neither does a holder that was itself stopped for a while (a paused machine, a process without a
/// processor): in that time nobody could renew anything with it, so that time does not count. For
/// example, a lease due at second 10 whose holder looked at second 8 and then not before second 15
/// was kept from its clients for 7 s less the 1 s that a look may take, and is due at second 16.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    term: Option<Term>,
    /// The newest in which it ever counted. Revocations of that one may be on their way; those of earlier ones are fenced.
    newest_term: Option<Term>,
    due: BTreeMap<StoreLeaseId, BootInstant>,
    looked: Option<BootInstant>,
}

impl Expiries {
    /// Takes up what there is now, and returns what has expired. `held` is the term in which this member
    /// holds the leader lease.
    pub(crate) fn update(
        &mut self,
        held: Option<Term>,
        leases: &[StoreLease],
        now: BootInstant,
    ) -> Vec<StoreLeaseId> {
        if self.term != held {
            self.term = held;
            self.newest_term = self.newest_term.max(held);
            self.due.clear();
        }
        let looked = self.looked.replace(now);
        if held.is_none() {
            return Vec::new();
        }
        if let Some(late) = looked.and_then(|looked| now.since(looked).checked_sub(UPKEEP)) {
            self.due.values_mut().for_each(|due| *due = due.plus(late));
        }
        let ids: BTreeSet<StoreLeaseId> = leases.iter().map(|lease| lease.id).collect();
        self.due.retain(|id, _| ids.contains(id));
        for lease in leases {
            self.due.entry(lease.id).or_insert_with(|| due(lease, now));
        }
        self.due.iter().filter(|(_, due)| **due <= now).map(|(id, _)| *id).collect()
    }

    /// What is left of a lease, if it is counted here.
    pub(crate) fn left(&self, id: StoreLeaseId, now: BootInstant) -> Option<Duration> {
        self.due.get(&id).map(|due| due.since(now))
    }

    /// Gives a lease its full time again, unless it was found expired: such a lease is being revoked, and nobody
    /// may be told that it lives. `term` is that in which this member holds the leader lease; in a new one it begins to
    /// count at once, for clients have waited through an election already.
    pub(crate) fn renew(&mut self, term: Term, lease: &StoreLease, now: BootInstant) -> bool {
        if Some(term) > self.newest_term {
            self.update(Some(term), &[], now);
        }
        let expired = self.due.get(&lease.id).is_some_and(|due| Some(*due) <= self.looked);
        let renewed = self.term == Some(term) && !expired;
        if renewed {
            self.due.insert(lease.id, due(lease, now));
        }
        renewed
    }

    /// A lease was revoked. Whoever is granted its id again has another one.
    pub(crate) fn forget(&mut self, id: StoreLeaseId) {
        self.due.remove(&id);
    }
}

fn due(lease: &StoreLease, now: BootInstant) -> BootInstant {
    now.plus(Duration::from_secs(lease.ttl_seconds))
}

/// For a member that cut a tail off its log: asks all voters how far their logs go, until it has caught
/// up. When all have answered, it may vote for whoever has at least the most advanced log: it cannot have
/// acknowledged anything beyond that which anybody still has. That is how a cluster comes back whose
/// members all lost power.
pub(crate) async fn catch_up<E: Env>(node: Arc<Node<E>>) {
    loop {
        if !node.shared.voting().must_catch_up {
            return;
        }
        if let Some(floor) = most_advanced(&node).await {
            let mine = last_log_id(&node.shared.log);
            node.raft.runtime_config().elect(mine >= floor);
            node.shared.voting().floor = Some(floor);
        }
        let sleep = std::pin::pin!(E::Runtime::sleep(CATCH_UP_POLL));
        if let Either::Left(_) = select(node.shared.stopping(), sleep).await {
            return;
        }
    }
}

/// The last entry of the most advanced voter, if all voters answered.
async fn most_advanced<E: Env>(node: &Node<E>) -> Option<Option<RaftLogId>> {
    let voters: BTreeSet<MemberId> = node.membership().voter_ids().map(MemberId).collect();
    if voters.is_empty() {
        return None;
    }
    let mut newest = last_log_id(&node.shared.log);
    let timeout = node.shared.config.timings.heartbeat;
    let answers: BTreeMap<MemberId, StatusAnswer> =
        node.ask(&voters, PeerMethod::Status, Bytes::new(), timeout).await;
    for id in voters.iter().filter(|id| **id != node.shared.config.member.id) {
        newest = newest.max(answers.get(id)?.last.map(PositionWire::log_id));
    }
    Some(newest)
}

/// A leader that has committed in its own term says that `committed` is committed. Once this member's log
/// has that, it has all that it may have acknowledged before it cut its tail off.
pub(crate) async fn note_caught_up<E: Env>(node: &Node<E>, committed: Option<PositionWire>) {
    if !node.shared.voting().must_catch_up {
        return;
    }
    let last = node.shared.log.state().last.map(|last| last.index);
    if committed.map(|committed| committed.index) <= last {
        caught_up(node).await;
    }
}

async fn caught_up<E: Env>(node: &Node<E>) {
    // On disk first: a member that starts again before it is there begins to catch up again.
    match node.shared.log.caught_up().await {
        Ok(()) => {
            node.shared.voting().must_catch_up = false;
            node.raft.runtime_config().elect(true);
            tracing::info!("the member has caught up and votes again");
        }
        Err(error) => tracing::warn!(%error, "catching up was not recorded"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootInstant {
        BootInstant::default().plus(Duration::from_secs(seconds))
    }

    fn lease(id: u64, ttl_seconds: u64) -> StoreLease {
        StoreLease { id: StoreLeaseId(id), ttl_seconds }
    }

    /// Looks each second from `second` on, until something expires.
    fn first_expiry(
        expiries: &mut Expiries,
        term: Term,
        leases: &[StoreLease],
        second: u64,
    ) -> (u64, Vec<StoreLeaseId>) {
        (second..)
            .map(|second| (second, expiries.update(Some(term), leases, at(second))))
            .find(|(_, expired)| !expired.is_empty())
            .expect("something expires")
    }

    #[test]
    fn a_new_holder_gives_every_store_lease_its_full_time() {
        let mut expiries = Expiries::default();
        let leases = [lease(1, 10), lease(2, 20)];
        assert_eq!(first_expiry(&mut expiries, Term(1), &leases, 0), (10, vec![StoreLeaseId(1)]));
        assert_eq!(expiries.update(None, &leases, at(30)), vec![]);
        assert_eq!(first_expiry(&mut expiries, Term(3), &leases, 31), (41, vec![StoreLeaseId(1)]));
    }

    #[test]
    fn time_in_which_the_holder_was_stopped_does_not_count() {
        let mut expiries = Expiries::default();
        let leases = [lease(1, 10)];
        for second in 0..=8 {
            assert_eq!(expiries.update(Some(Term(1)), &leases, at(second)), vec![]);
        }
        assert_eq!(expiries.update(Some(Term(1)), &leases, at(15)), vec![]);
        assert_eq!(expiries.update(Some(Term(1)), &leases, at(16)), vec![StoreLeaseId(1)]);
    }

    #[test]
    fn only_the_holder_renews() {
        let mut expiries = Expiries::default();
        let leases = [lease(1, 10)];
        for second in 0..=9 {
            expiries.update(Some(Term(1)), &leases, at(second));
        }
        assert!(expiries.renew(Term(1), &leases[0], at(9)));
        assert!(!expiries.renew(Term(0), &leases[0], at(9)));
        assert_eq!(first_expiry(&mut expiries, Term(1), &leases, 10), (19, vec![StoreLeaseId(1)]));
    }

    #[test]
    fn a_new_holder_renews_before_it_has_looked() {
        let mut expiries = Expiries::default();
        let leases = [lease(1, 10), lease(2, 10)];
        assert!(expiries.renew(Term(2), &leases[0], at(0)));
        assert_eq!(first_expiry(&mut expiries, Term(2), &leases, 1), (10, vec![StoreLeaseId(1)]));
        expiries.update(None, &leases, at(11));
        assert!(!expiries.renew(Term(2), &leases[0], at(11)), "its revocation may still be committed");
    }

    #[test]
    fn what_is_being_revoked_is_not_renewed() {
        let mut expiries = Expiries::default();
        let leases = [lease(1, 10), lease(2, 11)];
        assert_eq!(first_expiry(&mut expiries, Term(1), &leases, 0), (10, vec![StoreLeaseId(1)]));
        assert!(!expiries.renew(Term(1), &leases[0], at(10)));
        assert!(expiries.renew(Term(1), &leases[1], at(12)), "nobody has found it expired yet");
        expiries.forget(StoreLeaseId(1));
        assert!(expiries.renew(Term(1), &leases[0], at(11)), "it was granted anew");
    }
}
