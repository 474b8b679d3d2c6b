//! ResourceQuota scopes. Only pods and PVCs can match a scope; a quota without scopes matches every object.

use crate::qos::QosClass;
use crate::view::{ClaimView, PodSpecView, PodView};

/// One entry of a quota's `scopes` or `scopeSelector.matchExpressions`.
#[derive(Clone, Debug)]
pub struct Scope<'a> {
    /// `scopeName`
    pub name: &'a str,
    /// `operator`
    pub operator: &'a str,
    /// `values`
    pub values: Vec<&'a str>,
}

impl<'a> Scope<'a> {
    /// Returns the requirement that an entry of `scopes` is shorthand for.
    pub fn named(name: &'a str) -> Scope<'a> {
        Scope { name, operator: "Exists", values: Vec::new() }
    }

    /// Returns whether a pod matches the scope.
    pub fn matches_pod<S: PodSpecView>(&self, pod: &PodView<'_, S>) -> bool {
        let is_terminating = || pod.spec.active_deadline_seconds().is_some_and(|seconds| seconds >= 0);
        let is_best_effort = || match pod.qos_class {
            "" => QosClass::of(&pod.spec) == QosClass::BestEffort,
            class => class == QosClass::BestEffort.as_str(),
        };
        match self.name {
            "Terminating" => is_terminating(),
            "NotTerminating" => !is_terminating(),
            "BestEffort" => is_best_effort(),
            "NotBestEffort" => !is_best_effort(),
            "PriorityClass" => self.selects(&[pod.spec.priority_class_name()]),
            "CrossNamespacePodAffinity" => pod.spec.has_cross_namespace_affinity(),
            _ => false,
        }
    }

    /// Returns whether a PVC matches the scope.
    pub fn matches_claim(&self, claim: &ClaimView<'_>) -> bool {
        self.name == "VolumeAttributesClass" && self.selects(&claim.attributes_classes)
    }

    /// Applies the operator to an object's class names. An empty name is unset.
    fn selects(&self, classes: &[&str]) -> bool {
        let mut classes = classes.iter().filter(|class| !class.is_empty()).peekable();
        let is_unset = classes.peek().is_none();
        match self.operator {
            "In" => classes.any(|class| self.values.contains(class)),
            "NotIn" => is_unset || classes.any(|class| !self.values.contains(class)),
            "Exists" => !is_unset,
            "DoesNotExist" => is_unset,
            _ => false,
        }
    }
}
