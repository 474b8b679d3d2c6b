//! Checks the watch guarantees: a watch delivers exactly the events in its range from its start revision, in
//! order, without duplicates, atomically per revision, and with correct current and previous values.

use std::collections::BTreeMap;

use crate::history::{Kv, Span, WatchEvent, WatchItem, WatchLog};
use crate::replay::{self, Replay, State};
use crate::verdict::Verdict;

/// Checks each watch against the replay.
pub fn check(watches: &[WatchLog], replay: &Replay) -> Verdict {
    let expected = expected(replay);
    for (index, watch) in watches.iter().enumerate() {
        if let Err((what, shown)) = check_one(watch, &expected, replay.last()) {
            let WatchLog { client, span, start, .. } = watch;
            return Verdict::violation(
                what,
                format!("watch {index} of client {client}, {span:?} from revision {start}\n{shown}"),
            );
        }
    }
    Verdict::Pass
}

type Expected = BTreeMap<u64, Vec<WatchEvent>>;

fn expected(replay: &Replay) -> Expected {
    let mut state = State::new();
    let mut expected = Expected::new();
    for revision in 2..=replay.last() {
        let writes = replay.writes(revision);
        let before: Vec<Option<Kv>> = writes.iter().map(|write| state.get(&write.key).cloned()).collect();
        replay::apply(&mut state, revision, writes);
        let events = writes.iter().zip(before).map(|(write, prev)| {
            let kv = state.get(&write.key).cloned();
            let is_create = kv.as_ref().is_some_and(|kv| kv.create_revision == revision);
            WatchEvent { key: write.key.clone(), kv, is_create, prev }
        });
        expected.insert(revision, events.collect());
    }
    expected
}

fn wanted(events: &[WatchEvent], span: &Span, with_prev: bool) -> Vec<WatchEvent> {
    let wanted = events.iter().filter(|event| span.contains(&event.key)).cloned();
    wanted.map(|event| WatchEvent { prev: event.prev.filter(|_| with_prev), ..event }).collect()
}

fn check_one(watch: &WatchLog, expected: &Expected, last: u64) -> Result<(), (String, String)> {
    // All events up to this revision have been delivered.
    let mut cursor = watch.start.saturating_sub(1);
    let first_missing = |after: u64, up_to: u64| {
        expected
            .range(after + 1..=up_to.max(after + 1))
            .take_while(|(revision, _)| **revision <= up_to)
            .map(|(revision, events)| (*revision, wanted(events, &watch.span, watch.with_prev)))
            .find(|(_, events)| !events.is_empty())
    };
    let nothing_missing =
        |after: u64, up_to: u64, item: &dyn std::fmt::Debug| match first_missing(after, up_to) {
            Some((revision, events)) => {
                Err((format!("a watch skipped revision {revision}"), format!("{events:?}\nbefore {item:?}")))
            }
            None => Ok(()),
        };
    for (position, item) in watch.items.iter().enumerate() {
        match item {
            WatchItem::Events { revision, events } => {
                if *revision <= cursor {
                    return Err((
                        format!("a watch delivered revision {revision} after {cursor}"),
                        format!("{item:?}"),
                    ));
                }
                nothing_missing(cursor, revision - 1, item)?;
                let right = expected.get(revision).map(|all| wanted(all, &watch.span, watch.with_prev));
                if right.as_ref() != Some(events) {
                    return Err((
                        format!("a watch delivered wrong events for revision {revision}"),
                        format!("delivered {events:?}\nexpected {right:?}"),
                    ));
                }
                cursor = *revision;
            }
            WatchItem::Progress(revision) => {
                if *revision < cursor || *revision > last {
                    return Err((
                        format!(
                            "a watch reported progress to {revision} after {cursor}; the store ended at {last}"
                        ),
                        String::new(),
                    ));
                }
                nothing_missing(cursor, *revision, item)?;
                cursor = *revision;
            }
            WatchItem::Compacted { requested, compacted } => {
                if requested >= compacted || position + 1 != watch.items.len() {
                    return Err((
                        "a watch reported an invalid compaction".into(),
                        format!("{item:?}, item {position} of {}", watch.items.len()),
                    ));
                }
                nothing_missing(cursor, requested.saturating_sub(1), item)?;
            }
        }
    }
    if watch.complete {
        nothing_missing(cursor, last, &"the end of the run")?;
    }
    Ok(())
}
