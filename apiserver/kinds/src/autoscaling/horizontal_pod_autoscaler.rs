//! HorizontalPodAutoscaler (HPA) in v1 and v2: defaults, validation and printer columns. v2 is the storage
//! version.
//!
//! The upstream counterpart is `pkg/registry/autoscaling/horizontalpodautoscaler`.

mod conversion;

use apimachinery::{FieldError, FieldErrors, names};
use k8s_openapi::api::autoscaling::{v1, v2};
use resources::Quantity;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::conversion::Conversion;
use crate::core::resource_list::validate_container_resource_name;
use crate::field_ref::FieldRef;
use crate::json::{Fields, at, ensure_object, set_if_absent, set_if_zero, text};
use crate::strategy::Strategy;
use crate::table::{Printer, Row, format};

/// The maximum stabilization window.
const WINDOW_SECONDS_MAX: i64 = 3600;

/// The maximum period of a scaling policy.
const PERIOD_SECONDS_MAX: i64 = 1800;

pub(super) const V2: BuiltinKind = BuiltinKind::new::<v2::HorizontalPodAutoscaler>(|kind| {
    kind.generation(true).strategy(AutoscalerStrategy::V2)
});

pub(super) const V1: BuiltinKind = BuiltinKind::new::<v1::HorizontalPodAutoscaler>(|kind| {
    kind.generation(true)
        .storage_version("v2")
        .conversion(Conversion::Local {
            to_storage: conversion::v1_to_v2,
            from_storage: conversion::v2_to_v1,
        })
        .strategy(AutoscalerStrategy::V1)
});

enum AutoscalerStrategy {
    V1,
    V2,
}

impl Strategy for AutoscalerStrategy {
    fn set_defaults(&self, fields: &mut Fields) {
        let has_metrics = fields
            .get("metadata")
            .is_some_and(|metadata| !metadata["annotations"][conversion::METRICS_ANNOTATION].is_null());
        if matches!(self, Self::V1)
            && !has_metrics
            && let Some(spec) = ensure_object(fields, &["spec"])
        {
            set_if_absent(spec, "targetCPUUtilizationPercentage", 80);
        }
    }
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        if type_name == "HorizontalPodAutoscalerSpec" {
            set_if_absent(fields, "minReplicas", 1);
            if matches!(self, Self::V2) {
                set_v2_defaults(fields);
            }
        }
    }

    fn validate(&self, object: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        validate_autoscaler_spec(object, errors);
        let target = object.get2("spec", "scaleTargetRef");
        let (version, kind) = (target.get("apiVersion"), target.get("kind").text());
        let is_unchanged = old.map(|old| old.get2("spec", "scaleTargetRef")).is_some_and(|old| {
            old.get("apiVersion").text() == version.text() && old.get("kind").text() == kind
        });
        let has_group = version.text().split_once('/').is_some_and(|(group, _)| !group.is_empty());
        if !is_unchanged && !has_group && kind != "ReplicationController" {
            errors.push(FieldError::invalid(
                &version.path,
                version.text(),
                "apiVersion must specify API group",
            ));
        }
    }

    fn validate_status_update(&self, new: &FieldRef<'_>, _: &FieldRef<'_>, errors: &mut FieldErrors) {
        for counter in ["currentReplicas", "desiredReplicas"] {
            new.get2("status", counter).non_negative(errors);
        }
        for condition in new.get2("status", "conditions").items() {
            condition.get("observedGeneration").non_negative(errors);
        }
    }

    fn print(&self, row: &Row<'_>, table: &mut Printer) {
        let target = row.at(&["spec", "scaleTargetRef"]);
        table.name(row);
        table.string("Reference", format!("{}/{}", text(target, &["kind"]), text(target, &["name"])));
        table.string("Targets", format_metrics(row));
        table.string("MinPods", format::scalar_or(row.at(&["spec", "minReplicas"]), "<unset>"));
        table.string("MaxPods", row.count(&["spec", "maxReplicas"]));
        table.string("Replicas", row.count(&["status", "currentReplicas"]));
        table.age(row);
    }
}

fn set_v2_defaults(fields: &mut Fields) {
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": 80}}});
    set_if_zero(fields, "metrics", json!([cpu]));
    if fields.get("behavior").is_none_or(Value::is_null) {
        return;
    }
    let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
    let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
    if let Some(up) = ensure_object(fields, &["behavior", "scaleUp"]) {
        set_if_absent(up, "stabilizationWindowSeconds", 0);
        set_if_absent(up, "selectPolicy", "Max");
        set_if_absent(up, "policies", json!([pods, percent]));
    }
    if let Some(down) = ensure_object(fields, &["behavior", "scaleDown"]) {
        set_if_absent(down, "selectPolicy", "Max");
        set_if_absent(down, "policies", json!([percent]));
    }
}

/// Returns whether the autoscaler has a metric that exists without pods. v1 keeps such metrics in an annotation.
fn scales_from_zero(autoscaler: &Value) -> bool {
    let annotation = text(autoscaler, &["metadata", "annotations", conversion::METRICS_ANNOTATION]);
    let (annotated, _) = apimachinery::decode::from_slice(annotation.as_bytes()).unwrap_or_default();
    let metrics = at(autoscaler, &["spec", "metrics"]).as_array().or(annotated.as_array());
    metrics.into_iter().flatten().any(|metric| matches!(text(metric, &["type"]), "Object" | "External"))
}

fn validate_autoscaler_spec(autoscaler: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = autoscaler.get("spec");
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    min.at_least(errors, 0, "must be greater than or equal to 0");
    if max.is_zero() {
        max.required(errors, "must be set and greater than 0");
    } else if max.int().is_some_and(|count| count < 0) {
        max.invalid(errors, "must be greater than or equal to 1");
    }
    if min.int().is_some_and(|min| max.int().unwrap_or(0) < min) {
        max.invalid(errors, "must be greater than or equal to `minReplicas`");
    }
    let (metrics, cpu) = (spec.get("metrics"), spec.get("targetCPUUtilizationPercentage"));
    if min.int() == Some(0) && !scales_from_zero(autoscaler.value) {
        metrics.forbidden(
            errors,
            "must specify at least one Object or External metric to support scaling to zero replicas",
        );
    }
    if cpu.int().is_some_and(|percent| percent < 1) {
        cpu.with_path(metrics.path.index(0).child("resource.target.averageUtilization"))
            .invalid(errors, "must be greater than 0");
    }
    for name in ["kind", "name"] {
        spec.get("scaleTargetRef").get(name).require_name(errors, names::path_segment_name);
    }
    for metric in spec.get("metrics").items() {
        validate_metric_source(&metric, errors);
    }
    for direction in ["scaleUp", "scaleDown"] {
        validate_scaling_rules(&spec.get2("behavior", direction), errors);
    }
}

/// Validates `behavior.scaleUp` or `behavior.scaleDown`.
fn validate_scaling_rules(rules: &FieldRef<'_>, errors: &mut FieldErrors) {
    if rules.is_absent() {
        return;
    }
    let window = rules.get("stabilizationWindowSeconds");
    match window.int().unwrap_or(0) {
        ..0 => window.invalid(errors, "must be greater than or equal to zero"),
        0..=WINDOW_SECONDS_MAX => {}
        _ => window.invalid(errors, &format!("must be less than or equal to {WINDOW_SECONDS_MAX}")),
    }
    rules.get("tolerance").non_negative(errors);
    rules.get("selectPolicy").given_one_of(errors, &["Disabled", "Max", "Min"]);
    let policies = rules.get("policies");
    policies.required_if_empty(errors, "must specify at least one Policy");
    for policy in policies.items() {
        policy.get("type").given_one_of(errors, &["Percent", "Pods"]);
        for name in ["value", "periodSeconds"] {
            policy.get(name).require_positive(errors, "must be greater than zero");
        }
        let period = policy.get("periodSeconds");
        if period.int().is_some_and(|seconds| seconds > PERIOD_SECONDS_MAX) {
            period.invalid(errors, &format!("must be less than or equal to {PERIOD_SECONDS_MAX}"));
        }
    }
}

fn validate_resource_target(target: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (utilization, value) = (target.get("averageUtilization"), target.get("averageValue"));
    match (utilization.is_absent(), value.is_absent()) {
        (true, true) => {
            utilization.required(errors, "must set either a target raw value or a target utilization");
        }
        (false, false) => {
            value.forbidden(errors, "may not set both a target raw value and a target utilization");
        }
        _ => {}
    }
}

fn validate_metric_target(target: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (kind, utilization) = (target.get("type"), target.get("averageUtilization"));
    kind.required_if_empty(errors, "must specify a metric target type");
    if !matches!(kind.text(), "Utilization" | "Value" | "AverageValue") {
        kind.invalid(errors, "must be either Utilization, Value, or AverageValue");
    }
    for amount in [target.get("value"), target.get("averageValue")] {
        if amount.quantity().is_some_and(|amount| amount <= Quantity::ZERO) {
            amount.invalid(errors, "must be positive");
        }
    }
    utilization.at_least(errors, 1, "must be greater than 0");
}

/// Validates a metric of the custom or external metrics API. `field` is the name of `source`.
fn validate_named_metric(field: &str, source: &FieldRef<'_>, errors: &mut FieldErrors) {
    let name = source.get2("metric", "name");
    name.required_if_empty(errors, "must specify a metric name");
    name.check_name(errors, names::path_segment_name);
    let (value, average) = (source.get2("target", "value"), source.get2("target", "averageValue"));
    match (field, value.is_absent(), average.is_absent()) {
        ("pods", _, true) => average.required(errors, "must specify a positive target averageValue"),
        ("object", true, true) => average.required(errors, "must set either a target value or averageValue"),
        ("external", true, true) => {
            average.required(errors, "must set either a target value for metric or a per-pod target");
        }
        ("external", false, false) => {
            value.forbidden(errors, "may not set both a target value for metric and a per-pod target");
        }
        _ => {}
    }
    if field == "object" {
        for name in ["kind", "name"] {
            source.get2("describedObject", name).require_name(errors, names::path_segment_name);
        }
    }
}

/// The metric source types, each with the field that configures it.
const METRIC_SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

fn validate_metric_source(metric: &FieldRef<'_>, errors: &mut FieldErrors) {
    let kind = metric.get("type");
    kind.required_if_empty(errors, "must specify a metric source type");
    kind.supported(errors, &METRIC_SOURCES.map(|(name, _)| name));
    let given: Vec<&str> = METRIC_SOURCES
        .iter()
        .map(|(_, field)| *field)
        .filter(|field| !metric.get(field).is_absent())
        .collect();
    for (name, field) in METRIC_SOURCES {
        match (given.contains(&field), name == kind.text()) {
            (false, true) => {
                metric.get(field).required(errors, "must populate information for the given metric source")
            }
            (true, false) if given.len() > 1 => {
                metric.get(field).forbidden(errors, "must populate the given metric source only")
            }
            _ => {}
        }
    }
    let Some(expected) = given.first() else { return };
    let source = metric.get(expected);
    validate_metric_target(&source.get("target"), errors);
    if !expected.ends_with("esource") {
        return validate_named_metric(expected, &source, errors);
    }
    validate_resource_target(&source.get("target"), errors);
    source.get("name").required_if_empty(errors, "must specify a resource name");
    if *expected == "containerResource" {
        if !source.get("name").is_zero() {
            validate_container_resource_name(source.get("name").text(), &source.get("name"), errors);
        }
        source.get("container").require_name(errors, names::dns1123_label);
    }
}

/// Formats the current and target values of the first two metrics. v1 has only a CPU target.
fn format_metrics(row: &Row<'_>) -> String {
    let targets = row.list(&["spec", "metrics"]);
    if targets.is_empty() {
        let percent = |path: &[&str], absent: &str| {
            row.at(path).as_i64().map_or_else(|| absent.to_owned(), |value| format!("{value}%"))
        };
        let target = percent(&["spec", "targetCPUUtilizationPercentage"], "");
        if target.is_empty() {
            return "<none>".to_owned();
        }
        return format!(
            "cpu: {}/{target}",
            percent(&["status", "currentCPUUtilizationPercentage"], "<unknown>")
        );
    }
    let current = row.list(&["status", "currentMetrics"]);
    let all: Vec<String> = targets
        .iter()
        .enumerate()
        .map(|(index, metric)| format_metric(metric, current.get(index).unwrap_or(&Value::Null)))
        .collect();
    if all.len() > 2 {
        format!("{} + {} more...", all[..2].join(", "), all.len() - 2)
    } else {
        all.join(", ")
    }
}

fn format_metric(metric: &Value, status: &Value) -> String {
    let Some(&(_, field)) = METRIC_SOURCES.iter().find(|(name, _)| metric["type"] == *name) else {
        return "<unknown type>".to_owned();
    };
    let (target, current) = (at(metric, &[field, "target"]), at(status, &[field, "current"]));
    let average = !at(target, &["averageValue"]).is_null();
    if field.ends_with("esource") {
        let name = text(metric, &[field, "name"]);
        let (current, target) = if average {
            (
                format::scalar_or(at(current, &["averageValue"]), "<unknown>"),
                format::scalar_or(at(target, &["averageValue"]), ""),
            )
        } else {
            let percent = |value: &Value, absent: &str| {
                at(value, &["averageUtilization"])
                    .as_i64()
                    .map_or(absent.to_owned(), |value| format!("{value}%"))
            };
            (percent(current, "<unknown>"), percent(target, "<auto>"))
        };
        format!("{name}: {current}/{target}")
    } else {
        let name = if average { "averageValue" } else { "value" };
        let text = format!(
            "{}/{}",
            format::scalar_or(at(current, &[name]), "<unknown>"),
            format::scalar_or(at(target, &[name]), "")
        );
        if average && field != "pods" { text + " (avg)" } else { text }
    }
}
