//! Checks the watch guarantees: a watch delivers exactly the events in its range from its start revision, in
//! order, without duplicates, atomically per revision, and with correct current and previous values.
//!
//! A violation names which of the nine rules of etcd's robustness tests it breaks: filter, ordered, unique,
//! atomic, bookmarkable, resumable, reliable, IsCreate or PrevKV.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::history::{Kv, Span, WatchEvent, WatchItem, WatchLog};
use crate::replay::{self, Replay, State};
use crate::verdict::Verdict;

/// Checks each watch against the replay. Events up to revision `compacted` may lack their previous value.
pub fn check(watches: &[WatchLog], replay: &Replay, compacted: u64) -> Verdict {
    let expected = expected(replay);
    for (index, watch) in watches.iter().enumerate() {
        if let Err((what, shown)) = check_one(watch, &expected, replay.last(), compacted) {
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
    for revision in replay.revisions() {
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

/// Returns the rule that `delivered` breaks, if it differs from `right`.
fn broken_rule(
    delivered: &[WatchEvent],
    right: &[WatchEvent],
    span: &Span,
    may_lack_prev: bool,
) -> Option<&'static str> {
    let pairs = || delivered.iter().zip(right);
    let is_prev_wrong =
        |(a, b): (&WatchEvent, &WatchEvent)| a.prev != b.prev && !(may_lack_prev && a.prev.is_none());
    let rules = [
        ("filter", delivered.iter().any(|event| !span.contains(&event.key))),
        ("atomic", delivered.len() < right.len()),
        ("unique", delivered.len() > right.len() && !right.is_empty()),
        ("reliable", right.is_empty() || pairs().any(|(a, b)| (&a.key, &a.kv) != (&b.key, &b.kv))),
        ("IsCreate", pairs().any(|(a, b)| a.is_create != b.is_create)),
        ("PrevKV", pairs().any(is_prev_wrong)),
    ];
    rules.into_iter().find_map(|(rule, is_broken)| is_broken.then_some(rule))
}

fn check_one(
    watch: &WatchLog,
    expected: &Expected,
    last: u64,
    compacted: u64,
) -> Result<(), (String, String)> {
    // All events up to this revision have been delivered.
    let mut cursor = watch.start.saturating_sub(1);
    let first_missing = |after: u64, up_to: u64| {
        expected
            .range((Bound::Excluded(after), Bound::Unbounded))
            .take_while(|(revision, _)| **revision <= up_to)
            .map(|(revision, events)| (*revision, wanted(events, &watch.span, watch.with_prev)))
            .find(|(_, events)| !events.is_empty())
    };
    let nothing_missing =
        |after: u64, up_to: u64, item: &dyn std::fmt::Debug, rule: &str| match first_missing(after, up_to) {
            Some((revision, events)) => Err((
                format!("a watch skipped revision {revision} ({rule})"),
                format!("{events:?}\nbefore {item:?}"),
            )),
            None => Ok(()),
        };
    for (position, item) in watch.items.iter().enumerate() {
        match item {
            WatchItem::Events { revision, events } => {
                if *revision <= cursor {
                    let rule = match position.checked_sub(1).map(|before| &watch.items[before]) {
                        None => "resumable",
                        Some(WatchItem::Progress(_)) => "bookmarkable",
                        Some(_) if *revision == cursor => "unique",
                        Some(_) => "ordered",
                    };
                    return Err((
                        format!("a watch delivered revision {revision} after {cursor} ({rule})"),
                        format!("{item:?}"),
                    ));
                }
                nothing_missing(
                    cursor,
                    revision - 1,
                    item,
                    if position == 0 { "resumable" } else { "reliable" },
                )?;
                let right = expected
                    .get(revision)
                    .map(|all| wanted(all, &watch.span, watch.with_prev))
                    .unwrap_or_default();
                if let Some(rule) = broken_rule(events, &right, &watch.span, *revision <= compacted) {
                    return Err((
                        format!("a watch delivered wrong events for revision {revision} ({rule})"),
                        format!("delivered {events:?}\nexpected {right:?}"),
                    ));
                }
                cursor = *revision;
            }
            WatchItem::Progress(revision) => {
                if *revision < cursor || *revision > last {
                    return Err((
                        format!(
                            "a watch reported progress to {revision} after {cursor}; the store ended at {last} (bookmarkable)"
                        ),
                        String::new(),
                    ));
                }
                nothing_missing(cursor, *revision, item, "bookmarkable")?;
                cursor = *revision;
            }
            WatchItem::Compacted { requested, compacted } => {
                if requested >= compacted || position + 1 != watch.items.len() {
                    return Err((
                        "a watch reported an invalid compaction".into(),
                        format!("{item:?}, item {position} of {}", watch.items.len()),
                    ));
                }
                nothing_missing(cursor, requested.saturating_sub(1), item, "reliable")?;
            }
        }
    }
    if watch.complete {
        nothing_missing(cursor, last, &"the end of the run", "reliable")?;
    }
    Ok(())
}
