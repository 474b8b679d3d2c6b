//! The Election and Lock services: contests for a key prefix. Whoever comes puts a key of its own under
//! the prefix, attached to its lease; the oldest such key leads, or holds the lock; the others wait until
//! every older one is gone. It is the recipe of etcd's clients, so both kinds of contestants mix.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use store_api::{Event, EventKind, KeyRange, Revision, WatchItem, WatchRequest};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::auth::Caller;
use crate::errors::{self, status};
use crate::facade::{Facade, number};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::proto::v3electionpb::*;
use crate::proto::v3lockpb::*;

/// The lease of a contestant that brings none, in seconds.
const OWN_LEASE_SECONDS: i64 = 60;

/// A contestant's place in the queue.
struct Entry {
    own: LeaderKey,
    /// The revision in which this call wrote the key.
    written: i64,
}

impl Facade {
    /// Enters a contest and waits until it is won. Whoever fails or gives up leaves the queue, or it would win later
    /// without knowing.
    pub(crate) async fn campaign(
        self: Arc<Self>,
        caller: Caller,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let given_up = CancellationToken::new();
        let _call = given_up.clone().drop_guard();
        // On a task of its own, which ends soon after the call: a call that is cancelled is not polled again.
        let contending = tokio::spawn(async move {
            let entry = self.enter(&caller, request).await?;
            let won = self.wait_turn(&caller, &entry.own, &given_up).await;
            let is_new = entry.own.rev == entry.written;
            if won.is_err() || (is_new && given_up.is_cancelled()) {
                self.leave(caller, &entry).await?;
            }
            Ok(CampaignResponse { header: won?, leader: Some(entry.own) })
        });
        contending.await.map_err(|_| status(errors::STOPPED))?
    }

    /// Puts the contestant's key. One that is there keeps its place.
    async fn enter(&self, caller: &Caller, request: CampaignRequest) -> Result<Entry, Status> {
        let CampaignRequest { name, mut lease, value } = request;
        if lease == 0 {
            let own = LeaseGrantRequest { ttl: OWN_LEASE_SECONDS, id: 0 };
            lease = self.lease_grant(caller.clone(), own).await?.id;
        }
        let mut key = prefix(&name).to_vec();
        key.extend_from_slice(format!("{lease:x}").as_bytes());
        let key = Bytes::from(key);
        let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..PutRequest::default() };
        let answer = self.put(caller.clone(), put).await?;
        let written = answer.header.map_or(0, |header| header.revision);
        let rev = answer.prev_kv.map_or(written, |before| before.create_revision);
        Ok(Entry { own: LeaderKey { name, key, rev, lease }, written })
    }

    /// Deletes the contestant's key, unless a later call with the same lease has taken it over.
    async fn leave(&self, caller: Caller, entry: &Entry) -> Result<(), Status> {
        let untouched = Compare {
            key: entry.own.key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(entry.written)),
            ..Compare::default()
        };
        let delete = DeleteRangeRequest { key: entry.own.key.clone(), ..DeleteRangeRequest::default() };
        let success = vec![op(Request::RequestDeleteRange(delete))];
        self.txn(caller, TxnRequest { compare: vec![untouched], success, failure: Vec::new() })
            .await
            .map(drop)
    }

    /// Waits until a key is the oldest of its contest, keeping its lease alive; the header says when it was.
    async fn wait_turn(
        &self,
        caller: &Caller,
        own: &LeaderKey,
        given_up: &CancellationToken,
    ) -> Result<Option<ResponseHeader>, Status> {
        let turn = async {
            loop {
                let request = RangeRequest {
                    max_create_revision: own.rev,
                    limit: 2,
                    ..oldest(&own.name, SortOrder::Descend)
                };
                let answer = self.range(caller.clone(), request).await?;
                if answer.kvs.first().is_none_or(|newest| newest.key != own.key) {
                    return Err(Status::new(Code::Unknown, "mutex: session is expired"));
                }
                let Some(before) = answer.kvs.get(1) else { return Ok(answer.header) };
                let from = answer.header.map_or(0, |header| header.revision) + 1;
                let gone = given_up.run_until_cancelled(self.wait_gone(&before.key, from)).await;
                gone.ok_or_else(|| Status::cancelled("context canceled"))??;
            }
        };
        let kept = async {
            loop {
                let life = self.keep_alive(caller, LeaseKeepAliveRequest { id: own.lease }).await?;
                if life.ttl <= 0 {
                    return Err(status(errors::LEASE_NOT_FOUND));
                }
                tokio::time::sleep(Duration::from_secs(life.ttl.unsigned_abs()) / 3).await;
            }
        };
        tokio::select! {
            turn = turn => turn,
            lost = kept => lost,
        }
    }

    /// Waits until a key is deleted in revision `from` or later.
    async fn wait_gone(&self, key: &Bytes, from: i64) -> Result<(), Status> {
        let gone = |event: &Event| event.kind == EventKind::Delete;
        self.wait_event(KeyRange::key(key.clone()), from, gone).await.map(drop)
    }

    /// The first event of a range from a revision on that is wanted.
    async fn wait_event(
        &self,
        range: KeyRange,
        from: i64,
        wanted: impl Fn(&Event) -> bool,
    ) -> Result<Event, Status> {
        let start = Some(Revision(from.unsigned_abs()));
        let mut watch = self.store.watch(WatchRequest { range, start }).map_err(of_watch)?;
        loop {
            if let WatchItem::Events { events, .. } = watch.next().await.map_err(of_watch)?
                && let Some(event) = events.iter().find(|event| wanted(event))
            {
                return Ok(event.clone());
            }
        }
    }

    /// The key that leads.
    async fn leading(&self, caller: &Caller, name: &[u8]) -> Result<RangeResponse, Status> {
        self.range(caller.clone(), oldest(name, SortOrder::Ascend)).await
    }

    pub(crate) async fn proclaim(
        &self,
        caller: Caller,
        request: ProclaimRequest,
    ) -> Result<ProclaimResponse, Status> {
        let leader = request.leader.ok_or_else(no_leader_key)?;
        let (key, lease) = (leader.key.clone(), leader.lease);
        let put = PutRequest { key, value: request.value, lease, ..PutRequest::default() };
        let answer = self.as_leader(&caller, &leader, Request::RequestPut(put)).await?;
        if !answer.succeeded {
            return Err(Status::new(Code::Unknown, "election: not leader"));
        }
        Ok(ProclaimResponse { header: answer.header })
    }

    pub(crate) async fn resign(
        &self,
        caller: Caller,
        request: ResignRequest,
    ) -> Result<ResignResponse, Status> {
        let leader = request.leader.ok_or_else(no_leader_key)?;
        let delete = DeleteRangeRequest { key: leader.key.clone(), ..DeleteRangeRequest::default() };
        let answer = self.as_leader(&caller, &leader, Request::RequestDeleteRange(delete)).await?;
        Ok(ResignResponse { header: answer.header })
    }

    /// Does something only while the leader's key is the one it was.
    async fn as_leader(
        &self,
        caller: &Caller,
        leader: &LeaderKey,
        request: Request,
    ) -> Result<TxnResponse, Status> {
        let compare = vec![created_at(&leader.key, leader.rev)];
        self.txn(caller.clone(), TxnRequest { compare, success: vec![op(request)], failure: Vec::new() })
            .await
    }

    pub(crate) async fn leader(
        &self,
        caller: Caller,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Status> {
        let mut answer = self.leading(&caller, &request.name).await?;
        let kv = answer.kvs.pop().ok_or_else(|| Status::new(Code::Unknown, "election: no leader"))?;
        Ok(LeaderResponse { header: answer.header, kv: Some(kv) })
    }

    /// The next proclamation after `seen`, and where to go on.
    async fn observe_next(
        &self,
        caller: &Caller,
        name: &[u8],
        seen: &Seen,
    ) -> Result<(LeaderResponse, Seen), Status> {
        let mut seen = seen.clone();
        loop {
            if let Some(key) = &seen.leader {
                let range = KeyRange::key(key.clone());
                let event = self.wait_event(range, seen.from, |_| true).await?;
                seen.from = number(event.kv.mod_revision.0) + 1;
                if event.kind == EventKind::Put {
                    let kv = crate::range::key_value(&event.kv, true);
                    let header = Some(self.header_at(event.kv.mod_revision));
                    return Ok((LeaderResponse { header, kv: Some(kv) }, seen));
                }
                seen.leader = None;
            }
            let mut answer = self.leading(caller, name).await?;
            let revision = answer.header.map_or(0, |header| header.revision);
            match answer.kvs.pop() {
                Some(kv) => {
                    let seen = Seen { leader: Some(kv.key.clone()), from: revision + 1 };
                    return Ok((LeaderResponse { header: answer.header, kv: Some(kv) }, seen));
                }
                None => {
                    let put = |event: &Event| event.kind == EventKind::Put;
                    self.wait_event(KeyRange::prefix(prefix(name)), revision + 1, put).await?;
                }
            }
        }
    }

    pub(crate) async fn lock(
        self: Arc<Self>,
        caller: Caller,
        request: LockRequest,
    ) -> Result<LockResponse, Status> {
        let LockRequest { name, lease } = request;
        let won = self.campaign(caller, CampaignRequest { name, lease, value: Bytes::new() }).await?;
        Ok(LockResponse { header: won.header, key: won.leader.unwrap_or_default().key })
    }

    pub(crate) async fn unlock(
        &self,
        caller: Caller,
        request: UnlockRequest,
    ) -> Result<UnlockResponse, Status> {
        let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
        let answer = self.delete_range(caller, delete).await?;
        Ok(UnlockResponse { header: answer.header })
    }
}

/// How far an observer has come.
#[derive(Clone, Debug, Default)]
struct Seen {
    leader: Option<Bytes>,
    /// The first revision not seen.
    from: i64,
}

/// Every proclamation, from the present one on.
pub(crate) fn observe(
    facade: Arc<Facade>,
    caller: Caller,
    request: LeaderRequest,
) -> BoxStream<'static, Result<LeaderResponse, Status>> {
    stream::unfold(Some((facade, caller, Seen::default())), move |state| {
        let name = request.name.clone();
        async move {
            let (facade, caller, seen) = state?;
            match facade.observe_next(&caller, &name, &seen).await {
                Ok((answer, seen)) => Some((Ok(answer), Some((facade, caller, seen)))),
                Err(status) => Some((Err(status), None)),
            }
        }
    })
    .boxed()
}

fn prefix(name: &[u8]) -> Bytes {
    Bytes::from([name, b"/"].concat())
}

/// The one key of a contest that came first or, descending, last.
fn oldest(name: &[u8], order: SortOrder) -> RangeRequest {
    let range = KeyRange::prefix(prefix(name));
    RangeRequest {
        key: range.start,
        range_end: range.end.unwrap_or_else(|| Bytes::from_static(b"\0")),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

fn no_leader_key() -> Status {
    Status::new(Code::Unknown, "\"leader\" field must be provided")
}

fn of_watch(error: store_api::WatchError) -> Status {
    match error {
        store_api::WatchError::Compacted { .. } => status(errors::COMPACTED),
        other => Status::unavailable(format!("etcdserver: {other}")),
    }
}
