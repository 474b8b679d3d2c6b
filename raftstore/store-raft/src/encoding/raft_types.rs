//! openraft's type configuration and aliases.

use std::fmt::{self, Display, Formatter};
use std::marker::PhantomData;

use bytes::Bytes;
use openraft::impls::{BoxedErrorSource, ChangeMembers, InlineBatch, OneshotResponder};
use openraft::vote::leader_id_std;
use openraft::{EntryPayload, LogId, OptionalSend, RaftTypeConfig};
use store_api::Member;
use store_election::{Addressee, Incarnation};
use store_env::Runtime;

/// The openraft type configuration for runtime `R`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig<R>(PhantomData<R>);

/// The type configuration for environment `E`.
pub(crate) type Config<E> = TypeConfig<<E as store_env::Env>::Runtime>;

pub(crate) type LeaderId = leader_id_std::LeaderId<u64, u64>;
pub(crate) type CommittedLeaderId = leader_id_std::CommittedLeaderId<u64>;
pub(crate) type RaftVote = openraft::impls::Vote<LeaderId>;
pub(crate) type RaftLogId = LogId<CommittedLeaderId>;
pub(crate) type Payload = EntryPayload<Proposal, Membership>;
pub(crate) type Entry = openraft::impls::Entry<CommittedLeaderId, Payload>;
pub(crate) type Membership = openraft::Membership<u64, Peer>;
pub(crate) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;
pub(crate) type Snapshot<D> = openraft::Snapshot<CommittedLeaderId, Membership, D>;

impl<R: Runtime> RaftTypeConfig for TypeConfig<R> {
    type D = Proposal;
    type R = ();
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = RaftVote;
    type Membership = Membership;
    type MembershipEdit = ChangeMembers<u64, Peer>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = R;
    type Responder<T>
        = OneshotResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// The payload of a normal entry: one or more encoded envelopes. The proposer encodes an envelope once, and
/// the log and peer RPCs carry the bytes unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proposal {
    pub(crate) bytes: Bytes,
}

impl Display for Proposal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

/// A member as stored in openraft's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) member: Member,
    /// The only incarnation whose votes and acknowledgments count, once a leader has named it.
    pub(crate) incarnation: Option<Incarnation>,
}

impl Peer {
    /// Returns the addressee of a vote request or a poll.
    pub(crate) fn addressee(&self) -> Addressee {
        self.incarnation.map_or(Addressee::Founder, Addressee::Named)
    }
}

impl Default for Peer {
    /// Returns a member without an address, as needed by openraft's conformance suite.
    fn default() -> Peer {
        let member = Member {
            id: store_api::MemberId(0),
            name: String::new(),
            peer_address: String::new(),
            client_url: String::new(),
        };
        Peer { member, incarnation: None }
    }
}
