//! The built-in kinds: those enabled by default in Kubernetes 1.36.
//!
//! Names, verbs and subresources come from upstream's discovery documents (`facts/resources.txt`). Schemas come
//! from k8s-openapi, and behavior from the module of each API group.

use std::collections::HashMap;

use apimachinery::schema::OwnedSchema;
use apimachinery::{GroupVersion, GroupVersionKind};

use crate::kind::{Kind, ScalePaths, Scope, Subresource};
use crate::schema::{self, BODIES, OpenApiSource};
use crate::{Conversion, Deletion, GarbageCollectionPolicy, NameRule, types::TYPES};

/// Returns the built-in kinds in discovery order, and the schemas of request bodies that are not resources.
pub(crate) fn load() -> (Vec<Kind>, HashMap<GroupVersionKind, OwnedSchema>) {
    let mut schemas = schema::generate(TYPES.iter().chain(BODIES));
    let lines = include_str!("../facts/resources.txt")
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    let kinds = lines
        .map(|line| {
            let mut kind = parse_resource(line).expect("invariant: facts/resources.txt is well-formed");
            let row = TYPES
                .iter()
                .find(|row| row.gvk() == kind.gvk)
                .expect("invariant: every resource has a Rust type");
            kind.schema = schemas.remove(&kind.gvk).expect("invariant: every Rust type has a schema");
            kind.openapi = OpenApiSource::Builtin(*row);
            configure(kind)
        })
        .collect();
    (kinds, schemas)
}

/// Parses one line of `facts/resources.txt` into a kind with the settings that most built-in kinds share.
fn parse_resource(line: &str) -> Option<Kind> {
    let mut words = line.split(' ');
    let gvk = GroupVersion::parse(words.next()?).ok()?.with_kind(words.next()?);
    let mut kind = Kind::builder(gvk, words.next()?).singular(words.next()?).build();
    kind.scope = if words.next()? == "namespaced" { Scope::Namespaced } else { Scope::Cluster };
    kind.verbs = read_verbs(words.next()?);
    for word in words {
        if let Some(list) = word.strip_prefix("short=") {
            kind.short_names = list.split(',').map(str::to_owned).collect();
        } else if let Some(list) = word.strip_prefix("in=") {
            kind.categories = list.split(',').map(str::to_owned).collect();
        } else {
            let mut parts = word.strip_prefix('/')?.split(':');
            let name = parts.next()?.to_owned();
            let verbs = read_verbs(parts.next()?);
            let body = match (parts.next(), parts.next()) {
                (Some(version), Some(body)) => Some(GroupVersion::parse(version).ok()?.with_kind(body)),
                _ => None,
            };
            kind.subresources.push(Subresource { name, verbs, kind: body });
        }
    }
    kind.scale = kind.subresource("scale").map(|_| ScalePaths::default());
    kind.generation = false;
    kind.unconditional_update = true;
    kind.protobuf = true;
    Some(kind)
}

fn configure(mut kind: Kind) -> Kind {
    kind.storage = storage(&kind.gvk);
    kind.name_rule = name_rule(&kind.gvk.group, &kind.gvk.kind);
    kind.generation = counts_generation(&kind.gvk.kind);
    kind.create_on_update = creates_on_update(&kind.gvk.kind);
    kind.unconditional_update = updates_unconditionally(&kind.gvk.kind);
    match kind.gvk.kind.as_str() {
        "Pod" => kind.deletion = Deletion::Graceful,
        "Namespace" => kind.deletion = Deletion::FinalizeContents,
        "Job" | "ReplicationController" => {
            kind.garbage_collection = GarbageCollectionPolicy::OrphanDependents
        }
        "Event" => {
            kind.garbage_collection = GarbageCollectionPolicy::Unsupported;
            kind.ttl = Some(std::time::Duration::from_secs(3600));
        }
        _ => {}
    }
    if kind.gvk != kind.storage {
        kind.conversion = match kind.gvk.kind.as_str() {
            "Event" => Conversion::Local {
                to_storage: crate::convert::event_to_core,
                from_storage: crate::convert::event_from_core,
            },
            _ => Conversion::Local {
                to_storage: crate::convert::autoscaler_to_v2,
                from_storage: crate::convert::autoscaler_to_v1,
            },
        };
    }
    kind
}

/// The verbs behind their letters; the letters are in the order of the words.
fn read_verbs(letters: &str) -> Vec<&'static str> {
    letters
        .chars()
        .filter_map(|letter| match letter {
            'c' => Some("create"),
            'd' => Some("delete"),
            'x' => Some("deletecollection"),
            'g' => Some("get"),
            'l' => Some("list"),
            'p' => Some("patch"),
            'u' => Some("update"),
            'w' => Some("watch"),
            _ => None,
        })
        .collect()
}

fn storage(gvk: &GroupVersionKind) -> GroupVersionKind {
    match gvk.kind.as_str() {
        "Event" => GroupVersionKind::new("", "v1", "Event"),
        "HorizontalPodAutoscaler" => GroupVersionKind::new("autoscaling", "v2", "HorizontalPodAutoscaler"),
        _ => gvk.clone(),
    }
}

fn name_rule(group: &str, kind: &str) -> NameRule {
    match (group, kind) {
        ("", "Namespace" | "Service") | ("apps", "StatefulSet") => NameRule::Label,
        ("rbac.authorization.k8s.io", _) => NameRule::PathSegment,
        ("networking.k8s.io", "IPAddress") => NameRule::IpAddress,
        ("apiextensions.k8s.io", _) | ("apiregistration.k8s.io", _) => NameRule::FromSpec,
        _ => NameRule::Subdomain,
    }
}

fn counts_generation(kind: &str) -> bool {
    matches!(
        kind,
        "Pod"
            | "PodTemplate"
            | "ReplicationController"
            | "DaemonSet"
            | "Deployment"
            | "ReplicaSet"
            | "StatefulSet"
            | "Job"
            | "CronJob"
            | "IngressClass"
            | "Ingress"
            | "NetworkPolicy"
            | "PodDisruptionBudget"
            | "EndpointSlice"
            | "PriorityClass"
            | "CSIDriver"
            | "DeviceClass"
            | "ResourceSlice"
            | "FlowSchema"
            | "PriorityLevelConfiguration"
            | "ValidatingAdmissionPolicy"
            | "ValidatingAdmissionPolicyBinding"
            | "MutatingAdmissionPolicy"
            | "MutatingAdmissionPolicyBinding"
            | "ValidatingWebhookConfiguration"
            | "MutatingWebhookConfiguration"
            | "CustomResourceDefinition"
    )
}

fn creates_on_update(kind: &str) -> bool {
    matches!(
        kind,
        "RuntimeClass"
            | "ClusterRole"
            | "ClusterRoleBinding"
            | "Role"
            | "RoleBinding"
            | "Lease"
            | "LimitRange"
            | "Event"
            | "Service"
            | "Endpoints"
    )
}

fn updates_unconditionally(kind: &str) -> bool {
    !matches!(
        kind,
        "RuntimeClass"
            | "PodDisruptionBudget"
            | "CSIDriver"
            | "CSIStorageCapacity"
            | "VolumeAttachment"
            | "CSINode"
            | "Lease"
            | "ValidatingAdmissionPolicy"
            | "ValidatingAdmissionPolicyBinding"
            | "MutatingAdmissionPolicy"
            | "MutatingAdmissionPolicyBinding"
            | "ValidatingWebhookConfiguration"
            | "MutatingWebhookConfiguration"
            | "CustomResourceDefinition"
            | "APIService"
    )
}
