//! Rules about a whole cluster, on evidence that only a simulator can collect. Times are nanoseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Fault, History, LeaseClaim};
use crate::verdict::{Highlight, Verdict};

const SECOND: u64 = 1_000_000_000;
/// How long a master may keep the virtual IP once another holds the lease.
pub const VIRTUAL_IP_SECONDS: u64 = 3;
/// How long a master whose controllers hang may keep the lease, if nothing else is wrong.
pub const HANDOVER_SECONDS: u64 = 35;
/// How often the components of a cluster may write one object.
pub const WRITES_PER_SECOND_MAX: usize = 40;
/// The time before a fault in which there must have been no other, for it to count as the only one.
const CALM: u64 = 10 * SECOND;
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
const SCHEDULER: &str = "system:kube-scheduler";

/// A successful write in a master's audit log.
#[derive(Clone, Debug, Default)]
pub struct ServedWrite {
    /// The master.
    pub member: u64,
    /// The authenticated user.
    pub user: String,
    /// The path and the query.
    pub path: String,
    /// Whether the status was 201. A write with status 200 may have changed nothing.
    pub has_created: bool,
    /// The time at which the request arrived.
    pub from: u64,
    /// The time of the response.
    pub until: u64,
}

impl ServedWrite {
    /// Returns whether this renewed the Lease of `node`.
    pub fn is_heartbeat_of(&self, node: &str) -> bool {
        self.user.strip_prefix("system:node:") == Some(node) && self.path.contains("/kube-node-lease/leases")
    }

    fn highlight(&self, history: &History) -> Highlight {
        let text = format!("serves a write of {} to {}", self.user, self.path);
        Highlight { actor: history.member_name(self.member), from: self.from, until: Some(self.until), text }
    }
}

/// Returns, for each term, the time from its first claim of the lease to the end of its last. No other term can have
/// committed anything in that time.
fn terms(history: &History) -> Vec<LeaseClaim> {
    let mut terms: BTreeMap<u64, LeaseClaim> = BTreeMap::new();
    for claim in &history.lease_claims {
        let term = terms.entry(claim.term).or_insert_with(|| claim.clone());
        (term.from, term.until) = (term.from.min(claim.from), term.until.max(claim.until));
    }
    terms.into_values().collect()
}

fn highlight_term(history: &History, term: &LeaseClaim) -> Highlight {
    let text = format!("holds the lease in term {}", term.term);
    Highlight { actor: history.member_name(term.member), from: term.from, until: Some(term.until), text }
}

/// Checks that the scheduler and the controllers of a master created nothing during another master's term.
pub fn check_controller_writes(history: &History, writes: &[ServedWrite]) -> Verdict {
    let terms = terms(history);
    for write in writes {
        if !write.has_created || ![CONTROLLER_MANAGER, SCHEDULER].contains(&write.user.as_str()) {
            continue;
        }
        let contains = |term: &&LeaseClaim| term.from <= write.from && write.until <= term.until;
        if let Some(term) = terms.iter().find(contains)
            && term.member != write.member
        {
            let name = history.member_name(write.member);
            let what = format!("the controllers of {name} wrote after their term had ended");
            return Verdict::violation_by(what, [highlight_term(history, term), write.highlight(history)]);
        }
    }
    Verdict::Pass
}

/// Checks that the node controller declared no node lost whose heartbeats were arriving. It allows for a controller
/// that is 20 s behind, and assumes a grace period of at least 40 s.
pub fn check_lost_nodes(history: &History, writes: &[ServedWrite]) -> Verdict {
    for write in writes.iter().filter(|write| write.user == CONTROLLER_MANAGER) {
        let resource = write.path.strip_prefix("/api/v1/nodes/").unwrap_or_default();
        let Some((node, _)) = resource.split_once("/status") else { continue };
        let is_recent = |heartbeat: &&ServedWrite| {
            heartbeat.is_heartbeat_of(node)
                && heartbeat.from + 35 * SECOND > write.until
                && heartbeat.until + 20 * SECOND < write.from
        };
        if let Some(heartbeat) = writes.iter().find(is_recent) {
            let what = format!("{node} was declared lost within the grace period after a heartbeat");
            return Verdict::violation_by(what, [heartbeat.highlight(history), write.highlight(history)]);
        }
    }
    Verdict::Pass
}

/// Checks that nothing was written more than [`WRITES_PER_SECOND_MAX`] times in a second, as when two components keep
/// undoing each other's work.
pub fn check_write_rate(history: &History, writes: &[ServedWrite]) -> Verdict {
    let mut counts: BTreeMap<(&str, u64), usize> = BTreeMap::new();
    for write in writes.iter().filter(|write| !write.has_created && write.user.starts_with("system:")) {
        let count = counts.entry((&write.path, write.until / SECOND)).or_default();
        *count += 1;
        if *count > WRITES_PER_SECOND_MAX {
            let what =
                format!("{} was written more than {WRITES_PER_SECOND_MAX} times in a second", write.path);
            return Verdict::violation_by(what, [write.highlight(history)]);
        }
    }
    Verdict::Pass
}

/// Checks that no pod got more sandboxes than the faults explain, which is two for each. `pods` has the UID of the pod of
/// each sandbox.
pub fn check_sandboxes(history: &History, mut pods: Vec<String>) -> Verdict {
    pods.sort();
    match pods.chunk_by(String::eq).find(|same| same.len() > 1 + 2 * history.faults.len()) {
        Some(same) => Verdict::violation(format!("pod {} got {} sandboxes", same[0], same.len()), ""),
        None => Verdict::Pass,
    }
}

/// A moment at which a master had the virtual IP.
#[derive(Clone, Copy, Debug)]
pub struct Sighting {
    /// The master.
    pub member: u64,
    /// The time.
    pub at: u64,
}

/// Checks that no master had the virtual IP more than [`VIRTUAL_IP_SECONDS`] into another master's term.
pub fn check_virtual_ip(history: &History, sightings: &[Sighting]) -> Verdict {
    for term in terms(history) {
        let settled = term.from + VIRTUAL_IP_SECONDS * SECOND..term.until;
        if let Some(late) = sightings.iter().find(|it| it.member != term.member && settled.contains(&it.at)) {
            let actor = history.member_name(late.member);
            let what = format!("{actor} kept the virtual IP without the lease");
            let sighting = Highlight {
                actor,
                from: late.at,
                until: Some(late.at),
                text: "has the virtual IP".to_owned(),
            };
            return Verdict::violation_by(what, [highlight_term(history, &term), sighting]);
        }
    }
    Verdict::Pass
}

/// Checks that the victim of the first fault called `nemesis` was rid of the lease after [`HANDOVER_SECONDS`], unless
/// another fault of a master interfered. Later handovers are held off on purpose, so that the lease does not rotate.
pub fn check_handovers(history: &History, nemesis: &str) -> Verdict {
    let Some(fault) = history.faults.iter().find(|fault| fault.nemesis == nemesis) else {
        return Verdict::Pass;
    };
    let deadline = fault.from + HANDOVER_SECONDS * SECOND;
    let interferes = |other: &Fault| {
        other != fault
            && !other.members.is_empty()
            && other.from < deadline
            && other.until + CALM > fault.from
    };
    if fault.until < deadline || history.faults.iter().any(interferes) {
        return Verdict::Pass;
    }
    let is_kept = |term: &LeaseClaim| {
        fault.members.contains(&term.member) && (term.from..term.until).contains(&deadline)
    };
    let Some(term) = terms(history).into_iter().find(is_kept) else { return Verdict::Pass };
    let what = format!("the lease did not move during: {}", fault.description);
    Verdict::violation_by(what, [highlight_term(history, &term)])
}

/// What one version of an object holds exclusively.
#[derive(Clone, Debug)]
pub struct Grant {
    /// The object's resourceVersion.
    pub revision: u64,
    /// The object, under a name that no other has.
    pub owner: String,
    /// Descriptions such as `cluster IP 10.96.0.7`. A deleted object holds nothing.
    pub resources: Vec<String>,
}

/// Checks that no two objects held the same resource at any revision.
pub fn check_grants(mut grants: Vec<Grant>) -> Verdict {
    grants.sort_by_key(|grant| grant.revision);
    let mut owners: BTreeMap<&str, &str> = BTreeMap::new();
    for Grant { revision, owner, resources } in &grants {
        owners.retain(|_, holder| holder != owner);
        for resource in resources {
            if let Some(other) = owners.insert(resource, owner) {
                let detail = format!("{other} had it when {owner} got it at revision {revision}");
                return Verdict::violation(format!("{resource} was given out twice"), detail);
            }
        }
    }
    Verdict::Pass
}

/// One run of `xebec status`.
#[derive(Clone, Copy, Debug)]
pub struct StatusSample {
    /// The time of its start.
    pub called: u64,
    /// The time of its end.
    pub returned: u64,
    /// The term of the lease if the verdict was `healthy`, and otherwise `None`.
    pub healthy_in_term: Option<u64>,
}

/// A time during which something was broken.
#[derive(Clone, Debug)]
pub struct Outage {
    /// What was broken.
    pub what: String,
    /// The start.
    pub from: u64,
    /// The end.
    pub until: u64,
    /// How long it may go unnoticed. A new holder of the lease starts counting again.
    pub unnoticed_max: Duration,
}

/// Checks that `xebec status` was not `healthy` for long during an outage.
pub fn check_status(samples: &[StatusSample], outages: &[Outage]) -> Verdict {
    for outage in outages {
        let is_during =
            |sample: &&StatusSample| outage.from <= sample.called && sample.returned <= outage.until;
        let during: Vec<&StatusSample> = samples.iter().filter(is_during).collect();
        for stretch in during.chunk_by(|one, next| one.healthy_in_term == next.healthy_in_term) {
            let (from, until) = (stretch[0].returned, stretch[stretch.len() - 1].called);
            let length = Duration::from_nanos(until.saturating_sub(from));
            if stretch[0].healthy_in_term.is_some() && length > outage.unnoticed_max {
                let what = format!("status was healthy for {length:.0?} during: {}", outage.what);
                let (actor, text) = ("xebec status".to_owned(), "is healthy".to_owned());
                return Verdict::violation_by(what, [Highlight { actor, from, until: Some(until), text }]);
            }
        }
    }
    Verdict::Pass
}

/// Checks that no other master created anything once the `restored` one had, and `not_before` had passed. `writes`
/// must begin after the restore, and end before other masters join the new cluster.
pub fn check_succession(
    history: &History,
    writes: &[ServedWrite],
    restored: u64,
    not_before: u64,
) -> Verdict {
    let mut creations = writes.iter().filter(|write| write.has_created);
    let Some(first) = creations.clone().find(|write| write.member == restored) else {
        return Verdict::violation("the restored master never served", "");
    };
    match creations.find(|write| write.member != restored && write.from > first.until.max(not_before)) {
        Some(late) => Verdict::violation_by(
            "the former cluster served beside the restored one",
            [first.highlight(history), late.highlight(history)],
        ),
        None => Verdict::Pass,
    }
}
