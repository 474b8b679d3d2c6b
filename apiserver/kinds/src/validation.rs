//! What makes an object invalid.
//!
//! Three layers: metadata, which is the same for all kinds; fields that the schema requires; and the
//! rules of single kinds, one file for each family. Types and unknown fields have been checked when the
//! body was read, and the defaults are in.

mod addresses;

mod admission;

mod batch;

mod config;

mod container;

mod devices;

mod flow;

mod job_policies;

mod misc;

mod networking;

mod node;

mod pod;

mod pod_parts;

mod pod_update;

mod probe;

mod quota;

mod rbac;

mod security;

mod service;

mod storage;

mod volume;

mod workload;

use apimachinery::FieldErrors;
use serde_json::Value;

use crate::Kind;
use crate::field_ref::FieldRef;
use crate::generic::{object_meta as metadata, required};

/// What is wrong with an object that is about to be created.
pub fn create(kind: &Kind, object: &Value) -> FieldErrors {
    let mut errors = FieldErrors::new();
    let root = FieldRef::root(object);
    if !kind.create_only() {
        metadata::create(kind.name_rule, kind.namespaced(), &root.get("metadata"), &mut errors);
    }
    rules(kind, &root, None, &mut errors);
    required::check(kind.schema(), true, object, &mut errors);
    errors
}

/// What is wrong with an object that is about to replace `old` through its main resource.
pub fn update(kind: &Kind, new: &Value, old: &Value) -> FieldErrors {
    let mut errors = FieldErrors::new();
    let (new_root, old_root) = (FieldRef::root(new), FieldRef::root(old));
    metadata::update(&new_root.get("metadata"), &old_root.get("metadata"), &mut errors);
    let is_changed = !content(new).eq(content(old));
    if is_changed {
        rules(kind, &new_root, Some(&old_root), &mut errors);
    }
    changes(kind, &new_root, &old_root, &mut errors);
    if is_changed {
        required::check(kind.schema(), true, new, &mut errors);
    }
    errors
}

/// What the rules of a kind are about. An object that was stored under the rules of an earlier release can still be
/// labelled, and lose the finalizers without which it would stay for ever.
fn content(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let fields = object.as_object().into_iter().flatten();
    fields.filter(|(name, _)| !matches!(name.as_str(), "metadata" | "status"))
}

/// What is wrong with an object that is about to replace `old` through its status subresource, or
/// through another one that leaves the rest as it was.
pub fn status_update(kind: &Kind, new: &Value, old: &Value) -> FieldErrors {
    let mut errors = FieldErrors::new();
    let (new_root, old_root) = (FieldRef::root(new), FieldRef::root(old));
    metadata::update(&new_root.get("metadata"), &old_root.get("metadata"), &mut errors);
    match kind.key() {
        ("", "Pod") => pod_update::status(&new_root, &old_root, &mut errors),
        ("", "Node") => node::addresses(&new_root.get("status"), &mut errors),
        ("", "Service") | ("networking.k8s.io", "Ingress") => {
            service::load_balancer(kind, &new_root, &old_root, &mut errors);
        }
        (_, "CertificateSigningRequest") => misc::signing(&new_root, &old_root, &mut errors),
        ("", "ReplicationController") | ("apps", _) => workload::status(&new_root, &mut errors),
        _ => {}
    }
    errors
}

/// What is wrong with an object that is about to replace `old` through another subresource, of which
/// [`crate::prepare::for_subresource_update`] has taken what it may set.
pub fn subresource_update(kind: &Kind, subresource: &str, new: &Value, old: &Value) -> FieldErrors {
    let (new_root, old_root) = (FieldRef::root(new), FieldRef::root(old));
    let mut errors = FieldErrors::new();
    let check = match subresource {
        "finalize" => return status_update(kind, new, old),
        "approval" => misc::approval,
        "ephemeralcontainers" => pod_parts::ephemeral_containers,
        "resize" => pod_parts::resize,
        // A binding changes what the server itself says.
        _ => return errors,
    };
    metadata::update(&new_root.get("metadata"), &old_root.get("metadata"), &mut errors);
    check(&new_root, &old_root, &mut errors);
    errors
}

/// What holds for an object however it got there.
fn rules(kind: &Kind, new: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    match kind.key() {
        ("", "Pod") => pod::pod(new, old.is_none(), errors),
        ("", "PodTemplate") => pod::template(&new.get("template"), errors),
        ("", "Service") => service::service(new, old, errors),
        ("", "Node") => node::node(new, errors),
        ("", "ConfigMap" | "Secret" | "LimitRange") => config::rules(kind, new, errors),
        ("", "ResourceQuota") => quota::rules(new, errors),
        ("", "Endpoints") => addresses::endpoints(new, errors),
        ("", "PersistentVolume" | "PersistentVolumeClaim") => volume::persistent(kind, new, errors),
        ("storage.k8s.io", _) => storage::rules(kind, new, errors),
        ("resource.k8s.io", _) => devices::rules(kind, new, errors),
        ("flowcontrol.apiserver.k8s.io", _) => flow::rules(kind, new, errors),
        ("admissionregistration.k8s.io", _) => admission::rules(kind, new, errors),
        ("" | "events.k8s.io", "Event") => misc::event(kind, new, old, errors),
        ("" | "apps", _) => workload::rules(kind, new, old.is_none(), errors),
        ("batch", _) => batch::rules(kind, new, errors),
        ("rbac.authorization.k8s.io", _) => rbac::rules(kind, new, errors),
        ("networking.k8s.io" | "discovery.k8s.io", _) => networking::rules(kind, new, old, errors),
        _ => misc::rules(kind, new, errors),
    }
}

/// What may not change.
fn changes(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind.key() {
        ("", "Pod") => pod_update::pod(new, old, errors),
        ("", "Service") => service::changes(new, old, errors),
        ("", "Node") => node::changes(new, old, errors),
        ("", "ConfigMap" | "Secret") => config::changes(kind, new, old, errors),
        ("", "ResourceQuota") => quota::changes(new, old, errors),
        ("", "PersistentVolume") => storage::volume_changes(new, old, errors),
        ("", "PersistentVolumeClaim") => volume::claim_changes(new, old, errors),
        ("storage.k8s.io", _) => storage::changes(kind, new, old, errors),
        ("resource.k8s.io", _) => devices::changes(kind, new, old, errors),
        ("networking.k8s.io", "ServiceCIDR") => addresses::service_cidr_changes(new, old, errors),
        ("apps", _) => workload::changes(kind, new, old, errors),
        ("batch", "Job") => batch::job_changes(new, old, errors),
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => {
            rbac::binding_changes(new, old, errors);
        }
        _ => misc::changes(kind, new, old, errors),
    }
}
