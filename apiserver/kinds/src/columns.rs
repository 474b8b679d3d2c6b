//! How objects look as rows of a Table.
//!
//! The cells are those of upstream's wide output; a client shows only the columns of priority 0 unless it
//! is asked for more. Events have one version here: show them as they are in core/v1.

mod cluster;

mod networking;

mod pod;

mod workloads;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::Kind;
use crate::json::text;

use crate::table::{Column, Row, format};

/// Kind and headings. `*` is only for wide tables, `#` an integer, `?` a boolean; `Name` comes first
/// unless it is mentioned.
const COLUMNS: &[(&str, &str)] = &[
    ("APIService", "Service|Available|Age"),
    ("CertificateSigningRequest", "Age|SignerName|Requestor|RequestedDuration|Condition"),
    ("ClusterRoleBinding", "Role|Age|*Users|*Groups|*ServiceAccounts"),
    ("ComponentStatus", "Status|Message|Error"),
    ("ConfigMap", "Data|Age"),
    ("ControllerRevision", "Controller|Revision|Age"),
    ("CronJob", "Schedule|Timezone|?Suspend|#Active|Last Schedule|Age|*Containers|*Images|*Selector"),
    (
        "CSIDriver",
        "?AttachRequired|?PodInfoOnMount|?StorageCapacity|TokenRequests|?RequiresRepublish|Modes|Age",
    ),
    ("CSINode", "#Drivers|Age"),
    ("CSIStorageCapacity", "StorageClassName|Capacity"),
    (
        "DaemonSet",
        "#Desired|#Current|#Ready|#Up-to-date|#Available|Node Selector|Age|*Containers|*Images|*Selector",
    ),
    ("Deployment", "Ready|Up-to-date|Available|Age|*Containers|*Images|*Selector"),
    ("DeviceClass", "Age"),
    ("Endpoints", "Endpoints|Age"),
    ("EndpointSlice", "AddressType|Ports|Endpoints|Age"),
    ("Event", "Last Seen|Type|Reason|Object|*Subobject|*Source|Message|*First Seen|*Count|*Name"),
    ("FlowSchema", "PriorityLevel|MatchingPrecedence|DistinguisherMethod|Age|MissingPL"),
    ("HorizontalPodAutoscaler", "Reference|Targets|MinPods|MaxPods|Replicas|Age"),
    ("Ingress", "Class|Hosts|Address|Ports|Age"),
    ("IngressClass", "Controller|Parameters|Age"),
    ("IPAddress", "ParentRef|Age"),
    ("Job", "Status|Completions|Duration|Age|*Containers|*Images|*Selector"),
    ("Lease", "Holder|Age"),
    ("MutatingAdmissionPolicy", "#Mutations|ParamKind|Age"),
    ("MutatingAdmissionPolicyBinding", "PolicyName|ParamRef|Age"),
    ("MutatingWebhookConfiguration", "#Webhooks|Age"),
    ("Namespace", "Status|Age"),
    ("NetworkPolicy", "Pod-Selector|Age"),
    (
        "Node",
        "Status|Roles|Age|Version|*Internal-IP|*External-IP|*OS-Image|*Kernel-Version|*Container-Runtime",
    ),
    (
        "PersistentVolume",
        "Capacity|Access Modes|Reclaim Policy|Status|Claim|StorageClass|VolumeAttributesClass|Reason|Age|*VolumeMode",
    ),
    (
        "PersistentVolumeClaim",
        "Status|Volume|Capacity|Access Modes|StorageClass|VolumeAttributesClass|Age|*VolumeMode",
    ),
    ("Pod", "Ready|Status|Restarts|Age|*IP|*Node|*Nominated Node|*Readiness Gates"),
    ("PodDisruptionBudget", "Min Available|Max Unavailable|#Allowed Disruptions|Age"),
    ("PodTemplate", "Containers|Images|Pod Labels"),
    ("PriorityClass", "#Value|?Global-Default|Age|PreemptionPolicy"),
    ("PriorityLevelConfiguration", "Type|NominalConcurrencyShares|Queues|HandSize|QueueLengthLimit|Age"),
    ("ReplicaSet", "#Desired|#Current|#Ready|Age|*Containers|*Images|*Selector"),
    ("ReplicationController", "#Desired|#Current|#Ready|Age|*Containers|*Images|*Selector"),
    ("ResourceClaim", "State|Age"),
    ("ResourceClaimTemplate", "Age"),
    ("ResourceQuota", "Request|Limit|Age"),
    ("ResourceSlice", "Node|Driver|Pool|Age"),
    ("RoleBinding", "Role|Age|*Users|*Groups|*ServiceAccounts"),
    ("RuntimeClass", "Handler|Age"),
    ("Secret", "Type|Data|Age"),
    ("Service", "Type|Cluster-IP|External-IP|Port(s)|Age|*Selector"),
    ("ServiceAccount", "Age"),
    ("ServiceCIDR", "CIDRs|Age"),
    ("StatefulSet", "Ready|Age|*Containers|*Images"),
    ("StorageClass", "Provisioner|ReclaimPolicy|VolumeBindingMode|AllowVolumeExpansion|Age"),
    ("ValidatingAdmissionPolicy", "#Validations|ParamKind|Age"),
    ("ValidatingAdmissionPolicyBinding", "PolicyName|ParamRef|Age"),
    ("ValidatingWebhookConfiguration", "#Webhooks|Age"),
    ("VolumeAttachment", "Attacher|PV|Node|?Attached|Age"),
    ("VolumeAttributesClass", "DriverName|Age"),
];

/// The columns of a kind. Kinds of which upstream says nothing have the name and the time of creation.
pub fn columns(kind: &Kind) -> Vec<Column> {
    let Some((_, headings)) = COLUMNS.iter().find(|(name, _)| *name == kind.gvk.kind) else {
        let description = "When the object was created.";
        let created =
            Column { column_type: "date".into(), description: description.into(), ..column("Created At") };
        return vec![column("Name"), created];
    };
    let named = headings.split('|').any(|heading| heading.trim_start_matches('*') == "Name");
    let first = if named { None } else { Some("Name") };
    first.into_iter().chain(headings.split('|')).map(column).collect()
}

fn column(heading: &'static str) -> Column {
    let name = heading.trim_start_matches(['*', '#', '?']);
    Column {
        name: name.into(),
        column_type: if heading.contains('#') {
            "integer"
        } else if heading.contains('?') {
            "boolean"
        } else {
            "string"
        }
        .into(),
        // Upstream calls the attacher of a volume a name as well.
        format: if matches!(name, "Name" | "Attacher") { "name" } else { "" }.into(),
        description: match name {
            "Name" => "The name of the object, unique among those of its kind in its scope.",
            "Age" => "The time since the object was created.",
            _ => "",
        }
        .into(),
        priority: i32::from(heading.starts_with('*')),
    }
}

/// The cells of an object, as many as there are columns.
pub fn cells(kind: &Kind, object: &Value, now: Timestamp) -> Vec<Value> {
    let row = Row { object, now: now.as_second() };
    match kind.key() {
        ("", "Pod") => pod::pod(&row),
        _ => workloads::cells(kind, &row)
            .or_else(|| networking::cells(kind, &row))
            .or_else(|| cluster::cells(kind, &row))
            .unwrap_or_else(|| row.created()),
    }
}

/// How a finished Pod is marked in its row, if it is: type, status, reason, message.
pub fn row_condition(kind: &Kind, object: &Value) -> Option<Value> {
    let (reason, message) = match (kind.key(), text(object, &["status", "phase"])) {
        (("", "Pod"), "Succeeded") => ("Succeeded", "The pod has completed successfully."),
        (("", "Pod"), "Failed") => ("Failed", "The pod failed."),
        _ => return None,
    };
    Some(json!({"type": "Completed", "status": "True", "reason": reason, "message": message}))
}
