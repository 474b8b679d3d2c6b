//! The workloads, named after those of jepsen-io/etcd. Each function is one iteration of one client.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checker::{Action, Fault, Kv, Outcome, Span, Status, Step, StoreLease, Tenure, Transaction, Write};
use etcd_client::{Compare, CompareOp, LockOptions, PutOptions, Txn, TxnOp, TxnOpResponse};
use rand::RngExt;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::client::{Client, Shared, attempt, put, revision, unchanged};
use super::watchers::KEYS;

use crate::names::{self, UnknownName};

const SECOND: u64 = 1_000_000_000;
const LEASE_TTL_SECONDS: i64 = 2;
/// The time after which clients move on to a new set, which bounds the size of values.
const SET_LIFETIME: u64 = 10 * SECOND;

/// A workload. [`Workload::ALL`] describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the table is the documentation")]
pub enum Workload {
    Register,
    Set,
    Append,
    Wr,
    Watch,
    Kubernetes,
    Lease,
    Lock,
    LockEtcdSet,
}

impl Workload {
    /// Every workload, with its name and what it does.
    pub const ALL: [(Workload, &str, &str); 9] = [
        (Workload::Register, "register", "reads, writes and compare-and-set"),
        (Workload::Set, "set", "adds to a set by compare-and-set"),
        (Workload::Append, "append", "transactions that append to and read lists"),
        (Workload::Wr, "wr", "transactions that write and read registers"),
        (Workload::Watch, "watch", "puts and deletes, with short watches and compaction"),
        (Workload::Kubernetes, "kubernetes", "optimistic updates, lists, stale reads and watches"),
        (Workload::Lease, "lease", "grants, renews and abandons leases"),
        (Workload::Lock, "lock", "updates an external set under a lock, without fencing; must fail"),
        (Workload::LockEtcdSet, "lock-etcd-set", "updates a stored set under a lock, with fencing"),
    ];

    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        Workload::ALL[self as usize].1
    }

    /// Runs one iteration. `None` means that a request failed.
    pub(super) async fn step(self, client: &mut Client, stop: &CancellationToken) -> Option<()> {
        match self {
            Workload::Register | Workload::Watch | Workload::Kubernetes => keys(client, self).await,
            Workload::Set => set(client).await,
            Workload::Append => append(client).await,
            Workload::Wr => wr(client).await,
            Workload::Lease => lease(client, stop).await,
            Workload::Lock | Workload::LockEtcdSet => lock(client, self == Workload::LockEtcdSet).await,
        }
    }

    /// Reads the final state of the workload's sets.
    pub(super) async fn final_read(self, client: &mut Client) -> Option<()> {
        match self {
            Workload::Set => {
                for generation in 0..=client.now() / SET_LIFETIME {
                    read_set(client, format!("set-{generation}")).await?;
                }
            }
            Workload::Lock | Workload::LockEtcdSet => {
                let called = client.now();
                let elements = read_resource(client, self == Workload::LockEtcdSet).await?;
                record_set(client, called, Status::Committed, Step::ReadAll("the set".to_owned(), elements));
            }
            _ => {}
        }
        Some(())
    }
}

impl FromStr for Workload {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<Workload, UnknownName> {
        let name = if name == "lock-set" { "lock" } else { name };
        names::find("workload", &Workload::ALL.map(|entry| (entry.0, entry.1)), name)
    }
}

/// Parses a stored list. An element that is not a number becomes 0, which no client writes.
fn elements(value: Option<&str>) -> Vec<u64> {
    value.into_iter().flat_map(|value| value.split(',')).map(|element| element.parse().unwrap_or(0)).collect()
}

fn elements_of(kv: Option<&Kv>) -> Vec<u64> {
    elements(kv.map(|kv| kv.value.as_str()))
}

fn joined(elements: &[u64]) -> String {
    elements.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

fn status(outcome: &Outcome) -> Status {
    match outcome {
        Outcome::Txn { succeeded: true, .. } => Status::Committed,
        Outcome::Open => Status::Indeterminate,
        _ => Status::Aborted,
    }
}

fn transaction(client: &Client, called: u64, status: Status, steps: Vec<Step>) -> Transaction {
    Transaction { client: client.id, called, returned: client.now(), status, steps }
}

fn record_set(client: &Client, called: u64, status: Status, step: Step) {
    let transaction = transaction(client, called, status, vec![step]);
    client.shared.recorder.history().sets.push(transaction);
}

/// Operations on a few keys, in the mix of `workload`.
async fn keys(client: &mut Client, workload: Workload) -> Option<()> {
    let number = client.random.random_range(0..KEYS);
    let (key, value) = (format!("k{number}"), client.shared.unique().to_string());
    let delete = Write { key: key.clone(), value: None };
    match (workload, client.random.random_range(0..100)) {
        (Workload::Register, 0..40) => drop(client.get(&key).await),
        (Workload::Register, 40..65) | (Workload::Watch, 0..45) => {
            drop(client.txn(Vec::new(), vec![put(&key, value)]).await)
        }
        (Workload::Watch, 45..85) => drop(client.txn(Vec::new(), vec![delete]).await),
        (Workload::Watch, _) => {
            let next = put(&format!("k{}", (number + 1) % KEYS), value.clone());
            client.txn(Vec::new(), vec![put(&key, value), next]).await;
        }
        (Workload::Kubernetes, 0..25) => drop(client.read(Span::all(), None, true).await),
        (Workload::Kubernetes, 25..35) => drop(client.read(Span::all(), None, false).await),
        (Workload::Kubernetes, 35..45) => {
            let at = client.shared.watched.load(Ordering::Relaxed);
            client.read(Span::all(), Some(at), true).await;
        }
        (_, choice) => {
            let current = client.get(&key).await?;
            let deletes = workload == Workload::Kubernetes && choice >= 88 && current.is_some();
            client
                .txn(
                    vec![unchanged(&key, current.as_ref())],
                    vec![if deletes { delete } else { put(&key, value) }],
                )
                .await;
        }
    }
    Some(())
}

async fn read_set(client: &mut Client, key: String) -> Option<Option<Kv>> {
    let called = client.now();
    let current = client.get(&key).await?;
    record_set(client, called, Status::Committed, Step::ReadAll(key, elements_of(current.as_ref())));
    Some(current)
}

async fn set(client: &mut Client) -> Option<()> {
    let key = format!("set-{}", client.now() / SET_LIFETIME);
    let current = read_set(client, key.clone()).await?;
    let (called, element) = (client.now(), client.shared.unique());
    let value = joined(&[elements_of(current.as_ref()), vec![element]].concat());
    let outcome = client.txn(vec![unchanged(&key, current.as_ref())], vec![put(&key, value)]).await;
    record_set(client, called, status(&outcome), Step::Append(key, element));
    Some(())
}

/// Chooses the keys of up to four steps, and whether each writes. The keys change every few seconds.
fn shape(client: &mut Client) -> Vec<(String, bool)> {
    let (generation, random) = (client.now() / (3 * SECOND), &mut client.random);
    (0..random.random_range(1..=4))
        .map(|_| (format!("t{generation}-{}", random.random_range(0..3)), random.random_bool(0.5)))
        .collect()
}

/// etcd has no append, so the lists are read first and the transaction is conditional on their revisions.
async fn append(client: &mut Client) -> Option<()> {
    let (called, shape) = (client.now(), shape(client));
    let (mut lists, mut conditions) = (BTreeMap::new(), Vec::new());
    let (mut steps, mut written) = (Vec::new(), BTreeSet::new());
    for (key, writes) in shape {
        if !lists.contains_key(&key) {
            let current = client.get(&key).await?;
            conditions.push(unchanged(&key, current.as_ref()));
            lists.insert(key.clone(), elements_of(current.as_ref()));
        }
        let list = lists.get_mut(&key)?;
        if writes {
            let element = client.shared.unique();
            list.push(element);
            written.insert(key.clone());
            steps.push(Step::Append(key, element));
        } else {
            steps.push(Step::ReadAll(key, list.clone()));
        }
    }
    let outcome =
        client.txn(conditions, written.iter().map(|key| put(key, joined(&lists[key]))).collect()).await;
    let transaction = transaction(client, called, status(&outcome), steps);
    client.shared.recorder.history().transactions.push(transaction);
    Some(())
}

async fn wr(client: &mut Client) -> Option<()> {
    let (mut steps, mut ops, mut writes) = (Vec::new(), Vec::new(), Vec::<Write>::new());
    for (key, is_write) in shape(client) {
        // etcd rejects a second write of a key in one transaction.
        if is_write && writes.iter().all(|write| write.key != key) {
            let value = client.shared.unique();
            ops.push(TxnOp::put(client.shared.key(&key), value.to_string(), None));
            writes.push(put(&key, value.to_string()));
            steps.push(Step::Write(key, value));
        } else {
            ops.push(TxnOp::get(client.shared.key(&key), None));
            steps.push(Step::Read(key, None));
        }
    }
    let called = client.now();
    let response = attempt(client.etcd.txn(Txn::new().and_then(ops))).await;
    for pair in steps.iter_mut().zip(response.iter().flat_map(|response| response.op_responses())) {
        if let (Step::Read(_, value), TxnOpResponse::Get(get)) = pair {
            *value = get.kvs().first().and_then(|kv| elements(kv.value_str().ok()).pop());
        }
    }
    let outcome = response.map_or(Outcome::Open, |response| Outcome::Txn {
        succeeded: true,
        changed: true,
        revision: revision(response.header()),
    });
    let transaction = transaction(client, called, status(&outcome), steps);
    client.shared.recorder.history().transactions.push(transaction);
    if !writes.is_empty() {
        client.record(called, Action::Txn { conditions: Vec::new(), writes }, outcome);
    }
    Some(())
}

/// Attaches a key to a lease, renews it a few times, and then reads the key until it is gone.
async fn lease(client: &mut Client, stop: &CancellationToken) -> Option<()> {
    let (key, mut renewed) =
        (client.shared.side_key(&format!("lease-{}", client.shared.unique())), client.now());
    let grant = attempt(client.etcd.lease_grant(LEASE_TTL_SECONDS, None)).await?;
    let mut present = client.now();
    attempt(client.etcd.put(key.as_str(), "", Some(PutOptions::new().with_lease(grant.id())))).await?;
    for _ in 0..client.random.random_range(0..4) {
        sleep(Duration::from_millis(500)).await;
        let called = client.now();
        // Opening the stream renews the lease once.
        if attempt(client.etcd.lease_keep_alive(grant.id())).await.is_some() {
            renewed = called;
        }
    }
    let (abandoned, mut absent) = (client.now(), None);
    while absent.is_none() && !stop.is_cancelled() {
        let called = client.now();
        match attempt(client.etcd.get(key.as_str(), None)).await {
            Some(response) if response.kvs().is_empty() => absent = Some(client.now()),
            Some(_) => present = called,
            None => {}
        }
        sleep(Duration::from_millis(50)).await;
    }
    let ttl = grant.ttl().cast_unsigned() * SECOND;
    let observed = StoreLease { client: client.id, ttl, renewed, abandoned, present, absent };
    client.shared.recorder.history().store_leases.push(observed);
    Some(())
}

async fn read_resource(client: &mut Client, is_fenced: bool) -> Option<Vec<u64>> {
    if !is_fenced {
        return Some(client.shared.resource.lock().clone());
    }
    let response = attempt(client.etcd.get(client.shared.side_key("set"), None)).await?;
    Some(elements(response.kvs().first().and_then(|kv| kv.value_str().ok())))
}

/// Reads, modifies and writes a set under a lock. Some holders stall for longer than their lease lasts, as in a
/// garbage collection pause. Only a write that is conditional on the lock's key is safe then.
async fn lock(client: &mut Client, is_fenced: bool) -> Option<()> {
    let shared = client.shared.clone();
    let lease = attempt(client.etcd.lease_grant(LEASE_TTL_SECONDS, None)).await?.id();
    let mut keeper = client.etcd.clone();
    let keep_alive = async {
        for _ in 0..20 {
            sleep(Duration::from_millis(500)).await;
            attempt(keeper.lease_keep_alive(lease)).await;
        }
    };
    let held = tokio::select! {
        held = Box::pin(client.etcd.lock(shared.side_key("lock"), Some(LockOptions::new().with_lease(lease)))) => held.ok()?,
        () = keep_alive => return None,
    };
    let (called, element) = (client.now(), shared.unique());
    let set = [read_resource(client, is_fenced).await?, vec![element]].concat();
    let number = shared.acquisitions.fetch_add(1, Ordering::Relaxed);
    let holder = format!("client {}", client.id);
    let stalls = number.is_multiple_of(20);
    if stalls {
        stall(&shared, &holder, number).await;
    }
    let status = if is_fenced {
        let txn = Txn::new().when([Compare::version(held.key(), CompareOp::Greater, 0)]);
        let txn = txn.and_then([TxnOp::put(shared.side_key("set"), joined(&set), None)]);
        match attempt(client.etcd.txn(txn)).await {
            Some(response) if response.succeeded() => Status::Committed,
            Some(_) => Status::Aborted,
            None => Status::Indeterminate,
        }
    } else {
        *shared.resource.lock() = set;
        Status::Committed
    };
    record_set(client, called, status, Step::Append("the set".to_owned(), element));
    if stalls && !is_fenced {
        shared.recorder.step(
            format!("{holder} wakes up and writes the set that it read before"),
            "It still believes that it holds the lock, and no fence checks that. What others added meanwhile is lost.",
        );
    } else if stalls && status == Status::Aborted {
        shared.recorder.step(
            format!("{holder} wakes up, and its write is rejected"),
            "The write is fenced: it applies only while the client's lock exists, so two holders do no harm.",
        );
    }
    let tenure = Tenure { identity: "the lock".to_owned(), holder, from: called, until: client.now() };
    shared.recorder.history().tenures.push(tenure);
    attempt(client.etcd.lease_revoke(lease)).await.map(drop)
}

/// Stalls the holder of acquisition `number` until the next holder has come and gone.
async fn stall(shared: &Shared, holder: &str, number: u64) {
    let description = format!("stall {holder} while it holds the lock");
    let fault = shared.recorder.begin_fault_because(
        Fault { nemesis: "stall".to_owned(), description, ..Fault::default() },
        "As in a garbage collection pause, it stops renewing its lease, so the store gives the lock to the next client.",
    );
    let deadline = Instant::now() + Duration::from_secs(20);
    while shared.acquisitions.load(Ordering::Relaxed) < number + 3 && Instant::now() < deadline {
        sleep(Duration::from_millis(20)).await;
    }
    shared.recorder.end_fault(fault);
}
