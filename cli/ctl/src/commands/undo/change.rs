//! The entries of the change feed, as an undo needs them. Everything here is pure.

use apimachinery::json::{items, text};
use serde_json::Value;

use super::restorable::{FIELD_MANAGER, declares_the_same, is_present};
use crate::discovery::Resource;
use crate::feed;
use crate::selection::Target;

pub(super) const CLAIMS: &str = "persistentvolumeclaims";
pub(super) const SECRETS: &str = "secrets";
const DEFINITION_GROUP: &str = "apiextensions.k8s.io";
const DEFINITIONS: &str = "customresourcedefinitions";

/// Identifies an object across API versions, and across deletion and re-creation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{plural}/{name}")]
pub(super) struct Key {
    /// Empty for a cluster-scoped object.
    pub(super) namespace: String,
    pub(super) group: String,
    pub(super) plural: String,
    pub(super) name: String,
}

impl Key {
    pub(super) fn of(target: &Target) -> Key {
        let resource = &target.resource;
        Key {
            namespace: target.namespace.clone(),
            ..Key::cluster(&resource.group, &resource.plural, &target.name)
        }
    }

    fn cluster(group: &str, plural: &str, name: &str) -> Key {
        Key { namespace: String::new(), group: group.into(), plural: plural.into(), name: name.into() }
    }

    pub(super) fn volume(name: &str) -> Key {
        Key::cluster("", "persistentvolumes", name)
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.group.is_empty() && self.plural == "namespaces"
    }

    pub(super) fn is_claim(&self) -> bool {
        self.group.is_empty() && self.plural == CLAIMS
    }

    pub(super) fn is_volume(&self) -> bool {
        self.group.is_empty() && self.plural == "persistentvolumes"
    }

    /// Returns whether this is a Namespace or a CRD, which takes its objects with it when it is deleted.
    pub(super) fn is_parent(&self) -> bool {
        self.is_namespace() || (self.group == DEFINITION_GROUP && self.plural == DEFINITIONS)
    }

    /// Returns the key that the CRD of this object has, if there is one.
    pub(super) fn definition(&self) -> Key {
        Key::cluster(DEFINITION_GROUP, DEFINITIONS, &format!("{}.{}", self.plural, self.group))
    }

    /// Returns the keys that the Namespace and the CRD of this object have, if there are any.
    pub(super) fn parents(&self) -> [Key; 2] {
        [Key::cluster("", "namespaces", &self.namespace), self.definition()]
    }

    /// Returns where `object` is written, in its own API version. Discovery does not know a deleted CRD.
    pub(super) fn target(&self, object: &Value) -> Target {
        let resource = Resource {
            group: self.group.clone(),
            version: group_and_version(object).1.to_owned(),
            plural: self.plural.clone(),
            kind: object["kind"].as_str().unwrap_or(&self.plural).to_owned(),
            namespaced: !self.namespace.is_empty(),
            ..Resource::default()
        };
        Target::new(&resource, &self.namespace, &self.name)
    }
}

/// Splits the `apiVersion` of an object or a reference.
pub(super) fn group_and_version(object: &Value) -> (&str, &str) {
    let api_version = text(&object["apiVersion"]);
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// What a change did. An object counts as deleted from the request to delete it, even if finalizers keep it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Created,
    Modified,
    Deleted,
    /// Only the status or maintained metadata changed, or the object was being deleted already.
    None,
}

/// One write to an object.
pub(super) struct Change {
    pub(super) key: Key,
    /// Empty if the CRD has been deleted.
    pub(super) kind: String,
    pub(super) revision: u64,
    pub(super) user: String,
    pub(super) field_manager: String,
    /// Whether a user made it, rather than a component of the cluster.
    pub(super) is_request: bool,
    /// `null` if the object did not exist, or if the feed was read without objects.
    pub(super) before: Value,
    /// Likewise.
    pub(super) after: Value,
}

impl Change {
    pub(super) fn parse(entry: &Value) -> Change {
        let version = |side: &str| {
            let mut object = entry[side].clone();
            if let Some(fields) = object.as_object_mut() {
                // A custom object is stored with its version.
                fields.entry("apiVersion").or_insert(entry["apiVersion"].clone());
                fields.insert("kind".to_owned(), entry["kind"].clone());
            }
            object
        };
        let field = |name: &str| text(&entry[name]).to_owned();
        Change {
            key: Key {
                namespace: field("namespace"),
                group: group_and_version(entry).0.to_owned(),
                plural: field("resource"),
                name: field("name"),
            },
            kind: field("kind"),
            revision: feed::revision(entry),
            user: entry["user"].as_str().unwrap_or("an unknown user").to_owned(),
            field_manager: field("fieldManager"),
            is_request: feed::is_request(entry),
            before: version("before"),
            after: version("after"),
        }
    }

    pub(super) fn effect(&self) -> Effect {
        match (is_present(&self.before), is_present(&self.after)) {
            (false, true) => Effect::Created,
            (true, false) => Effect::Deleted,
            (true, true) if !declares_the_same(&self.before, &self.after) => Effect::Modified,
            _ => Effect::None,
        }
    }

    pub(super) fn is_undo(&self) -> bool {
        self.field_manager == FIELD_MANAGER
    }
}

/// Returns whether an entry of the feed deletes its object or starts to. It needs no objects.
pub(super) fn is_deletion(entry: &Value) -> bool {
    entry["type"] == "DELETED"
        || items(&entry["fields"]).iter().any(|field| text(field).starts_with("metadata.deletionTimestamp"))
}
