//! The KV service.

use std::sync::atomic::Ordering;
use std::time::Duration;

use store_api::{
    Command, CommandOutcome, Consistency, Op, OpResult, RangeResult, Revision, Txn, TxnResult, WriteError,
};
use tonic::Status;

use crate::auth::Caller;
use crate::auth::state::AuthState;
use crate::errors::{self, EtcdError, status};
use crate::facade::Facade;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use crate::{range, txn};

/// How often a write is decided on anew because users and roles changed meanwhile.
const ATTEMPTS_MAX: usize = 16;
/// How often a compaction that is to be waited for is looked after.
const RECLAIM_POLL: Duration = Duration::from_millis(20);

impl Facade {
    /// Proposes a command if `check` allows it, and again if what it decided by has changed meanwhile.
    pub(crate) async fn write(
        &self,
        caller: &Caller,
        command: Command,
        check: impl Fn(&AuthState, &str) -> Result<(), EtcdError>,
    ) -> Result<CommandOutcome, Status> {
        let mut permit = self.auth.permit(caller, &check)?;
        for _ in 0..ATTEMPTS_MAX {
            match self.propose(permit.guard(command.clone()), &permit.user).await {
                Err(WriteError::SettingChanged { .. }) => permit = self.auth.permit(caller, &check)?,
                outcome => return outcome.map_err(errors::of_write),
            }
        }
        Err(status(errors::TIMEOUT))
    }

    /// A transaction of a single operation.
    async fn write_one(
        &self,
        caller: &Caller,
        op: Op,
        check: impl Fn(&AuthState, &str) -> Result<(), EtcdError>,
    ) -> Result<(OpResult, Revision), Status> {
        let command = Command::Txn(Txn { success: vec![op], ..Txn::default() });
        let outcome = self.write(caller, command, check).await;
        let TxnResult { revision, mut results, .. } = txn_result(outcome?)?;
        let result = results.pop().ok_or_else(|| Status::internal("a transaction without an answer"))?;
        Ok((result, revision))
    }

    pub(crate) async fn put(&self, caller: Caller, request: PutRequest) -> Result<PutResponse, Status> {
        let op = txn::put_op(&request)?;
        self.check_bytes(request.key.len() + request.value.len())?;
        self.alarms.check_space()?;
        let (result, revision) =
            self.write_one(&caller, op, |state, user| may_put(self, state, user, &request)).await?;
        Ok(txn::respond_put(&request, result, Some(self.header_at(revision))))
    }

    pub(crate) async fn delete_range(
        &self,
        caller: Caller,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        let op = txn::delete_op(&request)?;
        let check = |state: &AuthState, user: &str| may_delete(state, user, &request);
        let (result, revision) = self.write_one(&caller, op, check).await?;
        Ok(txn::respond_delete(&request, result, Some(self.header_at(revision))))
    }

    pub(crate) async fn txn(&self, caller: Caller, request: TxnRequest) -> Result<TxnResponse, Status> {
        let txn = txn::to_store(&request, self.limits.txn_ops_max)?;
        self.check_bytes(prost::Message::encoded_len(&request))?;
        let check = |state: &AuthState, user: &str| may_txn(self, state, user, &request);
        let result = if txn.is_read_only() {
            if !is_serializable(&request) {
                self.linearize().await?;
            }
            // After the barrier, as for a range.
            self.auth.permit(&caller, check)?;
            self.store.read_txn(&txn, self.limits.request_timeout).await.map_err(errors::of_read)?
        } else {
            if may_grow(&request) {
                self.alarms.check_space()?;
            }
            txn_result(self.write(&caller, Command::Txn(txn), check).await?)?
        };
        let header = self.header_at(result.revision);
        Ok(txn::respond(&request, result, Some(header)))
    }

    pub(crate) async fn range(&self, caller: Caller, request: RangeRequest) -> Result<RangeResponse, Status> {
        let found = self.find(&caller, &request).await?;
        let header = self.header_at(found.revision);
        Ok(range::respond(&request, found, Some(header)))
    }

    /// What a range request finds, before it is filtered and sorted.
    pub(crate) async fn find(&self, caller: &Caller, request: &RangeRequest) -> Result<RangeResult, Status> {
        range::check(request)?;
        if !request.serializable {
            self.linearize().await?;
        }
        // After the barrier, so that the decision, too, is as new as the answer.
        self.auth.permit(caller, |state, user| state.check_read(user, &request.key, &request.range_end))?;
        let wanted = range::to_store(request);
        let found = match wanted.revision {
            None => self.store.range_local(&wanted),
            Some(_) => self.store.read(&wanted, self.limits.request_timeout).await,
        };
        found.map_err(errors::of_read)
    }

    /// Makes what is applied here as new as anything acknowledged before.
    pub(crate) async fn linearize(&self) -> Result<(), Status> {
        let barrier = self.store.barrier(Consistency::Linearizable, self.limits.request_timeout).await;
        barrier.map_err(errors::of_read)?;
        self.has_caught_up.store(true, Ordering::Release);
        Ok(())
    }

    pub(crate) async fn compact(
        &self,
        caller: Caller,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Status> {
        let revision = Revision(u64::try_from(request.revision).unwrap_or(0));
        self.write(&caller, Command::Compact { revision }, AuthState::check_admin).await?;
        if request.physical {
            // As long as it takes, as etcd does: a caller who has waited enough gives up by himself.
            while !self.operations.is_compaction_done() {
                tokio::time::sleep(RECLAIM_POLL).await;
                // A replica that has stopped frees nothing more.
                let running = self.store.barrier(Consistency::Local, self.limits.request_timeout).await;
                running.map_err(errors::of_read)?;
            }
        }
        Ok(CompactionResponse { header: Some(self.header()) })
    }

    fn check_bytes(&self, bytes: usize) -> Result<(), Status> {
        if bytes > self.limits.request_bytes_max { Err(status(errors::REQUEST_TOO_LARGE)) } else { Ok(()) }
    }
}

fn txn_result(outcome: CommandOutcome) -> Result<TxnResult, Status> {
    match outcome {
        CommandOutcome::Txn(result) => Ok(result),
        other => Err(Status::internal(format!("a transaction was answered with {other:?}"))),
    }
}

/// Whether a transaction may need space.
fn may_grow(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(inner)) => may_grow(inner),
        _ => false,
    })
}

/// Whether a transaction that changes nothing is content with what this member has applied: all its ranges are, and
/// there are some.
fn is_serializable(request: &TxnRequest) -> bool {
    let ops = || request.success.iter().chain(&request.failure);
    ops().next().is_some()
        && ops().all(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.serializable,
            Some(Request::RequestTxn(inner)) => is_serializable(inner),
            _ => false,
        })
}

fn may_put(facade: &Facade, state: &AuthState, user: &str, request: &PutRequest) -> Result<(), EtcdError> {
    state.check_write(user, &request.key, b"")?;
    if request.prev_kv {
        state.check_read(user, &request.key, b"")?;
    }
    // Who attaches a key to a lease could otherwise delete, by it, keys of others.
    may_use_lease(facade, state, user, request.lease)
}

/// Whether a user may write every key that is attached to a lease. Nobody may use one without a name.
pub(crate) fn may_use_lease(
    facade: &Facade,
    state: &AuthState,
    user: &str,
    lease: i64,
) -> Result<(), EtcdError> {
    state.check_named(user)?;
    if lease == 0 || !state.enabled {
        return Ok(());
    }
    let keys = facade.operations.lease_keys(txn::lease_id(lease));
    keys.iter().try_for_each(|key| state.check_write(user, key, b""))
}

fn may_delete(state: &AuthState, user: &str, request: &DeleteRangeRequest) -> Result<(), EtcdError> {
    state.check_write(user, &request.key, &request.range_end)?;
    if request.prev_kv { state.check_read(user, &request.key, &request.range_end) } else { Ok(()) }
}

fn may_txn(facade: &Facade, state: &AuthState, user: &str, request: &TxnRequest) -> Result<(), EtcdError> {
    for compare in &request.compare {
        state.check_read(user, &compare.key, &compare.range_end)?;
    }
    request.success.iter().chain(&request.failure).try_for_each(|op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => state.check_read(user, &range.key, &range.range_end),
        Some(Request::RequestPut(put)) => may_put(facade, state, user, put),
        Some(Request::RequestDeleteRange(delete)) => may_delete(state, user, delete),
        Some(Request::RequestTxn(inner)) => may_txn(facade, state, user, inner),
        None => Ok(()),
    })
}
