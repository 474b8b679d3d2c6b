//! The [`Registry`] type and the storage primitives that its operations share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use apimachinery::patch::apply::{Writer, track_create, track_update};
use apimachinery::{ApiError, StatusReason, time, weight};
use component_base::Health;
use jiff::Timestamp;
use kinds::{Kind, SharedCatalog};
use serde_json::Value;
use store_api::{
    Author, Command, Compare, CompareTarget, Consistency, KeyRange, KeyValue, Op, OpResult, Revision,
    StoreHandle, StoreLeaseId, Txn, WriteContext, WriteError,
};

use crate::environment::Environment;
use crate::hooks::{HookContext, HookTable, SideOps};
use crate::options::ReadAt;
use crate::proposals::{Effect, Proposals};
use crate::recent::window::RecentWindow;
use crate::resources::service_allocator::ServiceRanges;
use crate::selection::AttributeCache;
use crate::selector_index::SelectorIndexes;
use crate::shares::{Promise, Put, Shares};
use crate::ttl_leases::{REUSE_PERIOD, TtlLeases};
use crate::{keys, resources, store_errors};

/// Maximum time for a write to be applied. Chosen so that clients learn of quorum loss within 10 s.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum time a read waits for a quorum or for a revision.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts of a write that conflicts with concurrent writes, after which it fails with
/// 409.
pub(crate) const ATTEMPTS_MAX: u32 = 24;
/// The size to which a create or an update may grow a stored object. The store takes 8 MiB, and the rest is kept for marking
/// the object as terminating. Otherwise its owner could make a pod that can be neither evicted nor preempted.
const STORED_BYTES_MAX: usize = 7 << 20;

/// Rejects an object that a patch, defaults or admission have grown beyond [`weight::MAX`], before the later
/// steps copy it. An object that is stored already may always shrink, so that its finalizers can be removed.
pub(crate) fn check_weight(new: &Value, old: Option<&Value>) -> Result<(), ApiError> {
    let found = weight::of(new);
    if found <= weight::MAX || old.is_some_and(|old| found <= weight::of(old)) {
        return Ok(());
    }
    let message = format!("Request entity too large: {}", weight::EXCEEDED);
    Err(ApiError::new(413, StatusReason::RequestEntityTooLarge, message))
}

/// Generic storage for API objects of every kind.
pub struct Registry {
    pub(crate) store: StoreHandle,
    catalog: SharedCatalog,
    pub(crate) environment: Arc<dyn Environment>,
    pub(crate) service_ranges: ServiceRanges,
    pub(crate) attribute_cache: Arc<AttributeCache>,
    pub(crate) selector_indexes: SelectorIndexes,
    pub(crate) recent: parking_lot::Mutex<RecentWindow>,
    shares: Shares,
    hooks: HookTable,
    ttl_leases: TtlLeases,
    commit_observer: OnceLock<Box<CommitObserver>>,
}

type CommitObserver = dyn Fn(&str, Duration) + Send + Sync;

/// Request attributes that a write operation needs.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// Author and fencing token proposed with the write.
    pub write: WriteContext,
    /// Time at which the request was received.
    pub now: Timestamp,
    /// Whether to skip the final commit.
    pub dry_run: bool,
    /// Whether `managedFields` was already updated by server-side apply.
    pub is_apply: bool,
    /// Whether the user may do everything in the cluster, and so is not limited to a share of the store.
    pub owns_cluster: bool,
    /// The ledger of the request's writes.
    pub proposals: Arc<Proposals>,
}

impl RequestContext {
    /// Returns whether a failed attempt may be repeated. After a proposal with an unknown outcome, a second one
    /// could apply a patch twice, or report the first one's effect as a conflict.
    pub(crate) fn may_retry(&self) -> bool {
        let tally = self.proposals.tally();
        tally.indeterminate == 0 && !tally.is_closed
    }
}

/// The state of a key as read by one attempt of an operation.
#[derive(Clone, Debug)]
pub(crate) struct KeyState {
    pub(crate) kv: Option<Arc<KeyValue>>,
    /// Whether the read was linearizable. An error derived from a possibly stale state must be confirmed
    /// against the latest state before it is returned.
    pub(crate) fresh: bool,
}

/// The outcome of a conditional write.
pub(crate) enum CommitOutcome {
    /// The write was committed at this revision.
    Applied(Revision),
    /// A compare failed. Holds the state of the key at that point.
    Conflict(KeyState),
}

impl Registry {
    /// Creates a registry on top of `store`.
    pub fn new(
        store: StoreHandle,
        catalog: SharedCatalog,
        environment: Arc<dyn Environment>,
        service_ranges: ServiceRanges,
    ) -> Registry {
        Registry {
            shares: Shares::new(store.clone()),
            store,
            catalog,
            environment,
            hooks: resources::builtin_hooks(service_ranges.clone()),
            service_ranges,
            attribute_cache: Arc::default(),
            selector_indexes: SelectorIndexes::new(Health::default()),
            recent: parking_lot::Mutex::default(),
            commit_observer: OnceLock::new(),
            ttl_leases: TtlLeases::default(),
        }
    }

    /// Lists the registry's background jobs in `health`.
    pub fn with_health(self, health: &Health) -> Registry {
        Registry { selector_indexes: SelectorIndexes::new(health.clone()), ..self }
    }

    /// Registers a callback that receives the request verb and the latency of each store write. Only the first
    /// registration takes effect.
    pub fn observe_commits(&self, observe: impl Fn(&str, Duration) + Send + Sync + 'static) {
        self.commit_observer.get_or_init(|| Box::new(observe));
    }

    /// Returns the underlying store.
    pub fn store(&self) -> &StoreHandle {
        &self.store
    }

    /// Returns the account of who uses the store.
    pub fn shares(&self) -> &Shares {
        &self.shares
    }

    /// Checks that `put` stays within its namespace's share of the history.
    pub(crate) fn check_history_share(&self, context: &RequestContext, put: Put<'_>) -> Result<(), ApiError> {
        if context.owns_cluster { Ok(()) } else { self.shares.pace(&context.write.author.user, put) }
    }

    /// Promises the space for `put`, which stores `value`, within the store's quota and its namespace's shares.
    pub(crate) fn promise_space(
        &self,
        context: &RequestContext,
        put: Put<'_>,
        value: &[u8],
    ) -> Result<Promise<'_>, ApiError> {
        if put.after > STORED_BYTES_MAX.max(put.before.unwrap_or(0)) {
            let message =
                format!("Request entity too large: an object may have {STORED_BYTES_MAX} bytes of JSON");
            return Err(ApiError::new(413, StatusReason::RequestEntityTooLarge, message));
        }
        let promise = self.shares.promise(&context.write.author.user, context.owns_cluster, put, value)?;
        self.check_history_share(context, put)?;
        Ok(promise)
    }

    /// Returns the handle to the served kinds.
    pub fn catalog(&self) -> &SharedCatalog {
        &self.catalog
    }

    /// Returns the wall-clock time.
    pub fn now(&self) -> Timestamp {
        self.environment.now()
    }

    /// Returns a new UID.
    pub fn new_uid(&self) -> String {
        self.environment.new_uid()
    }

    /// Returns a random number.
    pub fn random(&self) -> u64 {
        self.environment.random()
    }

    /// Returns a random name suffix of `length` characters.
    pub fn random_suffix(&self, length: usize) -> String {
        crate::environment::random_suffix(self.environment.as_ref(), length)
    }

    /// Returns the context of a write that the API server makes on its own behalf.
    pub fn own_context(&self, verb: &str, field_manager: &str) -> RequestContext {
        let author = Author {
            user: "system:apiserver".to_owned(),
            verb: verb.to_owned(),
            field_manager: field_manager.to_owned(),
            request_id: self.new_uid(),
        };
        let write = WriteContext { author, fence: None };
        RequestContext {
            write,
            now: self.now(),
            dry_run: false,
            is_apply: false,
            owns_cluster: true,
            proposals: Arc::default(),
        }
    }

    /// Fails if this master knows that it has no quorum. Requests would otherwise pile up until their timeouts, and keep
    /// their clients from trying another master.
    fn require_quorum(&self) -> Result<(), ApiError> {
        if self.store.has_lost_quorum() {
            let message = "no quorum: this master cannot reach a majority of the masters; try again, or try another one";
            return Err(ApiError::timeout(message, 1));
        }
        Ok(())
    }

    /// Waits until local reads satisfy the consistency `at`.
    pub(crate) async fn barrier(&self, at: ReadAt) -> Result<(), ApiError> {
        let consistency = match at {
            ReadAt::Newest => {
                self.require_quorum()?;
                Consistency::Linearizable
            }
            ReadAt::Any => return Ok(()),
            ReadAt::NotOlderThan(revision) | ReadAt::Exact(revision) => Consistency::NotOlderThan(revision),
        };
        match self.store.barrier(consistency, READ_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(error) => Err(store_errors::read_error(&error)),
        }
    }

    /// Reads a key from this member's local state.
    pub(crate) fn read_local(&self, key: &str) -> Result<Option<Arc<KeyValue>>, ApiError> {
        self.hook_context().read_local(key)
    }

    fn hook_context(&self) -> HookContext<'_> {
        HookContext { store: &self.store, environment: self.environment.as_ref() }
    }

    /// Returns whether `kind` has a storage hook.
    pub(crate) fn has_hook(&self, kind: &Kind) -> bool {
        self.hooks.contains_key(&kind.storage_resource())
    }

    /// Runs the storage hook of `kind`, if it has one.
    pub(crate) fn before_commit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        new: Option<&mut Value>,
    ) -> Result<SideOps, ApiError> {
        match self.hooks.get(&kind.storage_resource()) {
            Some(hook) => hook.before_commit(&self.hook_context(), old, new),
            None => self.definition_guard(kind, new.as_deref().filter(|_| old.is_none())),
        }
    }

    /// Returns the preconditions on the CustomResourceDefinition of `kind`, if it has one.
    pub(crate) fn definition_guard(&self, kind: &Kind, created: Option<&Value>) -> Result<SideOps, ApiError> {
        resources::custom_resource_definition::definition_guard(&self.hook_context(), kind, created)
    }

    /// Returns the store lease to attach to an object of `kind`, or lease 0 (none) if the kind has no TTL.
    pub(crate) async fn lease_for(&self, kind: &Kind) -> Result<StoreLeaseId, ApiError> {
        let Some(ttl) = kind.ttl else { return Ok(StoreLeaseId(0)) };
        if let Some(id) = self.ttl_leases.get(ttl) {
            return Ok(id);
        }
        self.require_quorum()?;
        // Concurrent writers may each grant a lease, which is harmless.
        let id = StoreLeaseId(self.environment.random().max(1));
        let ttl_seconds = (ttl + REUSE_PERIOD).as_secs();
        self.store
            .propose(Command::LeaseGrant { id, ttl_seconds }, WriteContext::default(), WRITE_TIMEOUT)
            .await
            .map_err(|error| store_errors::write_error(&error))?;
        self.ttl_leases.insert(ttl, id);
        Ok(id)
    }

    /// Reads a key, linearizably if `fresh` is set and locally otherwise.
    pub(crate) async fn read_state(&self, key: &str, fresh: bool) -> Result<KeyState, ApiError> {
        if fresh {
            self.barrier(ReadAt::Newest).await?;
        }
        Ok(KeyState { kv: self.read_local(key)?, fresh })
    }

    /// Commits `op` and the side operations if `key` is still at revision `expected` and the side compares
    /// hold.
    pub(crate) async fn commit(
        &self,
        context: &RequestContext,
        key: &str,
        expected: Revision,
        op: Op,
        side: SideOps,
    ) -> Result<CommitOutcome, ApiError> {
        let key = bytes::Bytes::copy_from_slice(key.as_bytes());
        let mut compare = vec![Compare { key: key.clone(), target: CompareTarget::ModRevisionIs(expected) }];
        compare.extend(side.compare);
        let written_bytes = if let Op::Put { value, .. } = &op { value.len() } else { 0 };
        let mut success = vec![op];
        success.extend(side.success);
        let failure = vec![Op::Get { range: KeyRange::key(key), limit: 1 }];
        self.require_quorum()?;
        let proposal = context.proposals.begin()?;
        let started = tokio::time::Instant::now();
        let result =
            self.store.txn(Txn { compare, success, failure }, context.write.clone(), WRITE_TIMEOUT).await;
        self.shares.note_commit(written_bytes);
        proposal.finish(match &result {
            Ok(result) if result.succeeded => Effect::Applied,
            Err(WriteError::Unknown(_)) => Effect::Indeterminate,
            Ok(_) | Err(_) => Effect::Rejected,
        });
        if let Some(observe) = self.commit_observer.get() {
            observe(&context.write.author.verb, started.elapsed());
        }
        let result = result.map_err(|error| store_errors::write_error(&error))?;
        if result.succeeded {
            return Ok(CommitOutcome::Applied(result.revision));
        }
        let kv = match result.results.into_iter().next() {
            Some(OpResult::Get(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        Ok(CommitOutcome::Conflict(KeyState { kv, fresh: true }))
    }
}

/// Returns the key of an object. `namespace` is ignored for cluster-scoped kinds.
pub(crate) fn key_of(kind: &Kind, namespace: &str, name: &str) -> String {
    keys::object_key(&kind.storage_resource(), namespace_of(kind, namespace), name)
}

/// Returns `namespace`, or the empty string for cluster-scoped kinds.
pub(crate) fn namespace_of<'a>(kind: &Kind, namespace: &'a str) -> &'a str {
    if kind.namespaced() { namespace } else { "" }
}

/// Updates `managedFields` for a write other than server-side apply.
pub fn track_fields(
    kind: &Kind,
    context: &RequestContext,
    subresource: &str,
    old: Option<&Value>,
    new: &mut Value,
) {
    let stamp = time::format_time(context.now.as_second());
    let writer = Writer {
        manager: &context.write.author.field_manager,
        api_version: &kind.api_version(),
        subresource,
        time: &stamp,
        reset_fields: kind.reset_fields(subresource),
    };
    match old {
        Some(old) => track_update(old, new, kind.schema(), writer),
        None => {
            let mut zero = Value::Object(serde_json::Map::new());
            kind.normalize(&mut zero);
            track_create(&zero, new, kind.schema(), writer);
        }
    }
}
