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
}

impl Amount for ResourceList {
    fn accumulate(&mut self, other: &Self) {
        merge(self, other, |own, other| own.add(&other));
    }

    fn raise_to(&mut self, other: &Self) {
        // On a tie `max` returns its argument, which keeps the existing format.
        merge(self, other, |own, other| other.max(own));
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
