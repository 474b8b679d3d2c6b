//! The views of [`resources::view`] over k8s-openapi types.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use resources::view::{ContainerView, PodSpecView, RequirementsView};
use resources::{ResourceList, Section};

use crate::quantity;

type Quantities = BTreeMap<String, Quantity>;

/// Parses a map of quantities, skipping malformed entries, which the API server does not admit.
pub(crate) fn resource_list(quantities: Option<&Quantities>) -> ResourceList {
    let entries = quantities.into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.clone(), quantity::parse(&amount.0)?))).collect()
}

#[derive(Clone, Copy)]
pub(crate) struct TypedRequirements<'a>(pub(crate) Option<&'a ResourceRequirements>);

impl<'a> TypedRequirements<'a> {
    fn section(self, section: Section) -> Option<&'a Quantities> {
        match section {
            Section::Requests => self.0?.requests.as_ref(),
            Section::Limits => self.0?.limits.as_ref(),
        }
    }
}

impl RequirementsView for TypedRequirements<'_> {
    fn list(self, section: Section) -> ResourceList {
        resource_list(self.section(section))
    }

    fn get(self, section: Section, name: &str) -> Option<resources::Quantity> {
        quantity::parse(&self.section(section)?.get(name)?.0)
    }
}

#[derive(Clone, Copy)]
pub(crate) struct TypedPodSpec<'a>(pub(crate) &'a PodSpec);

impl<'a> PodSpecView for TypedPodSpec<'a> {
    type Container = Container;
    type Requirements = TypedRequirements<'a>;

    fn containers(&self) -> impl Iterator<Item = ContainerView<'_, Self>> {
        self.0.containers.iter().map(container)
    }

    fn init_containers(&self) -> impl Iterator<Item = ContainerView<'_, Self>> {
        self.0.init_containers.iter().flatten().map(container)
    }

    fn resources(&self) -> Self::Requirements {
        TypedRequirements(self.0.resources.as_ref())
    }

    fn overhead(&self) -> ResourceList {
        resource_list(self.0.overhead.as_ref())
    }

    fn active_deadline_seconds(&self) -> Option<i64> {
        self.0.active_deadline_seconds
    }

    fn priority_class_name(&self) -> &str {
        self.0.priority_class_name.as_deref().unwrap_or_default()
    }

    fn has_cross_namespace_affinity(&self) -> bool {
        let Some(affinity) = &self.0.affinity else { return false };
        let affine = affinity.pod_affinity.iter().map(|terms| {
            (
                &terms.required_during_scheduling_ignored_during_execution,
                &terms.preferred_during_scheduling_ignored_during_execution,
            )
        });
        let anti_affine = affinity.pod_anti_affinity.iter().map(|terms| {
            (
                &terms.required_during_scheduling_ignored_during_execution,
                &terms.preferred_during_scheduling_ignored_during_execution,
            )
        });
        affine.chain(anti_affine).any(|(required, preferred)| {
            let preferred = preferred.iter().flatten().map(|weighted| &weighted.pod_affinity_term);
            required.iter().flatten().chain(preferred).any(|term| {
                term.namespaces.as_ref().is_some_and(|names| !names.is_empty())
                    || term.namespace_selector.is_some()
            })
        })
    }
}

fn container<'n, 'a: 'n>(source: &'a Container) -> ContainerView<'n, TypedPodSpec<'a>> {
    ContainerView {
        source,
        name: &source.name,
        restart_policy: source.restart_policy.as_deref().unwrap_or_default(),
        resources: TypedRequirements(source.resources.as_ref()),
    }
}
