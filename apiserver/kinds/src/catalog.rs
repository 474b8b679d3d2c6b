//! The set of served kinds: immutable [`Catalog`] snapshots and the [`SharedCatalog`] handle that swaps them.
//!
//! A request takes one snapshot and uses it throughout, so it never observes a partial change. The upstream
//! counterparts are `runtime.Scheme` for built-in kinds and the storage map of the CRD handler in
//! `k8s.io/apiextensions-apiserver/pkg/apiserver`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use apimachinery::schema::{OwnedSchema, Schema};
use apimachinery::{GroupResource, GroupVersion, GroupVersionKind, GroupVersionResource, names};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::builtin;
use crate::conversion::Conversion;
use crate::kind::Kind;
use crate::version_priority::version_priority;

/// An immutable snapshot of the served kinds.
#[derive(Debug)]
pub struct Catalog {
    generation: u64,
    kinds: Vec<Arc<Kind>>,
    by_resource: HashMap<GroupVersionResource, usize>,
    by_kind: HashMap<GroupVersionKind, usize>,
    by_storage_resource: HashMap<GroupResource, usize>,
    bodies: Arc<HashMap<GroupVersionKind, OwnedSchema>>,
}

/// A rejected change to a [`SharedCatalog`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CatalogError {
    /// The resource is already registered, or one of its versions was passed twice.
    #[error("resource {0} is already registered")]
    AlreadyRegistered(GroupResource),
    /// The resource to replace or unregister is not registered.
    #[error("resource {0} is not registered")]
    NotRegistered(GroupResource),
    /// The resource to replace or unregister is built in.
    #[error("resource {0} is built in and cannot be changed")]
    Builtin(GroupResource),
    /// A kind, list kind, plural, singular or short name is taken within the group.
    #[error("name {name:?} of resource {resource} is already used by {owner}")]
    NameConflict {
        /// The resource being registered.
        resource: GroupResource,
        /// The conflicting name.
        name: String,
        /// The resource that already uses the name.
        owner: GroupResource,
    },
    /// The versions of the resource do not describe the same stored objects.
    #[error(
        "all versions of resource {0} must have the same kind, scope and storage version, in the same group"
    )]
    InconsistentVersions(GroupResource),
    /// The group, version or plural cannot be used in URLs and store keys.
    #[error(
        "resource {0} needs a domain with at least one dot as its group, and DNS labels as its version and plural"
    )]
    InvalidName(GroupResource),
    /// The replacement would misread the objects that are already stored.
    #[error("cannot change the scope of resource {0}, or its storage version if versions need conversion")]
    IncompatibleStorage(GroupResource),
}

impl Catalog {
    /// Returns the catalog of built-in kinds. The first call builds it, which takes about 10 ms.
    pub fn builtin() -> Arc<Catalog> {
        static BUILTIN: LazyLock<Arc<Catalog>> = LazyLock::new(|| {
            let (kinds, bodies) = builtin::load();
            Arc::new(Catalog::new(0, kinds.into_iter().map(Arc::new).collect(), Arc::new(bodies)))
        });
        BUILTIN.clone()
    }

    fn new(
        generation: u64,
        kinds: Vec<Arc<Kind>>,
        bodies: Arc<HashMap<GroupVersionKind, OwnedSchema>>,
    ) -> Self {
        let (mut by_resource, mut by_kind, mut by_storage_resource) =
            (HashMap::new(), HashMap::new(), HashMap::new());
        for (index, kind) in kinds.iter().enumerate() {
            by_resource.insert(kind.gvr(), index);
            by_kind.insert(kind.gvk.clone(), index);
            let stored = by_storage_resource.entry(kind.storage_resource()).or_insert(index);
            if kind.gvk == kind.storage {
                *stored = index;
            }
        }
        Self { generation, kinds, by_resource, by_kind, by_storage_resource, bodies }
    }

    /// Returns the number of changes that led to this snapshot, for use as a cache key.
    ///
    /// Generations are local to one [`SharedCatalog`] and cannot be compared between masters.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns all kinds in discovery order: built-in kinds first, then the others by group and resource.
    pub fn kinds(&self) -> &[Arc<Kind>] {
        &self.kinds
    }

    /// Looks up a kind by group, version and resource.
    pub fn by_resource(&self, resource: &GroupVersionResource) -> Option<&Arc<Kind>> {
        self.by_resource.get(resource).map(|index| &self.kinds[*index])
    }

    /// Looks up a kind by group, version and kind.
    pub fn by_kind(&self, kind: &GroupVersionKind) -> Option<&Arc<Kind>> {
        self.by_kind.get(kind).map(|index| &self.kinds[*index])
    }

    /// Calls [`by_resource`](Self::by_resource) with separate arguments.
    pub fn resource(&self, group: &str, version: &str, resource: &str) -> Option<&Arc<Kind>> {
        self.by_resource(&GroupVersionResource::new(group, version, resource))
    }

    /// Calls [`by_kind`](Self::by_kind) with separate arguments.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&Arc<Kind>> {
        self.by_kind(&GroupVersionKind::new(group, version, kind))
    }

    /// Returns the storage version of a resource, or another version if the storage version is not served.
    pub fn stored_kind(&self, group: &str, resource: &str) -> Option<&Arc<Kind>> {
        self.by_storage_resource.get(&GroupResource::new(group, resource)).map(|index| &self.kinds[*index])
    }

    /// Returns the groups in discovery order, each with its versions from most to least preferred.
    pub fn groups(&self) -> Vec<(&str, Vec<&str>)> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for kind in &self.kinds {
            let (group, version) = (kind.gvk.group.as_str(), kind.gvk.version.as_str());
            match groups.iter_mut().rfind(|(name, _)| *name == group) {
                Some((_, versions)) if versions.contains(&version) => {}
                Some((_, versions)) => versions.push(version),
                None => groups.push((group, vec![version])),
            }
        }
        for (_, versions) in &mut groups {
            versions.sort_by_key(|version| (Reverse(version_priority(version)), *version));
        }
        groups
    }

    /// Returns the kinds of one group version in discovery order.
    pub fn in_group_version(&self, group_version: &GroupVersion) -> impl Iterator<Item = &Arc<Kind>> {
        let GroupVersion { group, version } = group_version;
        self.kinds.iter().filter(move |kind| kind.gvk.group == *group && kind.gvk.version == *version)
    }

    /// Returns the schema of a request body: a served kind, or Scale, Eviction, TokenRequest or
    /// DeleteOptions.
    pub fn body_schema(&self, kind: &GroupVersionKind) -> Option<Schema<'_>> {
        self.bodies
            .get(kind)
            .map(OwnedSchema::schema)
            .or_else(|| self.by_kind(kind).map(|kind| kind.schema()))
    }

    /// Returns the next snapshot, without any version of the `removed` resources and with the `added` kinds.
    fn successor(&self, removed: &[GroupResource], added: Vec<Kind>) -> Result<Catalog, CatalogError> {
        let mut kinds = self.kinds.clone();
        for resource in removed {
            match self.kinds.iter().find(|kind| is_version_of(kind, resource)) {
                None => return Err(CatalogError::NotRegistered(resource.clone())),
                Some(kind) if kind.is_builtin() => return Err(CatalogError::Builtin(resource.clone())),
                Some(_) => kinds.retain(|kind| !is_version_of(kind, resource)),
            }
        }
        let retained = kinds.len();
        for kind in added {
            check_conflicts(&kind, &kinds[..retained], &kinds[retained..])?;
            check_names(&kind)?;
            check_replacement(&kind, &self.kinds)?;
            kinds.push(Arc::new(kind));
        }
        // The order must not depend on the order of registration, so that all masters serve the same
        // discovery documents. The sort is stable, which preserves the order of the built-in kinds.
        fn order(kind: &Kind) -> Option<(&str, &str, &str)> {
            (!kind.is_builtin()).then_some((&kind.gvk.group, &kind.plural, &kind.gvk.version))
        }
        kinds.sort_by(|a, b| order(a).cmp(&order(b)));
        Ok(Catalog::new(self.generation + 1, kinds, self.bodies.clone()))
    }
}

/// A cloneable handle to the current [`Catalog`]. The default contains the built-in kinds.
///
/// Every change is atomic and covers all versions of a resource. Existing snapshots are not affected.
#[derive(Clone, Debug)]
pub struct SharedCatalog {
    current: Arc<RwLock<Arc<Catalog>>>,
    /// Notified after every change.
    changes: watch::Sender<()>,
}

impl Default for SharedCatalog {
    fn default() -> Self {
        Self { current: Arc::new(RwLock::new(Catalog::builtin())), changes: watch::Sender::new(()) }
    }
}

impl SharedCatalog {
    /// Returns the current snapshot.
    pub fn snapshot(&self) -> Arc<Catalog> {
        self.current.read().clone()
    }

    /// Adds new resources, given as one kind per served version, and returns the new snapshot.
    pub fn register(&self, kinds: impl IntoIterator<Item = Kind>) -> Result<Arc<Catalog>, CatalogError> {
        self.swap(&[], kinds.into_iter().collect())
    }

    /// Replaces all versions of the resources that `kinds` belong to, and returns the new snapshot.
    pub fn replace(&self, kinds: impl IntoIterator<Item = Kind>) -> Result<Arc<Catalog>, CatalogError> {
        let kinds: Vec<Kind> = kinds.into_iter().collect();
        let resources: Vec<GroupResource> = kinds.iter().map(Kind::group_resource).collect();
        self.swap(&resources, kinds)
    }

    /// Removes all versions of a resource and returns the new snapshot. Stored objects are not deleted.
    pub fn unregister(&self, resource: &GroupResource) -> Result<Arc<Catalog>, CatalogError> {
        self.swap(std::slice::from_ref(resource), Vec::new())
    }

    /// Waits until `kind` is no longer served because its resource was unregistered or replaced.
    pub async fn removed(&self, kind: &Arc<Kind>) {
        let mut changes = self.changes.subscribe();
        while self.snapshot().by_kind(&kind.gvk).is_some_and(|current| Arc::ptr_eq(current, kind)) {
            changes.changed().await.expect("invariant: `self` holds the sender");
        }
    }

    fn swap(&self, removed: &[GroupResource], added: Vec<Kind>) -> Result<Arc<Catalog>, CatalogError> {
        // An upgradable lock serializes writers without blocking readers while the snapshot is built.
        let mut current = self.current.upgradable_read();
        let next = Arc::new(current.successor(removed, added)?);
        current.with_upgraded(|current| *current = next.clone());
        self.changes.send_replace(());
        Ok(next)
    }
}

fn is_version_of(kind: &Kind, resource: &GroupResource) -> bool {
    kind.gvk.group == resource.group && kind.plural == resource.resource
}

/// Checks `kind` against the kinds already registered and against those added earlier in the same change.
fn check_conflicts(kind: &Kind, registered: &[Arc<Kind>], added: &[Arc<Kind>]) -> Result<(), CatalogError> {
    let resource = kind.group_resource();
    // Storage in another group would alias the store keys of another resource.
    if kind.storage.group != kind.gvk.group {
        return Err(CatalogError::InconsistentVersions(resource));
    }
    if registered.iter().any(|other| is_version_of(other, &resource))
        || added.iter().any(|other| other.gvr() == kind.gvr())
    {
        return Err(CatalogError::AlreadyRegistered(resource));
    }
    for other in registered.iter().chain(added).filter(|other| other.gvk.group == kind.gvk.group) {
        if other.plural == kind.plural {
            if (&other.gvk.kind, other.scope, &other.storage) != (&kind.gvk.kind, kind.scope, &kind.storage) {
                return Err(CatalogError::InconsistentVersions(resource));
            }
        } else if let Some(name) = names(kind).find(|name| names(other).any(|taken| taken == *name)) {
            return Err(CatalogError::NameConflict {
                resource,
                name: name.clone(),
                owner: other.group_resource(),
            });
        }
    }
    Ok(())
}

/// Checks the names that become part of store keys. Groups without a dot are reserved: `core`, for example, would
/// share its keys with the core group.
fn check_names(kind: &Kind) -> Result<(), CatalogError> {
    let group = &kind.gvk.group;
    let is_valid = group.contains('.')
        && names::dns1123_subdomain(group).is_empty()
        && [&kind.gvk.version, &kind.plural].into_iter().all(|name| names::dns1035_label(name).is_empty());
    if is_valid { Ok(()) } else { Err(CatalogError::InvalidName(kind.group_resource())) }
}

/// Checks that `kind` can read the objects stored by the versions that it replaces. The scope determines their
/// keys, and only the objects of a CRD record the version in which they were written.
fn check_replacement(kind: &Kind, previous: &[Arc<Kind>]) -> Result<(), CatalogError> {
    let resource = kind.group_resource();
    let converts =
        |kind: &Kind| kind.definition.is_none() && !matches!(kind.conversion, Conversion::TypeMetaOnly);
    let is_incompatible = previous.iter().filter(|old| is_version_of(old, &resource)).any(|old| {
        old.scope != kind.scope || (old.storage != kind.storage && (converts(old) || converts(kind)))
    });
    if is_incompatible { Err(CatalogError::IncompatibleStorage(resource)) } else { Ok(()) }
}

fn names(kind: &Kind) -> impl Iterator<Item = &String> {
    [&kind.gvk.kind, &kind.list_kind, &kind.plural, &kind.singular].into_iter().chain(&kind.short_names)
}
