//! Probes, tenures, and deadlines on a starved host.

use std::ops::Range;
use std::time::Duration;

use checker::{History, ProbeSample, Span, Starvation, Tenure, probes, tenures};

use crate::build::{read, sample};

const SECOND: u64 = 1_000_000_000;

fn starved(seconds: Range<u64>) -> Vec<Starvation> {
    vec![Starvation { resource: "CPU".into(), from: seconds.start * SECOND, until: seconds.end * SECOND }]
}

#[test]
fn starvation_excuses_only_the_downtime_that_it_can_explain() {
    let verdict = |down: Range<u64>, busy: Range<u64>| {
        let attempt = |second: u64| ProbeSample {
            called: second * SECOND,
            returned: second * SECOND,
            error: down.contains(&second).then(|| "refused".into()),
        };
        let probes = [("web".into(), (0..100).map(attempt).collect())].into();
        let history = History { probes, starvation: starved(busy), ..History::default() };
        probes::check_downtime(&history, "web", Duration::from_secs(30)).verdict.name()
    };
    assert_eq!(verdict(10..40, 0..0), "pass");
    assert_eq!(verdict(10..40, 0..100), "pass");
    assert_eq!(verdict(10..45, 0..0), "violation");
    assert_eq!(verdict(10..45, 20..40), "unknown");
    assert_eq!(verdict(10..45, 50..100), "violation", "starved at another time");
    assert_eq!(verdict(10..90, 20..40), "violation", "late even without the starved time");
    assert_eq!(verdict(90..100, 0..0), "unknown", "the outage has not ended");
}

#[test]
fn probe_that_could_have_missed_an_outage_proves_nothing() {
    let success = |second: u64| ProbeSample { called: 0, returned: second * SECOND, error: None };
    let history =
        History { probes: [("web".into(), vec![success(0), success(17)])].into(), ..History::default() };
    assert_eq!(probes::check_downtime(&history, "web", Duration::from_secs(2)).verdict.name(), "unknown");
}

#[test]
fn starvation_never_excuses_a_stale_read() {
    let stale = sample(vec![read((90, 95), Span::key("a"), 1, vec![])], vec![]);
    assert_eq!(checker::check(&History { starvation: starved(0..100), ..stale }).name(), "violation");
}

#[test]
fn an_identity_has_one_holder_at_a_time() {
    let verdict = |identity: &str, from: u64| {
        let first = Tenure { identity: "db-0".into(), holder: "a".into(), from: 0, until: 10 };
        let second = Tenure { identity: identity.into(), holder: "b".into(), from, until: 20 };
        tenures::check(&[second, first]).name()
    };
    assert_eq!(verdict("db-0", 9), "violation");
    assert_eq!(verdict("db-0", 11), "pass");
    assert_eq!(verdict("db-1", 9), "pass");
    assert_eq!(tenures::check(&[]).name(), "unknown");
}
