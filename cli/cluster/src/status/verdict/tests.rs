use component_base::health::{self, Problem, State};
use endpoints::pressure::{Backlog, Consumer, Overload, Pressure, Space};
use endpoints::status::Replica;

use super::*;
use crate::clients::backups::BackupStatus;
use crate::status::Lease;

fn master(name: &str, role: &str) -> MasterReport {
    MasterReport { name: name.to_owned(), role: role.to_owned(), ready: true, ..MasterReport::default() }
}

fn node(ready: bool) -> Option<Vec<Node>> {
    Some(vec![Node { name: "n".to_owned(), ready, ..Node::default() }])
}

fn failing_task(name: &str, impact: Impact) -> health::Report {
    let problem = Problem {
        state: State::Failing,
        reason: "full".to_owned(),
        seconds: 3,
        remedy: "free space".to_owned(),
    };
    health::Report { name: name.to_owned(), impact, problem: Some(problem) }
}

fn warn(members: Vec<MasterReport>) -> String {
    warnings(&Report { members, ..Report::default() }).concat()
}

#[test]
fn every_fault_changes_the_verdict_and_is_named() {
    let follower =
        MasterReport { tasks: vec![failing_task("backups", Impact::Warning)], ..master("b", "Follower") };
    let healthy = Report {
        cluster: "c".to_owned(),
        quorum: true,
        members: vec![master("a", "Leader"), follower],
        leader_lease: Some(Lease::default()),
        nodes: node(true),
        history: None,
        disagreements: Vec::new(),
    };
    assert_eq!(judge(&healthy), (Verdict::Healthy, Vec::new()));
    let check = |fault: fn(&mut Report), reason: &str| {
        let mut report = healthy.clone();
        fault(&mut report);
        let (verdict, reasons) = judge(&report);
        assert!(verdict == Verdict::Degraded && reasons.concat().starts_with(reason), "{reasons:?}");
    };
    check(|report| report.members[1] = master("b", UNREACHABLE), "b is unreachable");
    check(|report| report.members[1] = master("b", "Learner"), "b does not vote");
    check(|report| report.members[1].ready = false, "b is not ready");
    check(
        |report| report.members[1].tasks[0] = failing_task("audit-log", Impact::Degraded),
        "task audit-log on b",
    );
    check(|report| report.disagreements.push("b is stuck".to_owned()), "b is stuck");
    check(|report| report.leader_lease = None, "no reachable master holds");
    check(|report| report.nodes = node(false), "node n is not ready");
    check(
        |report| {
            report.nodes.iter_mut().flatten().for_each(|node| node.problems.push("DiskProblem".to_owned()))
        },
        "node n has DiskProblem",
    );
    let crowd = Report { nodes: Some(vec![Node::default(); 5000]), ..healthy.clone() };
    assert_eq!(judge(&crowd).1.len(), NODE_LINES_MAX + 1);
    check(|report| report.nodes = None, "the nodes could not be listed");
    // Just after the quorum is lost, masters still report readiness and a lease.
    let (verdict, reasons) = judge(&Report { quorum: false, ..healthy });
    assert!(verdict == Verdict::NoQuorum && reasons.concat().contains("xebec recover"), "{reasons:?}");
}

#[test]
fn full_disk_is_a_warning_until_it_stops_writes() {
    let cases = [
        (None, Verdict::Healthy),
        (Some(Shortage::NearlyFull), Verdict::Healthy),
        (Some(Shortage::Full), Verdict::Full),
    ];
    for (disk, expected) in cases {
        let pressure = Some(Pressure { disk, ..Pressure::default() });
        let members = vec![MasterReport { pressure, ..master("a", "Leader") }];
        let leader_lease = Some(Lease::default());
        let report = Report { quorum: true, members, leader_lease, nodes: node(true), ..Report::default() };
        let (verdict, reasons) = judge(&report);
        let text = reasons.concat() + &warnings(&report).concat();
        assert_eq!((verdict, text.contains("NOSPACE alarm")), (expected, disk.is_some()), "{text}");
    }
}

#[test]
fn each_shortage_has_its_verdict_and_names_its_cause() {
    let consumers = || {
        let consumer = |name: &str, amount| Consumer { name: name.to_owned(), amount };
        vec![consumer("namespace shop", 1000), consumer("namespace bystander", 1)]
    };
    let space = |used_bytes, full| Pressure {
        space: Space { used_bytes, quota_bytes: 1000, full, largest: consumers() },
        ..Pressure::default()
    };
    let overload = Some(Overload { clients: consumers() });
    let backlog = Some(Backlog { items: 1001, oldest_seconds: 20, namespaces: consumers() });
    let cases = [
        (space(790, false), Verdict::Healthy, ""),
        (space(800, false), Verdict::Healthy, "the store is nearly full"),
        (Pressure { overload: overload.clone(), ..space(999, true) }, Verdict::Full, "the store is full"),
        (Pressure { overload, ..space(0, false) }, Verdict::Overloaded, "a is overloaded"),
        (Pressure { backlog, ..space(0, false) }, Verdict::Overloaded, "the controllers on a are behind"),
    ];
    for (pressure, expected, start) in cases {
        let report = Report {
            quorum: true,
            members: vec![MasterReport { pressure: Some(pressure), ..master("a", "Leader") }],
            leader_lease: Some(Lease::default()),
            nodes: node(true),
            ..Report::default()
        };
        let (verdict, reasons) = judge(&report);
        let text = reasons.concat() + &warnings(&report).concat();
        assert!(verdict == expected && text.starts_with(start), "{verdict:?}: {text}");
        assert!(text.contains("namespace shop") != start.is_empty() && !text.contains("bystander"), "{text}");
    }
}

#[test]
fn slow_majority_is_not_a_lost_quorum() {
    let verdict = |roles: [&str; 3]| {
        judge(&Report { members: roles.map(|role| master("a", role)).into(), ..Report::default() }).0
    };
    assert_eq!(verdict([SLOW, "Follower", UNREACHABLE]), Verdict::Overloaded);
    assert_eq!(verdict([SLOW, UNREACHABLE, UNREACHABLE]), Verdict::NoQuorum);
}

#[test]
fn failing_backups_and_unfinished_upgrades_are_reported() {
    let with = |version: &str, key: Option<&str>| MasterReport {
        version: Some(version.to_owned()),
        backups: Some(BackupStatus { recovery_key: key.map(str::to_owned), ..BackupStatus::default() }),
        ..master("a", "Leader")
    };
    let good = with("1", Some("k"));
    assert_eq!(warn(vec![good.clone(), good.clone(), master("c", UNREACHABLE)]), "");
    assert!(warn(vec![good.clone(), with("2", Some("k"))]).contains("different versions"));
    let keeping = |limits: &str| MasterReport { history: Some(limits.to_owned()), ..good.clone() };
    assert_eq!(warn(vec![keeping("a day"), keeping("a day"), good.clone()]), "");
    assert!(warn(vec![good.clone(), keeping("a day"), keeping("a week")]).contains("drops the history"));
    assert!(warn(vec![with("1", None)]).contains("new-recovery-key"));
    let failing =
        MasterReport { tasks: vec![failing_task("backups", Impact::Warning)], ..master("b", "Follower") };
    assert!(warn(vec![good.clone(), good.clone()]).contains("join a third"));
    assert_eq!(warn(vec![master("a", UNREACHABLE), master("b", UNREACHABLE)]), "");
    assert_eq!(
        warn(vec![good.clone(), good, failing]),
        "task backups on b has been failing for 3s: full; free space"
    );
}

#[test]
fn only_a_fixed_timeout_that_is_too_short_is_reported() {
    let with = |election_milliseconds, needed_election_milliseconds| MasterReport {
        replica: Some(Replica { election_milliseconds, needed_election_milliseconds, ..Replica::default() }),
        ..master("a", "Leader")
    };
    assert_eq!(warn(vec![with(450, 3), with(2000, 2000), with(330, 600)]), "");
    assert!(warn(vec![with(330, 1030)]).contains("without --election-timeout"));
}
