//! What keeps Pods running: ReplicationControllers and the kinds of apps.

use apimachinery::selector::LabelSelector;
use apimachinery::{FieldError, FieldErrors, names};
use serde_json::Value;

use super::{pod, volume};
use crate::Kind;
use crate::field_ref::FieldRef;
use crate::json::same;

/// `is_new` says that the object is being created.
pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, is_new: bool, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    let name = kind.gvk.kind.as_str();
    match name {
        "ReplicationController" => {
            let selector = spec.get("selector");
            if selector.require(errors) && !spec.get("template").is_absent() {
                let labels = selector.value.as_object().cloned().unwrap_or_default();
                matches_template(&LabelSelector::from_match_labels(&labels), &spec, errors);
            }
        }
        "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => selector(name, &spec, errors),
        "ControllerRevision" => {
            object.get("revision").not_negative(errors);
            let data = object.get("data");
            if data.is_absent() {
                data.missing(errors, "data is mandatory");
            } else if !data.value.is_object() {
                data.missing(errors, "data must be a valid JSON object");
            }
            return;
        }
        _ => return,
    }
    for field in ["replicas", "minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
        spec.get(field).not_negative(errors);
    }
    template(name, &spec, errors);
    match name {
        "Deployment" => deployment(&spec, errors),
        "DaemonSet" => daemon_set(&spec.get("updateStrategy"), errors),
        "StatefulSet" => stateful_set(&spec, is_new, errors),
        _ => {}
    }
}

fn selector(kind: &str, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let selector = spec.get("selector");
    // Without a selector the comparison below fails too; upstream leaves it at that for a DaemonSet.
    let parsed = selector.selector(errors);
    if selector.is_absent() {
        if kind != "DaemonSet" {
            selector.missing(errors, "");
        }
    } else if selector.get("matchLabels").len() + selector.get("matchExpressions").len() == 0 {
        let kind = if kind == "ReplicaSet" { "Deployment" } else { kind };
        selector.invalid(errors, &format!("empty selector is invalid for {}", kind.to_lowercase()));
    }
    match parsed {
        Some(parsed) => matches_template(&parsed, spec, errors),
        None => selector.invalid(errors, "invalid label selector"),
    }
}

/// The selector has to find the Pods that the template makes. Also used for Jobs.
pub(super) fn matches_template(selector: &LabelSelector, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let labels = spec.get("template").get2("metadata", "labels");
    if !selector.is_everything() && !selector.matches_labels(labels.value.as_object()) {
        labels.invalid(errors, "`selector` does not match template `labels`");
    }
}

fn template(kind: &str, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let template = spec.get("template");
    if template.is_absent() && kind == "ReplicationController" {
        template.missing(errors, "");
        return;
    }
    if kind == "StatefulSet" && spec.get("volumeClaimTemplates").len() > 0 {
        let completed = with_claims(&spec.get("volumeClaimTemplates"), template.value);
        pod::template(&FieldRef { value: &completed, path: template.path.clone() }, errors);
    } else {
        pod::template(&template, errors);
    }
    let policy = template.get2("spec", "restartPolicy");
    if policy.text() != "Always" && !policy.is_zero() {
        errors.push(FieldError::not_supported(&policy.path, policy.text(), &["Always"]));
    }
    let deadline = template.get2("spec", "activeDeadlineSeconds");
    if !deadline.is_absent() {
        let owner = if kind == "Deployment" { "ReplicaSet" } else { kind };
        deadline.forbidden(errors, &format!("activeDeadlineSeconds in {owner} is not Supported"));
    }
}

/// The template as the controller of a StatefulSet completes it: each claim becomes a volume.
fn with_claims(claims: &FieldRef<'_>, template: &Value) -> Value {
    let names: Vec<&str> = claims.items().iter().map(|claim| claim.get2("metadata", "name").text()).collect();
    let mut template = template.clone();
    let Some(spec) = template.get_mut("spec").and_then(Value::as_object_mut) else { return template };
    let volumes = spec.entry("volumes").or_insert_with(|| Value::Array(Vec::new()));
    if volumes.is_null() {
        *volumes = Value::Array(Vec::new());
    }
    if let Some(volumes) = volumes.as_array_mut() {
        volumes.retain(|volume| !names.contains(&volume["name"].as_str().unwrap_or_default()));
        volumes.extend(
            names
                .iter()
                .map(|name| serde_json::json!({"name": name, "persistentVolumeClaim": {"claimName": name}})),
        );
    }
    template
}

fn deployment(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let strategy = spec.get("strategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "Recreate" => {
            if !rolling.is_absent() {
                rolling.forbidden(errors, "may not be specified when strategy `type` is 'Recreate'");
            }
        }
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            unavailable.amount_or_percent(errors);
            surge.amount_or_percent(errors);
            let zero = |place: &FieldRef<'_>| place.percent().or(place.int()) == Some(0);
            if zero(&unavailable) && zero(&surge) {
                unavailable.invalid(errors, "may not be 0 when `maxSurge` is 0");
            }
            unavailable.at_most_all(errors);
        }
        _ => errors.push(FieldError::not_supported(
            &strategy.path,
            strategy.value.clone(),
            &["Recreate", "RollingUpdate"],
        )),
    }
    let deadline = spec.get("progressDeadlineSeconds");
    if deadline.int().is_some_and(|seconds| seconds <= spec.get("minReadySeconds").int().unwrap_or(0)) {
        deadline.invalid(errors, "must be greater than minReadySeconds");
    }
}

fn daemon_set(strategy: &FieldRef<'_>, errors: &mut FieldErrors) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            for amount in [&unavailable, &surge] {
                amount.amount_or_percent(errors);
                amount.at_most_all(errors);
            }
            let zero = |place: &FieldRef<'_>| place.percent().or(place.int()).unwrap_or(0) == 0;
            if zero(&unavailable) && zero(&surge) {
                unavailable.missing(errors, "cannot be 0 when maxSurge is 0");
            } else if !zero(&unavailable) && !zero(&surge) {
                surge.invalid(errors, "may not be set when maxUnavailable is non-zero");
            }
        }
        other => errors.push(FieldError::not_supported(
            &strategy.path.child("type"),
            other,
            &["RollingUpdate", "OnDelete"],
        )),
    }
}

fn stateful_set(spec: &FieldRef<'_>, is_new: bool, errors: &mut FieldErrors) {
    let policy = spec.get("podManagementPolicy");
    if !matches!(policy.text(), "OrderedReady" | "Parallel") {
        policy.invalid(errors, "must be 'OrderedReady' or 'Parallel'");
    }
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "OnDelete" if !rolling.is_absent() => {
            rolling.invalid(errors, "only allowed for updateStrategy 'RollingUpdate'");
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.get("partition").not_negative(errors);
            let unavailable = rolling.get("maxUnavailable");
            unavailable.amount_or_percent(errors);
            if unavailable.percent().or(unavailable.int()) == Some(0) {
                unavailable.invalid(errors, "cannot be 0");
            }
            unavailable.at_most_all(errors);
        }
        _ => strategy.invalid(errors, "must be 'RollingUpdate' or 'OnDelete'"),
    }
    for field in ["whenDeleted", "whenScaled"] {
        let policy = spec.get2("persistentVolumeClaimRetentionPolicy", field);
        policy.one_of(errors, &["Retain", "Delete"]);
    }
    spec.get("serviceName").named(errors, names::dns1123_label);
    spec.get2("ordinals", "start").not_negative(errors);
    // They never change: what was taken before stays.
    if is_new {
        for claim in spec.get("volumeClaimTemplates").items() {
            volume::persistent_spec(&claim.get("spec"), true, errors);
        }
    }
}

pub(super) fn changes(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind.gvk.kind.as_str() {
        "Deployment" | "ReplicaSet" | "DaemonSet" => {
            new.get2("spec", "selector").unchanged(&old.get2("spec", "selector"), errors);
        }
        "StatefulSet" => {
            const OPEN: [&str; 7] = [
                "replicas",
                "ordinals",
                "template",
                "updateStrategy",
                "revisionHistoryLimit",
                "persistentVolumeClaimRetentionPolicy",
                "minReadySeconds",
            ];
            let fixed = |place: &FieldRef<'_>| {
                let mut spec = place.get("spec").value.clone();
                if let Some(fields) = spec.as_object_mut() {
                    OPEN.iter().for_each(|name| {
                        fields.remove(*name);
                    });
                }
                spec
            };
            if !same(&fixed(new), &fixed(old)) {
                new.get("spec").forbidden(
                    errors,
                    "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden",
                );
            }
        }
        "ControllerRevision" => new.get("data").unchanged(&old.get("data"), errors),
        _ => {}
    }
}

/// The counters of a status are not negative.
pub(super) fn status(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let status = object.get("status");
    for (name, value) in status.value.as_object().into_iter().flatten() {
        if value.is_i64() {
            status.get(name).not_negative(errors);
        }
    }
}
