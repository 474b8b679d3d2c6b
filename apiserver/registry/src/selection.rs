//! Which objects of a collection a list or watch is about.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use apimachinery::GroupResource;
use apimachinery::selector::{FieldSelector, LabelSelector};
use serde_json::{Map, Value};
use store_api::{Key, KeyRange, KeyValue, Revision};

use crate::codec::{CodecError, decode_outline};
use crate::keys;
use crate::registry::KindRef;

/// So many objects are looked into before others get their turn: a few milliseconds. Master and store share their
/// threads, and a leader that says nothing for a third of a second is deposed.
pub(crate) const LOOKED_INTO_MAX: usize = 64;

/// A collection with selectors.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    kind: KindRef,
    /// Where the objects are stored.
    pub(crate) resource: GroupResource,
    /// The namespace; empty for all, and for cluster-scoped resources.
    pub(crate) namespace: String,
    labels: LabelSelector,
    fields: FieldSelector,
    changed: Arc<Changed>,
}

impl Selection {
    pub(crate) fn new(
        kind: KindRef,
        namespace: &str,
        labels: LabelSelector,
        fields: FieldSelector,
        changed: Arc<Changed>,
    ) -> Selection {
        let resource = kind.storage_resource();
        Selection { kind, resource, namespace: namespace.to_owned(), labels, fields, changed }
    }

    /// The keys to look at: one key where name and namespace are fixed.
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

    /// Whether nothing is asked of the objects but where they are.
    pub(crate) fn is_whole_collection(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Whether an object has to be looked into to know whether it is selected.
    pub(crate) fn needs_object(&self) -> bool {
        !self.labels.is_everything()
            || self.fields.requirements().iter().any(|requirement| !is_in_key(&requirement.field))
    }

    /// Whether an object is selected.
    pub(crate) fn matches(&self, kv: &KeyValue) -> bool {
        self.selects(kv, || Traits::of(self.kind, kv).map(Arc::new))
    }

    /// The same of an object in a change. Every watch with a selector asks this of the same changes at about the same
    /// time: what the first finds out serves all.
    pub(crate) fn matches_change(&self, kv: &KeyValue) -> bool {
        self.selects(kv, || self.changed.traits(self.kind, kv))
    }

    fn selects(&self, kv: &KeyValue, traits: impl FnOnce() -> Result<Arc<Traits>, CodecError>) -> bool {
        let Some((namespace, name)) = keys::parse_object_key(&self.resource, &kv.key) else { return false };
        let in_key = self.fields.requirements().iter().all(|requirement| {
            let value = match requirement.field.as_str() {
                "metadata.name" => name,
                "metadata.namespace" => namespace,
                _ => return true,
            };
            (value == requirement.value) == requirement.equals
        });
        if !in_key || !self.needs_object() {
            return in_key;
        }
        match traits() {
            Ok(traits) => {
                self.labels.matches_labels(Some(&traits.labels)) && self.matches_fields(&traits.fields)
            }
            Err(error) => {
                tracing::error!(key = %String::from_utf8_lossy(&kv.key), %error, "a stored object is damaged");
                false
            }
        }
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

/// What selectors can ask of an object.
#[derive(Debug)]
struct Traits {
    labels: Map<String, Value>,
    fields: BTreeMap<String, String>,
}

impl Traits {
    fn of(kind: KindRef, kv: &KeyValue) -> Result<Traits, CodecError> {
        let mut object = decode_outline(&kv.value)?;
        if kind.gvk != kind.storage {
            kind.convert_from_storage_sync(&mut object)
                .expect("invariant: built-in conversions are infallible");
        }
        let labels = object.pointer("/metadata/labels").and_then(Value::as_object);
        Ok(Traits { labels: labels.cloned().unwrap_or_default(), fields: kind.field_set(&object) })
    }
}

/// Of so many changes the traits are remembered: as many as the store has at hand for its watches.
const CHANGES_MAX: u64 = 128;

/// The traits of what changed last. A key has one value in a revision, so that what is remembered is never wrong.
#[derive(Debug, Default)]
pub(crate) struct Changed {
    /// By the revision, modulo [`CHANGES_MAX`]: a newer one takes the place of an older.
    remembered: Mutex<HashMap<u64, Remembered>>,
}

#[derive(Debug)]
struct Remembered {
    revision: Revision,
    key: Key,
    /// Fields have other names in other versions.
    kind: KindRef,
    traits: Arc<Traits>,
}

impl Changed {
    fn traits(&self, kind: KindRef, kv: &KeyValue) -> Result<Arc<Traits>, CodecError> {
        let place = kv.mod_revision.0 % CHANGES_MAX;
        if let Some(found) = self.lock().get(&place)
            && found.revision == kv.mod_revision
            && found.key == kv.key
            && found.kind.gvk == kind.gvk
        {
            return Ok(Arc::clone(&found.traits));
        }
        let traits = Arc::new(Traits::of(kind, kv)?);
        let (revision, key) = (kv.mod_revision, Key::copy_from_slice(&kv.key));
        self.lock().insert(place, Remembered { revision, key, kind, traits: Arc::clone(&traits) });
        Ok(traits)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Remembered>> {
        // An entry is there or not: nothing in between can panic.
        self.remembered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_api::StoreLeaseId;

    use super::*;
    use crate::codec;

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

    #[test]
    fn a_change_is_read_once_for_all_watches() {
        let kind = kinds::builtin_catalog().kind("", "v1", "ConfigMap").expect("a built-in kind");
        let changed = Arc::new(Changed::default());
        let watch = |selector: &str| {
            let labels = LabelSelector::parse(selector).expect("a selector");
            Selection::new(kind, "default", labels, FieldSelector::default(), Arc::clone(&changed))
        };
        let (one, two) = (watch("x=1"), watch("x=2"));
        // The second and the last come to the same place.
        for (revision, label) in [(7, "1"), (8, "2"), (9, "1"), (8 + CHANGES_MAX, "1")] {
            let kv = config_map(revision, label);
            assert_eq!((one.matches_change(&kv), two.matches_change(&kv)), (label == "1", label == "2"));
            let known = changed.traits(kind, &kv).expect("an object");
            assert!(Arc::ptr_eq(&known, &changed.traits(kind, &kv).expect("an object")));
        }
        assert_eq!(changed.lock().len(), 3);
    }
}
