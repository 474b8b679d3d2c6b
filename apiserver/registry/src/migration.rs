//! Conversion of a whole store between kube-apiserver's layout and Xebec's, for `xebec import` and `xebec export`.
//!
//! The layouts differ in their keys (`/registry/minions/a` and `/registry/core/nodes/a`), their encoding, and the
//! allocator keys that accompany objects. Objects keep their UIDs and resourceVersions. They are defaulted, as
//! upstream does when it reads them, but not validated. All values are plaintext here.

mod upstream_codec;
mod upstream_keys;

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::{GroupResource, object};
use bytes::Bytes;
use kinds::custom_resource::definitions_resource;
use kinds::{Catalog, Kind};
use serde_json::Value;
use store_api::{KeyValue, Revision, StoreLeaseId};

use self::upstream_codec::ImportError;
use crate::codec::StoredObject;
use crate::environment::Environment;
use crate::{codec, keys, resources};

/// The result of a conversion.
#[derive(Debug, Default)]
pub struct Converted {
    /// The new contents of the store.
    pub kvs: Vec<KeyValue>,
    /// The number of converted objects by resource.
    pub objects: BTreeMap<String, usize>,
    /// The keys that were left out, by reason. Bookkeeping that the destination rebuilds is not listed.
    pub skipped: BTreeMap<String, Vec<String>>,
}

impl Converted {
    fn push(&mut self, resource: &GroupResource, key: String, value: Bytes, source: &KeyValue) {
        *self.objects.entry(resource.to_string()).or_default() += 1;
        self.kvs.push(KeyValue { key: key.into(), value, ..source.clone() });
    }

    fn skip(&mut self, key: &str, reason: String) {
        self.skipped.entry(reason).or_default().push(key.to_owned());
    }
}

/// The server that wrote a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// An Xebec master.
    Xebec,
    /// kube-apiserver, as in kubeadm and k3s.
    Upstream,
}

impl Layout {
    /// Detects the layout from the `default` Namespace. Returns `None` if the store holds no Kubernetes cluster.
    pub fn detect(kvs: &[KeyValue]) -> Option<Layout> {
        let has = |key: &str| kvs.iter().any(|kv| kv.key == key);
        let xebec = has(&keys::namespace_key("default")).then_some(Layout::Xebec);
        xebec.or_else(|| has(upstream_keys::DEFAULT_NAMESPACE).then_some(Layout::Upstream))
    }
}

/// Returns the Service CIDRs of a store in upstream's layout, if it records them.
pub fn upstream_service_cidrs(kvs: &[KeyValue]) -> Vec<String> {
    let read = |key: &str| upstream_codec::decode(&kvs.iter().find(|kv| kv.key == key)?.value).ok();
    // Releases before 1.33 have only the allocator's bitmap.
    let listed =
        read(upstream_keys::SERVICE_CIDR).and_then(|found| found["spec"]["cidrs"].as_array().cloned());
    let listed = listed.map(|cidrs| cidrs.iter().filter_map(Value::as_str).map(str::to_owned).collect());
    let bitmap = kvs.iter().find(|kv| kv.key == upstream_keys::SERVICE_IPS);
    listed.unwrap_or_else(|| {
        bitmap.and_then(|kv| upstream_codec::allocator_range(&kv.value)).into_iter().collect()
    })
}

/// The built-in kinds in their storage versions, by key prefix.
fn stored_kinds(prefix: impl Fn(&GroupResource) -> String) -> BTreeMap<String, Arc<Kind>> {
    let catalog = Catalog::builtin();
    let stored = catalog.kinds().iter().filter(|kind| kind.gvk == kind.storage && !kind.create_only());
    stored.map(|kind| (prefix(&kind.storage_resource()), Arc::clone(kind))).collect()
}

/// Returns the entry whose prefix `key` starts with, and the rest of the key. No prefix may contain another.
fn lookup<'a, 'k, T>(by_prefix: &'a BTreeMap<String, T>, key: &'k str) -> Option<(&'a T, &'k str)> {
    let (prefix, found) = by_prefix.range(..=key.to_owned()).next_back()?;
    Some((found, key.strip_prefix(prefix.as_str())?))
}

/// The resource, storage `apiVersion` and kind that each CRD defines, by key prefix. Both layouts store CRDs and
/// custom objects under the same keys.
fn custom_resources(
    kvs: &[KeyValue],
    decode: impl Fn(&[u8]) -> Option<Value>,
) -> BTreeMap<String, (GroupResource, String, String)> {
    let prefix = keys::resource_prefix(&definitions_resource());
    let defined = kvs.iter().filter(|kv| kv.key.starts_with(prefix.as_bytes())).filter_map(|kv| {
        let crd = decode(&kv.value)?;
        let (group, names) = (crd["spec"]["group"].as_str()?, &crd["spec"]["names"]);
        let storage =
            crd["spec"]["versions"].as_array()?.iter().find(|version| version["storage"] == true)?;
        let resource = GroupResource::new(group, names["plural"].as_str()?);
        let api_version = format!("{group}/{}", storage["name"].as_str()?);
        let kind = crd["status"]["acceptedNames"]["kind"].as_str().or(names["kind"].as_str())?;
        Some((keys::resource_prefix(&resource), (resource, api_version, kind.to_owned())))
    });
    defined.collect()
}

/// Converts the contents of kube-apiserver's etcd to Xebec's layout.
pub fn import(kvs: &[KeyValue], environment: &dyn Environment) -> Converted {
    let builtin = stored_kinds(upstream_keys::prefix);
    let custom = custom_resources(kvs, |value| upstream_codec::decode(value).ok());
    let mut converted = Converted::default();
    let mut claims = BTreeMap::new();
    for kv in kvs {
        let key = String::from_utf8_lossy(&kv.key);
        if let Some((kind, rest)) = lookup(&builtin, &key) {
            match import_builtin(kind, &kv.value) {
                Ok(object) => {
                    let resource = kind.storage_resource();
                    let owned = resources::claims(&resource, &object, environment);
                    claims.extend(owned.into_iter().map(|(key, value)| (Bytes::from(key), (value, kv))));
                    converted.push(
                        &resource,
                        keys::resource_prefix(&resource) + rest,
                        codec::encode(&object),
                        kv,
                    );
                }
                Err(reason) => converted.skip(&key, reason.to_string()),
            }
        } else if let Some(((resource, ..), _)) = lookup(&custom, &key) {
            match upstream_codec::decode(&kv.value) {
                Ok(object) => {
                    let stored =
                        StoredObject::new(&object, Revision(0)).with_api_version(&object["apiVersion"]);
                    converted.push(resource, key.to_string(), stored.body().clone(), kv);
                }
                Err(reason) => converted.skip(&key, reason.to_string()),
            }
        } else if !upstream_keys::is_bookkeeping(&key) {
            converted.skip(&key, unknown_key(&key));
        }
    }
    // An IPAddress that was imported keeps its UID.
    for kv in &converted.kvs {
        claims.remove(&kv.key);
    }
    let claims = claims.into_iter();
    let lease = StoreLeaseId(0);
    converted.kvs.extend(claims.map(|(key, (value, owner))| KeyValue { key, value, lease, ..owner.clone() }));
    converted
}

fn import_builtin(kind: &Kind, value: &[u8]) -> Result<Value, ImportError> {
    let mut object = upstream_codec::decode(value)?;
    let catalog = Catalog::builtin();
    let api_version = object::api_version(&object);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let written = catalog.kind(group, version, object::kind(&object));
    let written = written.filter(|written| written.storage == kind.storage);
    let written = written.ok_or_else(|| ImportError::UnsupportedVersion {
        kind: object::kind(&object).to_owned(),
        api_version: api_version.to_owned(),
    })?;
    written.apply_defaults(&mut object);
    written.convert_to_storage_sync(&mut object)?;
    kind.normalize(&mut object);
    Ok(object)
}

fn unknown_key(key: &str) -> String {
    match key.strip_prefix(keys::ROOT).and_then(|rest| rest.split_once('/')) {
        Some((group, _)) if group.contains('.') => format!("no CustomResourceDefinition in {group} matches"),
        Some((resource, _)) => format!("the resource {resource} is not served"),
        None => "not a Kubernetes object".to_owned(),
    }
}

/// Converts the contents of an Xebec store to kube-apiserver's layout. Values are JSON, which kube-apiserver reads
/// whatever its `--storage-media-type`. It rebuilds its allocators from the Services.
pub fn export(kvs: &[KeyValue]) -> Converted {
    let builtin = stored_kinds(keys::resource_prefix);
    let custom = custom_resources(kvs, |value| codec::decode(value).ok());
    let mut converted = Converted::default();
    for kv in kvs {
        let key = String::from_utf8_lossy(&kv.key);
        let (resource, new_key, (api_version, kind)) = if let Some((kind, rest)) = lookup(&builtin, &key) {
            let resource = kind.storage_resource();
            let new_key = upstream_keys::prefix(&resource) + rest;
            (resource, new_key, (kind.api_version(), kind.gvk.kind.clone()))
        } else if let Some(((resource, api_version, kind), _)) = lookup(&custom, &key) {
            (resource.clone(), key.to_string(), (api_version.clone(), kind.clone()))
        } else {
            if !key.starts_with("/registry/ranges/") && !key.starts_with("/xebec/") {
                converted.skip(&key, unknown_key(&key));
            }
            continue;
        };
        let Some(mut object) = codec::decode(&kv.value).ok().filter(Value::is_object) else {
            converted.skip(&key, "the value is not a JSON object".to_owned());
            continue;
        };
        // A custom object records the version in which it was written.
        let api_version = object["apiVersion"].as_str().map_or(api_version, str::to_owned);
        object::set_type_meta(&mut object, &api_version, &kind);
        converted.push(&resource, new_key, object::canonical_bytes(&object).into(), kv);
    }
    converted
}
