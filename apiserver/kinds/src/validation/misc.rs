//! Kinds with few rules.

use apimachinery::status::quote;
use apimachinery::{FieldError, FieldErrors, Path, names};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::{container, pod};
use crate::Kind;
use crate::convert::EVENT;
use crate::field_ref::FieldRef;
use crate::json::same;

/// The highest priority that a user may give.
const PRIORITY_MAX: i64 = 1_000_000_000;
/// How long an autoscaler may wait for its metrics to settle, and how far back a limit of its pace may look.
const WINDOW_SECONDS_MAX: i64 = 3600;
const PERIOD_SECONDS_MAX: i64 = 1800;

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    match kind.gvk.kind.as_str() {
        "Lease" => {
            let duration = spec.get("leaseDurationSeconds");
            if duration.int().is_some_and(|seconds| seconds <= 0) {
                duration.invalid(errors, "must be greater than 0");
            }
            spec.get("leaseTransitions").not_negative(errors);
        }
        "PriorityClass" => priority_class(object, errors),
        "RuntimeClass" => {
            object.get("handler").require_named(errors, names::dns1123_label);
            let overhead = json!({"limits": object.get2("overhead", "podFixed").value});
            container::resources(&FieldRef { value: &overhead, path: Path::new("overhead") }, errors);
            object.get2("scheduling", "nodeSelector").labels(errors);
            pod::tolerations(&object.get2("scheduling", "tolerations"), errors);
        }
        "PodDisruptionBudget" => disruption_budget(&spec, errors),
        "HorizontalPodAutoscaler" => autoscaler(&spec, errors),
        "CertificateSigningRequest" => signing_request(&spec, errors),
        "APIService" => api_service(object, errors),
        "CustomResourceDefinition" => custom_resource(object, errors),
        _ => {}
    }
}

pub(super) fn changes(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let fixed: &[&str] = match kind.gvk.kind.as_str() {
        "PriorityClass" => {
            if new.get("value").int() != old.get("value").int() {
                new.get("value").forbidden(errors, "may not be changed in an update.");
            }
            &["preemptionPolicy"]
        }
        "RuntimeClass" => &["handler"],
        "EndpointSlice" => &["addressType"],
        "IPAddress" => {
            new.get2("spec", "parentRef").unchanged(&old.get2("spec", "parentRef"), errors);
            &[]
        }
        "IngressClass" => {
            new.get2("spec", "controller").unchanged(&old.get2("spec", "controller"), errors);
            &[]
        }
        "CustomResourceDefinition" => {
            let (now, before) = (new.get("spec"), old.get("spec"));
            now.get("group").unchanged(&before.get("group"), errors);
            now.get2("names", "plural").unchanged(&before.get2("names", "plural"), errors);
            if old.has_condition("Established") {
                now.get("scope").unchanged(&before.get("scope"), errors);
                now.get2("names", "kind").unchanged(&before.get2("names", "kind"), errors);
            }
            &[]
        }
        _ => &[],
    };
    for name in fixed {
        new.get(name).unchanged(&old.get(name), errors);
    }
}

/// What a certificate may be for, as certificate requests name it.
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

fn signing_request(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let request = spec.get("request");
    if request.require(errors) {
        let pem = STANDARD.decode(request.text()).unwrap_or_default();
        if !pem.starts_with(b"-----BEGIN CERTIFICATE REQUEST-----") {
            request.invalid(errors, "PEM block type must be CERTIFICATE REQUEST");
        }
    }
    spec.get("signerName").require_named(errors, names::domain_prefixed_path);
    if spec.get("signerName").text() == "kubernetes.io/legacy-unknown" {
        spec.get("signerName").invalid(errors, "the legacy signerName is not allowed via this API version");
    }
    let usages = spec.get("usages");
    if usages.len() == 0 {
        usages.missing(errors, "");
    }
    let mut seen = Vec::new();
    for usage in usages.items() {
        usage.one_of(errors, &USAGES);
        if seen.contains(&usage.text()) {
            errors.push(FieldError::duplicate(&usage.path, usage.text()));
        }
        seen.push(usage.text());
    }
    let seconds = spec.get("expirationSeconds");
    if seconds.int().is_some_and(|seconds| seconds < 600) {
        seconds.invalid(errors, "may not specify a duration less than 600 seconds (10 minutes)");
    }
}

/// What may become of the conditions of a certificate request by a word on its approval.
pub(super) fn approval(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (new, old) = (new.get2("status", "conditions"), old.get2("status", "conditions"));
    for name in ["Approved", "Denied", "Failed"] {
        if count(&new, name) < count(&old, name) {
            let detail = format!("updates may not remove a condition of type {}", quote(name));
            new.forbidden(errors, &detail);
        }
    }
    let mut seen = Vec::new();
    for condition in new.items() {
        let name = condition.get("type");
        if matches!(name.text(), "Approved" | "Denied" | "Failed") {
            condition.get("status").one_of(errors, &["True"]);
        }
        let excluded = match name.text() {
            "Approved" => Some("Denied"),
            "Denied" => Some("Approved"),
            _ => None,
        };
        if seen.contains(&name.text()) {
            errors.push(FieldError::duplicate(&name.path, name.text()));
        } else if excluded.is_some_and(|excluded| seen.contains(&excluded)) {
            name.invalid(errors, "Approved and Denied conditions are mutually exclusive");
        }
        seen.push(name.text());
    }
}

/// What may become of them by whoever signs: who may do that need not be allowed to approve.
pub(super) fn signing(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    approval(new, old, errors);
    let (new, old) = (new.get2("status", "conditions"), old.get2("status", "conditions"));
    for name in ["Approved", "Denied"] {
        if count(&new, name) > count(&old, name) {
            let detail = format!("updates may not add a condition of type {}", quote(name));
            new.forbidden(errors, &detail);
        }
    }
}

fn count(conditions: &FieldRef<'_>, name: &str) -> usize {
    conditions.items().iter().filter(|condition| condition.get("type").text() == name).count()
}

fn api_service(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (name, spec) = (object.get2("metadata", "name"), object.get("spec"));
    let required = format!("{}.{}", spec.get("version").text(), spec.get("group").text());
    if !name.is_zero() && name.text() != required {
        let detail = format!("must be `spec.version+\".\"+spec.group`: {required:?}");
        errors.push(FieldError::invalid(&name.path, name.text(), detail));
    }
    for (field, most) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let priority = spec.get(field);
        let value = priority.int().unwrap_or(0);
        if value <= 0 || value > most {
            let detail = format!("must be positive and less than {most}");
            errors.push(FieldError::invalid(&priority.path, value, detail));
        }
    }
}

fn priority_class(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (name, value) = (object.get2("metadata", "name"), object.get("value"));
    if name.text().starts_with("system-") {
        let known = [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];
        if !known.contains(&(name.text(), value.int().unwrap_or(0))) {
            name.forbidden(
                errors,
                &format!(
                    "priority class names with 'system-' prefix are reserved for system use only. error: {} is not a known system priority class",
                    name.text()
                ),
            );
        }
    } else if value.int().is_some_and(|value| value > PRIORITY_MAX) {
        let detail = format!("maximum allowed value of a user defined priority is {PRIORITY_MAX}");
        value.forbidden(errors, &detail);
    }
    object.get("preemptionPolicy").one_of(errors, &["PreemptLowerPriority", "Never"]);
}

fn disruption_budget(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let amounts = [spec.get("minAvailable"), spec.get("maxUnavailable")];
    if amounts.iter().all(|amount| !amount.is_absent()) {
        spec.invalid(errors, "minAvailable and maxUnavailable cannot be both set");
    }
    for amount in amounts.iter().filter(|amount| !amount.is_absent()) {
        amount.amount_or_percent(errors);
        amount.at_most_all(errors);
    }
    spec.get("selector").selector(errors);
    spec.get("unhealthyPodEvictionPolicy").one_of(errors, &["AlwaysAllow", "IfHealthyBudget"]);
}

fn autoscaler(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (least, most) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    if least.int().is_some_and(|count| count < 1) {
        least.invalid(errors, "must be greater than or equal to 1");
    }
    if most.is_zero() {
        most.missing(errors, "must be set and greater than 0");
    } else if most.int().is_some_and(|count| count < 0) {
        most.invalid(errors, "must be greater than or equal to 1");
    }
    if least.int().is_some_and(|least| most.int().unwrap_or(0) < least) {
        most.invalid(errors, "must be greater than or equal to `minReplicas`");
    }
    for name in ["kind", "name"] {
        spec.get("scaleTargetRef").get(name).require_named(errors, names::path_segment_name);
    }
    for metric in spec.get("metrics").items() {
        metric_source(&metric, errors);
    }
    for direction in ["scaleUp", "scaleDown"] {
        scaling_rules(&spec.get2("behavior", direction), errors);
    }
}

/// How fast an autoscaler may go in one direction.
fn scaling_rules(rules: &FieldRef<'_>, errors: &mut FieldErrors) {
    if rules.is_absent() {
        return;
    }
    let window = rules.get("stabilizationWindowSeconds");
    match window.int().unwrap_or(0) {
        ..0 => window.invalid(errors, "must be greater than or equal to zero"),
        0..=WINDOW_SECONDS_MAX => {}
        _ => window.invalid(errors, &format!("must be less than or equal to {WINDOW_SECONDS_MAX}")),
    }
    rules.get("selectPolicy").one_of(errors, &["Disabled", "Max", "Min"]);
    let policies = rules.get("policies");
    if policies.len() == 0 {
        policies.missing(errors, "must specify at least one Policy");
    }
    for policy in policies.items() {
        policy.get("type").one_of(errors, &["Percent", "Pods"]);
        for name in ["value", "periodSeconds"] {
            let amount = policy.get(name).int().unwrap_or(0);
            if amount <= 0 {
                let path = policy.get(name).path;
                errors.push(FieldError::invalid(&path, amount, "must be greater than zero"));
            }
        }
        let period = policy.get("periodSeconds");
        if period.int().is_some_and(|seconds| seconds > PERIOD_SECONDS_MAX) {
            period.invalid(errors, &format!("must be less than or equal to {PERIOD_SECONDS_MAX}"));
        }
    }
}

/// What the use of a resource is compared with.
fn resource_target(target: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (utilization, value) = (target.get("averageUtilization"), target.get("averageValue"));
    match (utilization.is_absent(), value.is_absent()) {
        (true, true) => {
            utilization.missing(errors, "must set either a target raw value or a target utilization");
        }
        (false, false) => {
            value.forbidden(errors, "may not set both a target raw value and a target utilization");
        }
        _ => {}
    }
    if utilization.int().is_some_and(|percent| percent < 1) {
        utilization.invalid(errors, "must be greater than 0");
    }
}

/// The types of metrics, each with the field that says more.
const METRICS: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

fn metric_source(metric: &FieldRef<'_>, errors: &mut FieldErrors) {
    let kind = metric.get("type");
    if kind.is_zero() {
        kind.missing(errors, "must specify a metric source type");
        return;
    }
    kind.one_of(errors, &METRICS.map(|(name, _)| name));
    let Some((_, expected)) = METRICS.iter().find(|(name, _)| *name == kind.text()) else { return };
    for (_, field) in METRICS {
        let source = metric.get(field);
        match (source.is_absent(), field == *expected) {
            (true, true) => source.missing(errors, "must populate information for the given metric source"),
            (false, false) => source.forbidden(errors, "must populate the given metric source only"),
            _ => {}
        }
    }
    let source = metric.get(expected);
    if expected.ends_with("esource") && !source.is_absent() {
        resource_target(&source.get("target"), errors);
    }
}

fn custom_resource(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    let (group, plural) = (spec.get("group"), spec.get2("names", "plural"));
    group.require_named(errors, names::dns1123_subdomain);
    if !group.is_zero() && !group.text().contains('.') {
        group.invalid(errors, "should be a domain with at least one dot");
    }
    let expected = format!("{}.{}", plural.text(), group.text());
    let name = object.get2("metadata", "name");
    if !name.is_zero() && name.text() != expected {
        let detail = "must be spec.names.plural+\".\"+spec.group".to_owned();
        errors.push(FieldError::invalid(&name.path, name.text(), detail));
    }
    spec.get("scope").require_one_of(errors, &["Cluster", "Namespaced"]);
    plural.require_named(errors, names::dns1035_label);
    spec.get2("names", "singular").require_named(errors, names::dns1035_label);
    for kind in ["kind", "listKind"].map(|name| spec.get2("names", name)) {
        if kind.require(errors) {
            let messages = names::dns1035_label(&kind.text().to_lowercase()).into_iter();
            let messages =
                messages.map(|why| format!("may have mixed case, but should otherwise match: {why}"));
            errors.push_invalid(&kind.path, kind.text(), messages);
        }
    }
    let versions = spec.get("versions");
    if versions.items().iter().filter(|version| version.get("storage").truth()).count() != 1 {
        versions.invalid(errors, "must have exactly one version marked as storage version");
    }
    for version in versions.items() {
        version.get("name").require_named(errors, names::dns1035_label);
        let schema = version.get2("schema", "openAPIV3Schema");
        if schema.is_absent() {
            schema.missing(errors, "");
        }
    }
}

/// Events are checked leniently in core/v1, as they always were, and strictly in events.k8s.io.
pub(super) fn event(
    kind: &Kind,
    object: &FieldRef<'_>,
    old: Option<&FieldRef<'_>>,
    errors: &mut FieldErrors,
) {
    let renamed = kind.gvk.group == "events.k8s.io";
    let involved = object.get(if renamed { "regarding" } else { "involvedObject" });
    let about = involved.get("namespace");
    let about_path = Path::new("involvedObject").child("namespace");
    let namespace = object.get2("metadata", "namespace");
    let mut mismatch = || {
        errors.push(FieldError::invalid(&about_path, about.text(), "does not match event.namespace"));
    };
    if object.get("eventTime").is_zero() {
        let wrong = if about.is_zero() {
            !matches!(namespace.text(), "" | "default")
        } else {
            about.text() != namespace.text()
        };
        if wrong {
            mismatch();
        }
    } else {
        if about.is_zero() && !matches!(namespace.text(), "default" | "kube-system") {
            mismatch();
        }
        let controller = object.get(if renamed { "reportingController" } else { "reportingComponent" });
        controller.require(errors);
        errors.push_invalid(&controller.path, controller.text(), names::qualified_name(controller.text()));
        for name in ["reportingInstance", "action", "reason"] {
            let field = object.get(name);
            field.require(errors);
            at_most(&field, 128, errors);
        }
        let message = object.get(if renamed { "note" } else { "message" }).blamed_on(Path::new("message"));
        at_most(&message, 1024, errors);
    }
    if renamed {
        strict_event(object, old, errors);
    }
}

/// What only the old clients of core/v1 write.
const EVENT_DEPRECATED: [&str; 4] =
    ["deprecatedSource", "deprecatedFirstTimestamp", "deprecatedLastTimestamp", "deprecatedCount"];
/// What an Event tells of once and for all; only its series goes on.
const EVENT_FIXED: [&str; 9] = [
    "regarding",
    "reason",
    "note",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingController",
    "reportingInstance",
];

/// What events.k8s.io asks for beyond core/v1, which has to take what its old clients write.
fn strict_event(event: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    // Upstream's errors call the fields as core/v1 does.
    let field = |name: &str| {
        let called = EVENT.iter().find(|(_, new)| *new == name).map_or(name, |(old, _)| *old);
        event.get(name).blamed_on(Path::new(called))
    };
    let series = event.get("series");
    let is_new = old.is_none_or(|old| !same(series.value, old.get("series").value));
    if is_new && !series.is_absent() {
        let count = series.get("count");
        if count.int().unwrap_or(0) < 2 {
            errors.push(FieldError::invalid(&count.path, "", "should be at least 2"));
        }
        series.get("lastObservedTime").require(errors);
    }
    if let Some(old) = old {
        for name in EVENT_FIXED.iter().chain(&EVENT_DEPRECATED) {
            let (new, old) = (field(name), old.get(name));
            if !(new.is_zero() && old.is_zero()) {
                new.unchanged(&old, errors);
            }
        }
        return;
    }
    event.get("eventTime").require(errors);
    let event_type = event.get("type");
    if !matches!(event_type.text(), "Normal" | "Warning") {
        let detail = format!("has invalid value: {}", event_type.text());
        errors.push(FieldError::invalid(&event_type.path, "", detail));
    }
    for field in EVENT_DEPRECATED.map(field) {
        if !field.is_zero() {
            errors.push(FieldError::invalid(&field.path, "", "needs to be unset"));
        }
    }
}

fn at_most(field: &FieldRef<'_>, bytes_max: usize, errors: &mut FieldErrors) {
    if field.len() > bytes_max {
        let detail = format!("can have at most {bytes_max} characters");
        errors.push(FieldError::invalid(&field.path, "", detail));
    }
}
