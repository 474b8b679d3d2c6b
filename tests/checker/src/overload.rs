//! Rules for a cluster that gets more requests than it can serve, and has no other fault. Times are nanoseconds.

use std::time::Duration;

use crate::verdict::Verdict;

/// The time in which `xebec status` must notice an overload, and in which everything must be normal after it.
pub const RECOVERY: Duration = Duration::from_secs(10);
/// The longest request of a client that does not cause the overload.
const LATENCY_MAX: Duration = Duration::from_secs(1);
/// The part of its capacity that an overloaded master must still deliver.
const USEFUL_PERCENT_MIN: usize = 70;

/// One request, which is not retried.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// When it was sent.
    pub called: u64,
    /// When it ended.
    pub returned: u64,
    /// The HTTP status, unless the client gave up.
    pub status: Option<u16>,
}

impl Request {
    fn latency(&self) -> Duration {
        Duration::from_nanos(self.returned - self.called)
    }
}

/// One run of `xebec status`.
#[derive(Clone, Debug)]
pub struct Observation {
    /// When it began.
    pub called: u64,
    /// When it ended.
    pub returned: u64,
    /// The verdict that it printed.
    pub verdict: String,
    /// The term of the leader lease, if it found a holder.
    pub term: Option<u64>,
    /// A node that was lost or fenced.
    pub failed_node: Option<String>,
}

/// An overload, and the time after it.
#[derive(Clone, Debug)]
pub struct Episode {
    /// The start of the load.
    pub from: u64,
    /// Its end.
    pub until: u64,
    /// How many of its requests the master could serve in that time.
    pub capacity: usize,
    /// The load.
    pub flood: Vec<Request>,
    /// Requests of the same client, from [`RECOVERY`] after the end.
    pub afterwards: Vec<Request>,
    /// The requests of another tenant.
    pub bystander: Vec<Request>,
    /// What an administrator saw.
    pub observations: Vec<Observation>,
}

impl Episode {
    fn useful_percent(&self) -> usize {
        let served =
            self.flood.iter().filter(|request| request.status == Some(200) && request.returned <= self.until);
        served.count() * 100 / self.capacity
    }

    /// Describes the evidence in one line.
    pub fn summary(&self) -> String {
        let slowest = self.bystander.iter().map(Request::latency).max().unwrap_or_default();
        format!(
            "{} % of the capacity was useful; another tenant waited up to {slowest:.0?}",
            self.useful_percent()
        )
    }
}

/// Checks that the overload hurt only its cause, was reported, and ended with its cause.
pub fn check(episode: &Episode) -> Verdict {
    match find_violation(episode) {
        Some(what) => Verdict::violation(what, episode.summary()),
        None => Verdict::Pass,
    }
}

fn find_violation(episode: &Episode) -> Option<String> {
    let recovery = RECOVERY.as_nanos() as u64;
    for Observation { called, returned, verdict, term, failed_node } in &episode.observations {
        let when = format!("{:.0?} after the overload began", Duration::from_nanos(called - episode.from));
        if let Some(node) = failed_node {
            return Some(format!("{node} was lost or fenced {when}"));
        }
        if term.is_none() || *term != episode.observations[0].term {
            return Some(format!("the leader lease had moved or had no known holder {when}"));
        }
        let is_unnoticed =
            *called > episode.from + recovery && *returned < episode.until && verdict != "overloaded";
        if is_unnoticed || (*called > episode.until + recovery && verdict != "healthy") {
            return Some(format!("status was {verdict:?} {when}"));
        }
    }
    for (whose, requests) in
        [("of another tenant", &episode.bystander), ("after the overload", &episode.afterwards)]
    {
        if let Some(bad) =
            requests.iter().find(|request| request.status != Some(200) || request.latency() > LATENCY_MAX)
        {
            let status = bad.status.map_or("no response".to_owned(), |status| status.to_string());
            return Some(format!("a request {whose} got {status} after {:.1?}", bad.latency()));
        }
    }
    (episode.useful_percent() < USEFUL_PERCENT_MIN).then(|| "the useful throughput collapsed".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn each_rule_can_fail() {
        let served = vec![Request { called: 0, returned: 1, status: Some(200) }];
        let observations =
            [(0, "healthy"), (15, "overloaded"), (35, "healthy")].map(|(at, verdict)| Observation {
                called: at * SECOND,
                returned: at * SECOND,
                verdict: verdict.to_owned(),
                term: Some(1),
                failed_node: None,
            });
        let good = Episode {
            from: 0,
            until: 20 * SECOND,
            capacity: 1,
            flood: served.clone(),
            afterwards: served.clone(),
            bystander: served,
            observations: observations.into(),
        };
        assert!(check(&good).is_pass());
        let defects: [fn(&mut Episode); 7] = [
            |episode| episode.capacity = 2,
            |episode| episode.bystander[0].returned = 2 * SECOND,
            |episode| episode.afterwards[0].status = Some(429),
            |episode| episode.observations[1].term = Some(2),
            |episode| episode.observations[1].failed_node = Some("worker-1".to_owned()),
            |episode| episode.observations[1].verdict = "healthy".to_owned(),
            |episode| episode.observations[2].verdict = "overloaded".to_owned(),
        ];
        for defect in defects {
            let mut episode = good.clone();
            defect(&mut episode);
            assert!(!check(&episode).is_pass(), "{episode:?}");
        }
    }
}
