//! A caller can act only as the member that the transport authenticated.

use bytes::Bytes;
use store_api::{MemberId, Term};
use store_env::{PeerCallError, PeerMethod, PeerNet};

use super::cluster::WAIT;
use super::{Cluster, member};
use crate::encoding::raft_values::VoteWire;
use crate::encoding::rpc::{self, Append, TimedAppend, Transfer, VoteCall};
use crate::transport::grpc::ANONYMOUS;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_cannot_act_as_another_member() {
    let cluster = Cluster::start(1).await;
    let vote = VoteWire { term: Term(99), member: MemberId(3), committed: true };
    let append = Append { vote, previous: None, entries: Vec::new(), committed: None, lease_left_ms: 0 };
    let campaign = rpc::encode(&VoteCall { vote, last: None, transfer: true });
    let (impostor, anonymous) = ((2, "cannot act as member 3"), (ANONYMOUS.0, "without a member ID"));
    for ((from, expected), method, body) in [
        (impostor, PeerMethod::Append, rpc::encode(&append)),
        (impostor, PeerMethod::TimedAppend, rpc::encode(&TimedAppend { election_millis: 500, append })),
        (impostor, PeerMethod::Vote, campaign.clone()),
        (impostor, PeerMethod::PreVote, campaign.clone()),
        (
            impostor,
            PeerMethod::TransferLeader,
            rpc::encode(&Transfer { from: vote, to: MemberId(1), last: None }),
        ),
        (anonymous, PeerMethod::Vote, campaign),
        (anonymous, PeerMethod::Forward, Bytes::new()),
        (anonymous, PeerMethod::Snapshot, Bytes::new()),
    ] {
        let reply = cluster.net(from).call(&member(1), method, body, WAIT).await;
        assert!(
            matches!(&reply, Err(PeerCallError::Refused(reason)) if reason.contains(expected)),
            "{method:?}: {reply:?}"
        );
    }
    assert!(cluster.handle(1).status().term < vote.term);
    let read = cluster.net(ANONYMOUS.0).call(&member(1), PeerMethod::ReadIndex, Bytes::new(), WAIT).await;
    assert!(read.is_ok(), "a repair needs this call: {read:?}");
}
