//! The Lease service.

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use store_api::{Command, CommandOutcome, WriteError};
use tonic::Status;

use crate::auth::Caller;
use crate::errors::{self, status};
use crate::facade::{Facade, number};
use crate::kv::may_use_lease;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::txn::lease_id;
use std::sync::Arc;

/// The longest life that is granted, in seconds.
const TTL_MAX: i64 = 9_000_000_000;
/// How often another id is tried if a random one is taken.
const ATTEMPTS_MAX: usize = 8;

impl Facade {
    pub(crate) async fn lease_grant(
        &self,
        caller: Caller,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        if request.ttl > TTL_MAX {
            return Err(status(errors::LEASE_TTL_TOO_LARGE));
        }
        self.alarms.check_space()?;
        let ttl = request.ttl.max(self.limits.lease_seconds_min);
        for attempt in 0.. {
            let chosen = request.id == 0;
            // Positive, as etcd's own.
            let id = if chosen { rand::random_range(1..i64::MAX) } else { request.id };
            let ttl_seconds = u64::try_from(ttl).unwrap_or(1);
            let command = Command::LeaseGrant { id: lease_id(id), ttl_seconds };
            let permit = self.auth.permit_anybody(&caller)?;
            match self.propose(command, &permit.user).await {
                Ok(CommandOutcome::Lease(revision)) => {
                    let header = Some(self.header_at(revision));
                    return Ok(LeaseGrantResponse { header, id, ttl, error: String::new() });
                }
                Ok(other) => return Err(Status::internal(format!("a grant was answered with {other:?}"))),
                Err(WriteError::LeaseExists(_)) if chosen && attempt < ATTEMPTS_MAX => {}
                Err(error) => return Err(errors::of_write(error)),
            }
        }
        Err(status(errors::LEASE_EXISTS))
    }

    pub(crate) async fn lease_revoke(
        &self,
        caller: Caller,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Status> {
        let command = Command::LeaseRevoke { id: lease_id(request.id) };
        if self.auth.state()?.enabled {
            // Or a member that is behind would let the caller delete keys of others that it does not know
            // to be attached yet.
            self.linearize().await?;
        }
        self.write(&caller, command, |state, user| may_use_lease(self, state, user, request.id)).await?;
        Ok(LeaseRevokeResponse { header: Some(self.header()) })
    }

    /// Lets a lease live its full time again. A lease that is not there is answered with 0 seconds.
    pub(crate) async fn keep_alive(
        &self,
        caller: &Caller,
        request: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        self.auth.permit(caller, |state, user| may_use_lease(self, state, user, request.id))?;
        let kept = self.operations.keep_alive(lease_id(request.id), self.limits.request_timeout).await;
        let ttl = match kept {
            Ok(seconds) => number(seconds),
            Err(WriteError::LeaseNotFound(_)) => 0,
            Err(error) => return Err(errors::of_write(error)),
        };
        Ok(LeaseKeepAliveResponse { header: Some(self.header()), id: request.id, ttl })
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        caller: Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        self.auth.permit_anybody(&caller)?;
        let id = lease_id(request.id);
        let life = match self.operations.lease_ttl(id, self.limits.request_timeout).await {
            Ok(life) => life,
            Err(WriteError::LeaseNotFound(_)) => {
                let header = Some(self.header());
                return Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() });
            }
            Err(error) => return Err(errors::of_write(error)),
        };
        let mut keys = Vec::new();
        if request.keys {
            self.linearize().await?;
            keys = self.operations.lease_keys(id);
        }
        // Only who may read the attached keys may learn of them: these very ones, which others may have
        // attached a moment ago.
        self.auth.permit(&caller, |state, user| {
            keys.iter().try_for_each(|key| state.check_read(user, key, b""))
        })?;
        Ok(LeaseTimeToLiveResponse {
            header: Some(self.header()),
            id: request.id,
            ttl: number(life.left.as_secs()),
            granted_ttl: number(life.granted.as_secs()),
            keys,
        })
    }

    pub(crate) async fn lease_leases(
        &self,
        caller: Caller,
        _: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, Status> {
        self.linearize().await?;
        let leases = self.operations.leases();
        // As etcd: whoever may not read a key that is attached to one of them sees none.
        self.auth.permit(&caller, |state, user| {
            state.check_named(user)?;
            let mut keys = leases.iter().flat_map(|id| self.operations.lease_keys(*id));
            keys.try_for_each(|key| state.check_read(user, &key, b""))
        })?;
        let leases = leases.into_iter().map(|id| LeaseStatus { id: number(id.0) });
        Ok(LeaseLeasesResponse { header: Some(self.header()), leases: leases.collect() })
    }
}

/// Answers each keep-alive in turn; a refusal ends the stream.
pub(crate) fn keep_alives(
    facade: Arc<Facade>,
    caller: Caller,
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + 'static,
) -> BoxStream<'static, Result<LeaseKeepAliveResponse, Status>> {
    stream::unfold(Some((facade, caller, requests.boxed())), |state| async move {
        let (facade, caller, mut requests) = state?;
        let answer = match requests.next().await? {
            Ok(request) => facade.keep_alive(&caller, request).await,
            Err(error) => Err(error),
        };
        let goes_on = answer.is_ok();
        Some((answer, goes_on.then_some((facade, caller, requests))))
    })
    .boxed()
}
