//! Samples the members' state hashes, roles and leader lease claims throughout a run.

use std::collections::BTreeMap;
use std::time::Duration;

use checker::{Health, LeaseClaim, ReplicaSample, StateChange, Subject};
use store_api::{MemberId, MemberRole, StoreHandle};

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::recorder::Recorder;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// Number of samples between two state hash samples.
const HASH_EVERY: u64 = 8;

/// Samples all members until the run ends.
pub(crate) async fn observe(cluster: Cluster) {
    let recorder = &cluster.recorder;
    let mut claims: BTreeMap<MemberId, LeaseClaim> = BTreeMap::new();
    let mut topology = Topology::new();
    for tick in 0..u64::MAX {
        if tick.is_multiple_of(HASH_EVERY) {
            topology = record_topology(&cluster, &topology);
        }
        for id in cluster.members() {
            let store = cluster.handle(id);
            let claim = store.as_ref().and_then(|store| claim(id, store, recorder.now()));
            record_claim(recorder, &mut claims, id, claim);
            if let Some(store) = store
                && tick.is_multiple_of(HASH_EVERY)
            {
                sample(&cluster, id, &store);
            }
        }
        cluster.sleep(SAMPLE_INTERVAL).await;
    }
}

/// The members and the blocked links.
type Topology = BTreeMap<Subject, Health>;

/// Records how the topology differs from `before`, for the report, and returns it.
fn record_topology(cluster: &Cluster, before: &Topology) -> Topology {
    let (members, ready) = (cluster.members(), cluster.ready());
    let mut now = Topology::new();
    for id in &members {
        now.insert(Subject::Member(id.0), if ready.contains(id) { Health::Ready } else { Health::Failed });
        for other in members.iter().filter(|other| !cluster.world().net().reaches(*id, **other)) {
            now.insert(Subject::Link(id.0, other.0), Health::Failed);
        }
    }
    let at = cluster.recorder.now();
    let mut history = cluster.recorder.history();
    let added = now.keys().filter(|subject| !before.contains_key(subject));
    for subject in before.keys().chain(added).filter(|subject| before.get(subject) != now.get(subject)) {
        let (health, status) = match now.get(subject) {
            Some(Health::Ready) => (Health::Ready, "up"),
            Some(health) => (*health, "down"),
            None => (Health::Gone, "gone"),
        };
        history.states.push(StateChange { at, subject: subject.clone(), health, status: status.to_owned() });
        if let Subject::Member(id) = subject {
            history.members.insert(*id, format!("member {id}"));
        }
    }
    now
}

fn claim(id: MemberId, store: &StoreHandle, now: u64) -> Option<LeaseClaim> {
    let lease = store.leader_lease().filter(|lease| lease.is_self && !lease.remaining.is_zero())?;
    Some(LeaseClaim { member: id.0, term: lease.term.0, from: now, until: now })
}

/// Records a claim. A lease claimed in two consecutive samples counts as held in between.
fn record_claim(
    recorder: &Recorder,
    claims: &mut BTreeMap<MemberId, LeaseClaim>,
    id: MemberId,
    claim: Option<LeaseClaim>,
) {
    match (claims.get_mut(&id), claim) {
        (Some(known), Some(claim)) if known.term == claim.term => {
            known.until = claim.until;
            // Extend the claim in the history too.
            let mut history = recorder.history();
            if let Some(last) = history.lease_claims.iter_mut().rev().find(|c| c.member == id.0) {
                last.until = claim.until;
            }
        }
        (_, Some(claim)) => {
            recorder.history().lease_claims.push(claim.clone());
            claims.insert(id, claim);
        }
        (_, None) => {
            claims.remove(&id);
        }
    }
}

/// Samples a member's role, applied index, revision and state hash atomically.
fn sample(cluster: &Cluster, id: MemberId, store: &StoreHandle) {
    let (status, now) = (store.status(), cluster.recorder.now());
    let (member, term) = (id.0, status.term.0);
    let mut history = cluster.recorder.history();
    if !cluster.is_diverged(id) {
        let (applied, revision) = (status.applied.0, status.revision.0);
        history.replicas.push(ReplicaSample { member, applied, revision, hash: status.state_hash });
    }
    if status.role != MemberRole::Leader {
        return;
    }
    match history.leaderships.iter_mut().rfind(|known| (known.member, known.term) == (member, term)) {
        Some(known) => known.until = now,
        None => {
            Event::Election.hit();
            history.leaderships.push(LeaseClaim { member, term, from: now, until: now });
        }
    }
}
