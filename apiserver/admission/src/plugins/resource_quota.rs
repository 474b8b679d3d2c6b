//! ResourceQuota: enforces a namespace's aggregate resource limits. The upstream counterpart is
//! `k8s.io/apiserver/pkg/admission/plugin/resourcequota`.
//!
//! [`charge`] adds a request's usage to `status.used`, and the caller writes the updated quota in the same
//! transaction as the object, conditional on the quota's resourceVersion. Two requests that together exceed a
//! quota therefore cannot both succeed, even on different masters, and a failed creation is not charged.
//!
//! Usage is released by the quota controller, which recalculates it and updates the status. The plugin's
//! mutating step corrects such an update if it misses objects that were charged after the recalculation.

mod evaluator;

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::{ApiError, GroupResource, object};
use async_trait::async_trait;
use resources::ResourceList;
use resources::json::{JsonPodSpec, resource_list};
use resources::list::Amount;
use resources::quota::devices;
use resources::quota::usage::{missing_requirements, tracks};
use serde_json::{Value, json};

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;
use evaluator::Evaluator;

/// Resources that no quota tracks, as (group, resource): those that are never stored, and Events.
const IGNORED: [(&str, &str); 10] = [
    ("", "bindings"),
    ("", "componentstatuses"),
    ("authentication.k8s.io", "tokenreviews"),
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("", "events"),
    ("events.k8s.io", "events"),
];

pub(super) struct ResourceQuota;

#[async_trait]
impl Plugin for ResourceQuota {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Update
            && request.is_resource("", "resourcequotas")
            && request.subresource == "status"
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        correct_stale_usage(request, view).await
    }
}

/// Returns whether a request can consume quota, judging without the quotas.
pub(crate) fn applies_to(request: &AdmissionRequest) -> bool {
    let resource = request.group_resource();
    if request.namespace.is_empty()
        || request.is_resource("", "namespaces")
        || IGNORED.contains(&(resource.group.as_str(), resource.resource.as_str()))
    {
        return false;
    }
    // Setting a deadline moves a pod from the NotTerminating scope to the Terminating scope.
    let has_deadline = |pod: &Value| !pod["spec"]["activeDeadlineSeconds"].is_null();
    if request.operation == Operation::Update && request.is("", "pods") {
        return request.object.as_ref().map(has_deadline) != request.old_object.as_deref().map(has_deadline);
    }
    matches!(
        (Evaluator::of(&resource), request.operation, request.subresource.as_str()),
        (_, Operation::Create, "")
            | (Evaluator::Service | Evaluator::Claim, Operation::Update, "")
            | (Evaluator::Pod, Operation::Update, "resize")
    )
}

/// Charges an otherwise admitted request to the quotas of its namespace. Returns the updated quotas, each
/// with the resourceVersion at which it was read.
pub(crate) async fn charge(
    request: &AdmissionRequest,
    view: &dyn View,
    quotas: &[Arc<Value>],
) -> Result<Vec<Value>, ApiError> {
    let Some(object) = request.object.as_ref().filter(|_| applies_to(request)) else { return Ok(Vec::new()) };
    let resource = request.group_resource();
    let qualified = resource.to_string();
    let mut matching = Vec::new();
    for quota in quotas {
        let hard = resource_list(&quota["status"]["hard"]);
        let limited: Vec<&str> =
            hard.keys().map(String::as_str).filter(|name| tracks(&qualified, name)).collect();
        if limited.is_empty() || !evaluator::matches_scopes(quota, &resource, object) {
            continue;
        }
        let name = object::name(quota);
        if Evaluator::of(&resource) == Evaluator::Pod {
            let spec = JsonPodSpec(&object["spec"]);
            let missing: Vec<String> = missing_requirements(&spec, &limited)
                .iter()
                .map(|(name, containers)| format!("{name} for: {}", containers.join(",")))
                .collect();
            if !missing.is_empty() {
                let message = format!("failed quota: {name}: must specify {}", missing.join("; "));
                return Err(request.forbidden(message));
            }
        }
        let used = resource_list(&quota["status"]["used"]);
        if limited.iter().any(|name| !used.contains_key(*name)) {
            let message = format!("status unknown for quota: {name}, resources: {}", limited.join(","));
            return Err(request.forbidden(message));
        }
        matching.push((quota, hard, used));
    }
    if matching.is_empty() {
        return Ok(Vec::new());
    }
    let usage = evaluator::usage(&resource, object, request, view).await?;
    let negative: Vec<&str> =
        usage.iter().filter(|(_, amount)| amount.is_negative()).map(|(name, _)| name.as_str()).collect();
    if !negative.is_empty() {
        let message = format!("quota usage is negative for resource(s): {}", negative.join(","));
        return Err(request.forbidden(message));
    }
    let before = request.old_object.as_deref().filter(|_| request.operation == Operation::Update);
    let mut charged = Vec::new();
    for (quota, hard, used) in matching {
        // The old object's usage is already charged if it matched the quota's scopes.
        let old_usage = match before {
            Some(old) if evaluator::matches_scopes(quota, &resource, old) => {
                evaluator::usage(&resource, old, request, view).await?
            }
            _ => ResourceList::new(),
        };
        let increase = usage_increase(&usage, &old_usage, &hard);
        if increase.is_empty() {
            continue;
        }
        check(request, object::name(quota), &increase, &used, &hard)?;
        let mut after = Value::clone(quota);
        for (name, amount) in &increase {
            let total = used.get(name).map_or(*amount, |used| used.add(amount));
            after["status"]["used"][name] = json!(total.to_string());
        }
        charged.push(after);
    }
    Ok(charged)
}

/// Returns the increase in usage, restricted to the resources that the quota limits.
fn usage_increase(usage: &ResourceList, old_usage: &ResourceList, hard: &ResourceList) -> ResourceList {
    let limited = usage.iter().filter(|(name, _)| hard.contains_key(*name));
    limited
        .map(|(name, amount)| {
            (name.clone(), old_usage.get(name).map_or(*amount, |old_usage| amount.sub(old_usage)))
        })
        .filter(|(_, more)| !more.is_zero() && !more.is_negative())
        .collect()
}

fn check(
    request: &AdmissionRequest,
    quota: &str,
    increase: &ResourceList,
    used: &ResourceList,
    hard: &ResourceList,
) -> Result<(), ApiError> {
    let exceeds = |name: &String, amount| {
        let total = used.get(name).map_or(amount, |used| used.add(&amount));
        hard.get(name).is_some_and(|hard| total > *hard)
    };
    let exceeded: Vec<&String> =
        increase.iter().filter(|(name, amount)| exceeds(name, **amount)).map(|(name, _)| name).collect();
    if exceeded.is_empty() {
        return Ok(());
    }
    let show = |resource_list: &ResourceList| {
        let found = exceeded.iter().filter_map(|name| Some(format!("{name}={}", resource_list.get(*name)?)));
        found.collect::<Vec<_>>().join(",")
    };
    Err(request.forbidden(format_args!(
        "exceeded quota: {quota}, requested: {}, used: {}, limited: {}",
        show(increase),
        show(used),
        show(hard)
    )))
}

/// Raises a status update's usage to the actual usage. The update may have been calculated from a stale
/// cache, and accepting it would release quota that has been charged since.
async fn correct_stale_usage(request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
    let Some(quota) = &request.object else { return Ok(()) };
    let claimed = resource_list(&quota["status"]["used"]);
    let before =
        request.old_object.as_deref().map(|old| resource_list(&old["status"]["used"])).unwrap_or_default();
    // Only a value that decreases or is newly reported can omit a charge.
    let decreases = |name: &String, amount| before.get(name).is_none_or(|before| *before > amount);
    let lowered: ResourceList =
        claimed.into_iter().filter(|(name, amount)| decreases(name, *amount)).collect();
    let mut corrected = ResourceList::new();
    for (resource, names) in by_resource(lowered.keys()) {
        let actual = measure(quota, &resource, view, request).await?;
        corrected.accumulate(&actual.into_iter().filter(|(name, _)| names.contains(&name)).collect());
    }
    corrected.retain(|name, actual| *actual > lowered[name]);
    if let Some(quota) = request.object.as_mut() {
        for (name, actual) in corrected {
            quota["status"]["used"][name] = json!(actual.to_string());
        }
    }
    Ok(())
}

/// Groups quota resource names by the API resources whose objects contribute to them.
fn by_resource<'a>(names: impl Iterator<Item = &'a String>) -> BTreeMap<GroupResource, Vec<&'a String>> {
    let special = ["pods", "services", "persistentvolumeclaims", devices::CLAIMS];
    let mut found: BTreeMap<GroupResource, Vec<&String>> = BTreeMap::new();
    for name in names {
        let mut resources: Vec<&str> =
            special.into_iter().filter(|resource| tracks(resource, name)).collect();
        if resources.is_empty() {
            resources.push(name.strip_prefix("count/").unwrap_or(name));
        }
        for resource in resources {
            found.entry(GroupResource::parse(resource)).or_default().push(name);
        }
    }
    found
}

/// Returns the total usage of a resource's objects that match the quota's scopes.
async fn measure(
    quota: &Value,
    resource: &GroupResource,
    view: &dyn View,
    request: &AdmissionRequest,
) -> Result<ResourceList, ApiError> {
    let mut total = ResourceList::new();
    for object in view.list(&resource.group, &resource.resource, &request.namespace).await? {
        if evaluator::matches_scopes(quota, resource, &object) {
            total.accumulate(&evaluator::usage(resource, &object, request, view).await?);
        }
    }
    Ok(total)
}
