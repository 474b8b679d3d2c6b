//! The layouts of the kinds that are described most often.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use super::page::Page;
use crate::api::{JSON, fields, items, text, with_query};
use crate::discovery::Resource;
use crate::printers::go_text;
use crate::selection::selector_text;
use crate::session::Session;

/// Describes an object, without its events.
pub(super) async fn describe(session: &Session, resource: &Resource, object: &Value, page: &mut Page) {
    // Related objects are shown only to a user who may list them.
    let related = async |resource: &str, selector: String| {
        let Ok(resource) = session.discovery.find(resource) else { return Vec::new() };
        let path = resource.path(text(&object["metadata"]["namespace"]), "");
        let list = session.api.list(&with_query(&path, &[("labelSelector", &selector)]), JSON, "").await;
        list.map(|list| resource.items(list)).unwrap_or_default()
    };
    match (resource.group.as_str(), resource.kind.as_str()) {
        ("", "ConfigMap") => config_map(page, object),
        ("", "Secret") => secret(page, object),
        ("", "Pod") => pod(page, object),
        ("", "Service") => {
            let selector = format!("kubernetes.io/service-name={}", text(&object["metadata"]["name"]));
            service(page, object, &related("endpointslices", selector).await);
        }
        ("apps", "Deployment") => {
            deployment(
                page,
                object,
                &related("replicasets.apps", selector_text(&object["spec"]["selector"])).await,
            );
        }
        _ => page.generic(object),
    }
}

fn or_none(text: String) -> String {
    if text.is_empty() { "<none>".to_owned() } else { text }
}

fn joined(values: impl Iterator<Item = String>, separator: &str) -> String {
    or_none(values.collect::<Vec<_>>().join(separator))
}

fn time(page: &mut Page, level: usize, label: &str, time: &Value) {
    if let Ok(time) = text(time).parse::<Timestamp>() {
        page.field(
            level,
            label,
            time.to_zoned(jiff::tz::TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z"),
        );
    }
}

fn decoded_length(encoded: &Value) -> usize {
    STANDARD.decode(text(encoded)).map_or(0, |bytes| bytes.len())
}

fn config_map(page: &mut Page, object: &Value) {
    page.heading(&object["metadata"]);
    page.labels_and_annotations(&object["metadata"]);
    page.line(0, "\nData\n====");
    fields(&object["data"])
        .for_each(|(key, value)| page.line(0, format_args!("{key}:\n----\n{}\n", text(value))));
    page.line(0, "\nBinaryData\n====");
    fields(&object["binaryData"])
        .for_each(|(key, it)| page.line(0, format_args!("{key}: {} bytes", decoded_length(it))));
    page.line(0, "");
}

fn secret(page: &mut Page, object: &Value) {
    page.heading(&object["metadata"]);
    page.labels_and_annotations(&object["metadata"]);
    page.field(0, "\nType", text(&object["type"]));
    page.line(0, "\nData\n====");
    fields(&object["data"])
        .for_each(|(key, it)| page.field(0, key, format_args!("{} bytes", decoded_length(it))));
}

fn service(page: &mut Page, object: &Value, slices: &[Value]) {
    let spec = &object["spec"];
    let texts = |list: &Value| joined(items(list).iter().map(go_text), ",");
    page.heading(&object["metadata"]);
    page.labels_and_annotations(&object["metadata"]);
    page.field(0, "Selector", or_none(selector_text(&spec["selector"])));
    page.optional(0, "Type", &spec["type"]);
    page.optional(0, "IP Family Policy", &spec["ipFamilyPolicy"]);
    page.field(0, "IP Families", texts(&spec["ipFamilies"]));
    page.field(0, "IP", text(&spec["clusterIP"]));
    page.field(0, "IPs", texts(&spec["clusterIPs"]));
    if spec["externalIPs"].is_array() {
        page.field(0, "External IPs", texts(&spec["externalIPs"]));
    }
    page.optional(0, "External Name", &spec["externalName"]);
    for ingress in items(&object["status"]["loadBalancer"]["ingress"]) {
        page.field(0, "LoadBalancer Ingress", ingress["ip"].as_str().unwrap_or(text(&ingress["hostname"])));
    }
    for port in items(&spec["ports"]) {
        let (name, protocol) = (port["name"].as_str().unwrap_or("<unset>"), text(&port["protocol"]));
        page.field(0, "Port", format_args!("{name}\t{}/{protocol}", port["port"]));
        page.field(0, "TargetPort", format_args!("{}/{protocol}", go_text(&port["targetPort"])));
        if !port["nodePort"].is_null() {
            page.field(0, "NodePort", format_args!("{name}\t{}/{protocol}", port["nodePort"]));
        }
        let mut endpoints = Vec::new();
        for slice in slices {
            for served in items(&slice["ports"]).iter().filter(|it| text(&it["name"]) == text(&port["name"]))
            {
                let ready = items(&slice["endpoints"]).iter().filter(|it| it["conditions"]["ready"] != false);
                endpoints.extend(ready.map(|it| format!("{}:{}", text(&it["addresses"][0]), served["port"])));
            }
        }
        let more = if endpoints.len() > 3 {
            format!(" + {} more...", endpoints.drain(3..).count())
        } else {
            String::new()
        };
        page.field(0, "Endpoints", or_none(endpoints.join(",") + &more));
    }
    page.optional(0, "Session Affinity", &spec["sessionAffinity"]);
    page.optional(0, "External Traffic Policy", &spec["externalTrafficPolicy"]);
    page.optional(0, "Internal Traffic Policy", &spec["internalTrafficPolicy"]);
}

fn deployment(page: &mut Page, object: &Value, replica_sets: &[Value]) {
    let (metadata, spec) = (&object["metadata"], &object["spec"]);
    let count = |object: &Value, field: &str| object["status"][field].as_i64().unwrap_or(0);
    page.heading(metadata);
    time(page, 0, "CreationTimestamp", &metadata["creationTimestamp"]);
    page.labels_and_annotations(metadata);
    page.field(0, "Selector", selector_text(&spec["selector"]));
    let [updated, total, available, unavailable] =
        ["updatedReplicas", "replicas", "availableReplicas", "unavailableReplicas"]
            .map(|field| count(object, field));
    let counts =
        format!("{updated} updated | {total} total | {available} available | {unavailable} unavailable");
    page.field(0, "Replicas", format_args!("{} desired | {counts}", spec["replicas"]));
    page.optional(0, "StrategyType", &spec["strategy"]["type"]);
    page.field(0, "MinReadySeconds", spec["minReadySeconds"].as_i64().unwrap_or(0));
    if let Some(rolling) = spec["strategy"].get("rollingUpdate") {
        let [unavailable, surge] = ["maxUnavailable", "maxSurge"].map(|field| go_text(&rolling[field]));
        page.field(
            0,
            "RollingUpdateStrategy",
            format_args!("{unavailable} max unavailable, {surge} max surge"),
        );
    }
    let template = &spec["template"];
    page.line(0, "Pod Template:");
    page.labels(1, "Labels", &template["metadata"]["labels"]);
    page.optional(1, "Service Account", &template["spec"]["serviceAccountName"]);
    containers(page, 1, template);
    volumes(page, 1, &template["spec"]);
    placement(page, 1, &template["spec"]);
    if object["status"]["conditions"].is_array() {
        page.line(0, "Conditions:\n  Type\tStatus\tReason\n  ----\t------\t------");
    }
    for it in items(&object["status"]["conditions"]) {
        page.line(
            1,
            format_args!("{} \t{}\t{}", text(&it["type"]), text(&it["status"]), text(&it["reason"])),
        );
    }
    let revision = |it: &Value| it["metadata"]["annotations"]["deployment.kubernetes.io/revision"].clone();
    for (label, is_new) in [("OldReplicaSets", false), ("NewReplicaSet", true)] {
        let owned =
            replica_sets.iter().filter(|it| it["metadata"]["ownerReferences"][0]["uid"] == metadata["uid"]);
        let summaries = owned.filter(|it| (revision(it) == revision(object)) == is_new).map(|it| {
            format!(
                "{} ({}/{} replicas created)",
                text(&it["metadata"]["name"]),
                count(it, "replicas"),
                it["spec"]["replicas"]
            )
        });
        page.field(0, label, joined(summaries, ", "));
    }
}

fn pod(page: &mut Page, object: &Value) {
    let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
    page.heading(metadata);
    page.optional(0, "Priority", &spec["priority"]);
    page.optional(0, "Priority Class Name", &spec["priorityClassName"]);
    page.optional(0, "Service Account", &spec["serviceAccountName"]);
    let node = spec["nodeName"].as_str().map(|node| format!("{node}/{}", text(&status["hostIP"])));
    page.field(0, "Node", or_none(node.unwrap_or_default()));
    time(page, 0, "Start Time", &status["startTime"]);
    page.labels_and_annotations(metadata);
    page.field(
        0,
        "Status",
        if metadata["deletionTimestamp"].is_null() { text(&status["phase"]) } else { "Terminating" },
    );
    page.optional(0, "Reason", &status["reason"]);
    page.optional(0, "Message", &status["message"]);
    page.field(0, "IP", text(&status["podIP"]));
    page.line(0, if status["podIPs"].is_array() { "IPs:" } else { "IPs:\t<none>" });
    items(&status["podIPs"]).iter().for_each(|it| page.optional(1, "IP", &it["ip"]));
    if let Some(owner) = items(&metadata["ownerReferences"]).iter().find(|it| it["controller"] == true) {
        page.field(0, "Controlled By", format_args!("{}/{}", text(&owner["kind"]), text(&owner["name"])));
    }
    containers(page, 0, object);
    if status["conditions"].is_array() {
        page.line(0, "Conditions:\n  Type\tStatus");
    }
    for it in items(&status["conditions"]) {
        page.line(1, format_args!("{} \t{} ", text(&it["type"]), text(&it["status"])));
    }
    volumes(page, 0, spec);
    page.optional(0, "QoS Class", &status["qosClass"]);
    placement(page, 0, spec);
}

fn containers(page: &mut Page, level: usize, pod: &Value) {
    for (label, list, statuses) in [
        ("Init Containers", "initContainers", "initContainerStatuses"),
        ("Containers", "containers", "containerStatuses"),
        ("Ephemeral Containers", "ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        if pod["spec"][list].is_array() {
            page.line(level, format_args!("{label}:"));
        }
        for spec in items(&pod["spec"][list]) {
            page.line(1, format_args!("{}{}:", " ".repeat(level), text(&spec["name"])));
            container(
                page,
                spec,
                items(&pod["status"][statuses]).iter().find(|it| it["name"] == spec["name"]),
            );
        }
    }
}

fn container(page: &mut Page, spec: &Value, status: Option<&Value>) {
    status.inspect(|status| page.field(2, "Container ID", text(&status["containerID"])));
    page.optional(2, "Image", &spec["image"]);
    status.inspect(|status| page.field(2, "Image ID", text(&status["imageID"])));
    for (label, field) in [("Port", "containerPort"), ("Host Port", "hostPort")] {
        let ports = items(&spec["ports"]);
        let port = |it: &Value| {
            let name = it["name"].as_str().map(|name| format!(" ({name})")).unwrap_or_default();
            format!("{}/{}{name}", it[field].as_i64().unwrap_or(0), text(&it["protocol"]))
        };
        page.field(
            2,
            &format!("{label}{}", if ports.len() > 1 { "s" } else { "" }),
            joined(ports.iter().map(port), ", "),
        );
    }
    for (label, field) in
        [("Command:", "command"), ("Args:", "args")].into_iter().filter(|(_, it)| spec[it].is_array())
    {
        page.line(2, label);
        items(&spec[field])
            .iter()
            .flat_map(|word| text(word).split('\n'))
            .for_each(|line| page.line(3, line));
    }
    if let Some(status) = status {
        for (label, field) in [("State", "state"), ("Last State", "lastState")] {
            for (name, state) in fields(&status[field]) {
                page.field(2, label, super::page::label(name));
                for (label, field) in
                    [("Reason", "reason"), ("Message", "message"), ("Exit Code", "exitCode")]
                {
                    page.optional(3, label, &state[field]);
                }
                time(page, 3, "Started", &state["startedAt"]);
                time(page, 3, "Finished", &state["finishedAt"]);
            }
        }
        page.field(2, "Ready", if status["ready"] == true { "True" } else { "False" });
        page.optional(2, "Restart Count", &status["restartCount"]);
    }
    for (label, field) in [("Limits:", "limits"), ("Requests:", "requests")] {
        if spec["resources"][field].is_object() {
            page.line(2, label);
            fields(&spec["resources"][field]).for_each(|(name, amount)| page.optional(3, name, amount));
        }
    }
    for (label, field) in
        [("Liveness", "livenessProbe"), ("Readiness", "readinessProbe"), ("Startup", "startupProbe")]
    {
        spec.get(field).inspect(|it| page.field(2, label, probe(it)));
    }
    if spec["envFrom"].is_array() {
        page.line(2, "Environment Variables from:");
        page.tree(3, &spec["envFrom"]);
    }
    page.line(2, if spec["env"].is_array() { "Environment:" } else { "Environment:\t<none>" });
    for variable in items(&spec["env"]) {
        let source = fields(&variable["valueFrom"]).next().map(|(kind, source)| match kind.as_str() {
            "fieldRef" => format!(" ({}:{})", text(&source["apiVersion"]), text(&source["fieldPath"])),
            "secretKeyRef" | "configMapKeyRef" => {
                let kind = if kind == "secretKeyRef" { "in secret" } else { "of config map" };
                let (key, name) = (text(&source["key"]), text(&source["name"]));
                format!("<set to the key '{key}' {kind} '{name}'>\tOptional: {}", source["optional"] == true)
            }
            _ => go_text(source),
        });
        page.field(3, text(&variable["name"]), source.as_deref().unwrap_or(text(&variable["value"])));
    }
    page.line(2, if spec["volumeMounts"].is_array() { "Mounts:" } else { "Mounts:\t<none>" });
    let mut mounts: Vec<&Value> = items(&spec["volumeMounts"]).iter().collect();
    mounts.sort_by_key(|mount| text(&mount["mountPath"]));
    for mount in mounts {
        let mode = if mount["readOnly"] == true { "ro" } else { "rw" };
        let part = mount.get("subPath").map(|path| format!(",path={path}")).unwrap_or_default();
        page.line(
            3,
            format_args!("{} from {} ({mode}{part})", text(&mount["mountPath"]), text(&mount["name"])),
        );
    }
}

fn probe(probe: &Value) -> String {
    let address = |action: &Value| format!("{}:{}", text(&action["host"]), go_text(&action["port"]));
    let action = if let Some(http) = probe.get("httpGet") {
        format!(
            "http-get {}://{}{}",
            text(&http["scheme"]).to_lowercase(),
            address(http),
            text(&http["path"])
        )
    } else if let Some(socket) = probe.get("tcpSocket") {
        format!("tcp-socket {}", address(socket))
    } else if let Some(grpc) = probe.get("grpc") {
        format!("grpc <pod>{} {}", address(grpc), text(&grpc["service"]))
    } else {
        format!("exec {}", go_text(&probe["exec"]["command"]))
    };
    let settings =
        ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"];
    let [delay, timeout, period, success, failure] = settings.map(|field| probe[field].as_i64().unwrap_or(0));
    format!(
        "{action} delay={delay}s timeout={timeout}s period={period}s #success={success} #failure={failure}"
    )
}

fn volumes(page: &mut Page, level: usize, spec: &Value) {
    page.line(level, if spec["volumes"].is_array() { "Volumes:" } else { "Volumes:\t<none>" });
    for volume in items(&spec["volumes"]) {
        page.line(1, format_args!("{}{}:", " ".repeat(level), text(&volume["name"])));
        for (kind, source) in fields(volume).filter(|(field, _)| *field != "name") {
            page.field(2, "Type", super::page::label(kind).replace(' ', ""));
            page.tree(2, source);
        }
    }
}

fn placement(page: &mut Page, level: usize, spec: &Value) {
    page.labels(level, "Node-Selectors", &spec["nodeSelector"]);
    let toleration = |it: &Value| {
        let part = |prefix: &str, field: &str| {
            it[field].as_str().map(|text| format!("{prefix}{text}")).unwrap_or_default()
        };
        let operator = if it["operator"] == "Exists" { " op=Exists" } else { "" };
        let seconds =
            it["tolerationSeconds"].as_i64().map(|seconds| format!(" for {seconds}s")).unwrap_or_default();
        format!("{}{}{}{operator}{seconds}", part("", "key"), part("=", "value"), part(":", "effect"))
            .trim()
            .to_owned()
    };
    page.list(level, "Tolerations", items(&spec["tolerations"]).iter().map(toleration));
}
