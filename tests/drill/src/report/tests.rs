//! Reads the bars back from rendered pages, and compares them with the verdicts and the figures.

use std::ops::Range;

use checker::{
    Action, Health, LeaseClaim, Operation, Outcome, ProbeSample, StateChange, Subject, Tenure, Write,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLISECOND;

fn render(history: History) -> (Run, String) {
    let run = Run::new("test", "xebec", 1, String::new(), history);
    let page = html("Test", &run.verdict(), std::slice::from_ref(&run));
    (run, page)
}

/// Returns the extent in percent of each bar of `class` in the lane called `name`.
fn bars(page: &str, name: &str, class: &str) -> Vec<Range<f64>> {
    let lanes: String = page.lines().filter(|line| line.contains(&format!(">{name}</b><div>"))).collect();
    let extent = |style: &str| {
        let mut numbers = style.split(['%', ':']).filter_map(|part| part.parse::<f64>().ok());
        let left = numbers.next().expect("left");
        left..left + numbers.next().expect("width")
    };
    lanes.split(&format!("<i class=\"{class}\"")).skip(1).map(extent).collect()
}

fn width(bars: &[Range<f64>]) -> f64 {
    bars.iter().map(|bar| bar.end - bar.start).sum()
}

/// Returns ten seconds of writes, one every `period` ms, of which those in the `refused` milliseconds fail.
fn writes(period: usize, refused: Range<u64>) -> History {
    let write = |at: u64| Operation {
        client: 1,
        called: at * MILLISECOND,
        returned: Some((at + 1) * MILLISECOND),
        action: Action::Txn {
            conditions: vec![],
            writes: vec![Write { key: "a".into(), value: Some(at.to_string()) }],
        },
        outcome: match refused.contains(&at) {
            true => Outcome::Refused,
            false => Outcome::Txn { succeeded: true, changed: true, revision: 0 },
        },
    };
    History { by_value: (0..=10_000).step_by(period).map(write).collect(), ..History::default() }
}

#[test]
fn lease_bars_overlap_exactly_when_the_checker_says_so() {
    let mut violations = 0;
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut history = writes(10_000, 0..0);
        for member in [1, 2, 1, 2] {
            let from = random.random_range(0..9) * SECOND;
            history.lease_claims.push(LeaseClaim {
                member,
                term: member,
                from,
                until: from + 1500 * MILLISECOND,
            });
            history.leaderships.push(LeaseClaim { member, term: member, from: 0, until: 10 * SECOND });
        }
        let is_violated = !checker::members::check_leases(&history.lease_claims).is_pass();
        let (_, page) = render(history);
        let [first, second] = ["member 1", "member 2"].map(|name| bars(&page, name, "lease"));
        let overlap = first.iter().any(|a| second.iter().any(|b| a.start < b.end && b.start < a.end));
        assert_eq!(overlap, is_violated, "seed {seed}");
        assert!(page.contains("member 2 holds the leader lease in term 2"));
        violations += u32::from(is_violated);
    }
    assert!((20..180).contains(&violations), "{violations}");
}

#[test]
fn a_slow_client_is_no_outage() {
    let (run, page) = render(writes(2000, 0..0));
    assert_eq!(run.availability(), Some(100.0));
    assert!(bars(&page, "writes", "failed").is_empty());
}

#[test]
fn the_writable_share_is_the_green_share_of_its_lane() {
    let mut hanging = writes(5000, 0..0);
    hanging.by_value[1].returned = Some(9 * SECOND);
    let cases = [
        (writes(100, 2000..5000), 70.0),
        (writes(100, 0..1000), 90.0),
        (writes(100, 6000..11_000), 60.0),
        (writes(100, 0..11_000), 0.0),
        (hanging, 0.0),
    ];
    for (history, expected) in cases {
        let (run, page) = render(history);
        let percent = run.availability().expect("writes");
        let [up, down] = ["ok", "failed"].map(|class| width(&bars(&page, "writes", class)));
        assert!((percent - expected).abs() < 1.0, "{percent}, not {expected}");
        assert!((percent - 100.0 * up / (up + down)).abs() < 0.01, "{percent} over {up} and {down}");
        assert!(page.contains(&format!("<b>{percent:.1}%</b>")));
    }
}

#[test]
fn a_probe_has_one_outage_in_its_lane_its_figure_and_its_verdict() {
    let attempt = |second: u64| ProbeSample {
        called: second * SECOND,
        returned: second * SECOND,
        error: (2..6).contains(&second).then(|| "<script>".into()),
    };
    let mut history = History::default();
    history.probes.insert("web".into(), (0..=10).map(attempt).collect());
    history.findings.push(checker::probes::check_downtime(&history, "web", Duration::from_secs(3)));
    let (_, page) = render(history);
    assert_eq!(bars(&page, "web", "failed").pop(), Some(20.0..60.0));
    assert!(page.contains("<b>4.00 s</b>longest outage of web") && page.contains("web was down for 4.00 s"));
    assert!(!page.contains("<script>"));
}

#[test]
fn a_partition_shows_in_the_lanes_the_steps_and_the_topology() {
    let mut history = writes(100, 0..0);
    history.members = [(1, "a".into()), (2, "b".into()), (3, "c".into())].into();
    history.lease_claims.push(LeaseClaim { member: 2, term: 7, from: 3 * SECOND, until: 10 * SECOND });
    history.faults.push(Fault {
        description: "cut off a and w".into(),
        from: 2 * SECOND,
        until: 6 * SECOND,
        members: vec![1],
        minority: vec![1],
        cut: ["b", "c"].iter().flat_map(|to| ["a", "w"].map(|from| (from.into(), (*to).into()))).collect(),
        ..Fault::default()
    });
    let pod = Subject::Pod { name: "db-0".into(), uid: "1".into(), worker: "w".into() };
    for (at, health) in [(0, Health::Ready), (5 * SECOND, Health::Gone)] {
        history.states.push(StateChange { at, subject: pod.clone(), health, status: String::new() });
    }
    let (_, page) = render(history);
    assert_eq!(width(&bars(&page, "cut off a and w", "fault")).round(), 40.0);
    assert_eq!(width(&bars(&page, "db-0", "ok")).round(), 50.0);
    assert!(page.contains("fault: cut off a and w") && page.contains("quorum: 2 of the 3"));
    assert!(page.contains("a: no quorum; b: lease, term 7; c: running; w: cut off"));
}

#[test]
fn only_the_expected_violation_is_by_design() {
    let tenure =
        |holder: &str, from| Tenure { identity: "the lock".into(), holder: holder.into(), from, until: 9 };
    let mut history = History { tenures: vec![tenure("a", 0), tenure("b", 5)], ..History::default() };
    history.expected_violations.insert("expected".into(), "It has no fence.".into());
    assert!(!render(history.clone()).1.contains("by design"));
    history.findings.push(Finding::new("expected", "", Verdict::violation("lost", "")));
    let (run, page) = render(history.clone());
    assert!(run.fails_by_design() && page.contains("It has no fence."));
    assert!(page.contains("a: holds the lock") && page.contains("b: holds the lock"));
    history.findings.push(Finding::new("another", "", Verdict::violation("stale", "")));
    assert!(!render(history).0.fails_by_design());
}
