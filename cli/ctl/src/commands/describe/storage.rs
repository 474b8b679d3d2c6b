//! The layouts of volumes, claims and storage classes.

use apimachinery::json::{fields, go_text, items, strings, text};
use serde_json::Value;

use super::page::{Page, commas, joined, label};

/// A label, the field that it stands for, and what is shown if that is absent.
type Line = (&'static str, &'static str, &'static str);

const OPTIONAL: Line = ("Optional", "optional", "false");
const READ_ONLY: Line = ("ReadOnly", "readOnly", "false");
const PATH: Line = ("Path", "path", "");

/// Returns kubectl's title and lines for the common types of volume.
fn layout(kind: &str) -> Option<(&'static str, &'static [Line])> {
    Some(match kind {
        "emptyDir" => (
            "EmptyDir (a temporary directory that shares a pod's lifetime)",
            &[("Medium", "medium", ""), ("SizeLimit", "sizeLimit", "<unset>")],
        ),
        "hostPath" => ("HostPath (bare host directory volume)", &[PATH, ("HostPathType", "type", "")]),
        "local" => ("LocalVolume (a persistent volume backed by local storage on a node)", &[PATH]),
        "configMap" => ("ConfigMap (a volume populated by a ConfigMap)", &[("Name", "name", ""), OPTIONAL]),
        "secret" => {
            ("Secret (a volume populated by a Secret)", &[("SecretName", "secretName", ""), OPTIONAL])
        }
        "projected" => ("Projected (a volume that contains injected data from multiple sources)", &[]),
        "persistentVolumeClaim" => (
            "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same namespace)",
            &[("ClaimName", "claimName", ""), READ_ONLY],
        ),
        "nfs" => (
            "NFS (an NFS mount that lasts the lifetime of a pod)",
            &[("Server", "server", ""), PATH, READ_ONLY],
        ),
        _ => return None,
    })
}

fn lines(page: &mut Page, level: usize, value: &Value, lines: &[Line]) {
    for (label, field, absent) in lines {
        page.field_or(level, label, &value[field], absent);
    }
}

/// Describes where the data of a volume comes from. `kind` is the field that holds `source`.
pub(super) fn source(page: &mut Page, kind: &str, source: &Value) {
    let Some((title, own)) = layout(kind) else {
        page.field(2, "Type", label(kind).replace(' ', ""));
        return page.tree(2, source);
    };
    page.field(2, "Type", title);
    lines(page, 2, source, own);
    for (kind, projection) in items(&source["sources"]).iter().flat_map(fields) {
        match kind.as_str() {
            "secret" => lines(page, 2, projection, &[("SecretName", "name", ""), OPTIONAL]),
            "configMap" => lines(page, 2, projection, &[("ConfigMapName", "name", ""), OPTIONAL]),
            "serviceAccountToken" => {
                page.optional(2, "TokenExpirationSeconds", &projection["expirationSeconds"])
            }
            _ => page.field(2, &label(kind).replace(' ', ""), true),
        }
    }
}

fn access_modes(modes: &Value) -> String {
    let abbreviation = |mode| match mode {
        "ReadWriteOnce" => "RWO",
        "ReadOnlyMany" => "ROX",
        "ReadWriteMany" => "RWX",
        "ReadWriteOncePod" => "RWOP",
        other => other,
    };
    strings(modes).map(abbreviation).collect::<Vec<_>>().join(",")
}

pub(super) fn claim(page: &mut Page, object: &Value, pods: &[Value]) {
    let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
    page.heading(metadata);
    page.field(0, "StorageClass", text(&spec["storageClassName"]));
    page.phase(object);
    page.field(0, "Volume", text(&spec["volumeName"]));
    page.labels_and_annotations(metadata);
    page.field_or(0, "Finalizers", &metadata["finalizers"], "[]");
    page.field(0, "Capacity", text(&status["capacity"]["storage"]));
    page.field(0, "Access Modes", access_modes(&status["accessModes"]));
    page.optional(0, "VolumeMode", &spec["volumeMode"]);
    page.map(0, "DataSource", &spec["dataSource"]);
    let uses = |pod: &&Value| {
        items(&pod["spec"]["volumes"])
            .iter()
            .any(|it| it["persistentVolumeClaim"]["claimName"] == metadata["name"])
    };
    page.list(0, "Used By", pods.iter().filter(uses).map(|pod| go_text(&pod["metadata"]["name"])));
    let columns = ["Type", "Status", "LastProbeTime", "LastTransitionTime", "Reason", "Message"];
    page.conditions(object, &columns, 5);
}

pub(super) fn volume(page: &mut Page, object: &Value) {
    let spec = &object["spec"];
    page.metadata(object);
    page.field_or(0, "Finalizers", &object["metadata"]["finalizers"], "[]");
    page.field(0, "StorageClass", text(&spec["storageClassName"]));
    page.phase(object);
    let claim = spec.get("claimRef").map(|it| format!("{}/{}", text(&it["namespace"]), text(&it["name"])));
    page.field(0, "Claim", claim.unwrap_or_default());
    page.optional(0, "Reclaim Policy", &spec["persistentVolumeReclaimPolicy"]);
    page.field(0, "Access Modes", access_modes(&spec["accessModes"]));
    page.optional(0, "VolumeMode", &spec["volumeMode"]);
    page.optional(0, "Capacity", &spec["capacity"]["storage"]);
    let terms = items(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]);
    page.field(0, "Node Affinity", if terms.is_empty() { "<none>" } else { "\n  Required Terms:\t" });
    for (at, term) in terms.iter().enumerate() {
        let requirement = |it: &Value| {
            let values = strings(&it["values"]).collect::<Vec<_>>().join(", ");
            format!("{} {} [{values}]", text(&it["key"]), text(&it["operator"]).to_lowercase())
        };
        page.list(2, &format!("Term {at}"), items(&term["matchExpressions"]).iter().map(requirement));
    }
    page.field(0, "Message", text(&object["status"]["message"]));
    page.line(0, "Source:");
    for (kind, value) in fields(spec) {
        if value.is_object() && !matches!(kind.as_str(), "capacity" | "claimRef" | "nodeAffinity") {
            source(page, kind, value);
        }
    }
}

pub(super) fn class(page: &mut Page, object: &Value) {
    let annotations = &object["metadata"]["annotations"];
    let pairs = |map: &Value| joined(fields(map).map(|(key, value)| format!("{key}={}", text(value))), ",");
    page.optional(0, "Name", &object["metadata"]["name"]);
    let is_default = annotations["storageclass.kubernetes.io/is-default-class"] == "true";
    page.field(0, "IsDefaultClass", if is_default { "Yes" } else { "No" });
    page.field(0, "Annotations", pairs(annotations));
    page.optional(0, "Provisioner", &object["provisioner"]);
    page.field(0, "Parameters", pairs(&object["parameters"]));
    page.boolean(0, "AllowVolumeExpansion", &object["allowVolumeExpansion"]);
    page.field(0, "MountOptions", commas(&object["mountOptions"]));
    page.optional(0, "ReclaimPolicy", &object["reclaimPolicy"]);
    page.optional(0, "VolumeBindingMode", &object["volumeBindingMode"]);
}
