//! A load generator for the standalone store that records acknowledged writes and watch events.
//!
//! Each writer owns a pair of keys and sets both to an increasing counter in one transaction. The check then
//! verifies that every acknowledged value appears exactly once at its acknowledged revision, that
//! unacknowledged transactions applied atomically or not at all, and that the watch has no duplicate or
//! reordered event.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{Client, ConnectOptions, GetOptions, PutOptions, Txn, TxnOp, WatchOptions};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The prefix of all keys.
const PREFIX: &str = "pair/";
/// Request timeout. The outcome of a request that times out is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const FILL_VALUE_BYTES: usize = 256 << 10;
const PAUSE: Duration = Duration::from_millis(20);

/// The history of one writer.
#[derive(Clone, Debug, Default)]
struct WriterHistory {
    /// Acknowledged counter values and their revisions.
    acknowledged: BTreeMap<u64, i64>,
    /// The last counter value sent.
    sent: u64,
}

/// A watch event: key, counter value and revision.
type Change = (String, u64, i64);

/// Writers and a watcher that keep running while members fail.
pub struct Load {
    runtime: Runtime,
    histories: Arc<Mutex<BTreeMap<usize, WriterHistory>>>,
    received: Arc<Mutex<Vec<Change>>>,
    stop: CancellationToken,
    writers: JoinSet<()>,
    watcher: JoinSet<Result<()>>,
    endpoints: Vec<String>,
}

async fn connect(endpoints: &[String]) -> Result<Client> {
    let options =
        ConnectOptions::new().with_timeout(REQUEST_TIMEOUT).with_connect_timeout(Duration::from_secs(1));
    Ok(Client::connect(endpoints, Some(options)).await?)
}

impl Load {
    /// Starts `writers` writers and one watcher against `endpoints`.
    pub fn start(endpoints: &str, writers: usize) -> Result<Load> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mut load = Load {
            runtime,
            histories: Arc::default(),
            received: Arc::default(),
            stop: CancellationToken::new(),
            writers: JoinSet::new(),
            watcher: JoinSet::new(),
            endpoints: endpoints.split(',').map(str::to_owned).collect(),
        };
        load.watcher.spawn_on(watch(load.endpoints.clone(), load.received.clone()), load.runtime.handle());
        load.resume(writers);
        Ok(load)
    }

    /// Resumes `writers` writers from their last counter values.
    pub fn resume(&mut self, writers: usize) {
        self.stop = CancellationToken::new();
        for writer in 0..writers {
            let (endpoints, histories, stop) =
                (self.endpoints.clone(), self.histories.clone(), self.stop.clone());
            let work = async move {
                stop.run_until_cancelled(Box::pin(write(writer, endpoints, histories))).await;
            };
            self.writers.spawn_on(work, self.runtime.handle());
        }
    }

    /// Writes `mebibytes` of incompressible values under other keys than the writers'.
    pub fn fill(&self, mebibytes: usize) -> Result<()> {
        self.runtime.block_on(async {
            let mut client = connect(&self.endpoints).await?;
            let mut value = vec![0; FILL_VALUE_BYTES];
            std::fs::File::open("/dev/urandom")?.read_exact(&mut value)?;
            for n in 0..(mebibytes << 20) / FILL_VALUE_BYTES {
                Box::pin(client.put(format!("fill/{n}"), value.clone(), None)).await?;
            }
            Ok(())
        })
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.histories.lock().values().map(|history| history.acknowledged.len()).sum()
    }

    /// Stops the writers. The outcome of in-flight requests is unknown.
    pub fn stop_writers(&mut self) {
        self.stop.cancel();
        self.runtime.block_on(async { while self.writers.join_next().await.is_some() {} });
    }

    /// Verifies each endpoint's data against the acknowledged writes, then waits for and verifies the watch
    /// events. Returns the number of acknowledged writes.
    pub fn check(&mut self, delivery_timeout: Duration) -> Result<usize> {
        let histories = self.histories.lock().clone();
        for endpoint in &self.endpoints {
            self.runtime
                .block_on(check_keys(endpoint, &histories))
                .with_context(|| format!("data served by {endpoint}"))?;
        }
        let last = histories.values().filter_map(|history| history.acknowledged.values().max()).max();
        let deadline = Instant::now() + delivery_timeout;
        while self.received.lock().last().map(|(_, _, revision)| *revision) < last.copied() {
            if let Some(ended) = self.watcher.try_join_next() {
                ended?.context("the watcher")?;
                bail!("the watcher stopped");
            }
            ensure!(Instant::now() < deadline, "timed out waiting for the watch event of revision {last:?}");
            std::thread::sleep(PAUSE);
        }
        let received = self.received.lock().clone();
        check_events(&received, &histories).context("watch events")?;
        Ok(histories.values().map(|history| history.acknowledged.len()).sum())
    }
}

fn keys(writer: usize) -> [String; 2] {
    ["a", "b"].map(|half| format!("{PREFIX}{writer:04}/{half}"))
}

async fn write(writer: usize, endpoints: Vec<String>, histories: Arc<Mutex<BTreeMap<usize, WriterHistory>>>) {
    let [a, b] = keys(writer);
    loop {
        // Reconnect, in case the previous member is down.
        let Ok(mut client) = connect(&endpoints).await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        loop {
            let number = {
                let mut histories = histories.lock();
                let history = histories.entry(writer).or_default();
                history.sent += 1;
                history.sent
            };
            let put = |key: &str| TxnOp::put(key, number.to_string(), None::<PutOptions>);
            let request = client.txn(Txn::new().and_then([put(&a), put(&b)]));
            match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
                Ok(Ok(response)) => {
                    let revision = response.header().map_or(0, |header| header.revision());
                    histories.lock().entry(writer).or_default().acknowledged.insert(number, revision);
                }
                Ok(Err(_)) | Err(_) => {
                    tokio::time::sleep(PAUSE).await;
                    break;
                }
            }
        }
    }
}

/// Watches from revision 1 and resumes after the last received revision when the connection breaks.
async fn watch(endpoints: Vec<String>, received: Arc<Mutex<Vec<Change>>>) -> Result<()> {
    let mut next = 1;
    loop {
        let Ok(mut client) = connect(&endpoints).await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let options = WatchOptions::new().with_prefix().with_start_revision(next);
        let Ok(mut stream) = client.watch(PREFIX, Some(options)).await else { continue };
        while let Ok(Some(response)) = stream.message().await {
            ensure!(response.compact_revision() == 0, "revisions from {next} on are compacted");
            for event in response.events() {
                let kv = event.kv().context("event without a key")?;
                let change = (kv.key_str()?.to_owned(), kv.value_str()?.parse()?, kv.mod_revision());
                next = change.2 + 1;
                received.lock().push(change);
            }
            if response.canceled() {
                break;
            }
        }
    }
}

async fn check_keys(endpoint: &str, histories: &BTreeMap<usize, WriterHistory>) -> Result<()> {
    let mut client = connect(&[endpoint.to_owned()]).await?;
    let found = client.get(PREFIX, Some(GetOptions::new().with_prefix())).await?;
    let mut stored = BTreeMap::new();
    for kv in found.kvs() {
        stored.insert(kv.key_str()?.to_owned(), (kv.value_str()?.parse::<u64>()?, kv.mod_revision()));
    }
    for (writer, history) in histories {
        let [a, b] = keys(*writer).map(|key| stored.get(&key).copied());
        ensure!(a == b, "writer {writer}: transaction applied partially: {a:?} and {b:?}");
        let last = history.acknowledged.last_key_value().map(|(number, revision)| (*number, *revision));
        let kept = match (a, last) {
            (found, Some(last)) if found == Some(last) => true,
            (Some((number, revision)), last) => {
                number <= history.sent && last.is_none_or(|last| number > last.0 && revision > last.1)
            }
            (None, last) => last.is_none(),
        };
        ensure!(kept, "writer {writer}: last acknowledged {last:?}, found {a:?}");
    }
    Ok(())
}

/// Checks that revisions never decrease, that both keys of a transaction arrive together, and that each
/// acknowledged write was delivered once, at its acknowledged revision.
fn check_events(received: &[Change], histories: &BTreeMap<usize, WriterHistory>) -> Result<()> {
    ensure!(received.is_sorted_by_key(|(_, _, revision)| revision), "events were delivered out of order");
    let mut seen: BTreeMap<&str, BTreeMap<u64, i64>> = BTreeMap::new();
    let mut once = BTreeSet::new();
    for (key, number, revision) in received {
        ensure!(
            once.insert((key, number)),
            "{key} = {number} was delivered twice, the second time at {revision}"
        );
        seen.entry(key).or_default().insert(*number, *revision);
    }
    let nothing = BTreeMap::new();
    for (writer, history) in histories {
        let [a, b] = keys(*writer);
        let [a, b] = [a, b].map(|key| seen.get(key.as_str()).unwrap_or(&nothing).clone());
        ensure!(a == b, "writer {writer}: transactions were delivered partially");
        for (number, revision) in &history.acknowledged {
            let at = a.get(number);
            ensure!(
                at == Some(revision),
                "writer {writer}: {number} was acknowledged at {revision} but delivered at {at:?}"
            );
        }
    }
    Ok(())
}
