//! The tables under `/debug/api_priority_and_fairness/`. The upstream counterpart is `apf_controller_debug.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::priority_level::{PriorityLevel, State};
use super::queue_set::Request;

type Rows = fn(&State) -> Vec<String>;

/// Returns the table named `name`, if there is one. Queues without requests are not listed.
pub(crate) fn dump(levels: &[Arc<PriorityLevel>], name: &str) -> Option<String> {
    let (columns, rows): (&str, Rows) = match name {
        "dump_priority_levels" => (
            "ActiveQueues, IsIdle, IsQuiescing, WaitingRequests, ExecutingRequests, DispatchedRequests, \
             RejectedRequests, TimedoutRequests, CancelledRequests",
            summary,
        ),
        "dump_queues" => (
            "Index, PendingRequests, ExecutingRequests, SeatsInUse, NextDispatchR, InitialSeatsSum, MaxSeatsSum",
            queues,
        ),
        "dump_requests" => (
            "FlowSchemaName, QueueIndex, RequestIndexInQueue, FlowDistingsher, ArriveTime, InitialSeats",
            requests,
        ),
        _ => return None,
    };
    let mut table = format!("PriorityLevelName, {columns}\n");
    for level in levels {
        table.extend(rows(&level.state.lock()).iter().map(|row| format!("{}, {row}\n", level.name)));
    }
    Some(table)
}

fn summary(State { set, totals, .. }: &State) -> Vec<String> {
    let waiting: usize = set.queues.values().map(|queue| queue.waiting.len()).sum();
    let executing: usize = set.queues.values().map(|queue| queue.executing.len()).sum();
    let (active, is_idle) = (set.queuing.map_or(0, |_| set.queues.len()), set.queues.is_empty());
    let totals = [totals.dispatched, totals.rejected, totals.timed_out, totals.cancelled];
    let totals = totals.map(|total| total.to_string()).join(", ");
    vec![format!("{active}, {is_idle}, false, {waiting}, {executing}, {totals}")]
}

fn queues(state: &State) -> Vec<String> {
    let seats =
        |requests: &BTreeMap<u64, Arc<Request>>| requests.values().map(|request| request.seats).sum::<u64>();
    let rows = state.set.queues.iter().map(|(index, queue)| {
        let (waiting, executing) = (queue.waiting.len(), queue.executing.len());
        let (in_use, wanted) = (seats(&queue.executing), seats(&queue.waiting));
        format!("{index}, {waiting}, {executing}, {in_use}, {:.8}ss, {wanted}, {wanted}", queue.served)
    });
    rows.collect()
}

fn requests(state: &State) -> Vec<String> {
    let mut rows = Vec::new();
    for (index, queue) in &state.set.queues {
        let executing = queue.executing.values().map(|request| (-1, request));
        for (place, request) in (0..).zip(queue.waiting.values()).chain(executing) {
            let Request { schema, distinguisher, arrived, seats, .. } = &**request;
            rows.push(format!(
                "{schema}, {index}, {place}, {}, {arrived}, {seats}",
                distinguisher.escape_debug()
            ));
        }
    }
    rows
}
