//! Random histories of a correct model store, with and without one corrupted response.

use checker::{
    Action, Condition, History, Kv, Operation, Outcome, Span, Verdict, WatchEvent, WatchItem, WatchLog,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

use crate::build::{delete_write, set};

/// Generates `count` random operations by eight clients, each taking effect between its invocation and
/// completion.
fn run(seed: u64, count: u64) -> History {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut history = History::default();
    let mut state: BTreeMap<String, Kv> = BTreeMap::new();
    let (mut revision, mut items) = (1, Vec::new());
    for index in 0..count {
        let moment = (index + 1) * 100;
        let key = format!("k{}", rng.random_range(0..5));
        let before = state.get(&key).cloned();
        let (action, mut outcome) = if rng.random_bool(0.4) {
            let span = if rng.random_bool(0.3) { Span::all() } else { Span::key(&key) };
            let kvs = state.values().filter(|kv| span.contains(&kv.key)).cloned().collect();
            (Action::Read { span, at: None, linearizable: true }, Outcome::Read { revision, kvs })
        } else {
            let seen = before.clone().filter(|_| rng.random_bool(0.8));
            let conditions = rng.random_bool(0.5).then(|| Condition {
                key: key.clone(),
                mod_revision: seen.as_ref().map_or(0, |kv| kv.mod_revision),
                value: seen.as_ref().map(|kv| kv.value.clone()),
            });
            let succeeded = conditions.is_none() || seen == before;
            let write =
                if rng.random_bool(0.2) { delete_write(&key) } else { set(&key, &format!("v{index}")) };
            let changed = succeeded && (write.value.is_some() || before.is_some());
            if changed {
                revision += 1;
                let kv = write.value.clone().map(|value| Kv {
                    key: key.clone(),
                    value,
                    create_revision: before.as_ref().map_or(revision, |kv| kv.create_revision),
                    mod_revision: revision,
                    version: before.as_ref().map_or(1, |kv| kv.version + 1),
                });
                state.remove(&key);
                state.extend(kv.clone().map(|kv| (key.clone(), kv)));
                let is_create = kv.as_ref().is_some_and(|kv| kv.version == 1);
                let event = WatchEvent { key: key.clone(), kv, is_create, prev: before };
                items.push(WatchItem::Events { revision, events: vec![event] });
            }
            let action = Action::Txn { conditions: conditions.into_iter().collect(), writes: vec![write] };
            (action, Outcome::Txn { succeeded, changed, revision })
        };
        if rng.random_bool(0.05) {
            outcome = Outcome::Open;
        }
        history.operations.push(Operation {
            client: index % 8,
            called: moment - rng.random_range(1..400).min(moment),
            returned: (outcome != Outcome::Open).then(|| moment + rng.random_range(1..400)),
            action,
            outcome,
        });
    }
    history.watches.push(WatchLog {
        client: 9,
        span: Span::all(),
        start: 2,
        items,
        with_prev: true,
        complete: true,
    });
    history.final_revision = Some(revision);
    history
}

#[test]
fn histories_of_a_correct_store_pass() {
    for seed in 0..30 {
        let verdict = checker::check(&run(seed, 300));
        assert_eq!(verdict, Verdict::Pass, "seed {seed}: {verdict}");
    }
}

#[test]
fn corrupted_response_never_passes() {
    for seed in 0..30 {
        let mut history = run(seed, 300);
        let mut rng = SmallRng::seed_from_u64(seed);
        let acknowledged: Vec<usize> = (0..300)
            .filter(|index| {
                !matches!(&history.operations[*index].outcome, Outcome::Open | Outcome::Read { .. })
            })
            .collect();
        let at = acknowledged[rng.random_range(0..acknowledged.len())];
        if let Outcome::Txn { revision, .. } = &mut history.operations[at].outcome {
            *revision += 7;
        }
        let verdict = checker::check(&history);
        assert!(!verdict.is_pass(), "seed {seed}: the corruption of operation {at} went undetected");
    }
}

#[test]
fn a_long_history_is_checked_fast() {
    let verdict = checker::check(&run(1, 20_000));
    assert_eq!(verdict, Verdict::Pass, "{verdict}");
}
