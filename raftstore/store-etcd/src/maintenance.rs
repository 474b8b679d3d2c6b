//! The Maintenance service, alarms apart.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use store_api::{ChangeError, MemberId, MemberRole, Revision};
use tonic::Status;

use crate::auth::Caller;
use crate::errors::{self, status};
use crate::facade::{Facade, number};
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::proto::etcdserverpb::{
    AlarmType, DefragmentRequest, DefragmentResponse, DowngradeRequest, DowngradeResponse, HashKvRequest,
    HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse,
};
use crate::snapshot::SnapshotFormat;

/// The version of etcd whose API this is: clients look at it to know what they may ask for.
pub const ETCD_VERSION: &str = "3.5.30";
/// The same for the whole cluster.
pub(crate) const ETCD_CLUSTER_VERSION: &str = "3.5.0";

impl Facade {
    pub(crate) async fn status(&self, caller: Caller, _: StatusRequest) -> Result<StatusResponse, Status> {
        self.auth.permit_anybody(&caller)?;
        let status = self.store.status();
        let stored = number(self.operations.stored_bytes());
        let mut problems = Vec::new();
        if status.leader.is_none() {
            problems.push(errors::NO_LEADER.1.to_owned());
        }
        for alarm in self.alarms.all(self.member_id) {
            let name = AlarmType::try_from(alarm.alarm).map_or("", |alarm| alarm.as_str_name());
            problems.push(format!("memberID:{} alarm:{name} ", alarm.member_id));
        }
        Ok(StatusResponse {
            header: Some(self.header()),
            version: ETCD_VERSION.to_owned(),
            // What is not in use is given back: whoever defragments by the ratio of the two finds nothing to do.
            db_size: stored,
            leader: status.leader.map_or(0, |leader| leader.0),
            raft_index: self.operations.committed().0,
            raft_term: status.term.0,
            raft_applied_index: status.applied.0,
            errors: problems,
            db_size_in_use: stored,
            is_learner: status.role == MemberRole::Learner,
            storage_version: String::new(),
            db_size_quota: number(self.operations.quota_bytes()),
            downgrade_info: None,
        })
    }

    /// There is nothing to defragment: space is given back all the time.
    pub(crate) async fn defragment(
        &self,
        caller: Caller,
        _: DefragmentRequest,
    ) -> Result<DefragmentResponse, Status> {
        self.auth.permit_admin(&caller)?;
        tracing::info!(
            "a client asked to defragment: the store gives space back by itself, nothing was done"
        );
        Ok(DefragmentResponse::default())
    }

    pub(crate) async fn hash(&self, caller: Caller, _: HashRequest) -> Result<HashResponse, Status> {
        self.auth.permit_admin(&caller)?;
        Ok(HashResponse { header: Some(self.header()), hash: folded(self.store.status().state_hash) })
    }

    pub(crate) async fn hash_kv(
        &self,
        caller: Caller,
        request: HashKvRequest,
    ) -> Result<HashKvResponse, Status> {
        self.auth.permit_admin(&caller)?;
        let revision = u64::try_from(request.revision).ok().filter(|revision| *revision > 0).map(Revision);
        let hash = self.operations.history_hash(revision).map_err(errors::of_read)?;
        Ok(HashKvResponse {
            header: Some(self.header()),
            hash: folded(hash.hash),
            // etcd's word for nothing compacted.
            compact_revision: if hash.compacted.0 == 0 { -1 } else { number(hash.compacted.0) },
            hash_revision: number(hash.revision.0),
        })
    }

    pub(crate) async fn move_leader(
        &self,
        caller: Caller,
        request: MoveLeaderRequest,
    ) -> Result<MoveLeaderResponse, Status> {
        self.auth.permit_admin(&caller)?;
        match self.operations.transfer_leader(MemberId(request.target_id)).await {
            // Without a header, as etcd.
            Ok(()) => Ok(MoveLeaderResponse::default()),
            Err(ChangeError::NotLeader) => Err(status(errors::NOT_LEADER)),
            Err(ChangeError::MemberNotFound(_) | ChangeError::Rejected(_)) => {
                Err(status(errors::BAD_LEADER_TRANSFEREE))
            }
            Err(_) => Err(status(errors::TIMEOUT)),
        }
    }

    pub(crate) async fn downgrade(
        &self,
        caller: Caller,
        request: DowngradeRequest,
    ) -> Result<DowngradeResponse, Status> {
        self.auth.permit_admin(&caller)?;
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Cancel) => Err(status(errors::NO_INFLIGHT_DOWNGRADE)),
            Ok(_) if request.version.split('.').filter(|part| part.parse::<u32>().is_ok()).count() < 2 => {
                Err(status(errors::WRONG_DOWNGRADE_VERSION))
            }
            // There is no version of etcd that this store could turn into.
            _ => Err(status(errors::INVALID_DOWNGRADE_TARGET)),
        }
    }
}

/// The stream of a snapshot in etcd's form.
pub(crate) fn snapshot(facade: Arc<Facade>, caller: Caller, _: SnapshotRequest) -> Pieces {
    pieces(facade, caller, SnapshotFormat::Etcd)
}

/// The same in the store's own form, which etcd's clients have no word for.
pub(crate) fn own_snapshot(facade: Arc<Facade>, caller: Caller, _: SnapshotRequest) -> Pieces {
    pieces(facade, caller, SnapshotFormat::Native)
}

type Pieces = BoxStream<'static, Result<SnapshotResponse, Status>>;

fn pieces(facade: Arc<Facade>, caller: Caller, form: SnapshotFormat) -> Pieces {
    let open = async move {
        facade.auth.permit_admin(&caller)?;
        let source = facade.snapshots.clone();
        let source = source
            .ok_or_else(|| Status::unimplemented("etcdserver: this member makes no snapshots for clients"))?;
        let blob =
            source.take(form).await.map_err(|why| Status::unavailable(format!("etcdserver: {why}")))?;
        let header = facade.header_at(Revision(blob.revision));
        let mut left = blob.bytes;
        Ok::<_, Status>(blob.pieces.map(move |piece| {
            let blob = piece.map_err(|error| Status::unavailable(format!("etcdserver: {error}")))?;
            left = left.saturating_sub(blob.len() as u64);
            Ok(SnapshotResponse {
                header: Some(header),
                remaining_bytes: left,
                blob,
                version: ETCD_VERSION.to_owned(),
            })
        }))
    };
    stream::once(open)
        .flat_map(|opened| match opened {
            Ok(pieces) => pieces.boxed(),
            Err(status) => stream::iter([Err(status)]).boxed(),
        })
        .boxed()
}

/// A hash in the width that the API has for it.
fn folded(hash: u64) -> u32 {
    (hash ^ (hash >> 32)) as u32
}
