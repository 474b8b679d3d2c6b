//! Accounting for one evaluation.
//!
//! *Cost* follows upstream's model, so that the same expressions fit the same limits. That model undercounts
//! some operations: comparing two nested lists costs their outer length, and `replace` ignores the size of its
//! result. *Work* counts the bytes and steps actually spent, and an evaluation is charged the greater of the two.

use apimachinery::interrupt::{self, Interrupted};

/// The units of work that equal one unit of cost. One unit is about one byte allocated or scanned.
const WORK_PER_COST: u64 = 64;
/// The work of visiting or storing one value.
pub(crate) const STEP: usize = 24;
/// The work of parsing one byte into values, as opposed to scanning it.
pub(crate) const PARSE_WORK: usize = 32;
/// The work between two checks of the thread's interrupt: about a tenth of a millisecond.
const WORK_PER_CHECK: u64 = 65_536;

/// Why an evaluation produced no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// The expression exceeded [`PER_CALL_LIMIT`](crate::PER_CALL_LIMIT).
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// The [`Budget`](crate::Budget) ran out.
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    BudgetExhausted,
    /// The request has ended. This says nothing about the expression, so no failure policy applies.
    #[error(transparent)]
    Interrupted(#[from] Interrupted),
    /// The expression failed, as with a missing key or a division by zero.
    #[error("{0}")]
    Failed(String),
}

pub(crate) type Outcome<T> = Result<T, EvalError>;

pub(crate) fn failure(message: impl ToString) -> EvalError {
    EvalError::Failed(message.to_string())
}

pub(crate) fn no_overload() -> EvalError {
    failure("no such overload")
}

#[derive(Debug)]
pub(crate) struct Meter {
    cost: u64,
    work: u64,
    /// The value of `work` at which the interrupt is checked next.
    next_check: u64,
    pub(crate) limit: u64,
}

impl Meter {
    pub(crate) fn new(limit: u64) -> Self {
        Self { cost: 0, work: 0, next_check: 0, limit }
    }

    pub(crate) fn spent(&self) -> u64 {
        self.cost.max(self.work / WORK_PER_COST)
    }

    pub(crate) fn cost(&mut self, units: u64) -> Outcome<()> {
        self.cost = self.cost.saturating_add(units);
        self.work(0)
    }

    /// Charges for work, before it is done wherever its size is known.
    pub(crate) fn work(&mut self, units: usize) -> Outcome<()> {
        self.work = self.work.saturating_add(units as u64);
        if self.work >= self.next_check {
            interrupt::check()?;
            self.next_check = self.work.saturating_add(WORK_PER_CHECK);
        }
        if self.spent() > self.limit { Err(EvalError::CostLimit) } else { Ok(()) }
    }
}

/// The cost that a series of evaluations may still incur. Each is also limited to
/// [`PER_CALL_LIMIT`](crate::PER_CALL_LIMIT).
#[derive(Debug)]
pub struct Budget(u64);

impl Budget {
    /// Creates a budget.
    pub fn new(total: u64) -> Self {
        Self(total)
    }

    /// Returns what is left.
    pub fn remaining(&self) -> u64 {
        self.0
    }

    /// Deducts the cost of work that is done outside an expression. An interrupt leaves nothing of the budget.
    pub fn charge(&mut self, cost: u64) -> Result<(), EvalError> {
        if let Err(interrupted) = interrupt::check() {
            self.0 = 0;
            return Err(interrupted.into());
        }
        let left = self.0.checked_sub(cost);
        self.0 = left.unwrap_or(0);
        left.map(drop).ok_or(EvalError::BudgetExhausted)
    }

    /// Runs `work` with a meter, and deducts what it has spent.
    pub(crate) fn metered<T>(&mut self, work: impl FnOnce(&mut Meter) -> Outcome<T>) -> Outcome<T> {
        let mut meter = Meter::new(self.0);
        let result = work(&mut meter);
        self.charge(meter.spent()).and(result)
    }
}
