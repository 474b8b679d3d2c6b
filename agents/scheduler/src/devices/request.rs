//! A claim's requests, with their classes looked up and their selectors compiled.

use std::collections::BTreeMap;
use std::sync::Arc;

use cel::{Budget, EvalError, Program};
use client::k8s_openapi::api::resource::v1::{
    DeviceCapacity, DeviceClaim, DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim,
};
use client::kube::ResourceExt;
use client::resource_claims::DEVICES_MAX;
use parking_lot::Mutex;
use resources::Quantity;
use serde_json::json;

use super::error::DeviceError;
use super::inventory::{Offer, amount};

/// The cost, in CEL's units, of compiling one byte of a selector.
const COMPILE_COST: usize = 10;
/// The cost of converting a device for its selectors.
const CONVERSION_COST: usize = 100;

/// Charges the attempt for work outside an expression.
pub(super) fn charge(budget: &mut Budget, cost: usize) -> Result<(), DeviceError> {
    budget.charge(cost as u64).map_err(|_| DeviceError::TooComplex)
}

/// A claim that is to be allocated.
#[derive(Debug)]
pub(super) struct Demand {
    pub(super) claim: Arc<ResourceClaim>,
    pub(super) spec: DeviceClaim,
    /// The alternatives of each request, in the order of preference.
    pub(super) requests: Vec<Vec<Alternative>>,
}

/// An exact request, or one entry of `firstAvailable`.
#[derive(Debug)]
pub(super) struct Alternative {
    /// `request` or `request/subrequest`.
    pub(super) name: String,
    pub(super) spec: ExactDeviceRequest,
    pub(super) class: Arc<DeviceClass>,
    /// Each with a description for errors.
    selectors: Vec<(String, Program)>,
    /// The selectors' verdicts by offer, since many nodes may reach one device.
    verdicts: Mutex<BTreeMap<usize, bool>>,
}

impl Demand {
    pub(super) fn new(
        claim: Arc<ResourceClaim>,
        classes: &[Arc<DeviceClass>],
        budget: &mut Budget,
    ) -> Result<Demand, DeviceError> {
        let spec = claim.spec.as_ref().and_then(|spec| spec.devices.clone()).unwrap_or_default();
        let mut requests = Vec::new();
        let mut fewest = 0_usize;
        for request in spec.requests.iter().flatten() {
            let compiled = alternatives(request)
                .map(|(name, spec)| Alternative::new(&claim, name, spec, classes, budget));
            let compiled = compiled.collect::<Result<Vec<_>, _>>()?;
            fewest =
                fewest.saturating_add(compiled.iter().map(|it| it.count().unwrap_or(1)).min().unwrap_or(0));
            requests.push(compiled);
        }
        if fewest > DEVICES_MAX {
            return Err(DeviceError::TooMany(claim.name_any()));
        }
        Ok(Demand { claim, spec, requests })
    }
}

fn alternatives(request: &DeviceRequest) -> impl Iterator<Item = (String, ExactDeviceRequest)> {
    let listed = request.first_available.iter().flatten().cloned().map(|sub| {
        let spec = ExactDeviceRequest {
            allocation_mode: sub.allocation_mode,
            capacity: sub.capacity,
            count: sub.count,
            device_class_name: sub.device_class_name,
            selectors: sub.selectors,
            tolerations: sub.tolerations,
            ..ExactDeviceRequest::default()
        };
        (format!("{}/{}", request.name, sub.name), spec)
    });
    listed.chain(request.exactly.clone().map(|spec| (request.name.clone(), spec)))
}

impl Alternative {
    fn new(
        claim: &ResourceClaim,
        name: String,
        spec: ExactDeviceRequest,
        classes: &[Arc<DeviceClass>],
        budget: &mut Budget,
    ) -> Result<Alternative, DeviceError> {
        let Some(class) =
            classes.iter().find(|class| class.metadata.name.as_ref() == Some(&spec.device_class_name))
        else {
            return Err(DeviceError::NoClass { request: name, class: spec.device_class_name });
        };
        // The class comes first, so that the claim's selectors can rely on the attributes of its devices.
        let sources = [
            (
                format!("class {}", class.name_any()),
                class.spec.as_ref().and_then(|spec| spec.selectors.as_ref()),
            ),
            (format!("claim {}", claim.name_any()), spec.selectors.as_ref()),
        ];
        let mut selectors = Vec::new();
        for (owner, list) in sources {
            for (index, cel) in
                list.into_iter().flatten().filter_map(|selector| selector.cel.as_ref()).enumerate()
            {
                charge(budget, cel.expression.len() * COMPILE_COST)?;
                let selector = format!("{owner}: selector #{index}");
                match cel::device::compile(&cel.expression) {
                    Ok(program) => selectors.push((selector, program)),
                    Err(error) => return Err(DeviceError::Compile { selector, error }),
                }
            }
        }
        Ok(Alternative { name, spec, class: class.clone(), selectors, verdicts: Mutex::default() })
    }

    /// Returns the number of devices, or `None` for all that match.
    pub(super) fn count(&self) -> Option<usize> {
        match self.spec.allocation_mode.as_deref() {
            Some("All") => None,
            _ => Some(usize::try_from(self.spec.count.unwrap_or(1)).unwrap_or(usize::MAX)),
        }
    }

    /// Returns whether it gets devices regardless of their users, and takes nothing from those.
    pub(super) fn is_admin(&self) -> bool {
        self.spec.admin_access == Some(true)
    }

    /// Returns whether all selectors accept the offer at `index` of the inventory.
    pub(super) fn selects(
        &self,
        index: usize,
        offer: &Offer,
        budget: &mut Budget,
    ) -> Result<bool, DeviceError> {
        let mut verdicts = self.verdicts.lock();
        if let Some(&verdict) = verdicts.get(&index) {
            return Ok(verdict);
        }
        let verdict = self.evaluate(offer, budget)?;
        verdicts.insert(index, verdict);
        Ok(verdict)
    }

    fn evaluate(&self, offer: &Offer, budget: &mut Budget) -> Result<bool, DeviceError> {
        charge(budget, CONVERSION_COST)?;
        let [driver, ..] = offer.id();
        let device = cel::device::Device::new(driver, &json!(offer.device()));
        for (selector, program) in &self.selectors {
            match device.matches(program, budget) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(EvalError::BudgetExhausted) => return Err(DeviceError::TooComplex),
                Err(error) => {
                    return Err(DeviceError::Runtime {
                        selector: selector.clone(),
                        device: offer.id().join("/"),
                        error,
                    });
                }
            }
        }
        Ok(true)
    }

    /// Returns what it would take of each capacity of a device, or `None` if even an unused one would not do.
    pub(super) fn consumption(&self, offer: &Offer) -> Option<Vec<Quantity>> {
        let wanted = self.spec.capacity.as_ref().and_then(|capacity| capacity.requests.as_ref());
        let capacities = offer.device().capacity.as_ref();
        for name in wanted.into_iter().flat_map(BTreeMap::keys) {
            capacities?.get(name)?;
        }
        let shares = capacities.into_iter().flatten().map(|(name, capacity)| {
            let share = share(capacity, wanted.and_then(|wanted| wanted.get(name)).map(amount))?;
            (!share.is_negative() && share <= amount(&capacity.value)).then_some(share)
        });
        shares.collect()
    }
}

/// Rounds an amount up to one that the capacity's policy allows.
fn share(capacity: &DeviceCapacity, wanted: Option<Quantity>) -> Option<Quantity> {
    let Some(policy) = &capacity.request_policy else { return wanted.or(Some(amount(&capacity.value))) };
    let Some(wanted) = wanted else {
        return Some(amount(policy.default.as_ref().unwrap_or(&capacity.value)));
    };
    if let Some(values) = &policy.valid_values {
        return values.iter().map(amount).find(|value| *value >= wanted);
    }
    let Some(range) = &policy.valid_range else { return Some(wanted) };
    let min = amount(&range.min);
    let mut share = wanted.max(min);
    if let Some(step) = &range.step {
        share = share.rounded_to_step(&min, &amount(step));
    }
    range.max.as_ref().is_none_or(|max| share <= amount(max)).then_some(share)
}
