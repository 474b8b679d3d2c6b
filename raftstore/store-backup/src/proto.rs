//! The protobuf messages in etcd's backend (`mvccpb/kv.proto`, `leasepb/lease.proto`, `authpb/auth.proto`), and the
//! store's auth setting. etcd's signed integers are declared unsigned, which has the same encoding.

use bytes::Bytes;
use prost::Message;
use store_api::{KeyValue, Revision, StoreLeaseId};

/// `mvccpb.KeyValue`. A tombstone has only the key.
#[derive(Message)]
pub(crate) struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(uint64, tag = "2")]
    create_revision: u64,
    #[prost(uint64, tag = "3")]
    mod_revision: u64,
    #[prost(uint64, tag = "4")]
    version: u64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
    #[prost(uint64, tag = "6")]
    lease: u64,
}

impl Record {
    pub(crate) fn of(kv: &KeyValue) -> Record {
        Record {
            key: kv.key.clone(),
            create_revision: kv.create_revision.0,
            mod_revision: kv.mod_revision.0,
            version: kv.version,
            value: kv.value.clone(),
            lease: kv.lease.0,
        }
    }

    pub(crate) fn tombstone(key: &Bytes) -> Record {
        Record { key: key.clone(), ..Record::default() }
    }

    pub(crate) fn into_key_value(self) -> KeyValue {
        KeyValue {
            key: self.key,
            create_revision: Revision(self.create_revision),
            mod_revision: Revision(self.mod_revision),
            version: self.version,
            value: self.value,
            lease: StoreLeaseId(self.lease),
        }
    }
}

/// `leasepb.Lease`.
#[derive(Message)]
pub(crate) struct Lease {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) ttl_seconds: u64,
}

/// The contents of [`store_api::AUTH_SETTING`] without the token signing key, which etcd's format has no
/// field for. Users and roles are encoded `authpb.User` and `authpb.Role` messages.
#[derive(PartialEq, Message)]
pub(crate) struct Auth {
    #[prost(bool, tag = "1")]
    pub(crate) enabled: bool,
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub(crate) users: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub(crate) roles: Vec<Vec<u8>>,
}

/// The field that `authpb.User` and `authpb.Role` have in common.
#[derive(Message)]
struct Named {
    #[prost(bytes = "vec", optional, tag = "1")]
    name: Option<Vec<u8>>,
}

/// Extracts the name of an encoded user or role. Returns `None` if the message is malformed.
pub(crate) fn name_of(message: &[u8]) -> Option<Vec<u8>> {
    Named::decode(message).ok()?.name
}
