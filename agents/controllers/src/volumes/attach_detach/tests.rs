//! Tests of the attach/detach controller.

use serde_json::Value;

use super::*;
use crate::test_support::{deleted_at, typed};

fn volume(mode: &str) -> PersistentVolume {
    typed(json!({
        "metadata": {"name": "v"},
        "spec": {
            "accessModes": [mode], "csi": {"driver": "csi.example.com", "volumeHandle": "vol-1"},
            "claimRef": {"namespace": "ns", "name": "data"},
        },
    }))
}

#[test]
fn a_volume_in_use_is_detached_only_from_a_failed_node() {
    let (volume, used) = (volume("ReadWriteOnce"), "kubernetes.io/csi/csi.example.com^vol-1");
    let out_of_service = "node.kubernetes.io/out-of-service";
    let future_times = FutureTimes::default();
    for (in_use, ready, taint, seconds, expected) in [
        ("other", "True", "none", 0, None),
        (used, "True", out_of_service, 1000, Some(360)),
        (used, "Unknown", "none", 60, Some(300)),
        (used, "Unknown", "none", 360, None),
        (used, "Unknown", out_of_service, 0, None),
        // The transition lies in the future.
        (used, "Unknown", "none", -1000, Some(360)),
        (used, "Unknown", "none", -640, None),
    ] {
        let ready = json!({"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:00:00Z"});
        let node = json!({"spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
                "status": {"volumesInUse": [in_use], "conditions": [ready]}});
        let (node, now) = (typed(node), Timestamp::constant(seconds, 0));
        let delay = detach_delay(csi(&volume).expect("a CSI volume"), &node, &future_times, now);
        assert_eq!(delay.map(|delay| delay.as_secs()), expected, "{node:?}");
    }
}

fn pod(name: &str, node: &str, more: Value) -> Arc<Pod> {
    typed(json!({
        "metadata": {"name": name, "namespace": "ns",
                     "deletionTimestamp": deleted_at(more["deleted"] == true)},
        "spec": {"nodeName": node, "containers": [],
            "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]},
        "status": more,
    }))
}

fn attachment(node: &str, is_attached: bool) -> Arc<VolumeAttachment> {
    let volume = volume("ReadWriteOnce");
    let name = attachment_name(csi(&volume).expect("valid CSI volume"), node);
    typed(json!({
        "metadata": {"name": name},
        "spec": {"attacher": "csi.example.com", "nodeName": node, "source": {"persistentVolumeName": "v"}},
        "status": {"attached": is_attached},
    }))
}

/// Returns a short description of each planned action.
fn describe_plan(
    mode: &str,
    attach_required: bool,
    pods: Vec<Arc<Pod>>,
    attached_to: &[&str],
) -> Vec<String> {
    let attachments = attached_to.iter().map(|node| attachment(node, true)).collect();
    describe_plan_with(mode, attach_required, pods, attachments)
}

fn describe_plan_with(
    mode: &str,
    attach_required: bool,
    pods: Vec<Arc<Pod>>,
    attachments: Vec<Arc<VolumeAttachment>>,
) -> Vec<String> {
    let driver =
        json!({"metadata": {"name": "csi.example.com"}, "spec": {"attachRequired": attach_required}});
    let claim = json!({
        "metadata": {"name": "data", "namespace": "ns"}, "spec": {"volumeName": "v"},
        "status": {"phase": "Bound"},
    });
    let actions = plan(&View {
        attaching_to: None,
        volume: &volume(mode),
        driver: Some(&typed(driver)),
        claim: Some(&typed(claim)),
        pods,
        attachments,
        nodes: Vec::new(),
        future_times: &FutureTimes::default(),
        now: Timestamp::UNIX_EPOCH,
    })
    .actions;
    let names: BTreeMap<Option<String>, &str> =
        ["n1", "n2"].into_iter().map(|node| (attachment(node, true).metadata.name.clone(), node)).collect();
    let describe = |action: &Action| match action {
        Action::Create { object, .. } => {
            let created: VolumeAttachment = typed(object.clone());
            assert_eq!(names.get(&created.metadata.name), Some(&created.spec.node_name.as_str()));
            format!("+{}", created.spec.node_name)
        }
        Action::Delete { target, .. } => format!("-{}", names[&Some(target.name.clone())]),
        Action::Event { regarding, message, .. } => {
            format!("{}: {message}", regarding.name.as_deref().unwrap_or_default())
        }
        other => panic!("unexpected action: {other:?}"),
    };
    actions.iter().filter(|action| !matches!(action, Action::VerifyUnchanged { .. })).map(describe).collect()
}

#[test]
fn a_deleted_volume_is_detached_once_its_node_has_unmounted_it() {
    for (handle, deletions) in [("vol-1", 0), ("vol-2", 1)] {
        let in_use = unique_volume_name("csi.example.com", handle);
        let node = typed(json!({"metadata": {"name": "n1"}, "status": {"volumesInUse": [in_use]}}));
        let plan = plan_orphans(
            "v",
            &[attachment("n1", true)],
            &[node],
            &FutureTimes::default(),
            Timestamp::UNIX_EPOCH,
        );
        let deleted = plan.actions.iter().filter(|action| matches!(action, Action::Delete { .. }));
        assert_eq!(deleted.count(), deletions, "{handle}");
    }
}

#[test]
fn attachment_name_matches_upstream() {
    let name = "csi-7f0cbc9a847afb6d66cd7c8a07cd6430de4c5dec35de8924cff09a5c92d56128";
    assert_eq!(attachment("n1", true).metadata.name.as_deref(), Some(name));
}

#[test]
fn volume_is_attached_to_nodes_that_use_it() {
    let check = |attach_required: bool, pods: Vec<Arc<Pod>>, attached_to: &[&str], expected: &[&str]| {
        assert_eq!(describe_plan("ReadWriteOnce", attach_required, pods, attached_to), expected);
    };
    let plain = || pod("a", "n1", json!({}));
    check(true, vec![plain()], &[], &["+n1"]);
    check(true, vec![plain()], &["n1"], &[]);
    check(true, vec![], &["n1"], &["-n1"]);
    check(false, vec![plain()], &[], &[]);
    check(true, vec![pod("a", "", json!({}))], &[], &[]);
    check(true, vec![pod("a", "n1", json!({"phase": "Succeeded"}))], &["n1"], &["-n1"]);
    check(true, vec![pod("a", "n1", json!({"deleted": true}))], &["n1"], &["-n1"]);
    let running = json!([{"name": "c", "state": {"running": {}}}]);
    let terminating = json!({"deleted": true, "containerStatuses": running});
    check(true, vec![pod("a", "n1", terminating)], &["n1"], &[]);
}

#[test]
fn exclusive_volume_attaches_to_one_node_at_a_time() {
    let (first, second) = (pod("a", "n1", json!({})), pod("b", "n2", json!({})));
    let both = || vec![first.clone(), second.clone()];
    let used = "b: Multi-Attach error for volume \"v\" Volume is already used by pod(s) a";
    assert_eq!(describe_plan("ReadWriteOnce", true, both(), &[]), ["+n1", used]);
    assert_eq!(describe_plan("ReadWriteOncePod", true, both(), &["n1"]), [used]);
    assert_eq!(describe_plan("ReadWriteMany", true, both(), &["n1"]), ["+n2"]);
    let left = "b: Multi-Attach error for volume \"v\" Volume is already exclusively attached to one node \
                    and can't be attached to another";
    assert_eq!(describe_plan("ReadWriteOnce", true, vec![second.clone()], &["n1"]), ["-n1", left]);
}

#[test]
fn attach_errors_are_recorded_on_pods() {
    let mut failed = (*attachment("n1", false)).clone();
    let message = Some("no such disk".to_owned());
    failed.status.get_or_insert_default().attach_error =
        Some(VolumeError { message, ..VolumeError::default() });
    let describe_plan =
        |pods| describe_plan_with("ReadWriteOnce", true, pods, vec![Arc::new(failed.clone())]);
    let cause = "a: AttachVolume.Attach failed for volume \"v\" : no such disk";
    assert_eq!(describe_plan(vec![pod("a", "n1", json!({}))]), [cause]);
    assert_eq!(describe_plan(vec![]), ["-n1"]);
    failed.status.get_or_insert_default().attached = true;
    assert_eq!(attach_error(&failed), None, "an attached volume must not report an error");
}

#[test]
fn node_status_lists_attached_volumes() {
    let check = |attached_volumes: Value, attachments: &[Arc<VolumeAttachment>], expected: Option<Value>| {
        let node =
            typed(json!({"metadata": {"name": "n1"}, "status": {"volumesAttached": attached_volumes}}));
        let find = |_: &str| Some(Arc::new(volume("ReadWriteOnce")));
        let pods = |_: &str| ["n1", "n2"].map(|node| pod(&format!("on-{node}"), node, json!({}))).to_vec();
        let (mut written, mut notified) = (None, Vec::new());
        for action in plan_node_status(&node, attachments, &find, &pods) {
            match action {
                Action::Patch { subresource: "status", patch, .. } => {
                    written = Some(patch["status"]["volumesAttached"].clone());
                }
                Action::Event { regarding, reason: "SuccessfulAttachVolume", message, .. } => {
                    assert_eq!(message, "AttachVolume.Attach succeeded for volume \"v\" ");
                    notified.extend(regarding.name);
                }
                other => panic!("unexpected action: {other:?}"),
            }
        }
        assert_eq!(written, expected);
        // Events are recorded only for newly attached volumes.
        let is_new = expected.is_some_and(|attached_volumes| attached_volumes != Value::Null);
        assert_eq!(notified, if is_new { vec!["on-n1"] } else { vec![] });
    };
    let listed = json!([{"name": "kubernetes.io/csi/csi.example.com^vol-1", "devicePath": ""}]);
    check(Value::Null, &[attachment("n1", true)], Some(listed.clone()));
    check(listed.clone(), &[attachment("n1", true)], None);
    check(listed, &[attachment("n1", false), attachment("n2", true)], Some(Value::Null));
    check(Value::Null, &[], None);
}
