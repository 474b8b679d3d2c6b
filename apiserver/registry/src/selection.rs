//! Label and field selector evaluation for lists and watches. The upstream counterpart is
//! `SelectionPredicate` in `k8s.io/apiserver/pkg/storage`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use apimachinery::selector::{FieldSelector, LabelSelector};
use apimachinery::{ApiError, GroupResource};
use kinds::Kind;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use store_api::{Key, KeyRange, KeyValue, Revision};

use crate::{codec, convert, keys};

/// Number of objects evaluated between yields to the runtime, which takes a few milliseconds. The API server
/// and the store share CPU cores, and a leader that misses heartbeats for about 300 ms loses leadership.
pub(crate) const YIELD_INTERVAL: usize = 64;

/// A collection filtered by label and field selectors.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    kind: Arc<Kind>,
    /// Resource under which the objects are stored.
    pub(crate) resource: GroupResource,
    /// Namespace, or empty for all namespaces and for cluster-scoped resources.
    pub(crate) namespace: String,
    labels: LabelSelector,
    fields: FieldSelector,
    cache: Arc<AttributeCache>,
}

impl Selection {
    pub(crate) fn new(
        kind: Arc<Kind>,
        namespace: &str,
        labels: LabelSelector,
        fields: FieldSelector,
        cache: Arc<AttributeCache>,
    ) -> Selection {
        let resource = kind.storage_resource();
        Selection { kind, resource, namespace: namespace.to_owned(), labels, fields, cache }
    }

    /// Returns the key range to scan, which is a single key if the selectors fix both namespace and name.
    pub(crate) fn range(&self) -> KeyRange {
        let namespace = match self.fields.exact("metadata.namespace") {
            Some(namespace) if self.kind.namespaced() && self.namespace.is_empty() => namespace,
            _ => &self.namespace,
        };
        match self.fields.exact("metadata.name") {
            Some(name) if !self.kind.namespaced() || !namespace.is_empty() => {
                KeyRange::key(keys::object_key(&self.resource, namespace, name))
            }
            _ => keys::collection_range(&self.resource, namespace),
        }
    }

    /// Returns whether there are no selectors.
    pub(crate) fn is_whole_collection(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Returns whether matching requires decoding the object, because the key alone is not enough.
    pub(crate) fn needs_object(&self) -> bool {
        !self.labels.is_everything()
            || self.fields.requirements().iter().any(|requirement| !is_in_key(&requirement.field))
    }

    /// Returns whether an object matches the selectors. Fails if the object cannot be converted.
    pub(crate) async fn matches(&self, kv: &KeyValue) -> Result<bool, ApiError> {
        self.evaluate(kv, SelectorAttributes::of(&self.kind, kv)).await
    }

    /// Like [`Selection::matches`], for an object in a watch event. All watches evaluate the same events at
    /// about the same time, so the decoded attributes are cached.
    pub(crate) async fn matches_change(&self, kv: &KeyValue) -> Result<bool, ApiError> {
        self.evaluate(kv, self.cache.attributes(&self.kind, kv)).await
    }

    /// Evaluates the selectors. `attributes` is awaited only if the key alone does not decide.
    async fn evaluate(
        &self,
        kv: &KeyValue,
        attributes: impl Future<Output = Decoded>,
    ) -> Result<bool, ApiError> {
        let matches_key = self.matches_key(&kv.key);
        if !matches_key || !self.needs_object() {
            return Ok(matches_key);
        }
        Ok(attributes.await?.is_some_and(|attributes| {
            self.labels.matches_labels(Some(&attributes.labels)) && self.matches_fields(&attributes.fields)
        }))
    }

    fn matches_key(&self, key: &[u8]) -> bool {
        let Some((namespace, name)) = keys::parse_object_key(&self.resource, key) else { return false };
        self.fields.requirements().iter().all(|requirement| {
            let value = match requirement.field.as_str() {
                "metadata.name" => name,
                "metadata.namespace" => namespace,
                _ => return true,
            };
            (value == requirement.value) == requirement.equals
        })
    }

    fn matches_fields(&self, values: &BTreeMap<String, String>) -> bool {
        self.fields.requirements().iter().filter(|requirement| !is_in_key(&requirement.field)).all(
            |requirement| {
                let value = values.get(&requirement.field).map_or("", String::as_str);
                (value == requirement.value) == requirement.equals
            },
        )
    }
}

fn is_in_key(field: &str) -> bool {
    matches!(field, "metadata.name" | "metadata.namespace")
}

/// The labels and selectable fields of an object.
#[derive(Debug)]
struct SelectorAttributes {
    labels: Map<String, Value>,
    fields: BTreeMap<String, String>,
}

/// The attributes of an object, or `None` if it is corrupt. Selectors skip corrupt objects.
type Decoded = Result<Option<Arc<SelectorAttributes>>, ApiError>;

impl SelectorAttributes {
    async fn of(kind: &Kind, kv: &KeyValue) -> Decoded {
        // Other kinds may select on fields at any depth, and their converters need the whole object.
        let decoded =
            if kind.is_builtin() { codec::decode_outline(&kv.value) } else { codec::decode(&kv.value) };
        let mut object = match decoded {
            Ok(object) => object,
            Err(error) => {
                tracing::error!(key = %String::from_utf8_lossy(&kv.key), %error, "failed to decode stored object");
                return Ok(None);
            }
        };
        if !kind.reads_as_stored() {
            convert::from_storage(kind, std::slice::from_mut(&mut object)).await?;
        }
        let labels =
            object.pointer("/metadata/labels").and_then(Value::as_object).cloned().unwrap_or_default();
        Ok(Some(Arc::new(SelectorAttributes { labels, fields: kind.field_set(&object) })))
    }
}

/// Capacity of the [`AttributeCache`]. It matches the number of recent revisions that the store buffers for
/// watches.
const CACHE_SLOTS: u64 = 128;

/// Selector attributes of recently modified objects. A key has exactly one value per revision, so entries
/// never need invalidation.
#[derive(Debug, Default)]
pub(crate) struct AttributeCache {
    /// Direct-mapped by revision modulo [`CACHE_SLOTS`].
    entries: Mutex<HashMap<u64, CacheEntry>>,
}

#[derive(Debug)]
struct CacheEntry {
    revision: Revision,
    key: Key,
    /// Part of the cache key, because selectable fields differ between versions.
    kind: Arc<Kind>,
    attributes: Arc<SelectorAttributes>,
}

impl AttributeCache {
    async fn attributes(&self, kind: &Arc<Kind>, kv: &KeyValue) -> Decoded {
        let slot = kv.mod_revision.0 % CACHE_SLOTS;
        if let Some(entry) = self.entries.lock().get(&slot)
            && entry.revision == kv.mod_revision
            && entry.key == kv.key
            && Arc::ptr_eq(&entry.kind, kind)
        {
            return Ok(Some(Arc::clone(&entry.attributes)));
        }
        let Some(attributes) = SelectorAttributes::of(kind, kv).await? else { return Ok(None) };
        let entry = CacheEntry {
            revision: kv.mod_revision,
            key: Key::copy_from_slice(&kv.key),
            kind: Arc::clone(kind),
            attributes: Arc::clone(&attributes),
        };
        self.entries.lock().insert(slot, entry);
        Ok(Some(attributes))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_api::StoreLeaseId;

    use super::*;

    fn config_map(revision: u64, label: &str) -> KeyValue {
        KeyValue {
            key: Key::from_static(b"/registry/core/configmaps/default/a"),
            value: codec::encode(&json!({"metadata": {"name": "a", "labels": {"x": label}}})),
            create_revision: Revision(1),
            mod_revision: Revision(revision),
            version: revision,
            lease: StoreLeaseId(0),
        }
    }

    #[tokio::test]
    async fn event_is_decoded_once_for_all_watches() {
        let kind = Arc::clone(kinds::Catalog::builtin().kind("", "v1", "ConfigMap").expect("built-in kind"));
        let cache = Arc::new(AttributeCache::default());
        let watch = |selector: &str| {
            let labels = LabelSelector::parse(selector).expect("a selector");
            Selection::new(Arc::clone(&kind), "default", labels, FieldSelector::default(), Arc::clone(&cache))
        };
        let (one, two) = (watch("x=1"), watch("x=2"));
        // The second and last revisions map to the same slot.
        for (revision, label) in [(7, "1"), (8, "2"), (9, "1"), (8 + CACHE_SLOTS, "1")] {
            let kv = config_map(revision, label);
            assert_eq!(
                (one.matches_change(&kv).await, two.matches_change(&kv).await),
                (Ok(label == "1"), Ok(label == "2"))
            );
            let lookup = async || cache.attributes(&kind, &kv).await.ok().flatten().expect("valid object");
            assert!(Arc::ptr_eq(&lookup().await, &lookup().await));
        }
        assert_eq!(cache.entries.lock().len(), 3);
    }
}
