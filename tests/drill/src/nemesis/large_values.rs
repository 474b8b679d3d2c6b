//! The client that writes large values while links are thin, and the rule that small writes resume after each.

use std::time::Duration;

use checker::Verdict;
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use testbed::peer_links::Bandwidth;
use tokio::time::{Instant, sleep, timeout};

use super::Target;
use crate::coverage::State;
use crate::recorder::{Recorder, wait_until};

const RULE: &str = "writes resume after a large value";
const VALUE_BYTES_MIN: usize = 64 << 10;
/// Service must be steady again after this multiple of the time that the value needs on the links, plus the margin.
const TRANSFERS_MAX: u32 = 3;
const MARGIN: Duration = Duration::from_secs(15);

/// Returns a value that no compression can shrink.
pub(crate) fn incompressible(bytes: usize, random: &mut StdRng) -> Vec<u8> {
    let mut value = vec![0; bytes];
    random.fill_bytes(&mut value);
    value
}

/// Writes one value after the other through random members, at least once and until `end`. The rule is judged only if
/// `must_resume`, since an overlapping fault may have taken the quorum.
pub(super) async fn run<T: Target>(
    target: &T,
    recorder: &Recorder,
    bandwidth: &Bandwidth,
    end: Instant,
    must_resume: bool,
    random: &mut StdRng,
) {
    let members = target.names().len();
    loop {
        let is_largest: bool = random.random();
        let bytes = if is_largest {
            T::VALUE_BYTES_MAX
        } else {
            random.random_range(VALUE_BYTES_MIN..T::VALUE_BYTES_MAX)
        };
        let mut member = random.random_range(0..members);
        // A follower may give up before the value has reached the leader's log, so the leader gets more than its share.
        if random.random() && must_resume {
            member = target.leader().await.unwrap_or(member);
        }
        let value = incompressible(bytes, random);
        State::LargeValue.add(&mut recorder.history(), 1);
        State::LargestValue.add(&mut recorder.history(), is_largest.into());

        // One copy may travel to the leader, which sends one to each follower.
        let transfer = bandwidth.time_for(bytes * members);
        let limit = transfer * TRANSFERS_MAX + MARGIN;
        let what =
            format!("{} KiB through {} at {} Mbit/s", bytes >> 10, recorder.name(member), bandwidth.mbit);
        let from = recorder.now();
        // The write may return early, with or without success, while copies of it are still on their way.
        let write = timeout(transfer + MARGIN / 3, Box::pin(target.write_large(member, value)));
        let (written, ()) = tokio::join!(write, sleep(transfer));
        let outcome = if written == Ok(true) { "acknowledged" } else { "not acknowledged" };
        recorder.note(format!("a write of {what} was {outcome}"));
        if must_resume {
            let now = recorder.now();
            let left = limit.saturating_sub(Duration::from_nanos(now - from));
            if !wait_until(left, async || recorder.has_served_steadily(now)).await {
                let problem =
                    format!("no steady service within {} s of one write of {what}", limit.as_secs());
                let violation =
                    Verdict::violation(problem, format!("its copies need {transfer:.1?} on the links"));
                recorder.finding(RULE, what, recorder.missed_deadline(from, limit, violation).await);
                return;
            }
            recorder.finding(RULE, what, Verdict::Pass);
        }
        if Instant::now() >= end {
            return;
        }
    }
}
