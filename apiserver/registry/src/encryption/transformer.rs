//! The [`Store`] that encrypts values on their way in and decrypts them on their way out. The upstream
//! counterpart is `value.Transformer`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use store_api::sizes::Sizes;
use store_api::watch::WatchSource;
use store_api::{
    Command, CommandOutcome, Consistency, Event, Key, KeyHistory, KeyValue, LeaderLease, Op, OpResult, Range,
    RangeResult, ReadError, Revision, Store, StoreHandle, StoreStatus, TimeError, Txn, TxnResult, Watch,
    WatchError, WatchItem, WatchRequest, WriteContext, WriteError,
};
use tokio::sync::watch;

use super::{Encryption, EncryptionError, is_covered, is_encrypted};

pub(super) fn wrap(raw: StoreHandle, encryption: Arc<Encryption>) -> StoreHandle {
    StoreHandle::new(Arc::new(Transformer { raw, encryption }))
}

struct Transformer {
    raw: StoreHandle,
    encryption: Arc<Encryption>,
}

impl Transformer {
    fn encrypt_command(&self, command: &mut Command) -> Result<(), WriteError> {
        match command {
            Command::Txn(txn) => self.encrypt_txn(txn),
            Command::Guarded { command, .. } => self.encrypt_command(command),
            _ => Ok(()),
        }
    }

    fn encrypt_txn(&self, txn: &mut Txn) -> Result<(), WriteError> {
        let stopped = |error: &dyn std::error::Error| WriteError::Stopped(error.to_string());
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match op {
                Op::Put { key, value, .. } | Op::Update { key, value: Some(value), .. }
                    if is_covered(key) =>
                {
                    let active = self.encryption.active_key().map_err(|error| stopped(&error))?;
                    *value = self.encryption.encrypt(active, key, value).map_err(|error| stopped(&error))?;
                }
                Op::Txn(inner) => self.encrypt_txn(inner)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn decrypt_all<'a>(&self, kvs: impl IntoIterator<Item = &'a mut Arc<KeyValue>>) -> Result<(), ReadError> {
        for kv in kvs.into_iter().filter(|kv| is_encrypted(kv)) {
            *kv = self.encryption.decrypt(kv).map_err(|error| ReadError::Unavailable(error.to_string()))?;
        }
        Ok(())
    }

    fn decrypt_range(&self, mut result: RangeResult) -> Result<RangeResult, ReadError> {
        self.decrypt_all(&mut result.kvs)?;
        Ok(result)
    }

    fn decrypt_results(&self, results: &mut [OpResult]) -> Result<(), ReadError> {
        results.iter_mut().try_for_each(|result| match result {
            OpResult::Put { kv, prev } => self.decrypt_all([kv].into_iter().chain(prev)),
            OpResult::Delete { prev } => self.decrypt_all(prev),
            OpResult::Get(range) => self.decrypt_all(&mut range.kvs),
            OpResult::Txn { results, .. } => self.decrypt_results(results),
        })
    }
}

#[async_trait]
impl Store for Transformer {
    async fn propose(
        &self,
        mut command: Command,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<CommandOutcome, WriteError> {
        self.encrypt_command(&mut command)?;
        let mut outcome = self.raw.propose(command, context, timeout).await?;
        if let CommandOutcome::Txn(result) = &mut outcome {
            // The transaction has been applied, so no error may claim that it was rejected.
            let decrypted = self.decrypt_results(&mut result.results);
            decrypted.map_err(|error| WriteError::Unknown(error.to_string()))?;
        }
        Ok(outcome)
    }

    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError> {
        self.raw.barrier(consistency, timeout).await
    }

    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.decrypt_range(self.raw.range_local(range)?)
    }

    async fn read(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        self.decrypt_range(self.raw.read(range, timeout).await?)
    }

    async fn read_page(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        self.decrypt_range(self.raw.read_page(range, timeout).await?)
    }

    async fn read_txn(&self, txn: &Txn, timeout: Duration) -> Result<TxnResult, ReadError> {
        let mut result = self.raw.read_txn(txn, timeout).await?;
        self.decrypt_results(&mut result.results)?;
        Ok(result)
    }

    fn sizes(&self) -> Box<dyn Sizes> {
        self.raw.sizes()
    }

    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError> {
        self.raw.key_history(key, limit)
    }

    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError> {
        self.raw.revision_at(time).await
    }

    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError> {
        let raw = self.raw.watch(request)?;
        Ok(Watch::new(Box::new(DecryptingWatch { raw, encryption: self.encryption.clone() })))
    }

    fn revision(&self) -> Revision {
        self.raw.revision()
    }

    fn status(&self) -> StoreStatus {
        self.raw.status()
    }

    fn has_lost_quorum(&self) -> bool {
        self.raw.has_lost_quorum()
    }

    fn leader_lease(&self) -> Option<LeaderLease> {
        self.raw.leader_lease()
    }

    fn leader_lease_changes(&self) -> watch::Receiver<u64> {
        self.raw.leader_lease_changes()
    }
}

struct DecryptingWatch {
    raw: Watch,
    encryption: Arc<Encryption>,
}

impl DecryptingWatch {
    fn decrypt(&self, event: &Event) -> Result<Event, EncryptionError> {
        let prev = event.prev.as_ref().map(|prev| self.encryption.decrypt(prev)).transpose()?;
        Ok(Event { kind: event.kind, kv: self.encryption.decrypt(&event.kv)?, prev })
    }
}

#[async_trait]
impl WatchSource for DecryptingWatch {
    async fn next(&mut self) -> Result<WatchItem, WatchError> {
        let mut item = self.raw.next().await?;
        if let WatchItem::Events { events, .. } = &mut item
            && events.iter().any(|event| is_covered(&event.kv.key))
        {
            let decrypted: Result<_, _> = events.iter().map(|event| self.decrypt(event)).collect();
            *events = decrypted.map_err(|error| WatchError::Stopped(error.to_string()))?;
        }
        Ok(item)
    }

    fn mute_progress(&mut self) {
        self.raw.mute_progress();
    }

    fn request_progress(&mut self) {
        self.raw.request_progress();
    }
}
