//! The layouts of namespaces, and of what limits and permits things in them.

use std::collections::BTreeSet;

use apimachinery::json::{fields, items, text};
use serde_json::Value;

use super::page::{Page, commas, or_none};
use crate::printers::rules;
use crate::selection::selector_text;
use crate::session::Session;

pub(super) async fn namespace(session: &Session, page: &mut Page, object: &Value) {
    let name = text(&object["metadata"]["name"]);
    page.metadata(object);
    page.optional(0, "Status", &object["status"]["phase"]);
    page.conditions(object, &["Type", "Status", "LastTransitionTime", "Reason", "Message"], 0);
    if let Ok(quotas) = session.list("resourcequotas", name, &[]).await {
        page.line(0, if quotas.is_empty() { "\nNo resource quota." } else { "\nResource Quotas" });
        for quota in &quotas {
            page.optional(1, "Name", &quota["metadata"]["name"]);
            usage(page, 1, quota);
        }
    }
    if let Ok(ranges) = session.list("limitranges", name, &[]).await {
        page.line(0, if ranges.is_empty() { "\nNo LimitRange resource." } else { "\nResource Limits" });
        if !ranges.is_empty() {
            limits(page, " ", &ranges);
        }
    }
}

pub(super) fn quota(page: &mut Page, object: &Value) {
    page.heading(&object["metadata"]);
    usage(page, 0, object);
}

fn usage(page: &mut Page, level: usize, quota: &Value) {
    if quota["spec"]["scopes"].is_array() {
        page.field(level, "Scopes", commas(&quota["spec"]["scopes"]));
    }
    page.line(level, "Resource\tUsed\tHard");
    page.line(level, if level == 0 { "--------\t----\t----" } else { "--------\t---\t---" });
    for (name, hard) in fields(&quota["status"]["hard"]) {
        page.line(
            level,
            format_args!("{name}\t{}\t{}", quota["status"]["used"][name].as_str().unwrap_or("0"), text(hard)),
        );
    }
}

pub(super) fn limit_range(page: &mut Page, object: &Value) {
    page.heading(&object["metadata"]);
    limits(page, "", std::slice::from_ref(object));
}

fn limits(page: &mut Page, margin: &str, ranges: &[Value]) {
    const BOUNDS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];
    let header = "Type\tResource\tMin\tMax\tDefault Request\tDefault Limit\tMax Limit/Request Ratio";
    page.line(0, format_args!("{margin}{header}"));
    page.line(0, format_args!("{margin}{}", header.replace(|it| it != '\t', "-")));
    for limit in ranges.iter().flat_map(|range| items(&range["spec"]["limits"])) {
        let names: BTreeSet<_> =
            BOUNDS.iter().flat_map(|bound| fields(&limit[bound])).map(|(name, _)| name).collect();
        for name in names {
            let bounds = BOUNDS.map(|bound| limit[bound][name].as_str().unwrap_or("-"));
            page.line(0, format_args!("{margin}{}\t{name}\t{}", text(&limit["type"]), bounds.join("\t")));
        }
    }
}

pub(super) fn service_account(page: &mut Page, object: &Value) {
    page.metadata(object);
    let secrets = items(&object["imagePullSecrets"]).iter().map(|it| text(&it["name"]).to_owned());
    page.list(0, "Image pull secrets", secrets);
}

pub(super) fn role(page: &mut Page, object: &Value) {
    page.optional(0, "Name", &object["metadata"]["name"]);
    page.labels_and_annotations(&object["metadata"]);
    page.line(0, "PolicyRule:");
    page.columns(1, &rules::HEADER);
    for row in rules::rows(items(&object["rules"])) {
        page.line(1, row.join("\t"));
    }
}

pub(super) fn binding(page: &mut Page, object: &Value) {
    page.optional(0, "Name", &object["metadata"]["name"]);
    page.labels_and_annotations(&object["metadata"]);
    page.line(0, "Role:");
    page.optional(1, "Kind", &object["roleRef"]["kind"]);
    page.optional(1, "Name", &object["roleRef"]["name"]);
    page.line(0, "Subjects:");
    page.columns(1, &["Kind", "Name", "Namespace"]);
    for subject in items(&object["subjects"]) {
        page.line(1, ["kind", "name", "namespace"].map(|field| text(&subject[field])).join("\t"));
    }
}

pub(super) fn disruption_budget(page: &mut Page, object: &Value) {
    page.heading(&object["metadata"]);
    page.optional(0, "Min available", &object["spec"]["minAvailable"]);
    page.optional(0, "Max unavailable", &object["spec"]["maxUnavailable"]);
    page.field(0, "Selector", or_none(selector_text(&object["spec"]["selector"])));
    page.line(0, "Status:");
    for (label, field) in [
        ("Allowed disruptions", "disruptionsAllowed"),
        ("Current", "currentHealthy"),
        ("Desired", "desiredHealthy"),
        ("Total", "expectedPods"),
    ] {
        page.field_or(2, label, &object["status"][field], "0");
    }
}
