//! The subset of etcd's `rpc.proto` that the benchmark uses.
//!
//! The messages are generated here rather than imported, so that the benchmark shares no code with the store.
//! To keep the client cheap, byte fields borrow from the receive buffer, and frequent responses are decoded in part.

pub(crate) use self::generated::etcdserverpb::compare::{CompareTarget, TargetUnion};
pub(crate) use self::generated::etcdserverpb::request_op::Request;
use self::generated::etcdserverpb::watch_request::RequestUnion;
pub(crate) use self::generated::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, CompactionRequest, Compare, DeleteRangeRequest,
    DeleteRangeResponse, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, MoveLeaderRequest,
    PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, StatusRequest, StatusResponse,
    TxnRequest, WatchCreateRequest, WatchRequest,
};
pub(crate) use self::generated::mvccpb::KeyValue;

#[allow(clippy::all, dead_code, unreachable_pub, reason = "generated")]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/etcd.rs"));
}

/// The gRPC method paths.
pub(crate) mod path {
    pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
    pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
    pub(crate) const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
    pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
    pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
    pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
    pub(crate) const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
    pub(crate) const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
    pub(crate) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
    pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";
    pub(crate) const MOVE_LEADER: &str = "/etcdserverpb.Maintenance/MoveLeader";
}

/// A response of which only the header is decoded, as for Put, Compact and LeaseGrant.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HeaderOnly {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<ResponseHeader>,
}

/// A range response without its key-value pairs, whose decoding would cost the client more than the server.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RangeCount {
    #[prost(int64, tag = "4")]
    pub(crate) count: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<ResponseHeader>,
    #[prost(bool, tag = "2")]
    pub(crate) succeeded: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WatchResponse {
    #[prost(bool, tag = "3")]
    pub(crate) created: bool,
    #[prost(bool, tag = "4")]
    pub(crate) canceled: bool,
    #[prost(message, repeated, tag = "11")]
    pub(crate) events: Vec<Event>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Event {
    #[prost(message, optional, tag = "2")]
    pub(crate) kv: Option<KeyValue>,
}

impl From<WatchCreateRequest> for WatchRequest {
    fn from(create: WatchCreateRequest) -> WatchRequest {
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    }
}
