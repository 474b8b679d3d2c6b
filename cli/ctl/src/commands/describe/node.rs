//! The layout of a Node, with its pods and what they have been allocated.

use apimachinery::json::{fields, items, text};
use resources::json::{JsonPodSpec, resource_list};
use resources::list::Amount;
use resources::{Quantity, ResourceList, Section};
use serde_json::Value;

use super::page::{Page, joined, time};
use crate::commands::taint;
use crate::commands::top::percent;
use crate::printers::event::age;
use crate::session::Session;

const SYSTEM_INFO: [(&str, &str); 9] = [
    ("Machine ID", "machineID"),
    ("System UUID", "systemUUID"),
    ("Boot ID", "bootID"),
    ("Kernel Version", "kernelVersion"),
    ("OS Image", "osImage"),
    ("Operating System", "operatingSystem"),
    ("Architecture", "architecture"),
    ("Container Runtime Version", "containerRuntimeVersion"),
    ("Kubelet Version", "kubeletVersion"),
];
const SECTIONS: [Section; 2] = [Section::Requests, Section::Limits];

pub(super) async fn describe(session: &Session, page: &mut Page, node: &Value) {
    let (metadata, spec, status) = (&node["metadata"], &node["spec"], &node["status"]);
    let name = text(&metadata["name"]);
    let roles =
        fields(&metadata["labels"]).filter_map(|(key, _)| key.strip_prefix("node-role.kubernetes.io/"));
    page.field(0, "Name", name);
    page.field(0, "Roles", joined(roles.map(str::to_owned), ","));
    page.labels_and_annotations(metadata);
    page.time(0, "CreationTimestamp", &metadata["creationTimestamp"]);
    let mut taints = items(&spec["taints"]).to_vec();
    taints.sort_by_key(|it| format!("{},{}", text(&it["effect"]), text(&it["key"])));
    page.list(0, "Taints", taints.iter().map(taint::format));
    page.field(0, "Unschedulable", spec["unschedulable"] == true);
    match session
        .api
        .get(&format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}"))
        .await
    {
        Ok(lease) => {
            page.line(0, "Lease:");
            page.field_or(1, "HolderIdentity", &lease["spec"]["holderIdentity"], "<unset>");
            for (label, field) in [("AcquireTime", "acquireTime"), ("RenewTime", "renewTime")] {
                page.field(1, label, time(&lease["spec"][field]).as_deref().unwrap_or("<unset>"));
            }
        }
        Err(error) => page.field(0, "Lease", format_args!("Failed to get lease: {error}")),
    }
    let columns = ["Type", "Status", "LastHeartbeatTime", "LastTransitionTime", "Reason", "Message"];
    page.conditions(node, &columns, 5);
    page.line(0, "Addresses:");
    for address in items(&status["addresses"]) {
        page.optional(1, text(&address["type"]), &address["address"]);
    }
    page.map(0, "Capacity", &status["capacity"]);
    page.map(0, "Allocatable", &status["allocatable"]);
    page.line(0, "System Info:");
    for (label, field) in SYSTEM_INFO {
        page.field(1, label, text(&status["nodeInfo"][field]));
    }
    page.optional(0, "PodCIDR", &spec["podCIDR"]);
    if spec["podCIDRs"].is_array() {
        page.field(0, "PodCIDRs", super::page::commas(&spec["podCIDRs"]));
    }
    page.optional(0, "ProviderID", &spec["providerID"]);
    let active = format!("spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed");
    match session.list("pods", "", &[("fieldSelector", &active)]).await {
        Ok(pods) => allocation(page, &pods, &resource_list(&status["allocatable"])),
        Err(error) => page.field(0, "Pods", error),
    }
}

fn allocation(page: &mut Page, pods: &[Value], allocatable: &ResourceList) {
    let amount =
        |list: &ResourceList, name: &str| list.get(name).copied().unwrap_or(Quantity::from_millis(0));
    let share = |list: &ResourceList, name: &str| {
        let (used, available) = (amount(list, name), amount(allocatable, name));
        format!("{used} ({})", percent(used.millis(), available.millis()))
    };
    page.field(0, "Non-terminated Pods", format_args!("({} in total)", pods.len()));
    page.line(1, "Namespace\tName\t\tCPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge");
    page.line(1, "---------\t----\t\t------------\t----------\t---------------\t-------------\t---");
    let (mut all_requests, mut all_limits) = (ResourceList::new(), ResourceList::new());
    for pod in pods {
        let [requests, limits] =
            SECTIONS.map(|section| resources::pod::total(&JsonPodSpec(&pod["spec"]), section));
        let shares =
            ["cpu", "memory"].map(|name| format!("{}\t{}", share(&requests, name), share(&limits, name)));
        let [namespace, name, created] =
            ["namespace", "name", "creationTimestamp"].map(|it| text(&pod["metadata"][it]));
        let age = age(created.parse().ok(), page.now);
        page.line(1, format_args!("{namespace}\t{name}\t\t{}\t{age}", shares.join("\t")));
        all_requests.accumulate(&requests);
        all_limits.accumulate(&limits);
    }
    page.line(0, "Allocated resources:\n  (Total limits may be over 100 percent, i.e., overcommitted.)");
    page.columns(1, &["Resource", "Requests", "Limits"]);
    let huge_pages = allocatable.keys().map(String::as_str).filter(|name| name.starts_with("hugepages-"));
    for name in ["cpu", "memory", "ephemeral-storage"].into_iter().chain(huge_pages) {
        page.line(1, format_args!("{name}\t{}\t{}", share(&all_requests, name), share(&all_limits, name)));
    }
    for name in allocatable.keys().filter(|name| name.contains('/')) {
        page.line(1, format_args!("{name}\t{}\t{}", amount(&all_requests, name), amount(&all_limits, name)));
    }
}
