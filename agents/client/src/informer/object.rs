//! The object types that informers cache, and the keys they are cached under.

use std::fmt::Debug;

use kube::Resource;
use kube::core::{DynamicResourceScope, ObjectMeta};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// An API type that an informer can cache. Implemented for all k8s-openapi resources.
pub trait Kind:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

impl<K> Kind for K where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

/// The metadata of an object of any kind (`PartialObjectMetadata`).
#[derive(Clone, Debug, Deserialize)]
pub struct Metadata {
    #[serde(default)]
    metadata: ObjectMeta,
}

impl k8s_openapi::Resource for Metadata {
    const API_VERSION: &str = "meta.k8s.io/v1";
    const GROUP: &str = "meta.k8s.io";
    const KIND: &str = "PartialObjectMetadata";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "";
    type Scope = DynamicResourceScope;
}

impl k8s_openapi::Metadata for Metadata {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The namespace and name of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ObjectKey {
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    /// The object name.
    pub name: String,
}

impl ObjectKey {
    /// Creates a key. Pass an empty namespace for a cluster-scoped object.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> ObjectKey {
        ObjectKey { namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of `object`.
    pub fn of<K: Resource>(object: &K) -> ObjectKey {
        ObjectKey::from_metadata(object.meta())
    }

    pub(crate) fn from_metadata(meta: &ObjectMeta) -> ObjectKey {
        ObjectKey::new(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
    }
}

impl std::fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}
