//! Compares the pruned linearizability search with trying every order.

use checker::wgl::{Call, Model, Search, search};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Op {
    Read(u8),
    Differs(u8),
    Write(u8),
    Swap(u8, u8),
}

struct Register;

impl Model for Register {
    type State = u8;
    type Op = Op;

    fn initial(&self) -> u8 {
        0
    }

    fn step(&self, state: &u8, op: &Op) -> Option<u8> {
        match *op {
            Op::Read(value) => (value == *state).then_some(*state),
            Op::Differs(value) => (value != *state).then_some(*state),
            Op::Write(value) => Some(value),
            Op::Swap(from, to) => (from == *state).then_some(to),
        }
    }

    fn is_read_only(&self, op: &Op) -> bool {
        matches!(op, Op::Read(_) | Op::Differs(_))
    }
}

fn has_order(state: u8, left: &[Call<Op>]) -> bool {
    let Some(deadline) = left.iter().filter_map(|call| call.returned).min() else { return true };
    (0..left.len()).filter(|next| left[*next].called <= deadline).any(|next| {
        let rest = [&left[..next], &left[next + 1..]].concat();
        Register.step(&state, &left[next].op).is_some_and(|after| has_order(after, &rest))
    })
}

#[test]
fn pruning_never_changes_the_verdict() {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut linearizable = 0;
    for _ in 0..10_000 {
        let call = |_| {
            let (a, b, called) = (rng.random_range(0..3), rng.random_range(0..3), rng.random_range(0..12));
            let op = [Op::Read(a), Op::Differs(a), Op::Write(a), Op::Swap(a, b)][rng.random_range(0..4)];
            let is_open = !Register.is_read_only(&op) && rng.random_bool(0.6);
            Call { called, returned: (!is_open).then(|| called + rng.random_range(0..4)), op }
        };
        let calls: Vec<Call<Op>> = (0..9).map(call).collect();
        let found = matches!(search(&Register, &calls, 100_000), Search::Linearizable(_));
        assert_eq!(found, has_order(0, &calls), "{calls:?}");
        linearizable += usize::from(found);
    }
    assert!((1_000..9_000).contains(&linearizable), "{linearizable}");
}
