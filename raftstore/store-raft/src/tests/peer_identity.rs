//! A caller can act only as the member that the transport authenticated, and only while that is a member.

use bytes::Bytes;
use store_api::{MemberId, Term};
use store_election::Addressee;
use store_env::{PeerCallError, PeerMethod, PeerNet};

use super::cluster::{WAIT, retry_change};
use super::{Cluster, member};
use crate::encoding::raft_values::VoteWire;
use crate::encoding::rpc::{
    self, Append, Forward, ForwardReply, MembershipCall, MembershipReply, Transfer, VoteCall,
};
use crate::transport::grpc::ANONYMOUS;

fn empty_append(vote: VoteWire) -> Bytes {
    let to = Addressee::Founder;
    rpc::encode(&Append {
        to,
        vote,
        previous: None,
        entries: Vec::new(),
        committed: None,
        is_pipelined: false,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_cannot_act_as_another_member() {
    let cluster = Cluster::start(2).await;
    let vote = VoteWire { term: Term(99), member: MemberId(3), committed: true };
    let campaign = rpc::encode(&VoteCall { to: Addressee::Founder, vote, last: None, transfer: true });
    let (impostor, anonymous) = ((2, "cannot act as member 3"), (ANONYMOUS.0, "without a member ID"));
    for ((from, expected), method, body) in [
        (impostor, PeerMethod::Append, empty_append(vote)),
        (impostor, PeerMethod::Vote, campaign.clone()),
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_can_change_nothing() {
    let mut cluster = Cluster::start(3).await;
    let removed = cluster.follower().await;
    cluster.kill(removed).await;
    let remaining = cluster.ids();
    retry_change(async || cluster.replica(remaining[0]).operations().remove(MemberId(removed), WAIT).await)
        .await;
    cluster.converge().await;
    let net = cluster.net(removed);
    for id in remaining {
        let call = async |method, body| net.call(&member(id), method, body, WAIT).await;
        let write = Forward::Propose { proposal: Bytes::from_static(b"any"), timeout_ms: 5000 };
        let reply = call(PeerMethod::Forward, rpc::encode(&write)).await;
        assert_eq!(reply, Ok(rpc::encode(&ForwardReply::NotProposed)));
        for change in [MembershipCall::AddLearner(member(removed)), MembershipCall::Remove(MemberId(id))] {
            let reply = call(PeerMethod::Membership, rpc::encode(&change)).await;
            assert_eq!(reply, Ok(rpc::encode(&MembershipReply::NotLeader)));
        }
        // Raft RPCs are rejected only while the leader lease lasts. This one is harmless if it has just lapsed.
        let vote = VoteWire { term: Term(0), member: MemberId(removed), committed: true };
        let rejected = async {
            while !format!("{:?}", call(PeerMethod::Append, empty_append(vote)).await)
                .contains("been removed")
            {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(WAIT, rejected).await.expect("the append is rejected");
        assert_eq!(cluster.replica(id).components.state.members().len(), 2);
    }
}
