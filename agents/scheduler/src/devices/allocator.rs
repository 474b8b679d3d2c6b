//! The search for devices that satisfy all claims of a pod on one node: depth first, with backtracking.

use std::collections::BTreeSet;

use cel::Budget;
use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::api::resource::v1::DeviceConstraint;
use client::resource_claims::{DEVICES_MAX, refers_to, tolerates};
use resources::Quantity;

use super::error::DeviceError;
use super::inventory::{Inventory, Offer, Usage};
use super::request::{Alternative, Demand, charge};

/// The steps of one attempt. A step compares two devices in one respect. The controllers share the scheduler's thread.
const ATTEMPT_STEPS: usize = 5_000_000;
/// The most that one node may take of those, so that a hopeless one does not hide the others.
const NODE_STEPS_MAX: usize = 1_000_000;
/// What a node gets when they are used up: enough for 16 devices and a constraint, without backtracking.
const NODE_STEPS_MIN: usize = 1_000;
/// The most devices of one pod, which bounds the depth of the recursion.
const PICKS_MAX: usize = 512;

/// The work that an attempt may still do.
#[derive(Debug)]
pub(super) struct Effort {
    /// For finding candidates. It suffices for a typical selector on 80,000 free devices.
    pub(super) budget: Budget,
    steps: usize,
}

impl Default for Effort {
    fn default() -> Effort {
        Effort { budget: Budget::new(cel::RUNTIME_COST_BUDGET), steps: ATTEMPT_STEPS }
    }
}

/// A device for a request.
#[derive(Clone)]
pub(super) struct Pick<'a> {
    pub(super) demand: &'a Demand,
    pub(super) alternative: &'a Alternative,
    pub(super) offer: &'a Offer,
    /// Of each capacity, in the order of their names.
    pub(super) consumed: Vec<Quantity>,
}

impl Pick<'_> {
    pub(super) fn is_for(&self, demand: &Demand) -> bool {
        std::ptr::eq(self.demand, demand)
    }

    fn has_device_of(&self, other: &Pick<'_>) -> bool {
        std::ptr::eq(self.offer, other.offer)
    }

    fn is_bound_by(&self, constraint: &DeviceConstraint) -> bool {
        let references = constraint.requests.as_ref();
        references.is_none_or(|all| all.iter().any(|reference| refers_to(reference, &self.alternative.name)))
    }
}

/// One way to satisfy a request: any `count` of the candidates.
struct Choice<'a> {
    count: usize,
    candidates: Vec<Pick<'a>>,
}

/// Returns the first solution, in the order of the requests' alternatives and of the devices.
pub(super) fn allocate<'a>(
    demands: &[&'a Demand],
    inventory: &'a Inventory,
    node: &Node,
    effort: &mut Effort,
) -> Result<Vec<Pick<'a>>, DeviceError> {
    let reachable = inventory.reachable_from(node);
    let unusable = inventory.unusable_pool(node);
    let failure = || unusable.clone().map_or(DeviceError::NoDevices, DeviceError::Pool);
    let mut requests = Vec::new();
    for demand in demands {
        for alternatives in &demand.requests {
            let mut choices = Vec::new();
            for alternative in alternatives {
                // Nobody knows yet which devices are all of them.
                if alternative.count().is_none() && unusable.is_some() {
                    return Err(failure());
                }
                choices.extend(choice(demand, alternative, inventory, &reachable, &mut effort.budget)?);
            }
            if choices.is_empty() {
                return Err(failure());
            }
            requests.push(choices);
        }
    }
    if is_outnumbered(&requests) {
        return Err(failure());
    }
    let allowed = effort.steps.clamp(NODE_STEPS_MIN, NODE_STEPS_MAX);
    let mut search = Search { inventory, picks: Vec::new(), steps: allowed };
    let is_solved = search.solve(&requests);
    effort.steps = effort.steps.saturating_sub(allowed - search.steps);
    if is_solved? { Ok(search.picks.into_iter().cloned().collect()) } else { Err(failure()) }
}

/// Finds the devices that would do for an alternative if the pod had no other request. Returns `None` if they are too few.
fn choice<'a>(
    demand: &'a Demand,
    alternative: &'a Alternative,
    inventory: &'a Inventory,
    reachable: &[usize],
    budget: &mut Budget,
) -> Result<Option<Choice<'a>>, DeviceError> {
    let tolerations = alternative.spec.tolerations.as_deref().unwrap_or_default();
    charge(budget, reachable.len() * (1 + tolerations.len()))?;
    let mut candidates = Vec::new();
    for &index in reachable {
        let offer = &inventory.offers[index];
        let is_available = (offer.usage != Usage::Exclusive || alternative.is_admin())
            && inventory
                .taints(offer)
                .all(|taint| tolerations.iter().any(|toleration| tolerates(toleration, taint)));
        if !is_available && alternative.count().is_some() {
            continue;
        }
        if alternative.selects(index, offer, budget)?
            && let Some(consumed) = alternative.consumption(offer)
        {
            if !is_available {
                return Ok(None);
            }
            charge(budget, consumed.len())?;
            candidates.push(Pick { demand, alternative, offer, consumed });
        }
    }
    let count = alternative.count().unwrap_or(candidates.len());
    let is_possible = (1..=candidates.len().min(DEVICES_MAX)).contains(&count);
    Ok(is_possible.then_some(Choice { count, candidates }))
}

/// Returns whether the requests need more whole devices than there are. The search would try every order of seven free
/// GPUs before it gave up on eight containers.
fn is_outnumbered(requests: &[Vec<Choice<'_>>]) -> bool {
    let mut devices = BTreeSet::new();
    let mut needed = 0;
    for choices in requests {
        let candidates = || choices.iter().flat_map(|choice| &choice.candidates);
        if candidates().all(|pick| !pick.offer.is_shareable() && !pick.alternative.is_admin()) {
            devices.extend(candidates().map(|pick| std::ptr::from_ref(pick.offer)));
            needed += choices.iter().map(|choice| choice.count).min().unwrap_or(0);
        }
    }
    needed > devices.len()
}

struct Search<'s, 'a> {
    inventory: &'a Inventory,
    picks: Vec<&'s Pick<'a>>,
    steps: usize,
}

impl<'s, 'a> Search<'s, 'a> {
    fn solve(&mut self, requests: &'s [Vec<Choice<'a>>]) -> Result<bool, DeviceError> {
        let Some((choices, later)) = requests.split_first() else { return Ok(true) };
        for choice in choices {
            if self.pick(choice.count, &choice.candidates, later)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Picks `count` of the candidates such that the `later` requests can be satisfied too.
    fn pick(
        &mut self,
        count: usize,
        mut candidates: &'s [Pick<'a>],
        later: &'s [Vec<Choice<'a>>],
    ) -> Result<bool, DeviceError> {
        if count == 0 {
            return self.solve(later);
        }
        while candidates.len() >= count {
            let next = &candidates[0];
            candidates = &candidates[1..];
            self.spend_on(next)?;
            if self.suits_claim(next) && self.has_room_for(next) {
                self.picks.push(next);
                if self.pick(count - 1, candidates, later)? {
                    return Ok(true);
                }
                self.picks.pop();
            }
        }
        Ok(false)
    }

    fn spend_on(&mut self, next: &Pick<'_>) -> Result<(), DeviceError> {
        let constraints = next.demand.spec.constraints.iter().flatten();
        let of_constraints: usize = constraints.map(|it| it.requests.as_ref().map_or(1, Vec::len)).sum();
        let respects = 1 + of_constraints + next.offer.counters.len() + next.offer.capacity_left.len();
        let steps = respects * (1 + self.picks.len());
        if steps > self.steps || self.picks.len() == PICKS_MAX {
            return Err(DeviceError::TooComplex);
        }
        self.steps -= steps;
        Ok(())
    }

    /// Checks a device against the others of its claim.
    fn suits_claim(&self, next: &Pick<'_>) -> bool {
        let siblings = || self.picks.iter().filter(|pick| pick.is_for(next.demand));
        let holds = |constraint: &DeviceConstraint| {
            let Some(name) = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref())
            else {
                return false;
            };
            let value = next.offer.attribute(name);
            let must_match = constraint.match_attribute.is_some();
            let mut bound = siblings().filter(|pick| pick.is_bound_by(constraint));
            value.is_some() && bound.all(|pick| (pick.offer.attribute(name) == value) == must_match)
        };
        siblings().count() < DEVICES_MAX
            && (next.offer.is_shareable() || !siblings().any(|pick| pick.has_device_of(next)))
            && next.demand.spec.constraints.iter().flatten().filter(|it| next.is_bound_by(it)).all(holds)
    }

    /// Checks that the earlier picks have left enough of a device and of its counters.
    fn has_room_for(&self, next: &Pick<'_>) -> bool {
        if next.alternative.is_admin() {
            return true;
        }
        let users = || self.picks.iter().filter(|pick| !pick.alternative.is_admin());
        let sharers = || users().filter(|pick| pick.has_device_of(next));
        let has_capacity = next.offer.capacity_left.iter().enumerate().all(|(index, left)| {
            sharers().fold(next.consumed[index], |sum, pick| sum.add(&pick.consumed[index])) <= *left
        });
        // A device consumes its counters once, however many share it.
        if next.offer.usage != Usage::Free || sharers().next().is_some() {
            return has_capacity && next.offer.is_shareable();
        }
        let mut new: Vec<&Offer> = users()
            .map(|pick| pick.offer)
            .filter(|offer| offer.usage == Usage::Free && !offer.counters.is_empty())
            .collect();
        new.sort_by_key(|offer| std::ptr::from_ref(*offer));
        new.dedup_by_key(|offer| std::ptr::from_ref(*offer));
        has_capacity
            && next.offer.counters.iter().all(|(index, own)| {
                let others = new.iter().filter_map(|offer| offer.counters.get(index));
                others.fold(*own, |sum, other| sum.add(other)) <= self.inventory.counters_left[*index]
            })
    }
}
