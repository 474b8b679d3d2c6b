//! Resource lists and their arithmetic. The upstream counterpart is `k8s.io/apiserver/pkg/quota/v1`.

use std::collections::BTreeMap;

use crate::quantity::Quantity;

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// An amount that can be aggregated over containers: a whole [`ResourceList`] or a single number.
pub trait Amount: Clone + Default {
    /// Adds `other` to `self`.
    fn accumulate(&mut self, other: &Self);

    /// Raises `self` to at least `other`.
    fn raise_to(&mut self, other: &Self);

    /// Returns the sum of `base` and `self`, for only the resources that `self` names.
    #[must_use]
    fn on_top_of(self, base: &Self) -> Self {
        let mut sum = base.clone();
        sum.accumulate(&self);
        sum
    }
}

impl Amount for ResourceList {
    fn accumulate(&mut self, other: &Self) {
        merge(self, other, |own, other| own.add(&other));
    }

    fn raise_to(&mut self, other: &Self) {
        // On a tie `max` returns its argument, which keeps the existing format.
        merge(self, other, |own, other| other.max(own));
    }

    fn on_top_of(mut self, base: &Self) -> Self {
        for (name, quantity) in &mut self {
            if let Some(below) = base.get(name) {
                *quantity = below.add(quantity);
            }
        }
        self
    }
}

impl Amount for i128 {
    fn accumulate(&mut self, other: &Self) {
        *self = self.saturating_add(*other);
    }

    fn raise_to(&mut self, other: &Self) {
        *self = (*self).max(*other);
    }
}

fn merge(list: &mut ResourceList, other: &ResourceList, combine: fn(Quantity, Quantity) -> Quantity) {
    for (name, quantity) in other {
        match list.get_mut(name) {
            Some(own) => *own = combine(*own, *quantity),
            None => {
                list.insert(name.clone(), *quantity);
            }
        }
    }
}
