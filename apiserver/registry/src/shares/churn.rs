//! How much history each holder has made recently, and which writers must slow down. Nothing here waits or reads a
//! clock.
//!
//! The store can only drop its oldest revisions, whoever wrote them. A holder may therefore make history at any speed
//! only within its share. Beyond that, each write adds to its writer's debt, which is repaid at a fixed pace.

use std::collections::BTreeMap;
use std::time::Duration;

use super::parties::{Budget, EVENTS, Place, Write, Writer, share_of};

/// The number of steps in which history leaves the window of [`Budget::history_age`].
const STEPS: u32 = 10;
/// A holder may make this many bytes of history for each one that it leaves to the others.
const HELD_PER_FREE: u64 = 3;
/// The writers in debt together get one part in this many of the budget in each window.
const PACED_PARTS: u64 = 4;
/// With a longer window, the pace is that of this one. The pace of a week would amount to a stop.
const PACED_WINDOW_MAX: Duration = Duration::from_secs(3600);
/// The lowest pace in bytes per second. It is enough to renew a Lease.
const PACE_MIN: u64 = 8 << 10;
/// A writer may owe one part in this many of the budget before it has to wait.
const CREDIT_PARTS: u64 = 64;
/// Each master may admit a write before it sees those of the others. A debt grows by at most this many of them.
const OVERDRAFTS_MAX: u64 = 5;

/// A writer has a debt for each of these, so that its large writes or its Events do not hold up its Leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Events,
    Large,
    Leases,
    Small,
}

#[derive(Debug, Default)]
struct Debt {
    /// For the applied writes, through whichever master they came.
    applied: u64,
    /// For the writes that this master has admitted since time last advanced, which may not be applied yet.
    admitted: u64,
}

/// What a holder has made within the window.
#[derive(Debug, Default)]
struct Made {
    /// The weight of the history by step, the current one first.
    steps: [u64; STEPS as usize + 1],
    /// The tenant that wrote here last, and the number of steps since then.
    tenant: Option<(String, u32)>,
}

impl Made {
    fn total(&self) -> u64 {
        self.steps.iter().sum()
    }
}

/// The recent history. A holder is forgotten one window after its last change, and a debt once it is repaid.
#[derive(Debug, Default)]
pub(super) struct Churn {
    holders: BTreeMap<String, Made>,
    /// The sum of [`counted`] over all holders.
    total: u64,
    debts: BTreeMap<(String, Purpose), Debt>,
    /// The number of large debts, among which the pace is divided.
    debtors: u64,
    step_elapsed: Duration,
}

/// Returns the part of the budget that holders may use at any speed.
fn pool(budget: &Budget) -> u64 {
    budget.history_bytes / 3 * 2
}

/// Returns how much of a holder's history counts against the others. An administrator can exceed every share, and
/// slowing everybody else down would not bring the history back.
fn counted(budget: &Budget, made: u64) -> u64 {
    made.min(share_of(pool(budget), 0, HELD_PER_FREE))
}

/// Returns the part of the budget that a change uses. A small one uses up the revisions sooner than the bytes.
fn weight(budget: &Budget, bytes: u64) -> u64 {
    bytes.max(budget.history_bytes / budget.history_revisions.max(1)).max(1)
}

fn credit(budget: &Budget) -> u64 {
    budget.history_bytes / CREDIT_PARTS
}

fn step(budget: &Budget) -> Duration {
    (budget.history_age / STEPS).max(Duration::from_secs(1))
}

/// Returns the holder of a place's history. All Events have one, because any node can write them in any namespace.
fn holder(place: Place<'_>) -> &str {
    if place.is_event() { EVENTS } else { place.holder }
}

fn debtor(write: &Write<'_>) -> (String, Purpose) {
    let name = match write.writer {
        Writer::Tenant(name) | Writer::Node(name) => name.to_owned(),
        Writer::ControlPlane => format!("system:controllers:{}", write.place.holder),
    };
    let purpose = if write.place.is_event() {
        Purpose::Events
    } else if !write.is_small() {
        Purpose::Large
    } else if write.place.is_lease() {
        Purpose::Leases
    } else {
        Purpose::Small
    };
    (name, purpose)
}

impl Churn {
    /// Records a write that was applied `age` ago.
    pub(super) fn record(&mut self, budget: &Budget, write: &Write<'_>, age: Duration) {
        if age >= budget.history_age {
            return;
        }
        let steps_ago = age.div_duration_f64(step(budget)) as u32;
        let made = self.holders.entry(holder(write.place).to_owned()).or_default();
        self.total = self.total.saturating_sub(counted(budget, made.total()));
        made.steps[steps_ago as usize] += weight(budget, write.before.unwrap_or(0));
        self.total += counted(budget, made.total());
        // Whoever only reports Events, or creates a tenant's namespace, does not compete with that tenant.
        if let Writer::Tenant(name) = write.writer
            && ![EVENTS, "core/namespaces"].contains(&write.place.resource)
        {
            made.tenant = Some((name.to_owned(), steps_ago));
        }
        // Deletes are never delayed, so a create pays for the history that its object will become.
        if write.after.is_some() && steps_ago == 0 && self.is_over_share(budget, write.place) {
            let weight = weight(budget, write.bytes());
            // Without a ceiling, a writer would later pay for all that it wrote while it was alone.
            let ceiling = credit(budget) + OVERDRAFTS_MAX * weight.max(self.pace(budget));
            let debt = self.debts.entry(debtor(write)).or_default();
            debt.applied += weight.min(ceiling.saturating_sub(debt.applied));
        }
    }

    /// Admits a write, or returns the number of seconds for which its writer has to wait.
    pub(super) fn admit(&mut self, budget: &Budget, write: &Write<'_>) -> Result<(), u64> {
        if !self.is_over_share(budget, write.place) {
            return Ok(());
        }
        let debtor = debtor(write);
        let owed = self.debts.get(&debtor).map_or(0, |debt| debt.applied + debt.admitted);
        if owed > credit(budget) && self.has_sibling(write) {
            return Err((owed - credit(budget)).div_ceil(self.pace(budget)));
        }
        self.debts.entry(debtor).or_default().admitted += weight(budget, write.bytes());
        Ok(())
    }

    /// Lets time pass: debts are repaid, and old history leaves the window.
    pub(super) fn advance(&mut self, budget: &Budget, elapsed: Duration) {
        let repaid = (self.pace(budget) as f64 * elapsed.as_secs_f64()) as u64;
        self.debts.retain(|_, debt| {
            *debt = Debt { applied: debt.applied.saturating_sub(repaid), admitted: 0 };
            debt.applied > 0
        });
        self.debtors = self.debts.values().filter(|debt| debt.applied > credit(budget) / 2).count() as u64;
        self.step_elapsed += elapsed;
        while self.step_elapsed >= step(budget) {
            self.step_elapsed -= step(budget);
            self.holders.retain(|_, made| {
                made.steps.rotate_right(1);
                made.steps[0] = 0;
                if let Some((_, steps_ago)) = &mut made.tenant {
                    *steps_ago += 1;
                }
                made.total() > 0
            });
        }
        self.total = self.holders.values().map(|made| counted(budget, made.total())).sum();
    }

    /// Returns the `count` holders that have made the most history.
    pub(super) fn largest(&self, count: usize) -> Vec<(Place<'_>, u64)> {
        let mut largest = Vec::new();
        for (holder, made) in &self.holders {
            let resource = if holder.contains('/') { holder } else { "" };
            largest.push((Place { resource, holder }, made.total()));
        }
        largest.sort_by_key(|(_, made)| std::cmp::Reverse(*made));
        largest.truncate(count);
        largest
    }

    fn is_over_share(&self, budget: &Budget, place: Place<'_>) -> bool {
        let made = self.holders.get(holder(place)).map_or(0, Made::total);
        made > share_of(pool(budget), self.total.saturating_sub(counted(budget, made)), HELD_PER_FREE)
    }

    /// Returns whether another tenant has made a change elsewhere within the window, and so has history to lose.
    /// Controllers and nodes are taken to act for the tenant that wrote to the holder last.
    fn has_sibling(&self, write: &Write<'_>) -> bool {
        let last = self.holders.get(write.place.holder).and_then(|made| made.tenant.as_ref());
        let own = match write.writer {
            Writer::Tenant(name) => Some(name),
            Writer::Node(_) | Writer::ControlPlane => last.map(|(name, _)| name.as_str()),
        };
        let others = self.holders.iter().filter(|(holder, _)| *holder != write.place.holder);
        let mut tenants = others.filter_map(|(_, made)| made.tenant.as_ref());
        tenants.any(|(name, steps_ago)| *steps_ago <= STEPS && Some(name.as_str()) != own)
    }

    /// Returns the weight by which each debt shrinks in a second. It is at least that of two small writes.
    fn pace(&self, budget: &Budget) -> u64 {
        let seconds = budget.history_age.min(PACED_WINDOW_MAX).as_secs().max(1);
        let pace = budget.history_bytes / PACED_PARTS / seconds / self.debtors.max(1);
        pace.max(PACE_MIN).max(2 * weight(budget, 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BUDGET: Budget = Budget {
        objects: 1 << 30,
        history_bytes: 1 << 30,
        history_revisions: 1 << 19,
        history_age: Duration::from_secs(600),
    };

    /// Rewrites an object if that is admitted, and returns whether it was.
    fn rewrite(churn: &mut Churn, user: &str, path: &str, bytes: u64) -> bool {
        let key = format!("/registry/{path}");
        let write = Write::new(user, key.as_bytes(), Some(bytes), Some(bytes));
        let is_admitted = churn.admit(&BUDGET, &write).is_ok();
        if is_admitted {
            churn.record(&BUDGET, &write, Duration::ZERO);
        }
        is_admitted
    }

    #[test]
    fn no_window_of_an_hour_of_greedy_writers_exceeds_the_budget() {
        for writers in [1, 2, 4] {
            let mut churn = Churn::default();
            let mut mebibytes = [0; 3600];
            for made in &mut mebibytes {
                assert!(rewrite(&mut churn, "alice", "core/configmaps/shop/a", 2000));
                for writer in 0..writers {
                    let name = format!("noisy-{writer}");
                    while rewrite(&mut churn, &name, &format!("core/secrets/{name}/a"), 1 << 20) {
                        *made += 1;
                    }
                }
                churn.advance(&BUDGET, SECOND);
            }
            for window in mebibytes.windows(600).step_by(10) {
                let made: u64 = window.iter().sum();
                assert!((200..1024).contains(&made), "{writers} writers made {made} MiB");
            }
            churn.advance(&BUDGET, 2 * BUDGET.history_age);
            assert!(churn.holders.is_empty() && churn.debts.is_empty());
        }
    }

    #[test]
    fn node_that_floods_its_lease_does_not_delay_another() {
        let mut churn = Churn::default();
        let renew = |churn: &mut Churn, node: &str, bytes| {
            let path = format!("coordination.k8s.io/leases/kube-node-lease/{node}");
            rewrite(churn, &format!("system:node:{node}"), &path, bytes)
        };
        assert!(rewrite(&mut churn, "alice", "core/configmaps/shop/a", 2000));
        for _ in 0..300 {
            assert!(!(0..20_000).all(|_| renew(&mut churn, "noisy", 30_000)));
            assert!(renew(&mut churn, "quiet", 5000));
            churn.advance(&BUDGET, SECOND);
        }
    }
}
