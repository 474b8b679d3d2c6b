//! The recorded history and its JSON format. Times are nanoseconds on one clock shared by all recorders.
//!
//! Unknown fields are errors: a misspelled field must not hide its contents from the checks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::verdict::{Finding, Highlight};

/// Everything recorded in one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct History {
    /// Completed and indeterminate operations, in any order.
    #[serde(default)]
    pub operations: Vec<Operation>,
    /// Operations checked by value only, because their responses carry no revision. It must also include
    /// everything in `operations`, since the search needs the complete history.
    #[serde(default)]
    pub by_value: Vec<Operation>,
    /// The events delivered by watches. Watches on the whole keyspace must together cover every revision,
    /// because they define the ground truth.
    #[serde(default)]
    pub watches: Vec<WatchLog>,
    /// Responses to key history queries.
    #[serde(default)]
    #[serde(rename = "pasts")]
    pub key_histories: Vec<KeyHistoryLog>,
    /// State samples reported by members.
    #[serde(default)]
    pub replicas: Vec<ReplicaSample>,
    /// Intervals during which members claimed the leader lease.
    #[serde(default)]
    pub lease_claims: Vec<LeaseClaim>,
    /// The store revision after the run, once all members had converged; `None` if it was not queried.
    #[serde(default)]
    pub final_revision: Option<u64>,
    /// Set if the store also holds keys that the history does not record: the revision at which the run began.
    /// Revisions may then have no events, and "the whole keyspace" means the keys of the run.
    #[serde(default)]
    pub shared_since: Option<u64>,
    /// The highest revision that a compaction was requested at. Events up to it may lack their previous value.
    #[serde(default)]
    pub compacted: Option<u64>,
    /// Transactions on lists and registers, which must be strictly serializable.
    #[serde(default)]
    pub transactions: Vec<Transaction>,
    /// Appends to and reads of sets, in which order does not matter.
    #[serde(default)]
    pub sets: Vec<Transaction>,
    /// The observed lifetimes of store leases.
    #[serde(default)]
    pub store_leases: Vec<StoreLease>,
    /// Changes to ReplicaSets and their pods, in resourceVersion order.
    #[serde(default)]
    pub pod_events: Vec<PodEvent>,
    /// The members' names by ID.
    #[serde(default)]
    pub members: BTreeMap<u64, String>,
    /// The member that each client sent its requests to.
    #[serde(default)]
    pub clients: BTreeMap<u64, u64>,
    /// Intervals during which members reported being the Raft leader. Unlike lease claims, they may overlap.
    #[serde(default)]
    pub leaderships: Vec<LeaseClaim>,
    /// The injected faults, including membership changes.
    #[serde(default)]
    pub faults: Vec<Fault>,
    /// The narration of the run. It is shown in reports and not checked.
    #[serde(default)]
    pub notes: Vec<Note>,
    /// Rules that the harness evaluated against the running system. They count toward the verdict.
    #[serde(default)]
    pub findings: Vec<Finding>,
    /// The states of workers and pods according to the API, and of simulated members, in order.
    #[serde(default)]
    pub states: Vec<StateChange>,
    /// The attempts of each named probe of an application, in order.
    #[serde(default)]
    pub probes: BTreeMap<String, Vec<ProbeSample>>,
    /// Intervals during which a client or a pod acted as the only holder of something.
    #[serde(default)]
    pub tenures: Vec<Tenure>,
    /// Disjoint intervals during which the host was too busy for a deadline to mean anything.
    #[serde(default)]
    pub starvation: Vec<Starvation>,
    /// The rules that the run is designed to violate, each with the reason. They still count toward the verdict.
    #[serde(default)]
    pub expected_violations: BTreeMap<String, String>,
    /// Whether clients wrote too seldom for the pauses between their writes to say anything about availability.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_few_writes: bool,
    /// How often the run reached each state that its faults aim at. It is shown in reports and not checked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub coverage: BTreeMap<String, u64>,
    /// Sentences on what the run does not show, such as what was simulated. They are shown in reports and not checked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<String>,
}

/// The state that a [`Subject`] has from some time on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateChange {
    /// The time at which the state was first seen.
    pub at: u64,
    /// Whose state it is.
    pub subject: Subject,
    /// The class of the state.
    pub health: Health,
    /// The state in a word or two, such as `Terminating`.
    pub status: String,
}

/// What a [`StateChange`] is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Subject {
    /// A member, which only the simulator can observe while it is down.
    Member(u64),
    /// A blocked link from one simulated member to another. It is gone once it is healed.
    Link(u64, u64),
    /// The named worker.
    Worker(String),
    /// A pod that is bound to a worker.
    Pod {
        /// The name, after `NAMESPACE/` unless that is `default`.
        name: String,
        /// The UID, which tells a StatefulSet's pod from its replacement.
        uid: String,
        /// The worker's name.
        worker: String,
    },
}

/// The class of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// A pod that is pending or not ready.
    Waiting,
    /// Ready.
    Ready,
    /// A failed pod, a worker that is not ready, a member that does not run, or a blocked link.
    Failed,
    /// A pod that is terminating or has completed.
    Stopping,
    /// Deleted.
    Gone,
}

/// One attempt of a probe.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProbeSample {
    /// The invocation time.
    pub called: u64,
    /// The time of the response or the timeout.
    pub returned: u64,
    /// Why it failed, or `None` if it succeeded.
    pub error: Option<String>,
}

/// An interval during which someone acted as the only holder of an identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tenure {
    /// What was held, such as `the lock` or `db-0`.
    pub identity: String,
    /// Who held it, such as `client 3`. Different holders have different names.
    pub holder: String,
    /// The first time at which it was seen to act.
    pub from: u64,
    /// The last such time.
    pub until: u64,
}

/// An interval during which the host's processes mostly waited for a resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Starvation {
    /// The resource, such as `CPU`.
    pub resource: String,
    /// The start.
    pub from: u64,
    /// The end.
    pub until: u64,
}

/// An injected fault and what must hold during it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// The nemesis, such as `kill`.
    pub nemesis: String,
    /// What was done, and to which members.
    pub description: String,
    /// The time from which the fault was fully in effect.
    pub from: u64,
    /// The time at which healing began.
    pub until: u64,
    /// The time at which every member served again, or `None` if that was not observed.
    pub recovered: Option<u64>,
    /// The members that the fault was applied to.
    pub members: Vec<u64>,
    /// The members that could not reach a quorum, and so must not acknowledge anything.
    pub minority: Vec<u64>,
    /// Whether a quorum remained, which must acknowledge writes steadily during the fault.
    pub must_serve: bool,
    /// The names of the workers that the fault was applied to.
    #[serde(default)]
    pub workers: Vec<String>,
    /// The blocked links, as the names of the sending and the receiving member or worker.
    #[serde(default)]
    pub cut: Vec<(String, String)>,
    /// The names of the members and workers that were killed or frozen.
    #[serde(default)]
    pub down: Vec<String>,
}

/// One line of narration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Note {
    /// The time.
    pub at: u64,
    /// The text.
    pub text: String,
    /// Whether the line starts a phase of the run.
    pub is_phase: bool,
    /// Why it happened, in a sentence or two; may be empty.
    #[serde(default)]
    pub why: String,
}

/// A transaction in Elle's model. Every value is written at most once per key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// The client ID.
    pub client: u64,
    /// The invocation time.
    pub called: u64,
    /// The time of the response or the timeout.
    pub returned: u64,
    /// Whether it took effect.
    pub status: Status,
    /// Its steps, in order. The results of reads count only if it committed.
    pub steps: Vec<Step>,
}

/// The outcome of a [`Transaction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    /// It took effect.
    Committed,
    /// It did not take effect.
    Aborted,
    /// It may have taken effect, or may still do so.
    Indeterminate,
}

/// One step of a [`Transaction`], with its key first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Appends an element to a list or set.
    Append(String, u64),
    /// Reads a list or set.
    ReadAll(String, Vec<u64>),
    /// Overwrites a register.
    Write(String, u64),
    /// Reads a register.
    Read(String, Option<u64>),
}

/// What a client observed of one store lease, through a key attached to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreLease {
    /// The client ID.
    pub client: u64,
    /// The granted TTL.
    pub ttl: u64,
    /// The invocation time of the last acknowledged grant or renewal.
    pub renewed: u64,
    /// The time at which the last renewal ended, whatever its outcome.
    pub abandoned: u64,
    /// The invocation time of the last linearizable read that found the key.
    pub present: u64,
    /// The completion time of the first linearizable read that did not, if any.
    pub absent: Option<u64>,
}

/// A change to a ReplicaSet or one of its pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodEvent {
    /// The resourceVersion of the change.
    pub revision: u64,
    /// The ReplicaSet's name.
    pub owner: String,
    /// The change.
    pub change: PodChange,
}

/// The change of a [`PodEvent`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodChange {
    /// The ReplicaSet wants this many replicas.
    Scaled(u64),
    /// The named pod was created.
    Created(String),
    /// The named pod is bound to the named node.
    Bound(String, String),
    /// The named pod is terminating or gone.
    Deleted(String),
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// The client ID.
    pub client: u64,
    /// The invocation time.
    pub called: u64,
    /// The completion time, or `None` if no response arrived.
    pub returned: Option<u64>,
    /// The request.
    pub action: Action,
    /// The response.
    pub outcome: Outcome,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Action {
    /// Applies all writes in one revision if all conditions hold, and nothing otherwise.
    Txn {
        /// The conditions, all of which must hold.
        conditions: Vec<Condition>,
        /// The writes, at most one per key.
        writes: Vec<Write>,
    },
    /// Reads a key range.
    Read {
        /// The key range.
        span: Span,
        /// The revision to read at, or `None` for the current one.
        at: Option<u64>,
        /// Whether the read must observe every write acknowledged before its invocation.
        linearizable: bool,
    },
}

/// A comparison of a key's mod revision. Revision 0 requires the key to be absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The key.
    pub key: String,
    /// The expected mod revision.
    pub mod_revision: u64,
    /// The key's value at that revision, as known from an earlier read.
    pub value: Option<String>,
}

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Write {
    /// The key.
    pub key: String,
    /// The new value, or `None` for a delete. Values should be unique across writes.
    pub value: Option<String>,
}

/// The half-open key range `start..end`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Span {
    /// The first key.
    pub start: String,
    /// The exclusive end, or `None` for an unbounded range.
    pub end: Option<String>,
}

impl Span {
    /// Returns the whole keyspace.
    pub fn all() -> Span {
        Span { start: String::new(), end: None }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: &str) -> Span {
        Span { start: key.to_owned(), end: Some(format!("{key}\0")) }
    }

    /// Returns whether the range contains exactly one key.
    pub fn is_key(&self) -> bool {
        self.end.as_deref().and_then(|end| end.strip_suffix('\0')) == Some(&self.start)
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &str) -> bool {
        self.start.as_str() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Outcome {
    /// A transaction response.
    Txn {
        /// Whether the conditions held.
        succeeded: bool,
        /// Whether the transaction modified the store. Deleting an absent key does not.
        changed: bool,
        /// The store revision after the transaction.
        revision: u64,
    },
    /// A read response.
    Read {
        /// The revision of the state that was read.
        revision: u64,
        /// The key-value pairs, in key order.
        kvs: Vec<Kv>,
    },
    /// A definite failure: the operation did not take effect.
    Refused,
    /// An indeterminate result: the operation may have taken effect, or may still do so.
    Open,
}

/// A key-value pair with its MVCC metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kv {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision of the last write.
    pub mod_revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
}

/// Everything that one watch delivered. A resumed watch is recorded separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchLog {
    /// The client ID.
    pub client: u64,
    /// The watched key range.
    pub span: Span,
    /// The start revision.
    pub start: u64,
    /// The responses, in delivery order.
    pub items: Vec<WatchItem>,
    /// Whether events include the previous key-value pair.
    pub with_prev: bool,
    /// Whether the watch was still open after the members converged, in which case it must have delivered
    /// every event.
    pub complete: bool,
}

/// A watch response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum WatchItem {
    /// All events of one revision.
    Events {
        /// The revision.
        revision: u64,
        /// The events.
        events: Vec<WatchEvent>,
    },
    /// A progress notification: all events up to this revision have been delivered.
    Progress(u64),
    /// The watch was canceled because its next revision has been compacted.
    Compacted {
        /// The next revision that the watch needed.
        requested: u64,
        /// The compaction revision.
        compacted: u64,
    },
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchEvent {
    /// The key.
    pub key: String,
    /// The key-value pair after the change, or `None` for a delete.
    pub kv: Option<Kv>,
    /// Whether the event reports a create.
    pub is_create: bool,
    /// The key-value pair before the change; `None` if there was none or it was not requested.
    pub prev: Option<Kv>,
}

/// A member's state at one applied index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaSample {
    /// The member ID.
    pub member: u64,
    /// The applied index.
    pub applied: u64,
    /// The revision at that index.
    pub revision: u64,
    /// The state hash at that index.
    pub hash: u64,
}

/// An interval during which a member claimed to hold the leader lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseClaim {
    /// The member ID.
    pub member: u64,
    /// The Raft term of the claim.
    pub term: u64,
    /// The start of the interval.
    pub from: u64,
    /// The inclusive end of the interval.
    pub until: u64,
}

/// A member's response to a key history query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyHistoryLog {
    /// The key.
    pub key: String,
    /// The member's oldest readable revision.
    pub oldest: u64,
    /// The member's current revision.
    pub revision: u64,
    /// The changes to the key, oldest first.
    pub versions: Vec<KeyChange>,
}

/// One change in a key's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyChange {
    /// The revision.
    pub revision: u64,
    /// Whether the key was deleted.
    pub deleted: bool,
    /// The client reported as the author, if any.
    pub author: Option<u64>,
}

impl Transaction {
    /// Describes the transaction for a counterexample.
    pub(crate) fn highlight(&self) -> Highlight {
        let step = |step: &Step| match step {
            Step::Append(key, value) => format!("append {value} to {key}"),
            Step::ReadAll(key, values) if values.len() > 12 => {
                format!("read {key} = {} elements ending in {:?}", values.len(), &values[values.len() - 6..])
            }
            Step::ReadAll(key, values) => format!("read {key} = {values:?}"),
            Step::Write(key, value) => format!("write {key} = {value}"),
            Step::Read(key, Some(value)) => format!("read {key} = {value}"),
            Step::Read(key, None) => format!("read {key} = nil"),
        };
        let steps: Vec<String> = self.steps.iter().map(step).collect();
        Highlight {
            actor: format!("client {}", self.client),
            from: self.called,
            until: (self.status != Status::Indeterminate).then_some(self.returned),
            text: format!("{} -> {:?}", steps.join(", "), self.status),
        }
    }
}

impl Operation {
    /// Describes the operation for a counterexample.
    pub(crate) fn highlight(&self) -> Highlight {
        let list = |items: Vec<String>| items.join(", ");
        let action = match &self.action {
            Action::Txn { conditions, writes } => {
                let conditions =
                    conditions.iter().map(|Condition { key, mod_revision, value }| match value {
                        Some(value) => format!("if {key} = {value}"),
                        None => format!("if {key} is at revision {mod_revision}"),
                    });
                let writes = writes.iter().map(|Write { key, value }| match value {
                    Some(value) => format!("put {key} = {value}"),
                    None => format!("delete {key}"),
                });
                list(conditions.chain(writes).collect())
            }
            Action::Read { span, at, linearizable } => format!(
                "{}get {}{}",
                if *linearizable { "" } else { "serializable " },
                if span.is_key() {
                    span.start.clone()
                } else {
                    format!("{}..{}", span.start, span.end.as_deref().unwrap_or(""))
                },
                at.map(|at| format!(" at revision {at}")).unwrap_or_default()
            ),
        };
        let at =
            |revision: u64| if revision == 0 { String::new() } else { format!(" (revision {revision})") };
        let outcome = match &self.outcome {
            Outcome::Txn { succeeded: true, revision, .. } => format!("ok{}", at(*revision)),
            Outcome::Txn { revision, .. } => format!("compare failed{}", at(*revision)),
            Outcome::Read { revision, kvs } => {
                let kvs = kvs.iter().map(|kv| format!("{} = {}{}", kv.key, kv.value, at(kv.mod_revision)));
                format!("{{{}}}{}", list(kvs.collect()), at(*revision))
            }
            Outcome::Refused => "rejected".to_owned(),
            Outcome::Open => "indeterminate".to_owned(),
        };
        let text = format!("{action} -> {outcome}");
        Highlight { actor: format!("client {}", self.client), from: self.called, until: self.returned, text }
    }

    /// Returns whether the response reports a completed read or transaction.
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.outcome, Outcome::Txn { .. } | Outcome::Read { .. })
    }

    /// Returns whether the response reports a change to the store.
    pub fn is_acknowledged_write(&self) -> bool {
        matches!(self.outcome, Outcome::Txn { changed: true, .. })
    }
}

impl History {
    /// Returns every recorded operation once.
    pub fn requests(&self) -> &[Operation] {
        if self.by_value.len() >= self.operations.len() { &self.by_value } else { &self.operations }
    }

    /// Returns a member's name.
    pub fn member_name(&self, member: u64) -> String {
        self.members.get(&member).cloned().unwrap_or_else(|| format!("member {member}"))
    }

    /// Parses a history from JSON.
    pub fn from_json(json: &[u8]) -> Result<History, serde_json::Error> {
        serde_json::from_slice(json)
    }

    /// Serializes the history as JSON.
    pub fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }
}
