//! The core API group (`v1`), also called the legacy group.
//!
//! The upstream counterparts are `pkg/apis/core` and `pkg/registry/core`.

pub(crate) mod address;
mod component_status;
mod config_map;
mod endpoints;
pub(crate) mod event;
mod limit_range;
mod namespace;
mod node;
pub(crate) mod node_labels;
pub(crate) mod persistent_volume;
pub(crate) mod persistent_volume_claim;
pub(crate) mod pod;
pub(crate) mod pod_template;
mod replication_controller;
pub(crate) mod resource_list;
mod resource_quota;
mod secret;
mod service;
mod service_account;

use k8s_openapi::api::core::v1::Binding;

use crate::builtin_kind::BuiltinKind;

const BINDING: BuiltinKind = BuiltinKind::new::<Binding>(|kind| kind);
pub(crate) const KINDS: &[BuiltinKind] = &[
    component_status::KIND,
    config_map::KIND,
    endpoints::KIND,
    event::KIND,
    limit_range::KIND,
    namespace::KIND,
    node::KIND,
    persistent_volume::KIND,
    persistent_volume_claim::KIND,
    pod::KIND,
    pod_template::KIND,
    replication_controller::KIND,
    resource_quota::KIND,
    secret::KIND,
    service::KIND,
    service_account::KIND,
    BINDING,
];
