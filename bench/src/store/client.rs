//! A closed-loop client that performs one operation at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::grpc::{Connection, StreamReceiver, StreamSender};
use super::keyspace::{Keyspace, next_random};
use super::message::{
    Compare, HeaderOnly, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    RangeCount, RangeRequest, RangeResponse, Request, RequestOp, TARGET_MOD, Target, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse, path,
};

/// A lease TTL long enough never to expire during a workload.
const LEASE_SECONDS: i64 = 600;
/// The page size of a list, the same as kubectl's.
const PAGE: i64 = 500;
/// In the mixed workload, one in this many clients also runs a watch.
const WATCHING: usize = 4;

/// The operation that every client of a workload repeats.
#[derive(Clone)]
pub(crate) enum Operation {
    /// Writes random keys.
    Put(Arc<Keyspace>),
    /// Writes every key once, in order.
    Fill(Arc<Keyspace>, Arc<AtomicUsize>),
    /// Reads random keys.
    Get { keys: Arc<Keyspace>, serializable: bool },
    /// Updates the client's own key with a compare-and-swap.
    CompareAndPut(Arc<Keyspace>),
    /// Reads a whole keyspace in one response.
    List(Arc<Keyspace>),
    /// Renews a store lease.
    KeepAlive,
    /// Approximates API server traffic: gets, compare-and-swap updates, puts, paginated lists and watches.
    Mixed(Arc<Keyspace>),
}

impl Operation {
    /// Returns the key and value bytes written per operation, or 0 for workloads that include reads.
    pub(crate) fn pair_bytes(&self) -> usize {
        match self {
            Operation::Put(keys) | Operation::Fill(keys, _) | Operation::CompareAndPut(keys) => {
                keys.pair_bytes()
            }
            _ => 0,
        }
    }
}

/// A client on a possibly shared connection.
pub(crate) struct Client {
    number: usize,
    connection: Connection,
    operation: Operation,
    random: u64,
    count: u64,
    keep_alive: Option<(StreamSender, StreamReceiver)>,
    watch: Option<(StreamSender, tokio::task::JoinHandle<()>)>,
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some((_, task)) = &self.watch {
            task.abort();
        }
    }
}

impl Client {
    pub(crate) fn new(number: usize, connection: Connection, operation: Operation) -> Client {
        let random = 0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(number as u64 + 1) | 1;
        Client { number, connection, operation, random, count: 0, keep_alive: None, watch: None }
    }

    /// Performs the unmeasured set-up.
    pub(crate) async fn prepare(&mut self) -> Result<()> {
        match self.operation.clone() {
            Operation::KeepAlive => {
                let request = LeaseGrantRequest { ttl: LEASE_SECONDS, id: self.lease() };
                // Reuse the lease if an earlier workload already granted it.
                let granted: Result<HeaderOnly> = self.connection.unary(path::LEASE_GRANT, &request).await;
                granted.or_else(|error| {
                    let exists = error.to_string().contains("already exists");
                    if exists { Ok(HeaderOnly::default()) } else { Err(error) }
                })?;
                self.keep_alive = Some(self.connection.stream(path::LEASE_KEEP_ALIVE).await?);
            }
            Operation::Mixed(keys) if self.number.is_multiple_of(WATCHING) => {
                let (mut sender, mut receiver) = self.connection.stream(path::WATCH).await?;
                sender.send(&WatchRequest { create: Some(watch_all(&keys)) })?;
                let first = receiver.receive::<WatchResponse>().await?;
                ensure!(first.is_some_and(|first| first.created), "failed to create a watch");
                let task = tokio::task::spawn_local(async move {
                    while let Ok(Some(WatchResponse { canceled: false, .. })) = receiver.receive().await {}
                });
                self.watch = Some((sender, task));
            }
            _ => {}
        }
        Ok(())
    }

    /// Performs one operation and returns whether more remain.
    pub(crate) async fn step(&mut self) -> Result<bool> {
        match self.operation.clone() {
            Operation::Put(keys) => {
                let number = self.any(&keys);
                self.put(&keys, number).await?;
            }
            Operation::Fill(keys, next) => {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys.len() {
                    return Ok(false);
                }
                self.put(&keys, number).await?;
            }
            Operation::Get { keys, serializable } => {
                let number = self.any(&keys);
                self.get(&keys, number, serializable).await?;
            }
            Operation::CompareAndPut(keys) => {
                let number = self.number % keys.len().max(1);
                self.compare_and_put(&keys, number).await?;
            }
            Operation::List(keys) => {
                let request = RangeRequest { serializable: false, ..all(&keys) };
                let response: RangeCount = self.connection.unary(path::RANGE, &request).await?;
                ensure!(response.count as usize == keys.len(), "the list returned {} keys", response.count);
            }
            Operation::KeepAlive => {
                let id = self.lease();
                let (sender, receiver) =
                    self.keep_alive.as_mut().context("the keep-alive stream is not open")?;
                sender.send(&LeaseKeepAliveRequest { id })?;
                let response: Option<LeaseKeepAliveResponse> = receiver.receive().await?;
                ensure!(response.context("the keep-alive stream closed")?.ttl > 0, "the lease expired");
            }
            Operation::Mixed(keys) => self.mixed(&keys).await?,
        }
        self.count += 1;
        Ok(true)
    }

    async fn mixed(&mut self, keys: &Keyspace) -> Result<()> {
        match next_random(&mut self.random) % 100 {
            0..50 => {
                let number = self.any(keys);
                self.get(keys, number, false).await
            }
            50..85 => self.compare_and_put(keys, self.number % keys.len().max(1)).await,
            85..95 => {
                let number = self.any(keys);
                self.put(keys, number).await
            }
            _ => {
                let request = RangeRequest { limit: PAGE, ..all(keys) };
                let response: RangeCount = self.connection.unary(path::RANGE, &request).await?;
                ensure!(response.count > 0, "the list is empty");
                Ok(())
            }
        }
    }

    async fn put(&mut self, keys: &Keyspace, number: usize) -> Result<()> {
        let request = PutRequest { key: keys.key(number), value: keys.value(number, self.count) };
        let response: HeaderOnly = self.connection.unary(path::PUT, &request).await?;
        keys.acknowledge(number, revision(response.header)?);
        Ok(())
    }

    async fn get(&mut self, keys: &Keyspace, number: usize, serializable: bool) -> Result<()> {
        let request = RangeRequest { key: keys.key(number), serializable, ..RangeRequest::default() };
        let acknowledged = keys.acknowledged(number);
        let response: RangeResponse = self.connection.unary(path::RANGE, &request).await?;
        let read = response.kvs.first().map_or(0, |kv| kv.mod_revision);
        // A linearizable read must see whatever was acknowledged before it began.
        ensure!(
            serializable || read >= acknowledged,
            "stale read: revision {read} after {acknowledged} was acknowledged"
        );
        Ok(())
    }

    async fn compare_and_put(&mut self, keys: &Keyspace, number: usize) -> Result<()> {
        let (key, value) = (keys.key(number), keys.value(number, self.count));
        let compare = Compare {
            result: 0,
            target: TARGET_MOD,
            key: key.clone(),
            union: Some(Target::ModRevision(keys.acknowledged(number))),
        };
        let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let request = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(Request::Put(PutRequest { key, value })) }],
            failure: vec![RequestOp { request: Some(Request::Range(read)) }],
        };
        let response: TxnResponse = self.connection.unary(path::TXN, &request).await?;
        if response.succeeded {
            keys.acknowledge(number, revision(response.header)?);
        } else {
            // In the mixed workload another client may have written the key, so reread it as a real client
            // would. The operation still counts, because the store executed it.
            self.refresh(keys, number).await?;
        }
        Ok(())
    }

    async fn refresh(&mut self, keys: &Keyspace, number: usize) -> Result<()> {
        let request = RangeRequest { key: keys.key(number), ..RangeRequest::default() };
        let response: RangeResponse = self.connection.unary(path::RANGE, &request).await?;
        if let Some(kv) = response.kvs.first() {
            keys.acknowledge(number, kv.mod_revision);
        }
        Ok(())
    }

    fn any(&mut self, keys: &Keyspace) -> usize {
        (next_random(&mut self.random) % keys.len().max(1) as u64) as usize
    }

    fn lease(&self) -> i64 {
        0x1000 + self.number as i64
    }
}

pub(crate) fn revision(header: Option<super::message::ResponseHeader>) -> Result<i64> {
    header.map(|header| header.revision).context("the response has no header")
}

fn watch_all(keys: &Keyspace) -> WatchCreateRequest {
    let RangeRequest { key, range_end, .. } = all(keys);
    WatchCreateRequest { key, range_end }
}

/// Returns a range request for a whole keyspace.
pub(crate) fn all(keys: &Keyspace) -> RangeRequest {
    let start = keys.prefix().as_bytes();
    let mut end = start.to_vec();
    // The prefix ends in `/`, so incrementing the last byte cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    RangeRequest { key: Bytes::copy_from_slice(start), range_end: end.into(), ..RangeRequest::default() }
}
