//! Keeps the catalog in sync with the CustomResourceDefinitions (CRDs) in the store. The upstream counterpart is
//! the CRD handler in `k8s.io/apiextensions-apiserver/pkg/apiserver`.
//!
//! Every master follows its own replica. A request does not depend on how far that has got: it brings the catalog
//! up to date itself if its CRD has changed, and catches up with the leader before it reports an unknown resource.

mod controller;
mod conversion;

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{ApiError, GroupResource, object};
use component_base::Task;
use kinds::custom_resource::{self, CLEANUP_FINALIZER, DefinedKinds, condition_status, definitions_resource};
use kinds::{Catalog, Kind, SharedCatalog};
use parking_lot::RwLock;
use registry::{Registry, codec, keys, store_errors};
use serde_json::Value;
use store_api::{Consistency, KeyRange, KeyValue, Range, Revision};
use tokio::sync::{Mutex, Notify};

use crate::quorum::QuorumMonitor;
use crate::request::call::ApiCall;
use crate::webhook_client::WebhookClient;

/// Maximum time that a request for an unknown resource waits for this member to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for discovery, which then falls back to local state so that it works without a quorum.
const DISCOVERY_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// The CRDs that the catalog reflects.
pub(crate) struct CustomResources {
    registry: Arc<Registry>,
    webhook_client: Arc<WebhookClient>,
    /// By store key.
    loaded: RwLock<BTreeMap<store_api::Key, Arc<Loaded>>>,
    /// Held while the catalog is being updated.
    updating: Arc<Mutex<()>>,
    /// Wakes the controller.
    changed: Notify,
}

/// What is retained of one revision of a CRD.
struct Loaded {
    name: String,
    uid: String,
    revision: Revision,
    /// A hash of everything that the kinds are built from. Other changes leave kinds and watches alone.
    fingerprint: u64,
    /// The storage version, unless the CRD can have no objects.
    storage: Option<Arc<Kind>>,
    needs_names: bool,
    needs_cleanup: bool,
}

impl CustomResources {
    pub(crate) fn new(registry: Arc<Registry>, webhook_client: Arc<WebhookClient>) -> Arc<CustomResources> {
        let (loaded, updating, changed) = Default::default();
        Arc::new(CustomResources { registry, webhook_client, loaded, updating, changed })
    }

    /// Loads, follows, establishes and finalizes the CRDs until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, task: Task) {
        tokio::join!(follow(&self, task), controller::run(&self));
    }
}

async fn follow(state: &Arc<CustomResources>, task: Task) {
    let prefix = keys::resource_prefix(&definitions_resource());
    let mut follower = registry::follow(state.registry.store(), vec![prefix], task);
    loop {
        follower.changed().await;
        if let Err(error) = sync(state).await {
            follower.restart(&error);
        }
    }
}

/// Brings the catalog up to date for one request. After an error, the request's resource may exist even though
/// the catalog lacks it.
pub(crate) async fn catch_up(
    state: &Arc<CustomResources>,
    quorum: &QuorumMonitor,
    call: &mut ApiCall,
) -> Result<(), ApiError> {
    let info = &call.info;
    let barrier = async |timeout| {
        if quorum.is_lost() {
            return Err(ApiError::service_unavailable("this API server cannot reach a quorum"));
        }
        let reached = state.registry.store().barrier(Consistency::Linearizable, timeout).await;
        reached.map(drop).map_err(|error| store_errors::read_error(&error))
    };
    let mut outcome = Ok(());
    if info.is_resource {
        match call.catalog.resource(&info.group, &info.version, &info.resource).map(|kind| &kind.definition) {
            Some(None) => return Ok(()),
            Some(Some(definition)) if is_current(state, &definition.name) => {}
            Some(Some(_)) => sync(state).await?,
            None if info.group.contains('.') => {
                outcome = barrier(CATCH_UP_TIMEOUT).await;
                if !is_current(state, &format!("{}.{}", info.resource, info.group)) {
                    sync(state).await?;
                }
            }
            None => return Ok(()),
        }
    } else if info.path.starts_with("/apis") || info.path.starts_with("/openapi") {
        let _ = barrier(DISCOVERY_CATCH_UP_TIMEOUT).await;
        sync(state).await?;
    } else {
        return Ok(());
    }
    call.catalog = state.registry.catalog().snapshot();
    outcome
}

fn read(state: &CustomResources, range: KeyRange) -> Result<Vec<Arc<KeyValue>>, ApiError> {
    let result = state.registry.store().range_local(&Range::now(range));
    Ok(result.map_err(|error| store_errors::read_error(&error))?.kvs)
}

/// Returns whether the catalog reflects this member's state of one CRD.
fn is_current(state: &CustomResources, name: &str) -> bool {
    let key = keys::object_key(&definitions_resource(), "", name);
    let loaded = state.loaded.read().get(key.as_bytes()).map(|crd| crd.revision);
    read(state, KeyRange::key(key)).is_ok_and(|kvs| kvs.first().map(|kv| kv.mod_revision) == loaded)
}

/// Updates the catalog to this member's state of all CRDs.
async fn sync(state: &Arc<CustomResources>) -> Result<(), ApiError> {
    let guard = Arc::clone(&state.updating).lock_owned().await;
    let stored = read(state, keys::collection_range(&definitions_resource(), ""))?;
    let revisions = stored.iter().map(|kv| (&kv.key, kv.mod_revision));
    if revisions.eq(state.loaded.read().iter().map(|(key, crd)| (key, crd.revision))) {
        return Ok(());
    }
    let state = Arc::clone(state);
    // The guard moves along, because the work continues if the request is canceled.
    let update = tokio::task::spawn_blocking(move || {
        update_catalog(&state, &stored);
        drop(guard);
    });
    update.await.map_err(ApiError::internal)
}

fn update_catalog(state: &CustomResources, stored: &[Arc<KeyValue>]) {
    let catalog = state.registry.catalog();
    let mut previous: HashMap<_, _> = state.loaded.read().clone().into_iter().collect();
    let mut loaded = BTreeMap::new();
    let mut changes = Vec::new();
    for kv in stored {
        let crd = match previous.remove(&kv.key) {
            Some(before) if before.revision == kv.mod_revision => before,
            before => {
                let (crd, served) = load(state, kv, before.as_deref());
                changes.extend(served.map(|served| (GroupResource::parse(&crd.name), served)));
                Arc::new(crd)
            }
        };
        loaded.insert(kv.key.clone(), crd);
    }
    changes.extend(previous.values().map(|crd| (GroupResource::parse(&crd.name), Vec::new())));
    // A name may have passed from one of these CRDs to another, so the failures are tried again once all old
    // kinds are gone.
    changes.retain(|(resource, kinds)| !replace(catalog, resource, kinds));
    for (resource, kinds) in changes {
        if let Err(error) = catalog.register(kinds) {
            tracing::warn!(%resource, %error, "cannot serve CustomResourceDefinition");
        }
    }
    *state.loaded.write() = loaded;
    state.changed.notify_one();
}

/// Replaces the served versions of a resource. If that fails, the resource is left unregistered.
fn replace(catalog: &SharedCatalog, resource: &GroupResource, kinds: &[Kind]) -> bool {
    if !kinds.is_empty() && catalog.replace(kinds.to_vec()).is_ok() {
        return true;
    }
    // An error means that no CRD has registered the resource.
    let _ = catalog.unregister(resource);
    kinds.is_empty()
}

/// Decodes a CRD. Also returns its served kinds, unless they are the same as `before`.
fn load(state: &CustomResources, kv: &KeyValue, before: Option<&Loaded>) -> (Loaded, Option<Vec<Kind>>) {
    let crd = codec::decode(&kv.value).unwrap_or_else(|error| {
        tracing::error!(key = %String::from_utf8_lossy(&kv.key), %error, "failed to decode stored object");
        Value::Null
    });
    let (names, established) =
        (condition_status(&crd, "NamesAccepted"), condition_status(&crd, "Established"));
    let is_served = names == "True" || established == "True";
    let mut hasher = DefaultHasher::new();
    (kv.create_revision.0, &crd["spec"], &crd["status"]["acceptedNames"], is_served).hash(&mut hasher);
    let is_terminating = object::deletion_timestamp(&crd).is_some();
    let mut loaded = Loaded {
        name: object::name(&crd).to_owned(),
        uid: object::uid(&crd).to_owned(),
        revision: kv.mod_revision,
        fingerprint: hasher.finish(),
        storage: None,
        needs_names: !is_terminating && (names == "False" || established != "True"),
        needs_cleanup: is_terminating && object::finalizers(&crd).any(|name| name == CLEANUP_FINALIZER),
    };
    if let Some(before) = before.filter(|before| before.fingerprint == loaded.fingerprint) {
        loaded.storage.clone_from(&before.storage);
        return (loaded, None);
    }
    // A CRD named like a built-in resource must never reach its objects.
    let resource = GroupResource::parse(&loaded.name);
    let is_builtin = Catalog::builtin().kinds().iter().any(|kind| kind.group_resource() == resource);
    if is_builtin || crd["status"]["acceptedNames"]["kind"].as_str().is_none_or(str::is_empty) {
        return (loaded, Some(Vec::new()));
    }
    let webhook = conversion::webhook(&state.webhook_client, &crd["spec"]["conversion"]);
    let stored = kv.value.clone();
    let decode = move || codec::decode(&stored).unwrap_or_default();
    let DefinedKinds { served, storage } =
        custom_resource::kinds_of(&crd, decode, kv.create_revision.0, webhook);
    loaded.storage = storage.map(Arc::new);
    (loaded, Some(if is_served { served } else { Vec::new() }))
}
