//! Each rule about a whole cluster accepts a correct run and rejects a wrong one.

use std::time::Duration;

use checker::cluster::*;
use checker::convergence::{Snapshot, differences};
use checker::{Fault, History, LeaseClaim, store_outage};
use serde_json::json;

const SECOND: u64 = 1_000_000_000;
const CONTROLLERS: &str = "system:kube-controller-manager";

/// Member 1 holds the lease for the first 10 s, and member 2 from 11 s to 100 s.
fn two_terms() -> History {
    let claim =
        |member, from, until| LeaseClaim { member, term: member, from: from * SECOND, until: until * SECOND };
    History { lease_claims: vec![claim(1, 0, 10), claim(2, 11, 12), claim(2, 99, 100)], ..History::default() }
}

fn creation(member: u64, from: u64, until: u64) -> ServedWrite {
    let (user, path) = (CONTROLLERS.to_owned(), "/api/v1/pods".to_owned());
    ServedWrite { member, user, path, has_created: true, from: from * SECOND, until: until * SECOND }
}

fn update(user: &str, path: &str, at: u64) -> ServedWrite {
    ServedWrite { user: user.to_owned(), path: path.to_owned(), has_created: false, ..creation(2, at, at) }
}

#[test]
fn controller_may_learn_late_of_its_write_but_not_make_it_late() {
    assert!(check_controller_writes(&two_terms(), &[creation(1, 9, 20), creation(2, 20, 21)]).is_pass());
    assert!(!check_controller_writes(&two_terms(), &[creation(1, 20, 21)]).is_pass());
}

#[test]
fn node_is_lost_only_after_its_grace_period() {
    let heartbeat = update("system:node:a", "/namespaces/kube-node-lease/leases/a", 10);
    let lost_at = |at| [heartbeat.clone(), update(CONTROLLERS, "/api/v1/nodes/a/status", at)];
    assert!(check_lost_nodes(&two_terms(), &lost_at(60)).is_pass());
    assert!(!check_lost_nodes(&two_terms(), &lost_at(35)).is_pass());
}

#[test]
fn only_a_silent_worker_loses_its_pods_in_a_store_outage_and_is_then_fenced() {
    let check = |self_fenced: &str, user, at| {
        let episode = store_outage::Episode {
            until: 30 * SECOND,
            silent_worker: Some("a".to_owned()),
            self_fenced_workers: vec![self_fenced.to_owned()],
        };
        let lease = format!("/namespaces/kube-node-lease/leases/{self_fenced}");
        store_outage::check(&episode, &[update(user, &lease, at)]).is_pass()
    };
    assert!(check("a", CONTROLLERS, 40));
    assert!(!check("a", CONTROLLERS, 50));
    assert!(!check("a", "system:node:a", 40));
    assert!(!check("b", CONTROLLERS, 40));
}

#[test]
fn tight_loop_of_writes_is_a_violation() {
    let writes = vec![update("system:node:a", "/pods/p/status", 5); WRITES_PER_SECOND_MAX + 1];
    assert!(check_write_rate(&two_terms(), &writes[1..]).is_pass());
    assert!(!check_write_rate(&two_terms(), &writes).is_pass());
}

#[test]
fn only_a_fault_explains_a_second_sandbox() {
    let pods = ["a", "b", "a"].map(str::to_owned).to_vec();
    assert!(
        check_sandboxes(&History { faults: vec![Fault::default()], ..two_terms() }, pods.clone()).is_pass()
    );
    assert!(!check_sandboxes(&two_terms(), pods).is_pass());
}

#[test]
fn former_holder_keeps_the_virtual_ip_only_briefly() {
    let passes =
        |member, at| check_virtual_ip(&two_terms(), &[Sighting { member, at: at * SECOND }]).is_pass();
    assert!(passes(1, 12) && passes(2, 50) && !passes(1, 15));
}

#[test]
fn hung_holder_hands_over_unless_another_fault_interferes() {
    let fault = |nemesis: &str, member| Fault {
        nemesis: nemesis.to_owned(),
        members: vec![member],
        until: 60 * SECOND,
        ..Fault::default()
    };
    let passes = |faults| check_handovers(&History { faults, ..two_terms() }, "hang").is_pass();
    assert!(passes(vec![fault("hang", 1)]));
    assert!(!passes(vec![fault("hang", 2)]));
    assert!(passes(vec![fault("hang", 2), fault("kill", 1)]));
}

#[test]
fn resource_is_granted_again_only_after_its_release() {
    let grant = |revision, owner: &str, count| Grant {
        revision,
        owner: owner.to_owned(),
        resources: vec!["port 1".to_owned(); count],
    };
    assert!(
        check_grants(vec![grant(1, "a", 1), grant(2, "a", 1), grant(4, "b", 1), grant(3, "a", 0)]).is_pass()
    );
    assert!(!check_grants(vec![grant(1, "a", 1), grant(3, "a", 0), grant(2, "b", 1)]).is_pass());
}

#[test]
fn status_must_notice_an_outage_within_one_term() {
    let outages = [Outage {
        what: "kill".to_owned(),
        from: 0,
        until: 60 * SECOND,
        unnoticed_max: Duration::from_secs(10),
    }];
    let passes = |terms: [Option<u64>; 3]| {
        let sample = |(index, healthy_in_term): (u64, _)| StatusSample {
            called: index * 8 * SECOND,
            returned: index * 8 * SECOND,
            healthy_in_term,
        };
        check_status(&Vec::from_iter((0..).zip(terms).map(sample)), &outages).is_pass()
    };
    assert!(passes([Some(1), Some(1), None]) && passes([Some(1), Some(2), Some(2)]) && passes([None; 3]));
    assert!(!passes([Some(1); 3]));
}

#[test]
fn former_cluster_serves_only_before_the_restored_one() {
    let passes =
        |writes: &[ServedWrite], not_before| check_succession(&two_terms(), writes, 2, not_before).is_pass();
    assert!(passes(&[creation(1, 1, 2), creation(2, 3, 4)], 0));
    assert!(!passes(&[creation(2, 3, 4), creation(1, 5, 6)], 0));
    assert!(passes(&[creation(2, 3, 4), creation(1, 5, 6)], 10 * SECOND));
    assert!(!passes(&[creation(1, 1, 2)], 0));
}

#[test]
fn every_kind_of_difference_prevents_convergence() {
    let labels = json!({"app": "web", "version": "2"});
    let converged = Snapshot {
        workloads: vec![
            json!({"metadata": {"name": "web"}, "spec": {"replicas": 1, "template": {"metadata": {"labels": labels}}}}),
        ],
        pods: vec![json!({
            "metadata": {"uid": "1", "labels": labels},
            "status": {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
        })],
        services: vec![json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}}})],
        endpoint_slices: vec![json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": true}}],
        })],
        running: ["1".to_owned()].into(),
        ..Snapshot::default()
    };
    assert_eq!(differences(&converged), [""; 0]);
    let check = |expected: &str, change: &dyn Fn(&mut Snapshot)| {
        let mut snapshot = converged.clone();
        change(&mut snapshot);
        assert!(differences(&snapshot).concat().contains(expected), "{expected}");
    };
    check("instead of 2", &|it| it.workloads[0]["spec"]["replicas"] = json!(2));
    check("deleted workload", &|it| it.workloads.clear());
    check("old template", &|it| it.pods[0]["metadata"]["labels"]["version"] = json!("1"));
    check("terminating", &|it| it.pods[0]["metadata"]["deletionTimestamp"] = json!("now"));
    check("not ready", &|it| it.pods[0]["status"]["conditions"] = json!([]));
    check("without a running container", &|it| it.running.clear());
    check("deleted pod 2", &|it| it.running.extend(["2".to_owned()]));
    check("endpoints", &|it| it.endpoint_slices.clear());
    check("not complete", &|it| it.jobs.push(json!({})));
}
