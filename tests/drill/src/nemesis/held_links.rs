//! The nemesis `hold`: the directions of some links stop one after the other, and later deliver what they have held, in
//! stages. Members thus get old messages while newer ones are still missing. FoundationDB calls this swizzle-clogging.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use testbed::Link;
use testbed::peer_links::PeerLinks;
use tokio::time::{Instant, sleep_until};

use super::plan::Plan;
use crate::recorder::Recorder;

const fn millis(range: Range<u64>) -> Range<Duration> {
    Duration::from_millis(range.start)..Duration::from_millis(range.end)
}

/// The one-way delay of all links during the fault. Without one, hardly any message is in flight when a link stops.
const DISTANCE: Range<Duration> = millis(5..40);
/// The time in which the members adapt to the distance, before any link stops.
const LEAD_TIME: Duration = Duration::from_secs(1);
/// How long the writers pause before the first link stops, if they do. Requests in flight end in this time.
const LULL: Duration = Duration::from_millis(400);
/// The time between the stops of the two directions, and also the time by which each direction is held for longer.
const STAGGER: Range<Duration> = millis(0..400);
const STAGES_MAX: u32 = 24;
/// The time before each stage of a release, and also the span of the held traffic that the stage delivers.
const STAGE: Range<Duration> = millis(1..40);

/// From the time `at`, `link` holds what was sent after `held_since`, or nothing. Times count from the fault's start.
struct Change {
    at: Duration,
    link: Link,
    held_since: Option<Duration>,
}

fn schedule(plan: &Plan, duration: Duration, random: &mut StdRng) -> Vec<Change> {
    let (outbound, inbound): (Vec<Link>, Vec<Link>) =
        plan.links.iter().partition(|(from, _)| plan.victims.contains(from));
    let mut changes = Vec::new();
    // The victim more often stops receiving first, because only then do answers to its requests pile up.
    let (first, second) = if random.random_ratio(3, 4) { (inbound, outbound) } else { (outbound, inbound) };
    for (links, start) in [(first, LEAD_TIME), (second, LEAD_TIME + random.random_range(STAGGER))] {
        let length = duration + random.random_range(STAGGER);
        for link in links {
            let mut since = start + random.random_range(STAGE);
            changes.push(Change { at: since, link, held_since: Some(since) });
            let mut at = since + length;
            for _ in 0..random.random_range(0..=STAGES_MAX) {
                since += random.random_range(STAGE);
                changes.push(Change { at, link, held_since: Some(since) });
                at += random.random_range(STAGE);
            }
            changes.push(Change { at, link, held_since: None });
        }
    }
    changes.sort_by_key(|change| change.at);
    changes
}

/// Holds each link of `plan` for at least `duration`, and returns when all are released.
pub(super) async fn run(
    links: &PeerLinks,
    recorder: &Recorder,
    plan: &Plan,
    duration: Duration,
    random: &mut StdRng,
) {
    let started = Instant::now();
    links.change(|conditions| conditions.delay = random.random_range(DISTANCE));
    let changes = schedule(plan, duration, random);
    // A steady load keeps every link busy, so without a lull, no link would ever be idle at the moment when it stops.
    if random.random_ratio(2, 3)
        && let Some(first) = changes.first()
    {
        sleep_until(started + first.at - LULL).await;
        recorder.begin_lull(started + first.at + random.random_range(STAGE));
    }
    for Change { at, link, held_since } in changes {
        sleep_until(started + at).await;
        links.change(|conditions| {
            match held_since {
                Some(since) => conditions.held.insert(link, started + since),
                None => conditions.held.remove(&link),
            };
        });
    }
}
