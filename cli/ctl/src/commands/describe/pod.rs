//! The layouts of a Pod and of a pod template.

use apimachinery::json::{fields, go_text, items, text};
use serde_json::Value;

use super::page::{Page, joined, or_none};
use crate::commands::taint;

pub(super) fn template(page: &mut Page, template: &Value) {
    let (metadata, spec) = (&template["metadata"], &template["spec"]);
    page.line(0, "Pod Template:");
    page.labels(1, "Labels", &metadata["labels"]);
    if metadata["annotations"].is_object() {
        page.annotations(1, metadata);
    }
    page.optional(1, "Service Account", &spec["serviceAccountName"]);
    containers(page, 1, template);
    volumes(page, 1, spec);
    page.optional(1, "Priority Class Name", &spec["priorityClassName"]);
    placement(page, 1, spec);
}

pub(super) fn describe(page: &mut Page, object: &Value) {
    let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
    page.heading(metadata);
    page.optional(0, "Priority", &spec["priority"]);
    page.optional(0, "Priority Class Name", &spec["priorityClassName"]);
    page.optional(0, "Service Account", &spec["serviceAccountName"]);
    let node = spec["nodeName"].as_str().map(|node| format!("{node}/{}", text(&status["hostIP"])));
    page.field(0, "Node", or_none(node.unwrap_or_default()));
    page.time(0, "Start Time", &status["startTime"]);
    page.labels_and_annotations(metadata);
    page.phase(object);
    page.optional(0, "Reason", &status["reason"]);
    page.optional(0, "Message", &status["message"]);
    page.field(0, "IP", text(&status["podIP"]));
    page.line(0, if status["podIPs"].is_array() { "IPs:" } else { "IPs:\t<none>" });
    items(&status["podIPs"]).iter().for_each(|it| page.optional(1, "IP", &it["ip"]));
    page.controller(object);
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
            let status = items(&pod["status"][statuses]).iter().find(|it| it["name"] == spec["name"]);
            container(page, spec, status);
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
        let plural = if ports.len() > 1 { "s" } else { "" };
        page.field(2, &format!("{label}{plural}"), joined(ports.iter().map(port), ", "));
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
                page.time(3, "Started", &state["startedAt"]);
                page.time(3, "Finished", &state["finishedAt"]);
            }
        }
        page.field(2, "Ready", if status["ready"] == true { "True" } else { "False" });
        page.optional(2, "Restart Count", &status["restartCount"]);
    }
    page.map(2, "Limits", &spec["resources"]["limits"]);
    page.map(2, "Requests", &spec["resources"]["requests"]);
    for (label, field) in
        [("Liveness", "livenessProbe"), ("Readiness", "readinessProbe"), ("Startup", "startupProbe")]
    {
        spec.get(field).inspect(|it| page.field(2, label, probe(it)));
    }
    if spec["envFrom"].is_array() {
        page.line(2, "Environment Variables from:");
        for entry in items(&spec["envFrom"]) {
            let (kind, source) =
                entry.get("secretRef").map_or(("ConfigMap", &entry["configMapRef"]), |it| ("Secret", it));
            let prefix =
                entry["prefix"].as_str().map(|prefix| format!(" with prefix '{prefix}'")).unwrap_or_default();
            let (name, is_optional) = (text(&source["name"]), source["optional"] == true);
            page.line(3, format_args!("{name}\t{kind}{prefix}\tOptional: {is_optional}"));
        }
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
        let scheme = text(&http["scheme"]).to_lowercase();
        format!("http-get {scheme}://{}{}", address(http), text(&http["path"]))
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
        "{action} delay={delay}s timeout={timeout}s period={period}s successThreshold={success} failureThreshold={failure}"
    )
}

fn volumes(page: &mut Page, level: usize, spec: &Value) {
    page.line(level, if spec["volumes"].is_array() { "Volumes:" } else { "Volumes:\t<none>" });
    for volume in items(&spec["volumes"]) {
        page.line(1, format_args!("{}{}:", " ".repeat(level), text(&volume["name"])));
        for (kind, source) in fields(volume).filter(|(field, _)| *field != "name") {
            super::storage::source(page, kind, source);
        }
    }
}

fn placement(page: &mut Page, level: usize, spec: &Value) {
    page.labels(level, "Node-Selectors", &spec["nodeSelector"]);
    let toleration = |it: &Value| {
        let operator = if it["operator"] == "Exists" { " op=Exists" } else { "" };
        let seconds =
            it["tolerationSeconds"].as_i64().map(|seconds| format!(" for {seconds}s")).unwrap_or_default();
        format!("{}{operator}{seconds}", taint::format(it)).trim().to_owned()
    };
    let mut tolerations = Vec::from_iter(items(&spec["tolerations"]));
    tolerations.sort_by_key(|it| text(&it["key"]));
    page.list(level, "Tolerations", tolerations.into_iter().map(toleration));
}
