//! As which member of the store a master takes part.
//!
//! A member that has lost its data has forgotten what it acknowledged and whom it voted for: under its old id
//! it could help to elect a leader that lacks what clients were told is kept. So a master without data begins
//! a cluster only where it was told to. Anywhere else it asks the others, which take it in under an id that
//! was never used; if it has taken part before, they remove what it was.
//!
//! What the others know may be old. So all that answer are asked, and one that has seen the master take part is
//! believed. What is left is a master that lost its data within moments of its very first start, while the only
//! other one that answers was away since before that.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use store_api::status::MemberKind;
use store_api::{Member, MemberId, Operations, StoreHandle};
use store_env::real::RealDisk;
use store_raft::ClusterInfo;
use store_raft::transport::grpc::{self, ANONYMOUS, PeerAuth, PeerTls};
use time::OffsetDateTime;

use crate::authorities::admit_member;
use crate::master::MasterConfig;
use crate::{files, store};

/// In a master's folder from before its cluster is made until its data folder is a member's.
const BEGINS: &str = "begins";
/// How long the others are left alone after none could tell who the members are.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// How often a learner asks to vote, and how long the answer may take.
const PROMOTE_RETRY: Duration = Duration::from_millis(200);
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets the master whose folder this is begin a cluster together with the others.
pub(crate) fn allow_to_begin(dir: &Path) -> Result<()> {
    files::write(&dir.join(BEGINS), b"")
}

/// From now on the master goes on with its data, or comes back as another member.
pub(crate) fn has_begun(dir: &Path) -> Result<()> {
    match fs::remove_file(dir.join(BEGINS)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("{} cannot be removed", dir.join(BEGINS).display())),
    }
}

/// The id under which the master takes part. Waits until another one answers, where only they know.
pub(crate) async fn find_id(config: &MasterConfig, disk: &RealDisk) -> Result<MemberId> {
    let me = &config.member;
    if let Some((cluster, id)) = store_raft::owner(disk).await? {
        // Of a folder that is another cluster's, or another master's, the replica says so.
        let is_strange = cluster != config.cluster_id || config.members.iter().any(|member| member.id == id);
        return Ok(if is_strange { me.id } else { id });
    }
    if config.dir.join(BEGINS).exists() {
        return Ok(me.id);
    }
    let elsewhere = |member: &&Member| member.peer_address != me.peer_address;
    let others: Vec<&Member> = config.members.iter().filter(elsewhere).collect();
    ensure!(
        !others.is_empty(),
        "{} has lost its data, and there is no other master that has it: restore a backup (`xebec snapshot \
         restore`), or begin a new cluster in another folder",
        me.name
    );
    tracing::info!(member = me.name, "there is no data: the other masters are asked who this one is");
    let proof = nobody(&config.pki)?;
    loop {
        let (mut stranger, mut told) = (None, Vec::new());
        for other in &others {
            match grpc::fetch_cluster_info(proof.clone(), &other.peer_address).await {
                Ok(introduction) if introduction.cluster_id != config.cluster_id => stranger = Some(other),
                Ok(introduction) if introduction.members.is_empty() => {}
                Ok(introduction) => told.push(introduction),
                Err(why) => tracing::debug!(why, "a master did not tell who the members are"),
            }
        }
        let remembers = |told: &&ClusterInfo| matches!(known(me, told), Known::Forgetful(_));
        if let Some(introduction) = told.iter().find(remembers).or(told.first()) {
            return join(config, proof, introduction).await;
        }
        if let Some(other) = stranger {
            bail!(
                "{} has no data, and {} is of another cluster than {}: if the cluster was recovered, copy \
                 that folder again from the master that it went on with",
                me.name,
                other.name,
                config.pki.display()
            );
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
}

/// What one without an id proves itself to masters with: it holds the key of their authority, in `pki`.
pub(crate) fn nobody(pki: &Path) -> Result<PeerAuth> {
    // Nobody is called: the address is nowhere looked at.
    let pair = admit_member(pki, ANONYMOUS, Ipv4Addr::LOCALHOST.into(), OffsetDateTime::now_utc())?;
    let ca = files::read_to_string(&pki.join("peer-ca.crt"))?;
    Ok(PeerAuth::Ca(PeerTls::from_pem(ca.as_bytes(), pair.cert.as_bytes(), pair.key.as_bytes())?))
}

/// Where the others reach this master.
pub(crate) fn peer_address(config: &MasterConfig) -> Result<SocketAddr> {
    let address = &config.member.peer_address;
    address.parse().with_context(|| format!("the peer address {address:?} is not HOST:PORT"))
}

/// What the others know of a master without data.
#[derive(Debug, PartialEq, Eq)]
enum Known {
    /// It is a member that has not taken part yet.
    Awaited(MemberId),
    /// It has taken part, and forgotten that.
    Forgetful(MemberId),
    /// It is no member, or none any more.
    Stranger,
    /// There is one of its name, at this address.
    Namesake(String),
}

fn known(me: &Member, introduction: &ClusterInfo) -> Known {
    match introduction.members.iter().find(|member| member.shares_address(me)) {
        Some(member) if member.client_url.is_empty() => Known::Awaited(member.id),
        Some(member) => Known::Forgetful(member.id),
        None => match introduction.members.iter().find(|member| member.name == me.name) {
            Some(member) => Known::Namesake(member.peer_address.clone()),
            None => Known::Stranger,
        },
    }
}

async fn join(config: &MasterConfig, proof: PeerAuth, introduction: &ClusterInfo) -> Result<MemberId> {
    let me = &config.member;
    let old = match known(me, introduction) {
        Known::Awaited(id) => return Ok(id),
        Known::Forgetful(id) => Some(id),
        Known::Stranger => None,
        Known::Namesake(address) => bail!(
            "{0} cannot join: there is a {0} at {address}. If that one is gone for good, remove it (`xebec \
             member remove {0}`)",
            me.name
        ),
    };
    let id = MemberId(rand::random_range(1..u64::MAX));
    let new = Member { id, client_url: String::new(), ..me.clone() };
    let taken = grpc::add_learner(proof, introduction, old, &new).await;
    taken.map_err(|why| anyhow!("{} has no data and cannot join: {why}", me.name))?;
    match old {
        Some(old) => tracing::warn!(
            member = me.name, %old, new = %id,
            "the master lost its data: it comes back as another member"
        ),
        None => tracing::info!(member = me.name, %id, "the master joins the others"),
    }
    Ok(id)
}

/// Has the member vote, if it does not yet, and tells the others where its clients reach it.
pub(crate) async fn settle(store: StoreHandle, operations: Arc<dyn Operations>, me: Member) {
    loop {
        let members = store.status().members;
        match members.iter().find(|(member, _)| member.id == me.id) {
            Some((_, MemberKind::Voter)) => break,
            Some((_, MemberKind::Learner)) => {
                if let Err(error) = operations.promote(me.id, PROMOTE_TIMEOUT).await {
                    tracing::debug!(%error, "this member does not vote yet");
                }
            }
            // It has not heard of itself.
            None => {}
        }
        tokio::time::sleep(PROMOTE_RETRY).await;
    }
    store::publish(operations, me).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_has_published_where_clients_reach_it_has_taken_part() {
        let member = |id: u64, client_url: &str| Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_address: format!("10.0.0.{id}:2380"),
            client_url: client_url.to_owned(),
        };
        let members =
            vec![member(1, "https://10.0.0.1:6443"), member(2, ""), member(3, "https://10.0.0.3:6443")];
        let introduction = ClusterInfo { cluster_id: "c".to_owned(), members };
        let check =
            |id, expected| assert_eq!(known(&member(id, "configured"), &introduction), expected, "{id}");
        check(2, Known::Awaited(MemberId(2)));
        check(3, Known::Forgetful(MemberId(3)));
        check(4, Known::Stranger);
        let moved = Member { peer_address: "10.0.0.9:2380".to_owned(), ..member(3, "configured") };
        assert_eq!(known(&moved, &introduction), Known::Namesake("10.0.0.3:2380".to_owned()));
    }
}
