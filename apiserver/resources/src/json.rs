//! Lenient readers of JSON values, and the views of [`crate::view`] over JSON objects.
//!
//! Indexing a `&Value` yields null for a missing field, and the readers take null as empty. Indexing a `&mut Value`
//! instead inserts that null, which a policy's `has()` or a webhook then sees: use [`items_mut`] or `get_mut`.

use serde_json::Value;

use crate::list::ResourceList;
use crate::quantity::Quantity;
use crate::quota::scope::Scope;
use crate::view::{ClaimView, ContainerView, PodSpecView, RequirementsView, Section, ServiceView};

/// Returns the content of a string, or `""` for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of an array, or none for any other value.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the items of an array that are strings.
pub fn strings(value: &Value) -> impl Iterator<Item = &str> {
    items(value).iter().filter_map(Value::as_str)
}

/// Returns the fields of an object, or none for any other value.
pub fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Returns the items of the array at a path of field names, or none. Nothing is inserted along the path.
pub fn items_mut<'a>(value: &'a mut Value, path: &[&str]) -> &'a mut [Value] {
    match path.iter().try_fold(value, |value, name| value.get_mut(name)) {
        Some(Value::Array(items)) => items,
        _ => &mut [],
    }
}

/// Returns whether a value is a Go zero value: null, empty, `false` or 0.
pub fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Formats a value as Go's `%v` does.
pub fn go_text(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(go_text).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let fields: Vec<_> =
                fields.iter().map(|(name, value)| format!("{name}:{}", go_text(value))).collect();
            format!("map[{}]", fields.join(" "))
        }
        _ => value.to_string(),
    }
}

/// Removes the fields that are null, at any depth.
pub fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Returns whether the Ready condition of a Pod or a Node is `True`.
pub fn is_ready(object: &Value) -> bool {
    items(&object["status"]["conditions"]).iter().any(|it| it["type"] == "Ready" && it["status"] == "True")
}

/// Parses a JSON map of quantities, skipping malformed entries.
pub fn resource_list(map: &Value) -> ResourceList {
    fields(map).filter_map(|(name, amount)| Some((name.clone(), Quantity::from_value(amount)?))).collect()
}

/// A `ResourceRequirements` as JSON.
#[derive(Clone, Copy, Debug)]
pub struct JsonRequirements<'a>(&'a Value);

impl<'a> JsonRequirements<'a> {
    fn section(self, section: Section) -> &'a Value {
        match section {
            Section::Requests => &self.0["requests"],
            Section::Limits => &self.0["limits"],
        }
    }
}

impl RequirementsView for JsonRequirements<'_> {
    fn list(self, section: Section) -> ResourceList {
        resource_list(self.section(section))
    }

    fn get(self, section: Section, name: &str) -> Option<Quantity> {
        Quantity::from_value(&self.section(section)[name])
    }
}

/// A `PodSpec` as JSON.
#[derive(Clone, Copy, Debug)]
pub struct JsonPodSpec<'a>(pub &'a Value);

impl<'a> PodSpecView for JsonPodSpec<'a> {
    type Container = Value;
    type Requirements = JsonRequirements<'a>;

    fn containers(&self) -> impl Iterator<Item = ContainerView<'_, Self>> {
        items(&self.0["containers"]).iter().map(container)
    }

    fn init_containers(&self) -> impl Iterator<Item = ContainerView<'_, Self>> {
        items(&self.0["initContainers"]).iter().map(container)
    }

    fn resources(&self) -> Self::Requirements {
        JsonRequirements(&self.0["resources"])
    }

    fn overhead(&self) -> ResourceList {
        resource_list(&self.0["overhead"])
    }

    fn active_deadline_seconds(&self) -> Option<i64> {
        self.0["activeDeadlineSeconds"].as_i64()
    }

    fn priority_class_name(&self) -> &str {
        text(&self.0["priorityClassName"])
    }

    fn has_cross_namespace_affinity(&self) -> bool {
        ["podAffinity", "podAntiAffinity"].iter().any(|field| {
            let affinity = &self.0["affinity"][field];
            let required = items(&affinity["requiredDuringSchedulingIgnoredDuringExecution"]).iter();
            let preferred = items(&affinity["preferredDuringSchedulingIgnoredDuringExecution"]).iter();
            required
                .chain(preferred.map(|weighted| &weighted["podAffinityTerm"]))
                .any(|term| !items(&term["namespaces"]).is_empty() || term["namespaceSelector"].is_object())
        })
    }
}

fn container<'n, 'a: 'n>(container: &'a Value) -> ContainerView<'n, JsonPodSpec<'a>> {
    ContainerView {
        source: container,
        name: text(&container["name"]),
        restart_policy: text(&container["restartPolicy"]),
        resources: JsonRequirements(&container["resources"]),
    }
}

/// Returns the view of a Service.
pub fn service(service: &Value) -> ServiceView<'_> {
    let spec = &service["spec"];
    let ports = items(&spec["ports"]);
    ServiceView {
        service_type: text(&spec["type"]),
        allocate_load_balancer_node_ports: spec["allocateLoadBalancerNodePorts"].as_bool(),
        ports: ports.len(),
        explicit_node_ports: ports.iter().filter(|port| port["nodePort"].as_i64().unwrap_or(0) != 0).count(),
    }
}

/// Returns the view of a PersistentVolumeClaim.
pub fn claim(claim: &Value) -> ClaimView<'_> {
    let (spec, status) = (&claim["spec"], &claim["status"]);
    let annotation = claim["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"].as_str();
    ClaimView {
        storage_class: annotation.unwrap_or_else(|| text(&spec["storageClassName"])),
        requested: Quantity::from_value(&spec["resources"]["requests"]["storage"]),
        allocated: Quantity::from_value(&status["allocatedResources"]["storage"]),
        attributes_classes: [
            text(&spec["volumeAttributesClassName"]),
            text(&status["currentVolumeAttributesClassName"]),
            text(&status["modifyVolumeStatus"]["targetVolumeAttributesClassName"]),
        ],
    }
}

/// Returns the scopes of a ResourceQuota. An object must match all of them.
pub fn scopes(quota: &Value) -> Vec<Scope<'_>> {
    let spec = &quota["spec"];
    let named = items(&spec["scopes"]).iter().map(|name| Scope::named(text(name)));
    let selected = items(&spec["scopeSelector"]["matchExpressions"]).iter().map(|scope| Scope {
        name: text(&scope["scopeName"]),
        operator: text(&scope["operator"]),
        values: items(&scope["values"]).iter().map(text).collect(),
    });
    named.chain(selected).collect()
}
