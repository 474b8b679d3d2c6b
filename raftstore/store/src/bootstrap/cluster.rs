//! Static bootstrap, as with etcd's `--initial-cluster`: members derive their IDs from a shared list of
//! addresses.

use store_api::{Member, MemberId};
use store_raft::ClusterInfo;

use super::identity::{Identity, StartPlan, derive_id};
use super::wiped_member;
use crate::error::Error;
use crate::peer_security::PeerSecurity;
use crate::remote::first_cluster_info;

/// The action that a member takes when its data directory is empty. A member with data always restarts from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Bootstrap {
    /// Joins a running cluster to which this member was added with
    /// [`Client::add_learner`](crate::Client::add_learner). Fails with [`Error::WipedMember`] if the member has
    /// run before. The equivalent of etcd's `--initial-cluster-state existing`.
    #[default]
    Join,
    /// Waits for a peer to respond, then adds this member under a new ID and promotes it once it has caught up.
    /// If the member has run before, its old ID is removed first, which needs a quorum of the other members.
    /// With such a quorum, a damaged data directory is renamed to `NAME.damaged-N` and the member rejoins too.
    ///
    /// Only an initial member can rejoin, because the cluster ID is derived from the initial member list. A member
    /// that was added later, or one of a restored cluster, fails with [`Error::ClusterIdMismatch`]; use
    /// [`Bootstrap::Join`] for those.
    Rejoin,
    /// Creates the cluster together with the other initial members. Fails with [`Error::WipedMember`] if a
    /// reachable peer has seen this member run. No leader is elected until all initial members are running. The
    /// equivalent of etcd's `--initial-cluster-state new`.
    NewCluster,
}

/// The initial members of a cluster, and which of them this member is.
///
/// Member and cluster IDs are derived from the addresses and the token, so all initial members must be given the
/// same list. Once a member has data, the replicated membership takes precedence over the list.
///
/// ```
/// use store::{Bootstrap, Cluster};
///
/// let members = [("a", "10.0.0.1:2380"), ("b", "10.0.0.2:2380"), ("c", "10.0.0.3:2380")];
/// let cluster = Cluster::new("b", members).token("billing").bootstrap(Bootstrap::NewCluster);
/// assert_eq!(cluster.peer_address(), Some("10.0.0.2:2380"));
/// ```
#[derive(Clone, Debug)]
pub struct Cluster {
    name: String,
    /// Names and comma-separated peer addresses.
    members: Vec<(String, String)>,
    token: String,
    client_url: String,
    bootstrap: Bootstrap,
}

impl Cluster {
    /// Describes the member `name` of a cluster whose `members` are pairs of a name and a `host:port` peer
    /// address. Repeat a name to give that member several addresses.
    pub fn new(
        name: impl Into<String>,
        members: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Cluster {
        let mut merged: Vec<(String, String)> = Vec::new();
        for (name, address) in members {
            let (name, address) = (name.into(), address.into());
            match merged.iter_mut().find(|(known, _)| *known == name) {
                Some((_, addresses)) => *addresses = format!("{addresses},{address}"),
                None => merged.push((name, address)),
            }
        }
        Cluster {
            name: name.into(),
            members: merged,
            token: "etcd-cluster".to_owned(),
            client_url: String::new(),
            bootstrap: Bootstrap::default(),
        }
    }

    /// Sets the token that distinguishes clusters with the same addresses. Defaults to `etcd-cluster`, as in
    /// etcd.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Cluster {
        self.token = token.into();
        self
    }

    /// Sets the URL that this member advertises to clients in the member list. Defaults to `embedded://NAME`.
    #[must_use]
    pub fn client_url(mut self, url: impl Into<String>) -> Cluster {
        self.client_url = url.into();
        self
    }

    /// Sets the action to take if the data directory is empty. Defaults to [`Bootstrap::Join`].
    #[must_use]
    pub fn bootstrap(mut self, bootstrap: Bootstrap) -> Cluster {
        self.bootstrap = bootstrap;
        self
    }

    /// Returns this member's comma-separated peer addresses, or `None` if it is not in the list.
    pub fn peer_address(&self) -> Option<&str> {
        self.members.iter().find(|(name, _)| *name == self.name).map(|(_, address)| address.as_str())
    }

    pub(crate) fn may_replace_member(&self) -> bool {
        self.bootstrap == Bootstrap::Rejoin
    }

    /// Returns the identity that this member has in a newly created cluster.
    pub(crate) fn initial_identity(&self) -> Result<Identity, Error> {
        let token = self.token.as_bytes();
        let member = |(name, addresses): &(String, String)| {
            let first_address = addresses.split(',').next().unwrap_or_default();
            Member {
                id: MemberId(derive_id(&[b"member", first_address.as_bytes(), token])),
                name: name.clone(),
                peer_address: addresses.clone(),
                client_url: String::new(),
            }
        };
        let mut members: Vec<Member> = self.members.iter().map(member).collect();
        let Some(local) = members.iter_mut().find(|member| member.name == self.name) else {
            return Err(Error::Config(format!("{:?} is not one of the initial members", self.name)));
        };
        local.client_url = match self.client_url.as_str() {
            "" => format!("embedded://{}", self.name),
            url => url.to_owned(),
        };
        let member = local.clone();
        let mut ids: Vec<u64> = members.iter().map(|member| member.id.0).collect();
        ids.sort_unstable();
        let ids: Vec<u8> = ids.into_iter().flat_map(u64::to_le_bytes).collect();
        Ok(Identity { cluster_id: format_cluster_id(derive_id(&[b"cluster", &ids, token])), member, members })
    }

    /// Returns the identity of this member in a cluster restored from a given state. Members restored from the
    /// same state agree on the cluster ID, and it differs from that of any member that was not restored.
    pub(crate) fn restored_identity(&self, revision: u64, state_hash: u64) -> Result<Identity, Error> {
        let identity = self.initial_identity()?;
        check_distinct_addresses(&identity.members)?;
        let parts = [parse_cluster_id(&identity.cluster_id)?, revision, state_hash].map(u64::to_le_bytes);
        let cluster_id = format_cluster_id(derive_id(&[b"restored", parts.as_flattened()]));
        Ok(Identity { cluster_id, ..identity })
    }

    /// Decides how the member starts. `stored` is the cluster and member ID in the data directory, if any.
    pub(crate) async fn plan(
        &self,
        stored: Option<(String, MemberId)>,
        security: &PeerSecurity,
    ) -> Result<StartPlan, Error> {
        let initial = self.initial_identity()?;
        if stored.is_none() {
            check_distinct_addresses(&initial.members)?;
        }
        let initial_ids = (initial.cluster_id.clone(), initial.member.id);
        let identity = match (stored, self.bootstrap) {
            (Some((cluster_id, id)), _) => with_ids(initial, cluster_id, id),
            (None, Bootstrap::NewCluster) => {
                wiped_member::reject(&initial, &security.anonymous_auth()?).await?;
                initial
            }
            (None, Bootstrap::Join) => {
                let peers: Vec<String> = initial.peers().map(|peer| peer.peer_address.clone()).collect();
                let info = first_cluster_info(&security.anonymous_auth()?, &peers).await?;
                let identity = as_added(initial, &info)?;
                wiped_member::reject_if_started(&identity, &info)?;
                identity
            }
            (None, Bootstrap::Rejoin) => {
                let id = wiped_member::rejoin(&initial, security).await?;
                let cluster_id = initial.cluster_id.clone();
                with_ids(initial, cluster_id, id)
            }
        };
        // The bootstrap needs every initial member, however it was started, and no other.
        let initialize = (identity.cluster_id.clone(), identity.member.id) == initial_ids;
        Ok(StartPlan {
            etcd_cluster_id: parse_cluster_id(&identity.cluster_id)?,
            identity,
            initialize,
            self_promote: self.bootstrap == Bootstrap::Rejoin,
            updatable_addresses: true,
        })
    }
}

/// Fails if two members share an address. IDs are derived from addresses, so both could run under the same ID.
fn check_distinct_addresses(members: &[Member]) -> Result<(), Error> {
    for (index, member) in members.iter().enumerate() {
        if let Some(other) = members[..index].iter().find(|other| other.shares_address(member)) {
            return Err(Error::Config(format!(
                "members {:?} and {:?} have the same peer address",
                other.name, member.name
            )));
        }
    }
    Ok(())
}

/// Replaces the derived cluster and member IDs with the actual ones.
fn with_ids(initial: Identity, cluster_id: String, id: MemberId) -> Identity {
    let member = Member { id, ..initial.member.clone() };
    let members = initial.peers().filter(|peer| peer.id != id).cloned().chain([member.clone()]).collect();
    Identity { cluster_id, member, members }
}

/// Returns the identity under which the cluster added this member, looking it up by peer address.
fn as_added(initial: Identity, info: &ClusterInfo) -> Result<Identity, Error> {
    let Some(added) = info.members.iter().find(|member| member.shares_address(&initial.member)) else {
        return Err(Error::NotAdded { address: initial.member.peer_address });
    };
    let member = Member { id: added.id, ..initial.member };
    let peers = info.members.iter().filter(|peer| peer.id != added.id).cloned();
    let members = peers.chain([member.clone()]).collect();
    Ok(Identity { cluster_id: info.cluster_id.clone(), member, members })
}

pub(crate) fn format_cluster_id(id: u64) -> String {
    format!("{id:016x}")
}

fn parse_cluster_id(id: &str) -> Result<u64, Error> {
    u64::from_str_radix(id, 16)
        .map_err(|_| Error::Config(format!("cluster {id:?} was not created from an initial member list")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [(&str, &str); 3] = [("a", "127.0.0.1:1"), ("b", "127.0.0.1:2"), ("c", "127.0.0.1:3")];

    fn identity(name: &str) -> Identity {
        Cluster::new(name, MEMBERS).initial_identity().expect("valid cluster")
    }

    #[test]
    fn all_members_derive_the_same_ids() {
        let (a, b) = (identity("a"), identity("b"));
        assert_eq!(a.cluster_id, b.cluster_id);
        assert_ne!(a.member.id, b.member.id);
        let ids = |identity: &Identity| identity.members.iter().map(|member| member.id).collect::<Vec<_>>();
        assert_eq!(ids(&a), ids(&b));
    }

    #[test]
    fn derived_ids_are_stable() {
        let a = identity("a");
        assert_eq!(
            (a.cluster_id.as_str(), a.member.id),
            ("c3694400791392dc", MemberId(0x214a_af95_f27b_1968))
        );
    }

    #[test]
    fn repeated_name_adds_an_address_and_keeps_the_id() {
        let cluster = Cluster::new("a", MEMBERS.into_iter().chain([("a", "127.0.0.1:4")]));
        let a = cluster.initial_identity().expect("valid cluster");
        assert_eq!((a.members.len(), a.member.peer_address.as_str()), (3, "127.0.0.1:1,127.0.0.1:4"));
        assert_eq!(a.member.id, identity("a").member.id);
    }

    #[test]
    fn added_member_adopts_the_assigned_id() {
        let added = Member { id: MemberId(77), name: String::new(), ..identity("c").member };
        let info =
            ClusterInfo { cluster_id: "00000000000000ab".into(), members: vec![added], started: [].into() };
        let joined = as_added(identity("c"), &info).expect("the member was added");
        assert_eq!(joined.cluster_id, info.cluster_id);
        assert_eq!((joined.member.id, joined.member.name.as_str()), (MemberId(77), "c"));
        let without = ClusterInfo { members: Vec::new(), ..info };
        let error = as_added(identity("c"), &without).expect_err("the member was not added");
        assert!(error.to_string().contains("member add"), "{error}");
    }
}
