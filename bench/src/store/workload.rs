//! Weighted mixes of operations.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;

use super::keyspace::Keyspace;

/// What one node with 30 pods causes in a minute, if each pod lives for half an hour: the kind, the size of its
/// objects, and the operations. A kubelet renews its Lease every 10 s. A pod is updated when it is bound, starts, runs
/// and is marked for deletion, and gets four Events. Lists are missing, because API servers answer them from memory.
const KUBERNETES: [(&str, usize, &[Share]); 4] = [
    ("leases", 512, &[(Verb::Txn, 6)]),
    ("pods", 4_096, &[(Verb::Txn, 4), (Verb::Get, 4)]),
    ("short-lived-pods", 4_096, &[(Verb::Create, 1), (Verb::Delete, 1)]),
    ("events", 512, &[(Verb::Put, 4)]),
];
/// The sum of the weights in [`KUBERNETES`].
pub(crate) const OPERATIONS_PER_NODE_MINUTE: u32 = 20;
/// The same without reads.
pub(crate) const WRITES_PER_NODE_MINUTE: u32 = 16;
/// Each of three API servers watches everything.
pub(crate) const KUBERNETES_WATCHERS: usize = 3;

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Verb {
    Put,
    /// A linearizable read.
    Get,
    /// An update that is conditional on the key's revision.
    Txn,
    /// Reads one page.
    List,
    /// Writes a new key, on the condition that it does not exist.
    Create,
    /// Deletes the oldest key.
    Delete,
}

/// A verb and its weight.
pub(crate) type Share = (Verb, u32);

/// Parses `VERB[=WEIGHT]`.
pub(crate) fn parse_share(text: &str) -> Result<Share> {
    let (name, weight) = text.split_once('=').unwrap_or((text, "1"));
    let verb = Verb::from_str(name, false)
        .map_err(|_| anyhow!("the operations are put, get, txn, list, create and delete"))?;
    Ok((verb, weight.parse::<u16>().context("a weight is a whole number, as in put=20,get=80")?.into()))
}

/// The keys of a workload.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// All keys start with this.
    pub(crate) prefix: String,
    /// The number of keys of each kind.
    pub(crate) keys: usize,
    /// The size of a key after its prefix and kind.
    pub(crate) key_bytes: usize,
    /// The number of watches on the whole prefix.
    pub(crate) watchers: usize,
}

/// One operation of a mix.
pub(super) struct Entry {
    pub(super) verb: Verb,
    weight: u64,
    pub(super) keys: Arc<Keyspace>,
    /// The number of times that it has been started.
    pub(super) started: AtomicUsize,
}

/// A mix of operations, and the state of its keys in one store.
pub(crate) struct Workload {
    pub(super) layout: Layout,
    pub(super) keyspaces: Vec<Arc<Keyspace>>,
    entries: Vec<Entry>,
    total_weight: u64,
}

impl Workload {
    /// Returns the traffic of a busy Kubernetes cluster.
    pub(crate) fn kubernetes(layout: Layout) -> Workload {
        Workload::new(layout, &KUBERNETES)
    }

    /// Returns a mix on values of one size. Fails if it is empty or would run out of keys.
    pub(crate) fn custom(layout: Layout, mix: &[Share], value_bytes: usize) -> Result<Workload> {
        let weight =
            |verb: Verb| mix.iter().filter(|share| share.0 == verb).map(|share| share.1).sum::<u32>();
        ensure!(mix.iter().any(|(_, weight)| *weight > 0), "--mix needs a weight above zero");
        ensure!(
            weight(Verb::Delete) <= weight(Verb::Create),
            "--mix would run out of keys to delete; give create at least the weight of delete"
        );
        // Keys that come and go are kept apart, so that a read of a missing key is always the store's fault.
        let (transient, lasting): (Vec<Share>, Vec<Share>) =
            mix.iter().partition(|(verb, _)| matches!(verb, Verb::Create | Verb::Delete));
        Ok(Workload::new(layout, &[("keys", value_bytes, &lasting), ("new", value_bytes, &transient)]))
    }

    fn new(layout: Layout, kinds: &[(&str, usize, &[Share])]) -> Workload {
        let (mut keyspaces, mut entries) = (Vec::new(), Vec::new());
        for &(kind, value_bytes, shares) in kinds.iter().filter(|(.., shares)| !shares.is_empty()) {
            let prefix = format!("{}{kind}/", layout.prefix);
            let keys = Arc::new(Keyspace::under(prefix, layout.keys, layout.key_bytes, value_bytes));
            for &(verb, weight) in shares {
                entries.push(Entry { verb, weight: weight.into(), keys: keys.clone(), started: 0.into() });
            }
            keyspaces.push(keys);
        }
        let total_weight = entries.iter().map(|entry| entry.weight).sum();
        Workload { layout, keyspaces, entries, total_weight }
    }

    /// Chooses an operation in proportion to its weight.
    pub(super) fn choose(&self, random: u64) -> &Entry {
        let mut rest = random % self.total_weight;
        let mut index = 0;
        while rest >= self.entries[index].weight {
            rest -= self.entries[index].weight;
            index += 1;
        }
        &self.entries[index]
    }

    /// Estimates, from above, by how many bytes the initial keys enlarge a store, including their deletion.
    pub(super) fn initial_bytes(&self) -> u64 {
        self.keyspaces
            .iter()
            .map(|keys| keys.len() as u64 * (stored_bytes(keys.pair_bytes()) + tombstone_bytes(keys)))
            .sum()
    }

    /// Estimates, from above, by how many bytes the average operation enlarges a store's history.
    pub(super) fn bytes_per_operation(&self) -> u64 {
        let bytes = |entry: &Entry| match entry.verb {
            Verb::Get | Verb::List => 0,
            Verb::Create => stored_bytes(entry.keys.pair_bytes()) + tombstone_bytes(&entry.keys),
            _ => stored_bytes(entry.keys.pair_bytes()),
        };
        self.entries.iter().map(|entry| entry.weight * bytes(entry)).sum::<u64>().div_ceil(self.total_weight)
    }
}

/// etcd adds up to 64 bytes to each revision, and may leave its pages half empty.
fn stored_bytes(bytes: usize) -> u64 {
    2 * (bytes as u64 + 64)
}

fn tombstone_bytes(keys: &Keyspace) -> u64 {
    stored_bytes(keys.full_key_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> Layout {
        Layout { prefix: "/p/".to_owned(), keys: 1, key_bytes: 8, watchers: 0 }
    }

    fn custom(mix: &str) -> Result<Workload> {
        Workload::custom(layout(), &mix.split(',').map(parse_share).collect::<Result<Vec<_>>>()?, 16)
    }

    #[test]
    fn operations_are_chosen_by_weight() {
        let workload = custom("list=0,get=2,put").expect("a valid mix");
        assert_eq!([3, 4, 5].map(|random| workload.choose(random).verb), [Verb::Get, Verb::Get, Verb::Put]);
    }

    #[test]
    fn impossible_mixes_are_rejected() {
        for mix in ["scan=1", "put=half", "put=0", "create=1,delete=2"] {
            assert!(custom(mix).is_err(), "{mix}");
        }
        assert!(custom("create,delete").is_ok());
    }

    #[test]
    fn the_rates_per_node_are_those_of_the_kubernetes_workload() {
        let workload = Workload::kubernetes(layout());
        assert_eq!(workload.total_weight, u64::from(OPERATIONS_PER_NODE_MINUTE));
        let writes = (0..workload.total_weight).filter(|random| workload.choose(*random).verb != Verb::Get);
        assert_eq!(writes.count(), WRITES_PER_NODE_MINUTE as usize);
    }
}
