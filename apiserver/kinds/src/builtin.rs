//! The built-in kinds: those that Kubernetes enables by default.
//!
//! Names, verbs and subresources come from upstream's discovery documents (`facts/resources.txt`). Schemas
//! come from k8s-openapi, and behavior from the module of each API group.

use std::collections::HashMap;

use apimachinery::schema::OwnedSchema;
use apimachinery::{GroupVersion, GroupVersionKind};
use resources::zero_values::GoType;

use crate::builtin_kind::BuiltinKind;
use crate::kind::builder::KindBuilder;
use crate::kind::{Kind, ScalePaths, Scope, Subresource};
use crate::schema::{self, BODIES, OpenApiSource};
use crate::unsupported_fields::UnsupportedFields;
use crate::{
    admissionregistration, apiextensions, apiregistration, apps, authentication, authorization, autoscaling,
    batch, certificates, coordination, core, discovery, events, flowcontrol, networking, node, policy, rbac,
    resource, scheduling, storage, storagemigration,
};

const GROUPS: &[&[BuiltinKind]] = &[
    admissionregistration::KINDS,
    apiextensions::KINDS,
    apiregistration::KINDS,
    apps::KINDS,
    authentication::KINDS,
    authorization::KINDS,
    autoscaling::KINDS,
    batch::KINDS,
    certificates::KINDS,
    coordination::KINDS,
    core::KINDS,
    discovery::KINDS,
    events::KINDS,
    flowcontrol::KINDS,
    networking::KINDS,
    node::KINDS,
    policy::KINDS,
    rbac::KINDS,
    resource::KINDS,
    scheduling::KINDS,
    storage::KINDS,
    storagemigration::KINDS,
];

/// Returns the built-in kinds in discovery order, and the schemas of request bodies that are not resources.
pub(crate) fn load() -> (Vec<Kind>, HashMap<GroupVersionKind, OwnedSchema>) {
    let entries: HashMap<GroupVersionKind, &BuiltinKind> =
        GROUPS.iter().copied().flatten().map(|entry| (entry.api_type.gvk(), entry)).collect();
    let mut schemas = schema::generate(entries.values().map(|entry| &entry.api_type).chain(BODIES));
    let lines = include_str!("../facts/resources.txt")
        .lines()
        .filter(|line| !line.starts_with('#') && !line.is_empty());
    let kinds = lines
        .map(|line| {
            let mut kind = parse_resource(line).expect("invariant: facts/resources.txt is well-formed");
            let entry =
                entries.get(&kind.gvk).expect("invariant: every resource is listed by its API group module");
            kind.schema = schemas.remove(&kind.gvk).expect("invariant: every listed type has a schema");
            kind.unsupported_fields = UnsupportedFields::of(kind.schema());
            kind.openapi = OpenApiSource::Builtin(entry.api_type);
            (entry.configure)(KindBuilder(kind)).build()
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
    kind.verbs = parse_verbs(words.next()?);
    for word in words {
        if let Some(list) = word.strip_prefix("short=") {
            kind.short_names = list.split(',').map(str::to_owned).collect();
        } else if let Some(list) = word.strip_prefix("in=") {
            kind.categories = list.split(',').map(str::to_owned).collect();
        } else {
            let mut parts = word.strip_prefix('/')?.split(':');
            let name = parts.next()?.to_owned();
            let verbs = parse_verbs(parts.next()?);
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
    kind.go_type = Some(GoType::of_kind(&kind.api_version(), &kind.gvk.kind)?);
    Some(kind)
}

/// Expands the one-letter verb codes of `facts/resources.txt`.
fn parse_verbs(letters: &str) -> Vec<&'static str> {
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
