//! What the work queues of the scheduler and the controllers share: the causes of their work, and one report of their
//! backlog (ADR 34). There is no upstream counterpart.
//!
//! The **cause** of an object is the revision at which a user created it, changed its spec or began to delete it. An object
//! that has a controller inherits the cause of that owner. The pods of a Deployment that has waited for a minute are
//! therefore old work, although they have only just been created.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use endpoints::pressure::{Backlog, CONSUMERS_MAX, Consumer};
use kube::Client;
use kube::core::ObjectMeta;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ready::Ticket;
use crate::informer::{Informers, ObjectKey};

/// The number of objects whose causes are remembered. Those with the earliest are forgotten.
const CAUSES_MAX: usize = 4096;
/// The wait of a key from which a backlog is reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// A queue with any type of key.
pub(super) trait Member: Send + Sync {
    fn for_each_ready(&self, visit: &mut dyn FnMut(&Ticket));
}

/// A group of work queues. Clones refer to the same group.
#[derive(Clone, Default)]
pub struct QueueGroup {
    causes: Arc<Mutex<Causes>>,
    members: Arc<Mutex<Vec<Weak<dyn Member>>>>,
}

/// The latest causes. Objects of different kinds with one name share an entry, which at worst serves one of them early.
#[derive(Default)]
struct Causes {
    by_object: BTreeMap<ObjectKey, u64>,
    by_revision: BTreeSet<(u64, ObjectKey)>,
}

impl Causes {
    fn record(&mut self, key: ObjectKey, cause: u64) {
        let latest = self.by_object.entry(key.clone()).or_default();
        self.by_revision.remove(&(*latest, key.clone()));
        *latest = cause.max(*latest);
        self.by_revision.insert((*latest, key));
        if self.by_revision.len() > CAUSES_MAX
            && let Some((_, earliest)) = self.by_revision.pop_first()
        {
            self.by_object.remove(&earliest);
        }
    }
}

impl QueueGroup {
    /// Creates the informers from which this group learns the causes of its work.
    pub fn informers(&self, client: Client) -> Informers {
        let group = self.clone();
        Informers::observed(client, Arc::new(move |old, new| group.observe(old, new)))
    }

    /// Describes the ready keys of all queues, if one of them has waited long.
    pub fn backlog(&self) -> Option<Backlog> {
        let now = Instant::now();
        let mut oldest = now;
        let mut counts = BTreeMap::<String, u64>::new();
        for member in self.members.lock().iter().filter_map(Weak::upgrade) {
            member.for_each_ready(&mut |ticket| {
                oldest = oldest.min(ticket.since);
                *counts.entry(ticket.namespace.clone()).or_default() += 1;
            });
        }
        if now - oldest < REPORT_AFTER {
            return None;
        }
        let items = counts.values().sum();
        let mut namespaces = Vec::new();
        for (namespace, amount) in counts {
            let name = if namespace.is_empty() {
                "the cluster scope".to_owned()
            } else {
                format!("namespace {namespace}")
            };
            namespaces.push(Consumer { name, amount });
        }
        namespaces.sort_by_key(|namespace| Reverse(namespace.amount));
        namespaces.truncate(CONSUMERS_MAX);
        Some(Backlog { items, oldest_seconds: (now - oldest).as_secs(), namespaces })
    }

    pub(super) fn add(&self, member: Weak<dyn Member>) {
        let mut members = self.members.lock();
        members.retain(|other| other.strong_count() > 0);
        members.push(member);
    }

    pub(super) fn cause_of(&self, key: &ObjectKey) -> Option<u64> {
        self.causes.lock().by_object.get(key).copied()
    }

    pub(super) fn observe(&self, old: Option<&ObjectMeta>, new: Option<&ObjectMeta>) {
        let Some(new) = new else { return };
        if old.is_some_and(|old| {
            old.generation == new.generation && old.deletion_timestamp == new.deletion_timestamp
        }) {
            return;
        }
        let key = ObjectKey::from_metadata(new);
        let cause = match new.owner_references.iter().flatten().find(|owner| owner.controller == Some(true)) {
            Some(owner) => self.cause_of(&ObjectKey::new(&key.namespace, &owner.name)),
            None => new.resource_version.as_deref().and_then(|version| version.parse().ok()),
        };
        if let Some(cause) = cause {
            self.causes.lock().record(key, cause);
        }
    }
}
