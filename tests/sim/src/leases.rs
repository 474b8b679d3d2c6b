//! The store lease workload: attaches a key to leases that expire or are revoked. The key must be deleted
//! with its lease, and never early.
//!
//! The end of a lease is recorded as a delete with an unknown outcome, invoked at the earliest time at which
//! the lease may end.

use std::time::Duration;

use bytes::Bytes;
use checker::{Action, Condition, Outcome, Write};
use store_api::{
    Command, CommandOutcome, MemberId, Op, StoreHandle, StoreLeaseId, Txn, WriteContext, WriteError,
};

use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::workload::REQUEST_TIMEOUT;

const CLIENT: u64 = 50;
const KEY: &str = "leased";

/// Grants leases, attaches the key to them and lets them end, until `until`.
pub(crate) async fn run(cluster: Cluster, recorder: Recorder, until: Duration) {
    let mut rng = cluster.world().rng("leases");
    for number in 1_u64.. {
        cluster.sleep(rng.duration(Duration::from_millis(50), Duration::from_millis(1500))).await;
        if cluster.world().now() >= until {
            return;
        }
        let id = StoreLeaseId(number);
        let ttl_seconds = 1 + rng.below(3);
        let granted_at = recorder.now();
        let Some(&member) = rng.pick(&cluster.ready()) else { continue };
        let granted = propose(&cluster, member, Command::LeaseGrant { id, ttl_seconds }).await;
        if !matches!(granted, Some(Ok(CommandOutcome::Lease(_)))) {
            continue;
        }
        let Some(&member) = rng.pick(&cluster.ready()) else { continue };
        let revision = put(&cluster, &recorder, member, id, format!("leased.{number}")).await;
        let ends_at = granted_at + ttl_seconds * 1_000_000_000;
        record_end(&recorder, ends_at, revision, number);
        if rng.chance(1, 3)
            && let Some(&member) = rng.pick(&cluster.ready())
        {
            record_end(&recorder, recorder.now(), revision, number);
            propose(&cluster, member, Command::LeaseRevoke { id }).await;
        }
    }
}

async fn propose(
    cluster: &Cluster,
    member: MemberId,
    command: Command,
) -> Option<Result<CommandOutcome, WriteError>> {
    let request = |store: StoreHandle| async move {
        store.propose(command, WriteContext::default(), REQUEST_TIMEOUT).await
    };
    cluster.on(member, request).await
}

/// Writes the key and returns its revision, or `None` if the write was not acknowledged.
async fn put(
    cluster: &Cluster,
    recorder: &Recorder,
    member: MemberId,
    lease: StoreLeaseId,
    value: String,
) -> Option<u64> {
    let put = Op::Put { key: Bytes::from(KEY), value: Bytes::from(value.clone()), lease };
    let called = recorder.now();
    let reply = propose(cluster, member, Command::Txn(Txn { success: vec![put], ..Txn::default() })).await;
    let (outcome, revision) = match reply {
        Some(Ok(CommandOutcome::Txn(result))) => {
            let revision = result.revision.0;
            (Outcome::Txn { succeeded: true, changed: true, revision }, Some(revision))
        }
        // The lease may have expired before the write.
        Some(Err(WriteError::LeaseNotFound(_) | WriteError::NoLeader { .. })) => (Outcome::Refused, None),
        _ => (Outcome::Open, None),
    };
    let action =
        Action::Txn { conditions: vec![], writes: vec![Write { key: KEY.into(), value: Some(value) }] };
    recorder.operation(CLIENT, called, action, outcome);
    revision
}

fn record_end(recorder: &Recorder, at: u64, revision: Option<u64>, number: u64) {
    let condition =
        |mod_revision| Condition { key: KEY.into(), mod_revision, value: Some(format!("leased.{number}")) };
    let conditions = revision.map(condition).into_iter().collect();
    let action = Action::Txn { conditions, writes: vec![Write { key: KEY.into(), value: None }] };
    recorder.operation(CLIENT, at, action, Outcome::Open);
}
