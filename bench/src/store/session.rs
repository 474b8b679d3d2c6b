//! One workload on one store: its initial keys, its runs and its clean-up.
//!
//! # Invariants
//! - Every request names only keys under the workload's prefix.
//! - A user's store is never compacted, and its leader is never moved.
//! - No run starts that could exceed the write budget.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use futures::future::{LocalBoxFuture, try_join_all};
use tokio::runtime::Runtime;

use super::client::{Client, Operation, prefix_range, revision};
use super::endpoint::{CALL_TIMEOUT, Endpoint, within};
use super::grpc::CLIENTS_PER_CONNECTION;
use super::message::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, HeaderOnly, RangeCount, RangeRequest, path,
};
use super::open_loop::{self, Schedule, Trial};
use super::workload::Workload;
use crate::interrupt;
use crate::ratio::median;

/// Enough to share each fsync widely, and too few to overload a store.
const FILL_CLIENTS: usize = 64;
/// The number of operations that measure the idle store. On a slow disk they take a second.
const IDLE_OPERATIONS: usize = 15;
/// The history after which the benchmark's own store is compacted, so that later runs are not at a disadvantage.
const HISTORY_BYTES_MAX: u64 = 256 << 20;
/// etcd pauses between batches of a thousand revisions, so compacting millions takes minutes.
pub(super) const COMPACTION_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The clean-up outlasts an election or the restart of a member.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(30);
const CLEAN_UP_PAUSE: Duration = Duration::from_millis(500);

/// Whose store it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    User,
    Benchmark,
}

/// A store to measure.
#[derive(Clone)]
pub(crate) struct Subject {
    /// Connections are spread over all of these.
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) owner: Owner,
    /// The most by which the benchmark may enlarge the store.
    pub(crate) budget_bytes: u64,
}

/// The size of the load generator and the length of its runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Generator {
    /// The most operations in flight.
    pub(crate) clients: usize,
    pub(crate) threads: usize,
    pub(crate) duration: Duration,
}

impl Generator {
    /// Enough for 10,000 operations a second at a latency of 50 ms.
    pub(crate) const DEFAULT_CLIENTS: u16 = 1_000;

    /// Leaves most cores to the servers, which may share the host.
    pub(crate) fn default_threads() -> usize {
        (component_base::host::Host::detect().cores / 4).clamp(1, 4)
    }
}

/// A workload in progress.
pub(crate) struct Session {
    subject: Subject,
    workload: Arc<Workload>,
    generator: Generator,
    idle_latency: Duration,
    written_bytes: u64,
    /// The value of `written_bytes` at the last compaction.
    compacted_bytes: u64,
}

impl Session {
    pub(crate) fn new(subject: Subject, workload: Workload, generator: Generator) -> Session {
        let workload = Arc::new(workload);
        Session {
            subject,
            workload,
            generator,
            idle_latency: Duration::ZERO,
            written_bytes: 0,
            compacted_bytes: 0,
        }
    }

    /// Writes the initial keys, and measures the idle store. A user's store gets at most `rate` operations a second.
    /// Fails at the first error.
    pub(crate) fn prepare(&mut self, rate: Option<u32>) -> Result<()> {
        let bytes =
            self.workload.initial_bytes() + IDLE_OPERATIONS as u64 * self.workload.bytes_per_operation();
        self.check_bytes(bytes).context("too little room for the initial keys")?;
        self.written_bytes += bytes;
        let mut pace = Pace { gap: Duration::ZERO, next: Cell::new(Instant::now()) };
        if let (Owner::User, Some(rate)) = (self.subject.owner, rate) {
            pace.gap = Duration::from_secs(1) / rate;
            let keys: usize = self.workload.keyspaces.iter().map(|keys| keys.len()).sum();
            tracing::info!(keys, seconds = keys / rate as usize, "writing the initial keys at --rate");
        }
        let prepare: LocalBoxFuture<'_, Result<Duration>> = Box::pin(async {
            let connection = self.subject.endpoints[0].connect().await?;
            for keys in &self.workload.keyspaces {
                let operation = Operation::Fill(keys.clone(), Arc::default());
                let numbers = 0..FILL_CLIENTS.min(self.generator.clients);
                try_join_all(
                    numbers.map(|n| fill(Client::new(n, connection.clone(), operation.clone()), &pace)),
                )
                .await?;
            }
            let mut client = Client::new(0, connection, Operation::Mixed(self.workload.clone()));
            let mut seconds = Vec::new();
            for _ in 0..IDLE_OPERATIONS {
                pace.wait().await;
                let begun = Instant::now();
                step(&mut client).await?;
                seconds.push(begun.elapsed().as_secs_f64());
            }
            Ok(Duration::from_secs_f64(median(&seconds)))
        });
        let prepared = self.runtime()?.block_on(prepare);
        self.idle_latency = prepared
            .with_context(|| format!("failed to write keys under {}", self.workload.layout.prefix))?;
        Ok(())
    }

    /// Fails if `runs` runs at `rate` could exceed the write budget.
    pub(crate) fn check_budget(&self, rate: u32, runs: usize) -> Result<()> {
        self.check_bytes(self.bytes_per_run(rate).saturating_mul(runs as u64))
            .with_context(|| format!("stopped before {rate} operations/s"))
    }

    fn check_bytes(&self, bytes: u64) -> Result<()> {
        let remedy = match self.subject.owner {
            Owner::User => "make the workload smaller or shorter, or raise --max-write-mib",
            Owner::Benchmark => "choose a --dir with more free space",
        };
        ensure!(
            self.written_bytes.saturating_add(bytes) <= self.subject.budget_bytes,
            "the store could grow by more than {} MiB; {remedy}",
            self.subject.budget_bytes >> 20
        );
        Ok(())
    }

    fn bytes_per_run(&self, rate: u32) -> u64 {
        self.schedule(rate).operations().saturating_mul(self.workload.bytes_per_operation())
    }

    fn schedule(&self, rate: u32) -> Schedule {
        Schedule { rate, duration: self.generator.duration }
    }

    /// Offers `rate` operations a second, on new connections.
    pub(crate) fn run(&mut self, rate: u32) -> Result<Trial> {
        self.check_budget(rate, 1)?;
        if self.subject.owner == Owner::Benchmark
            && self.written_bytes - self.compacted_bytes > HISTORY_BYTES_MAX
        {
            self.compact()?;
        }
        self.written_bytes += self.bytes_per_run(rate);
        let runtime = self.runtime()?;
        let clients = runtime.block_on(Box::pin(self.connect_clients()))?;
        open_loop::run(runtime, clients, self.schedule(rate), self.idle_latency)
    }

    async fn connect_clients(&self) -> Result<Vec<Client>> {
        let endpoints = &self.subject.endpoints;
        let needed = self.generator.clients.div_ceil(CLIENTS_PER_CONNECTION).max(self.generator.threads);
        let mut connections = Vec::new();
        for endpoint in endpoints.iter().cycle().take(needed.next_multiple_of(endpoints.len())) {
            connections.push(endpoint.connect().await.with_context(|| endpoint.url.clone())?);
        }
        let mut clients = Vec::new();
        for (number, connection) in (0..self.generator.clients).zip(connections.iter().cycle()) {
            let mut client = Client::new(number, connection.clone(), Operation::Mixed(self.workload.clone()));
            within(CALL_TIMEOUT, Box::pin(client.prepare(self.generator.clients))).await?;
            clients.push(client);
        }
        Ok(clients)
    }

    fn runtime(&self) -> Result<Runtime> {
        Ok(tokio::runtime::Builder::new_multi_thread()
            .worker_threads(self.generator.threads)
            .enable_all()
            .build()?)
    }

    fn compact(&mut self) -> Result<()> {
        let endpoint = &self.subject.endpoints[0];
        let request = CompactionRequest { revision: revision(endpoint.status()?.header)?, physical: true };
        let _: HeaderOnly = endpoint.call(path::COMPACT, &request, COMPACTION_TIMEOUT)?;
        self.compacted_bytes = self.written_bytes;
        Ok(())
    }

    /// Deletes the workload's keys from a user's store, also after an interrupt.
    pub(crate) fn clean_up(&self) -> Result<()> {
        if self.subject.owner == Owner::Benchmark || self.written_bytes == 0 {
            return Ok(());
        }
        let prefix = &self.workload.layout.prefix;
        tracing::info!(prefix, timeout = ?CLEAN_UP_TIMEOUT, "deleting the benchmark's keys");
        let begun = Instant::now();
        let mut failure = anyhow!("new keys keep appearing");
        for endpoint in
            self.subject.endpoints.iter().cycle().take_while(|_| begun.elapsed() < CLEAN_UP_TIMEOUT)
        {
            // An abandoned write may still commit, so only a pause after which nothing is left ends the loop.
            std::thread::sleep(CLEAN_UP_PAUSE);
            match delete_keys(endpoint, prefix) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure.context(format!("failed to clean up; run `etcdctl del --prefix {prefix}`")))
    }
}

async fn step(client: &mut Client) -> Result<bool> {
    interrupt::check()?;
    within(CALL_TIMEOUT, Box::pin(client.step())).await
}

/// Spaces out the operations of several clients.
struct Pace {
    gap: Duration,
    next: Cell<Instant>,
}

impl Pace {
    async fn wait(&self) {
        let now = Instant::now();
        let due = self.next.get().max(now);
        self.next.set(due + self.gap);
        if due > now {
            tokio::time::sleep_until(due.into()).await;
        }
    }
}

async fn fill(mut client: Client, pace: &Pace) -> Result<()> {
    loop {
        pace.wait().await;
        if !step(&mut client).await? {
            return Ok(());
        }
    }
}

/// Returns the number of keys under `prefix`.
pub(super) fn count_keys(endpoint: &Endpoint, prefix: &str) -> Result<i64> {
    let request = RangeRequest { count_only: true, ..prefix_range(prefix) };
    Ok(endpoint.call::<RangeCount>(path::RANGE, &request, CALL_TIMEOUT)?.count)
}

/// Deletes the keys under `prefix` and returns their number. If there are none, it needs no permission to write.
fn delete_keys(endpoint: &Endpoint, prefix: &str) -> Result<i64> {
    if count_keys(endpoint, prefix)? == 0 {
        return Ok(0);
    }
    let RangeRequest { key, range_end, .. } = prefix_range(prefix);
    let request = DeleteRangeRequest { key, range_end, ..Default::default() };
    Ok(endpoint.call::<DeleteRangeResponse>(path::DELETE_RANGE, &request, CALL_TIMEOUT)?.deleted)
}

/// Returns the write budget of a member that has `dir` to itself: half of the free space.
pub(crate) fn disk_budget(dir: &Path) -> Result<u64> {
    let space = nix::sys::statvfs::statvfs(dir).with_context(|| dir.display().to_string())?;
    Ok(space.blocks_available() * space.fragment_size() / 2)
}
