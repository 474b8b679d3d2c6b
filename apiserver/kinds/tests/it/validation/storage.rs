//! Tests of the validation of PersistentVolumes, claims and ephemeral volumes.

use serde_json::{Value, json};

use crate::support::{check, check_update, kind, pod};

#[test]
fn volume_source_and_storage_class_are_immutable() {
    let volume = kind("", "v1", "PersistentVolume");
    let at = |source: Value| {
        let mut spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]});
        for (name, value) in source.as_object().cloned().unwrap_or_default() {
            spec[name] = value;
        }
        json!({ "spec": spec })
    };
    check(volume, at(json!({"hostPath": {"path": "/a"}})), &[]);
    check(volume, at(json!({})), &["spec: Required value: must specify a volume type"]);
    check(
        volume,
        at(json!({"local": {"path": "/a"}, "nfs": {"server": "s", "path": "/"}})),
        &[
            "spec.nodeAffinity: Required value: Local volume requires node affinity",
            "spec.nfs: Forbidden: may not specify more than 1 volume type",
        ],
    );
    check_update(
        volume,
        at(json!({"hostPath": {"path": "/a"}})),
        |new| {
            new["spec"]["hostPath"]["path"] = json!("/b");
            new["spec"]["capacity"]["storage"] = json!("2Gi");
        },
        &["spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation"],
    );
    let claim = kind("", "v1", "PersistentVolumeClaim");
    let with_class = |class: Value| {
        json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
            "storageClassName": class}})
    };
    let choose = |new: &mut Value| new["spec"]["storageClassName"] = json!("b");
    check_update(claim, with_class(Value::Null), choose, &[]);
    check_update(
        claim,
        with_class(json!("a")),
        choose,
        &["spec: Forbidden: spec is immutable after creation"],
    );
    check_update(
        claim,
        with_class(json!("")),
        choose,
        &["spec: Forbidden: spec is immutable after creation"],
    );
}

#[test]
fn metadata_update_does_not_revalidate_the_spec() {
    let claim = json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadWriteOncePod"], "volumeMode": "Filesystem",
        "resources": {"requests": {"storage": "1Gi"}}}});
    let claim_kind = kind("", "v1", "PersistentVolumeClaim");
    check_update(claim_kind, claim.clone(), |new| new["metadata"]["labels"] = json!({"a": "b"}), &[]);
    let grow = |new: &mut Value| new["spec"]["volumeName"] = json!("v");
    check_update(claim_kind, claim, grow, &["spec.accessModes: Forbidden"]);
}

#[test]
fn ephemeral_volumes_are_validated_as_claims() {
    let with = |claim: Value| {
        let mut pod = pod();
        pod["spec"]["volumes"] =
            json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]);
        pod
    };
    let resources = json!({"requests": {"storage": "1Gi"}});
    let pod_kind = kind("", "v1", "Pod");
    check(pod_kind, with(json!({"accessModes": ["ReadWriteOnce"], "resources": resources})), &[]);
    check(
        pod_kind,
        with(json!({"accessModes": ["ReadWriteOnce", "ReadWriteOncePod"]})),
        &[
            "spec.volumes[0].ephemeral.volumeClaimTemplate.spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
            "spec.volumes[0].ephemeral.volumeClaimTemplate.spec.resources[storage]: Required value",
        ],
    );
}
