//! Turns the picked devices of a claim into its `status.allocation`.

use client::k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use client::k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
    OpaqueDeviceConfiguration,
};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::kube::ResourceExt;
use client::node_selector::term_matches;
use client::resource_claims::refers_to;

use super::allocator::Pick;
use super::request::{Alternative, Demand};

/// Returns the allocation, except for what is not a function of the cluster: the time and the IDs of shares.
pub(super) fn allocation(demand: &Demand, picks: &[&Pick<'_>], node: &Node) -> AllocationResult {
    let mut chosen: Vec<&Alternative> = picks.iter().map(|pick| pick.alternative).collect();
    chosen.dedup_by(|a, b| a.name == b.name);
    AllocationResult {
        allocation_timestamp: None,
        devices: Some(DeviceAllocationResult {
            config: Some(configurations(demand, &chosen)),
            results: Some(picks.iter().map(|pick| result(pick)).collect()),
        }),
        node_selector: node_selector(picks, node),
    }
}

fn result(pick: &Pick<'_>) -> DeviceRequestAllocationResult {
    let [driver, pool, device] = pick.offer.id().map(str::to_owned);
    let published = pick.offer.device();
    let consumed = published.capacity.iter().flatten().zip(&pick.consumed);
    let consumed = consumed.map(|((name, _), amount)| (name.clone(), Quantity(amount.to_string())));
    DeviceRequestAllocationResult {
        driver,
        pool,
        device,
        request: pick.alternative.name.clone(),
        admin_access: pick.alternative.is_admin().then_some(true),
        tolerations: pick.alternative.spec.tolerations.clone(),
        binding_conditions: published.binding_conditions.clone(),
        binding_failure_conditions: published.binding_failure_conditions.clone(),
        consumed_capacity: pick.offer.is_shareable().then(|| consumed.collect()),
        ..DeviceRequestAllocationResult::default()
    }
}

/// Collects the driver parameters that apply. Those of the claim come last, and so override those of the classes.
fn configurations(demand: &Demand, chosen: &[&Alternative]) -> Vec<DeviceAllocationConfiguration> {
    let mut all = Vec::new();
    let mut add = |source: &str, references: &[String], opaque: &Option<OpaqueDeviceConfiguration>| {
        let is_named = |it: &&Alternative| references.iter().any(|reference| refers_to(reference, &it.name));
        let is_for_all = references.is_empty() || chosen.iter().all(is_named);
        if is_for_all || chosen.iter().any(is_named) {
            let requests = if is_for_all { None } else { Some(references.to_vec()) };
            all.push(DeviceAllocationConfiguration {
                source: source.to_owned(),
                requests,
                opaque: opaque.clone(),
            });
        }
    };
    for first in chosen {
        let of_class = chosen.iter().filter(|it| it.spec.device_class_name == first.spec.device_class_name);
        let names: Vec<String> = of_class.map(|it| it.name.clone()).collect();
        if names.first() == Some(&first.name) {
            for config in first.class.spec.iter().flat_map(|spec| spec.config.iter().flatten()) {
                add("FromClass", &names, &config.opaque);
            }
        }
    }
    for config in demand.spec.config.iter().flatten() {
        add("FromClaim", config.requests.as_deref().unwrap_or_default(), &config.opaque);
    }
    all
}

/// Selects the nodes that reach all devices; `None` stands for every node.
fn node_selector(picks: &[&Pick<'_>], node: &Node) -> Option<NodeSelector> {
    let mut joint = NodeSelectorTerm::default();
    if picks
        .iter()
        .any(|pick| pick.offer.node_name().is_some() || pick.offer.device().binds_to_node == Some(true))
    {
        joint.match_fields = Some(vec![NodeSelectorRequirement {
            key: "metadata.name".to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.name_any()]),
        }]);
    } else {
        let selectors = picks.iter().filter_map(|pick| pick.offer.node_selector());
        for term in
            selectors.filter_map(|it| it.node_selector_terms.iter().find(|term| term_matches(term, node)))
        {
            merge(&mut joint.match_fields, &term.match_fields);
            merge(&mut joint.match_expressions, &term.match_expressions);
        }
    }
    (joint != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![joint] })
}

fn merge(into: &mut Option<Vec<NodeSelectorRequirement>>, from: &Option<Vec<NodeSelectorRequirement>>) {
    for requirement in from.iter().flatten() {
        let all = into.get_or_insert_default();
        if !all.contains(requirement) {
            all.push(requirement.clone());
        }
    }
}
