//! The table of built-in resources that have a storage hook. A resource that is not listed here, including
//! any resource of the same name in another group, is stored as a plain object.

pub(crate) mod custom_resource_definition;
mod persistent_volume;
pub(crate) mod service_allocator;

use apimachinery::GroupResource;

use self::custom_resource_definition::NameAllocator;
use self::persistent_volume::PhaseTransitionTime;
use self::service_allocator::{ServiceAllocator, ServiceRanges};
use crate::hooks::HookTable;

/// Returns the storage hooks of the built-in resources.
pub(crate) fn builtin_hooks(service_ranges: ServiceRanges) -> HookTable {
    let mut table = HookTable::new();
    table.insert(GroupResource::new("", "persistentvolumes"), Box::new(PhaseTransitionTime));
    table.insert(GroupResource::new("", "services"), Box::new(ServiceAllocator(service_ranges)));
    table.insert(kinds::custom_resource::definitions_resource(), Box::new(NameAllocator));
    table
}
