//! The devices that drivers publish, and what allocations have left of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Node, NodeSelector};
use client::k8s_openapi::api::resource::v1::{
    Device, DeviceAttribute, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceSlice,
};
use client::k8s_openapi::apimachinery::pkg::api::resource;
use client::node_selector;
use client::resource_claims::{DeviceId, device_id, newest_slices, rule_selects};
use resources::Quantity;

/// Parses a quantity that the API server has validated.
pub(super) fn amount(quantity: &resource::Quantity) -> Quantity {
    client::quantity::parse(&quantity.0).unwrap_or_default()
}

/// How allocated claims use a device.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Usage {
    Free,
    Shared,
    Exclusive,
}

/// A published device.
#[derive(Debug)]
pub(super) struct Offer {
    slice: Arc<ResourceSlice>,
    position: usize,
    pub(super) usage: Usage,
    /// If the device can be shared, what is left of each capacity, in the order of their names.
    pub(super) capacity_left: Vec<Quantity>,
    /// What it consumes, by index into [`Inventory::counters_left`].
    pub(super) counters: BTreeMap<usize, Quantity>,
}

impl Offer {
    pub(super) fn device(&self) -> &Device {
        &self.slice.spec.devices.as_deref().unwrap_or_default()[self.position]
    }

    pub(super) fn id(&self) -> DeviceId<'_> {
        [&self.slice.spec.driver, &self.slice.spec.pool.name, &self.device().name]
    }

    pub(super) fn is_shareable(&self) -> bool {
        self.device().allow_multiple_allocations == Some(true)
    }

    pub(super) fn node_name(&self) -> Option<&String> {
        self.slice.spec.node_name.as_ref().or(self.device().node_name.as_ref())
    }

    pub(super) fn node_selector(&self) -> Option<&NodeSelector> {
        self.slice.spec.node_selector.as_ref().or(self.device().node_selector.as_ref())
    }

    /// Looks up an attribute by its full name. A device may omit the domain of its driver.
    pub(super) fn attribute(&self, name: &str) -> Option<&DeviceAttribute> {
        let attributes = self.device().attributes.as_ref()?;
        attributes
            .get(name)
            .or_else(|| attributes.get(name.strip_prefix(&self.slice.spec.driver)?.strip_prefix('/')?))
    }

    fn record_usage(&mut self, results: &[&DeviceRequestAllocationResult]) {
        if results.iter().any(|result| result.share_id.is_none() || !self.is_shareable()) {
            self.usage = Usage::Exclusive;
        } else if !results.is_empty() {
            self.usage = Usage::Shared;
        }
        if self.is_shareable() {
            let left = self.device().capacity.iter().flatten().map(|(name, capacity)| {
                let consumed =
                    results.iter().filter_map(|result| result.consumed_capacity.as_ref()?.get(name));
                consumed.fold(amount(&capacity.value), |left, consumed| left.sub(&amount(consumed)))
            });
            self.capacity_left = left.collect();
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// Sorted by driver, pool and slice.
    pub(super) offers: Vec<Offer>,
    /// The counters that the partitions of a device share.
    pub(super) counters_left: Vec<Quantity>,
    /// The offers that name a node, by its name.
    local: BTreeMap<String, Vec<usize>>,
    /// The other offers.
    remote: Vec<usize>,
    /// The slices of the pools that are incomplete or contradict themselves.
    unusable: Vec<Arc<ResourceSlice>>,
    rules: Vec<Arc<DeviceTaintRule>>,
}

impl Inventory {
    pub(super) fn new<'a>(
        slices: &[Arc<ResourceSlice>],
        rules: Vec<Arc<DeviceTaintRule>>,
        allocated: impl Iterator<Item = &'a DeviceRequestAllocationResult>,
    ) -> Inventory {
        let mut users: BTreeMap<DeviceId<'_>, Vec<_>> = BTreeMap::new();
        for result in allocated.filter(|result| result.admin_access != Some(true)) {
            users.entry(device_id(result)).or_default().push(result);
        }
        let mut pools: BTreeMap<_, Vec<Arc<ResourceSlice>>> = BTreeMap::new();
        for slice in slices {
            pools.entry((&slice.spec.driver, &slice.spec.pool.name)).or_default().push(slice.clone());
        }
        let mut inventory = Inventory { rules, ..Inventory::default() };
        for pool in pools.into_values().flat_map(current_pools) {
            let Some(offers) = inventory.read_pool(&pool) else {
                inventory.unusable.extend(pool);
                continue;
            };
            for mut offer in offers {
                let results = users.get(&offer.id()).cloned().unwrap_or_default();
                offer.record_usage(&results);
                inventory.add(offer);
            }
        }
        inventory
    }

    /// Adds the counters of a pool, and returns its devices if it is usable.
    fn read_pool(&mut self, pool: &[Arc<ResourceSlice>]) -> Option<Vec<Offer>> {
        if !is_complete(pool) {
            return None;
        }
        let mut counter_sets = BTreeMap::new();
        for set in pool.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten()) {
            let indexes: BTreeMap<&String, usize> =
                set.counters.keys().zip(self.counters_left.len()..).collect();
            self.counters_left.extend(set.counters.values().map(|counter| amount(&counter.value)));
            if counter_sets.insert(&set.name, indexes).is_some() {
                return None;
            }
        }
        let mut names = BTreeSet::new();
        let mut offers = Vec::new();
        for slice in pool {
            for (position, device) in slice.spec.devices.iter().flatten().enumerate() {
                if !names.insert(&device.name) {
                    return None;
                }
                let mut counters = BTreeMap::new();
                for set in device.consumes_counters.iter().flatten() {
                    for (name, counter) in &set.counters {
                        counters
                            .insert(*counter_sets.get(&set.counter_set)?.get(name)?, amount(&counter.value));
                    }
                }
                offers.push(Offer {
                    slice: slice.clone(),
                    position,
                    usage: Usage::Free,
                    capacity_left: Vec::new(),
                    counters,
                });
            }
        }
        Some(offers)
    }

    fn add(&mut self, offer: Offer) {
        if offer.usage != Usage::Free {
            for (&index, consumed) in &offer.counters {
                self.counters_left[index] = self.counters_left[index].sub(consumed);
            }
        }
        match offer.node_name() {
            Some(node) => self.local.entry(node.clone()).or_default().push(self.offers.len()),
            None => self.remote.push(self.offers.len()),
        }
        self.offers.push(offer);
    }

    /// Returns the offers that a node can use. Those for which a pod would have to wait come last.
    pub(super) fn reachable_from(&self, node: &Node) -> Vec<usize> {
        let local = node.metadata.name.as_ref().and_then(|name| self.local.get(name));
        let remote = self.remote.iter().filter(|&&index| selects(self.offers[index].node_selector(), node));
        let mut all: Vec<usize> = local.into_iter().flatten().chain(remote).copied().collect();
        all.sort_by_key(|&index| (self.offers[index].device().binding_conditions.is_some(), index));
        all
    }

    /// Names a pool that may have more devices for a node.
    pub(super) fn unusable_pool(&self, node: &Node) -> Option<String> {
        let spec = self.unusable.iter().map(|slice| &slice.spec).find(|spec| {
            (spec.node_name.is_none() || spec.node_name == node.metadata.name)
                && selects(spec.node_selector.as_ref(), node)
        })?;
        Some(format!("{}/{}", spec.driver, spec.pool.name))
    }

    /// Returns the taints that a new claim must tolerate.
    pub(super) fn taints<'a>(&'a self, offer: &'a Offer) -> impl Iterator<Item = &'a DeviceTaint> {
        let of_rules =
            self.rules.iter().filter(|rule| rule_selects(rule, offer.id())).map(|rule| &rule.spec.taint);
        let all = offer.device().taints.iter().flatten().chain(of_rules);
        all.filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
    }
}

/// Groups the slices that have one pool name, and drops the outdated ones.
///
/// A node can write any pool name and generation, but only its own `nodeName`. So the slices of one node, or of none, are
/// not combined with another node's if they are complete by themselves.
fn current_pools(slices: Vec<Arc<ResourceSlice>>) -> Vec<Vec<Arc<ResourceSlice>>> {
    let mut by_node: BTreeMap<Option<String>, Vec<_>> = BTreeMap::new();
    for slice in slices {
        by_node.entry(slice.spec.node_name.clone()).or_default().push(slice);
    }
    let mut joint = newest_slices(by_node.remove(&None).unwrap_or_default());
    if !joint.is_empty() && is_complete(&joint) {
        return vec![joint];
    }
    let generation = |pool: &[Arc<ResourceSlice>]| pool.first().map(|slice| slice.spec.pool.generation);
    let central_generation = generation(&joint);
    let mut pools = Vec::new();
    for own in by_node.into_values().map(newest_slices) {
        if is_complete(&own) && generation(&own) > central_generation {
            pools.push(own);
        } else {
            joint.extend(own);
        }
    }
    pools.push(newest_slices(joint));
    pools
}

fn is_complete(pool: &[Arc<ResourceSlice>]) -> bool {
    pool.iter().all(|slice| usize::try_from(slice.spec.pool.resource_slice_count) == Ok(pool.len()))
}

/// Returns whether a device or an allocation with this selector is available on a node.
pub(super) fn selects(selector: Option<&NodeSelector>, node: &Node) -> bool {
    selector.is_none_or(|selector| node_selector::matches(selector, node))
}
