//! The table of built-in resources that have a storage hook. A resource that is not listed here, including
//! any resource of the same name in another group, is stored as a plain object.

pub(crate) mod custom_resource_definition;
mod network_policy;
mod persistent_volume;
pub(crate) mod projection;
pub(crate) mod service_allocator;

use apimachinery::GroupResource;
use bytes::Bytes;
use serde_json::Value;

use self::custom_resource_definition::NameAllocator;
use self::network_policy::SizeLimit;
use self::persistent_volume::PhaseTransitionTime;
use self::service_allocator::{ServiceAllocator, ServiceRanges};
use crate::environment::Environment;
use crate::hooks::HookTable;

/// Returns the storage hooks of the built-in resources.
pub(crate) fn builtin_hooks(service_ranges: ServiceRanges) -> HookTable {
    let mut table = HookTable::new();
    table.insert(GroupResource::new("", "persistentvolumes"), Box::new(PhaseTransitionTime));
    table.insert(GroupResource::new("", "services"), Box::new(ServiceAllocator(service_ranges)));
    table.insert(network_policy::resource(), Box::new(SizeLimit));
    table.insert(kinds::custom_resource::definitions_resource(), Box::new(NameAllocator));
    table
}

/// Returns the keys and values that the hook of `resource` keeps beside an existing object.
pub(crate) fn claims(
    resource: &GroupResource,
    object: &Value,
    environment: &dyn Environment,
) -> Vec<(String, Bytes)> {
    if *resource == GroupResource::new("", "services") {
        service_allocator::claims(object, environment)
    } else if *resource == kinds::custom_resource::definitions_resource() {
        custom_resource_definition::claims(object)
    } else {
        Vec::new()
    }
}
