//! Encryption of Secrets at rest (ADR 9). The upstream counterparts are `k8s.io/apiserver/pkg/storage/value`
//! and k3s's `secrets-encrypt`.
//!
//! A **root key** lives in a file on every master. A **data key** is derived from a root key and a generation
//! number. Each encrypted value names its data key, so a master that has the root key can read any revision.
//! The store holds only the [`Policy`], which names the data key for new writes.
//!
//! [`Encryption::store`] wraps the store for the API server. Everything below it, including the WAL,
//! snapshots, history and backups, sees only ciphertext.

mod envelope;
mod plaintext_cache;
mod transformer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::ApiError;
use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use store_api::{
    Author, Compare, CompareTarget, Consistency, KeyRange, KeyValue, Op, Range, ReadError, Revision,
    StoreHandle, StoreLeaseId, Txn, WriteContext,
};

pub use envelope::{DataKeyId, EncryptionError, RootKey, RootKeyId};
use plaintext_cache::PlaintextCache;

use crate::registry::{READ_TIMEOUT, WRITE_TIMEOUT};
use crate::store_errors::{read_error, write_error};

/// The prefix of the keys whose values are encrypted.
const ENCRYPTED_PREFIX: &str = "/registry/core/secrets/";
/// The key of the [`Policy`]. It is an ordinary key, so that backups in etcd's format keep it.
pub const POLICY_KEY: &str = "/xebec/secrets-encryption";
/// The number of values that a scan handles before it yields.
const PAGE: u64 = 256;
/// The pause between two rewrites, which leaves the store and the watchers room for other work.
const REWRITE_PAUSE: Duration = Duration::from_millis(2);

/// How Secrets are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Whether new values are encrypted.
    pub enabled: bool,
    /// The data key for new values.
    pub key: DataKeyId,
}

/// The root keys of one master.
#[derive(Clone, Debug, Default)]
pub struct Keyring {
    /// The keys that this master can use, oldest first.
    pub roots: Vec<RootKey>,
}

impl Keyring {
    /// Returns the policy in effect, given the value of [`POLICY_KEY`]. Until one is stored, Secrets are encrypted
    /// under the oldest root key.
    pub fn policy(&self, stored: Option<&[u8]>) -> Result<Policy, EncryptionError> {
        if let Some(stored) = stored {
            return serde_json::from_slice(stored).map_err(|_| EncryptionError::InvalidPolicy);
        }
        let root = self.roots.first().ok_or(EncryptionError::NoKeys)?.id();
        Ok(Policy { enabled: true, key: DataKeyId { root, generation: 1 } })
    }

    /// Returns the root key `id`.
    pub fn root(&self, id: RootKeyId) -> Result<&RootKey, EncryptionError> {
        self.roots.iter().find(|root| root.id() == id).ok_or(EncryptionError::MissingKey(id))
    }

    /// Checks that `kv` is plaintext or that it decrypts.
    pub fn verify(&self, kv: &KeyValue) -> Result<(), EncryptionError> {
        self.decrypt(kv).map(drop)
    }

    /// Returns the plaintext value of `kv`.
    pub fn decrypt(&self, kv: &KeyValue) -> Result<Bytes, EncryptionError> {
        match is_encrypted(kv) {
            true => envelope::open(&self.roots, &kv.key, &kv.value).map(Bytes::from),
            false => Ok(kv.value.clone()),
        }
    }

    /// Returns the value of `kv` as a store without a policy holds it.
    pub fn encrypt_initial(&self, kv: &KeyValue) -> Result<Bytes, EncryptionError> {
        if !is_covered(&kv.key) {
            return Ok(kv.value.clone());
        }
        envelope::seal(&self.roots, self.policy(None)?.key, &kv.key, &kv.value).map(Bytes::from)
    }
}

/// The number of stored Secrets by the way they are written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The Secrets that are not encrypted.
    pub plaintext: u64,
    /// The encrypted Secrets, by the name of their data key.
    pub encrypted: BTreeMap<String, u64>,
    /// The Secrets that do not follow the policy yet.
    pub pending: u64,
}

/// The encryption layer of one master.
pub struct Encryption {
    raw: StoreHandle,
    keyring: RwLock<Keyring>,
    plaintexts: PlaintextCache,
}

impl Encryption {
    /// Creates the layer on top of the store `raw`.
    pub fn new(raw: StoreHandle, keyring: Keyring) -> Arc<Encryption> {
        Arc::new(Encryption { raw, keyring: RwLock::new(keyring), plaintexts: PlaintextCache::default() })
    }

    /// Returns a view of the store that encrypts on write and decrypts on read.
    pub fn store(self: &Arc<Self>) -> StoreHandle {
        transformer::wrap(self.raw.clone(), self.clone())
    }

    /// Replaces the root keys.
    pub fn set_keyring(&self, keyring: Keyring) {
        *self.keyring.write() = keyring;
    }

    /// Returns the IDs of this master's root keys.
    pub fn root_keys(&self) -> Vec<RootKeyId> {
        self.keyring.read().roots.iter().map(RootKey::id).collect()
    }

    /// Returns the policy in this member's state, and the revision at which it was stored or 0 for the default.
    pub fn policy(&self) -> Result<(Policy, Revision), ReadError> {
        let stored = self.raw.range_local(&Range::now(KeyRange::key(POLICY_KEY)))?.kvs.pop();
        let policy = self.keyring.read().policy(stored.as_ref().map(|kv| &kv.value[..]));
        let policy = policy.map_err(|error| ReadError::Unavailable(error.to_string()))?;
        Ok((policy, stored.map_or(Revision(0), |kv| kv.mod_revision)))
    }

    /// Like [`Encryption::policy`], but linearizable.
    pub async fn latest_policy(&self) -> Result<(Policy, Revision), ApiError> {
        let reached = self.raw.barrier(Consistency::Linearizable, READ_TIMEOUT).await;
        reached.and_then(|_| self.policy()).map_err(|error| read_error(&error))
    }

    /// Replaces the policy that was stored at `expected`. Returns `false` if it has changed since.
    pub async fn set_policy(&self, policy: Policy, expected: Revision) -> Result<bool, ApiError> {
        let value = serde_json::to_vec(&policy).map_err(ApiError::internal)?;
        self.replace(POLICY_KEY.into(), expected, value.into(), StoreLeaseId(0)).await
    }

    /// Counts the Secrets in this member's state.
    pub async fn usage(&self) -> Result<Usage, ApiError> {
        let active = self.active_key().map_err(|error| read_error(&error))?;
        let (mut usage, mut rest) = (Usage::default(), Some(KeyRange::prefix(ENCRYPTED_PREFIX)));
        while let Some(page) = self.next_page(&mut rest).await? {
            for key in page.iter().map(|kv| envelope::data_key_of(&kv.value)) {
                usage.pending += u64::from(key != active);
                match key {
                    Some(key) => *usage.encrypted.entry(key.to_string()).or_default() += 1,
                    None => usage.plaintext += 1,
                }
            }
        }
        Ok(usage)
    }

    /// Rewrites the Secrets that do not follow the policy, and returns their number. One that does not decrypt
    /// is reported after the others have been rewritten.
    pub async fn reencrypt(&self) -> Result<u64, ApiError> {
        let (mut rewritten, mut rest) = (0, Some(KeyRange::prefix(ENCRYPTED_PREFIX)));
        let mut failure = None;
        while let Some(page) = self.next_page(&mut rest).await? {
            let active = self.active_key().map_err(|error| read_error(&error))?;
            for kv in page.into_iter().filter(|kv| envelope::data_key_of(&kv.value) != active) {
                match self.decrypt(&kv).and_then(|plain| self.encrypt(active, &kv.key, &plain.value)) {
                    // A client that wrote in the meantime has done the work.
                    Ok(value) => {
                        let is_written = self.replace(kv.key.clone(), kv.mod_revision, value, kv.lease);
                        rewritten += u64::from(is_written.await?);
                    }
                    Err(error) => failure = Some(error),
                }
                tokio::time::sleep(REWRITE_PAUSE).await;
            }
        }
        failure.map_or(Ok(rewritten), |error| Err(ApiError::internal(error)))
    }

    /// Reads the first values of `rest` and removes them from it.
    async fn next_page(&self, rest: &mut Option<KeyRange>) -> Result<Option<Vec<Arc<KeyValue>>>, ApiError> {
        let Some(range) = rest.take() else { return Ok(None) };
        tokio::task::yield_now().await;
        let request = Range { limit: PAGE, ..Range::now(range.clone()) };
        let page = self.raw.range_local(&request).map_err(|error| read_error(&error))?;
        let last = page.kvs.last().filter(|_| page.more);
        *rest = last.map(|last| KeyRange { start: [&last.key[..], &[0]].concat().into(), ..range });
        Ok(Some(page.kvs))
    }

    async fn replace(
        &self,
        key: Bytes,
        expected: Revision,
        value: Bytes,
        lease: StoreLeaseId,
    ) -> Result<bool, ApiError> {
        let compare = vec![Compare { key: key.clone(), target: CompareTarget::ModRevisionIs(expected) }];
        let txn = Txn { compare, success: vec![Op::Put { key, value, lease }], failure: Vec::new() };
        let author =
            Author { user: "system:secrets-encrypt".into(), verb: "update".into(), ..Author::default() };
        let result = self.raw.txn(txn, WriteContext { author, fence: None }, WRITE_TIMEOUT).await;
        Ok(result.map_err(|error| write_error(&error))?.succeeded)
    }

    fn active_key(&self) -> Result<Option<DataKeyId>, ReadError> {
        let (policy, _) = self.policy()?;
        Ok(policy.enabled.then_some(policy.key))
    }

    fn encrypt(&self, with: Option<DataKeyId>, key: &[u8], value: &Bytes) -> Result<Bytes, EncryptionError> {
        let Some(with) = with else { return Ok(value.clone()) };
        envelope::seal(&self.keyring.read().roots, with, key, value).map(Bytes::from)
    }

    fn decrypt(&self, kv: &Arc<KeyValue>) -> Result<Arc<KeyValue>, EncryptionError> {
        if !is_encrypted(kv) {
            return Ok(kv.clone());
        }
        let open = || envelope::open(&self.keyring.read().roots, &kv.key, &kv.value);
        let value = self.plaintexts.get_or_open(kv, open)?;
        Ok(Arc::new(KeyValue { value, ..KeyValue::clone(kv) }))
    }
}

fn is_covered(key: &[u8]) -> bool {
    key.starts_with(ENCRYPTED_PREFIX.as_bytes())
}

fn is_encrypted(kv: &KeyValue) -> bool {
    is_covered(&kv.key) && envelope::data_key_of(&kv.value).is_some()
}
