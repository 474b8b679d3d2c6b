//! The devices of one pod in one attempt: on which nodes it can have them, and which they would be.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus};
use client::k8s_openapi::api::resource::v1::{AllocationResult, DeviceClass, ResourceClaim};
use client::kube::ResourceExt;
use client::resource_claims::{
    CONSUMERS_MAX, allocation, claims_of, consumers, device_id, devices, entries, extended_status,
    is_reserved_for,
};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

use super::allocator::{Effort, allocate};
use super::error::DeviceError;
use super::extended::{self, Providers};
use super::inventory::{Inventory, selects};
use super::request::Demand;
use super::result;
use crate::snapshot::{Devices, NodeView, Resources};

/// The time that a driver has to meet a device's binding conditions, as upstream.
const BINDING_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);
/// The most claims of one pod. Other pods wait while they are written.
const CLAIMS_MAX: usize = 256;
/// The JSON size of a pod's allocations for all nodes together, each of which repeats the claim's parameters. One is
/// usually below 1 KiB. Beyond this, the pod chooses among the nodes that have been tried.
const ALLOCATION_BYTES_MAX: usize = 8 << 20;

/// Returns whether a pod's placement may depend on claims, classes and slices.
pub(crate) fn may_need_devices(pod: &Pod) -> bool {
    !entries(pod).is_empty() || extended::has_extended_resources(pod)
}

/// What a pod gets on one node, besides its allocated claims.
#[derive(Clone, Debug, Default)]
pub(super) struct Assignment {
    /// A claim without a UID has yet to be created.
    pub(super) allocations: Vec<(Arc<ResourceClaim>, AllocationResult)>,
    pub(super) extended: Option<PodExtendedResourceClaimStatus>,
    /// The number of preferred alternatives that were passed over.
    compromises: usize,
}

/// The claims of a pod and the devices of the cluster.
#[derive(Debug)]
pub(crate) struct PodDevices {
    pod: Arc<Pod>,
    now: Timestamp,
    pub(super) allocated: Vec<Arc<ResourceClaim>>,
    demands: Vec<Demand>,
    /// The claim that an earlier attempt has made for the extended resources. It is among the above.
    pub(super) extended_claim: Option<Arc<ResourceClaim>>,
    providers: Providers,
    classes: Vec<Arc<DeviceClass>>,
    inventory: Inventory,
    memo: Mutex<Memo>,
}

/// What has been computed so far. It does not depend on the pods of a node, so preemption reuses it.
#[derive(Debug, Default)]
struct Memo {
    effort: Effort,
    extended: BTreeMap<Providers, Result<(Demand, PodExtendedResourceClaimStatus), DeviceError>>,
    allocation_bytes: usize,
    by_node: BTreeMap<String, Result<Arc<Assignment>, DeviceError>>,
}

impl PodDevices {
    /// Looks up the claims of a pod. `inventory` is called only if something may have to be allocated.
    pub(super) fn new(
        pod: Arc<Pod>,
        find_claim: impl Fn(&str) -> Option<Arc<ResourceClaim>>,
        classes: Vec<Arc<DeviceClass>>,
        inventory: impl FnOnce() -> Result<Inventory, DeviceError>,
        now: Timestamp,
    ) -> Result<PodDevices, DeviceError> {
        if entries(&pod).len() > CLAIMS_MAX {
            return Err(DeviceError::TooComplex);
        }
        let mut memo = Memo::default();
        let mut allocated = Vec::new();
        let mut demands = Vec::new();
        let extended_name = extended_status(&pod).map(|status| status.resource_claim_name.as_str());
        let mut extended_claim = None;
        for reference in claims_of(&pod)? {
            let name = reference.name;
            let claim = match find_claim(name) {
                Some(claim) if extended_name == Some(name) => extended_claim.insert(claim).clone(),
                Some(claim) => claim,
                None if extended_name == Some(name) => continue,
                None => return Err(DeviceError::Missing(name.to_owned())),
            };
            reference.check(&pod, &claim)?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(DeviceError::Deleted(name.to_owned()));
            }
            if consumers(&claim).len() >= CONSUMERS_MAX && !is_reserved_for(&claim, &pod) {
                return Err(DeviceError::Full(name.to_owned()));
            }
            match allocation(&claim) {
                Some(_) => allocated.push(claim),
                None => demands.push(Demand::new(claim, &classes, &mut memo.effort.budget)?),
            }
        }
        let providers = extended::providers(&pod, &classes);
        let inventory =
            if demands.is_empty() && providers.is_empty() { Inventory::default() } else { inventory()? };
        Ok(PodDevices {
            pod,
            now,
            allocated,
            demands,
            extended_claim,
            providers,
            classes,
            inventory,
            memo: Mutex::new(memo),
        })
    }

    /// Returns the classes that stand in on a node. What the node has itself, as from a device plugin, comes first.
    fn providers_on(&self, node: &NodeView) -> Providers {
        let mut providers = self.providers.clone();
        providers.retain(|resource, _| node.allocatable.get(resource).is_none_or(|count| *count == 0));
        providers
    }

    /// Returns a claim that has kept the pod off an otherwise feasible node, and that nobody else uses.
    pub(super) fn obstacle(&self) -> Option<&Arc<ResourceClaim>> {
        let memo = self.memo.lock();
        self.allocated.iter().chain(&self.extended_claim).find(|claim| {
            let error = DeviceError::Unavailable { claim: claim.name_any() };
            consumers(claim).len() == usize::from(is_reserved_for(claim, &self.pod))
                && memo.by_node.values().any(|outcome| outcome.as_ref().err() == Some(&error))
        })
    }

    pub(super) fn assignment(&self, node: &NodeView) -> Result<Arc<Assignment>, DeviceError> {
        let mut memo = self.memo.lock();
        let name = node.node.name_any();
        if let Some(outcome) = memo.by_node.get(&name) {
            return outcome.clone();
        }
        let outcome = self.assign(node, &mut memo).map(Arc::new);
        memo.by_node.insert(name, outcome.clone());
        outcome
    }

    fn assign(&self, node: &NodeView, memo: &mut Memo) -> Result<Assignment, DeviceError> {
        for claim in &self.allocated {
            let selector = allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
            if !selects(selector, &node.node) || readiness(claim, self.now) == Readiness::Failed {
                return Err(DeviceError::Unavailable { claim: claim.name_any() });
            }
        }
        let providers = self.providers_on(node);
        if !providers.is_empty() && !memo.extended.contains_key(&providers) {
            let (claim, status) = extended::claim(&self.pod, &providers);
            let demand = Demand::new(Arc::new(claim), &self.classes, &mut memo.effort.budget);
            memo.extended.insert(providers.clone(), demand.map(|demand| (demand, status)));
        }
        let (new_demand, status) = match memo.extended.get(&providers) {
            Some(Ok((demand, status))) => (Some(demand), Some(status)),
            Some(Err(error)) => return Err(error.clone()),
            None => (None, None),
        };
        let mut demands: Vec<&Demand> = self.demands.iter().collect();
        match &self.extended_claim {
            None => demands.extend(new_demand),
            Some(_) if status == extended_status(&self.pod) => {}
            Some(claim) => return Err(DeviceError::Unavailable { claim: claim.name_any() }),
        }
        let picks = allocate(&demands, &self.inventory, &node.node, &mut memo.effort)?;
        let mut assignment = Assignment { extended: status.cloned(), ..Assignment::default() };
        for demand in demands {
            if memo.allocation_bytes > ALLOCATION_BYTES_MAX {
                return Err(DeviceError::TooComplex);
            }
            let own: Vec<_> = picks.iter().filter(|pick| pick.is_for(demand)).collect();
            for alternatives in &demand.requests {
                let passed_over = alternatives
                    .iter()
                    .take_while(|it| own.iter().all(|pick| pick.alternative.name != it.name));
                assignment.compromises += passed_over.count();
            }
            let allocation = result::allocation(demand, &own, &node.node);
            memo.allocation_bytes +=
                serde_json::to_vec(&(&allocation, status)).expect("invariant: API types serialize").len();
            assignment.allocations.push((demand.claim.clone(), allocation));
        }
        Ok(assignment)
    }
}

impl Devices for PodDevices {
    fn requests_on(&self, node: &NodeView, mut requests: Resources) -> Resources {
        for resource in self.providers_on(node).keys() {
            requests.remove(resource);
        }
        requests
    }

    fn failure(&self, node: &NodeView) -> Option<String> {
        self.assignment(node).err().map(|error| error.to_string())
    }

    fn compromises(&self, node: &NodeView) -> i64 {
        self.assignment(node).map_or(0, |assignment| assignment.compromises as i64)
    }

    fn selector_error(&self) -> Option<String> {
        let memo = self.memo.lock();
        let mut errors = memo.by_node.values().filter_map(|outcome| outcome.as_ref().err());
        errors.find(|error| matches!(error, DeviceError::Runtime { .. })).map(ToString::to_string)
    }
}

/// Whether drivers have met the binding conditions of allocated devices, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    Ready,
    Waiting,
    Failed,
}

pub(super) fn readiness(claim: &ResourceClaim, now: Timestamp) -> Readiness {
    let since = allocation(claim).and_then(|allocation| allocation.allocation_timestamp.as_ref());
    let is_overdue = since.is_some_and(|since| now.duration_since(since.0) > BINDING_TIMEOUT);
    let of_devices = devices(claim).iter().map(|result| {
        let mut statuses = claim.status.iter().flat_map(|status| status.devices.iter().flatten());
        let status = statuses.find(|it| {
            [&it.driver, &it.pool, &it.device] == device_id(result) && it.share_id == result.share_id
        });
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let is_true = |name: &String| conditions.iter().any(|it| it.type_ == *name && it.status == "True");
        let is_met = result.binding_conditions.iter().flatten().all(is_true);
        if result.binding_failure_conditions.iter().flatten().any(is_true) || (is_overdue && !is_met) {
            Readiness::Failed
        } else if is_met {
            Readiness::Ready
        } else {
            Readiness::Waiting
        }
    });
    of_devices.max().unwrap_or(Readiness::Ready)
}
