#![doc = include_str!("../README.md")]

pub mod backup;
mod bootstrap;
mod builder;
mod client;
mod error;
pub mod etcd;
mod member;
mod peer_security;
pub mod recovery;
pub mod remote;
mod replica;
mod txn;

pub use store_api::metrics::register_process as register_process_metrics;
pub use store_api::status::MemberKind;
pub use store_api::{
    ChangeError, Consistency, Event, EventKind, Key, KeyRange, KeyValue, LeaderLease, LeaseTtl, LogIndex,
    Member, MemberId, MemberRole, OpResult, Range, RangeResult, ReadError, Revision, StoreHandle,
    StoreLeaseId, StoreStatus, Term, TxnResult, Value, Watch, WatchError, WatchItem, WriteError, WrittenAt,
};
pub use store_raft::transport::grpc::{ANONYMOUS, AdminError, ListenError, PeerTls, TlsError, peer_name};
pub use store_raft::{Retention, StartError, TimeoutOverride};

pub use crate::bootstrap::cluster::{Bootstrap, Cluster};
pub use crate::bootstrap::provisioned::{ProvisionedCluster, allow_bootstrap};
pub use crate::builder::Builder;
pub use crate::client::Client;
pub use crate::error::{BoxError, Error, Exit};
pub use crate::member::Store;
pub use crate::txn::{Compare, Op, Txn};
