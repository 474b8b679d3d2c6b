//! Detects a member that has lost its data, and either rejects it or replaces it under a new ID.
//!
//! A peer's view of the membership can be stale, so all reachable peers are queried, and one that has seen the
//! member start overrides the rest.

use std::time::Duration;

use store_api::{Member, MemberId};
use store_raft::ClusterInfo;
use store_raft::transport::grpc::{self, PeerAuth};

use super::identity::{Identity, random_id};
use crate::error::Error;
use crate::peer_security::PeerSecurity;

/// The delay between rounds of queries while no peer has returned the membership.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The state of a member with no data, according to one peer.
#[derive(Debug, PartialEq, Eq)]
enum Registration {
    /// It is a member that has never started.
    Unstarted(MemberId),
    /// It has started before, so it has lost its data.
    Wiped(MemberId),
    /// It is not a member.
    Absent,
    /// A member with the same name exists at this other address.
    NameTaken(String),
}

fn registration(local: &Member, info: &ClusterInfo) -> Registration {
    match info.members.iter().find(|member| member.shares_address(local)) {
        Some(member) if !info.started.contains(&member.id) => Registration::Unstarted(member.id),
        Some(member) => Registration::Wiped(member.id),
        None => match info.members.iter().find(|member| member.name == local.name) {
            Some(member) => Registration::NameTaken(member.peer_address.clone()),
            None => Registration::Absent,
        },
    }
}

/// Fails if any reachable peer has seen a member with this ID start.
pub(super) async fn reject(identity: &Identity, auth: &PeerAuth) -> Result<(), Error> {
    for peer in identity.peers() {
        // In a new cluster, the other members may not be listening yet.
        if let Ok(info) = grpc::fetch_cluster_info(auth.clone(), &peer.peer_address).await {
            reject_if_started(identity, &info)?;
        }
    }
    Ok(())
}

/// Fails if `info` shows that a member with this ID has started before.
pub(super) fn reject_if_started(identity: &Identity, info: &ClusterInfo) -> Result<(), Error> {
    let Member { id, name, .. } = &identity.member;
    if info.started.contains(id) {
        return Err(Error::WipedMember { name: name.clone(), id: *id });
    }
    Ok(())
}

/// Returns an ID that a member with no data can safely use, changing the membership if necessary. Waits until a
/// peer responds.
pub(super) async fn rejoin(identity: &Identity, security: &PeerSecurity) -> Result<MemberId, Error> {
    let local = &identity.member;
    // Compare addresses: members that were added after provisioning have no configured ID.
    let peers: Vec<&Member> =
        identity.members.iter().filter(|peer| peer.peer_address != local.peer_address).collect();
    if peers.is_empty() {
        return Err(Error::NoOtherMember);
    }
    tracing::info!(member = local.name, "data directory is empty; fetching the member list from peers");
    let auth = security.anonymous_auth()?;
    loop {
        let (mut foreign, mut responses) = (None, Vec::new());
        for peer in &peers {
            match grpc::fetch_cluster_info(auth.clone(), &peer.peer_address).await {
                Ok(info) if info.cluster_id != identity.cluster_id => foreign = Some(peer),
                Ok(info) if info.members.is_empty() => {}
                Ok(info) => responses.push(info),
                Err(error) => tracing::debug!(peer = peer.name, %error, "failed to fetch the member list"),
            }
        }
        let shows_wiped = |info: &&ClusterInfo| matches!(registration(local, info), Registration::Wiped(_));
        if let Some(info) = responses.iter().find(shows_wiped).or(responses.first()) {
            return register(local, auth, info).await;
        }
        if let Some(peer) = foreign {
            return Err(Error::ClusterIdMismatch { peer: peer.name.clone() });
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Adds the member as a learner under a new ID, unless the cluster is already waiting for its first start.
async fn register(local: &Member, auth: PeerAuth, info: &ClusterInfo) -> Result<MemberId, Error> {
    let old = match registration(local, info) {
        Registration::Unstarted(id) => return Ok(id),
        Registration::Wiped(id) => Some(id),
        Registration::Absent => None,
        Registration::NameTaken(address) => {
            return Err(Error::NameTaken { name: local.name.clone(), address });
        }
    };
    let id = MemberId(random_id());
    let learner = Member { id, client_url: String::new(), ..local.clone() };
    grpc::add_learner(auth, info, old, &learner).await.map_err(Error::MembershipChange)?;
    match old {
        Some(old) => {
            tracing::warn!(member = local.name, %old, new = %id, "member lost its data; rejoining under a new ID");
        }
        None => tracing::info!(member = local.name, %id, "joining the cluster as a learner"),
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_with_a_named_incarnation_counts_as_wiped() {
        let member = |id: u64| Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_address: format!("10.0.0.{id}:2380"),
            client_url: String::new(),
        };
        let members = vec![member(1), member(2), member(3)];
        let info = ClusterInfo { cluster_id: "c".to_owned(), members, started: [1, 3].map(MemberId).into() };
        let check = |id, expected| assert_eq!(registration(&member(id), &info), expected, "{id}");
        check(2, Registration::Unstarted(MemberId(2)));
        check(3, Registration::Wiped(MemberId(3)));
        check(4, Registration::Absent);
        let moved = Member { peer_address: "10.0.0.9:2380".to_owned(), ..member(3) };
        assert_eq!(registration(&moved, &info), Registration::NameTaken("10.0.0.3:2380".to_owned()));
    }
}
