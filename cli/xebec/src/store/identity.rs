//! Who a member is: as its flags say, as its data folder knows it, or as the others have added it.

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};
use store_api::{Member, MemberId};
use store_raft::ClusterInfo;

use super::StoreArgs;
use crate::etcd_flags::Url;

/// Who this member is, and who the others are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) cluster: u64,
    pub(super) me: Member,
    pub(super) members: Vec<Member>,
}

impl Identity {
    /// Who begins a cluster, or joins one.
    pub(super) fn of_flags(args: &StoreArgs) -> Result<Identity> {
        let identity = Identity::named(args)?;
        let own = Url::parse_all(&args.initial_advertise_peer_urls)?;
        ensure!(
            own.iter().any(|url| identity.me.peer_address.split(',').any(|address| address == url.authority)),
            "--initial-cluster has {} for {:?}, --initial-advertise-peer-urls has {}",
            identity.me.peer_address,
            args.name,
            args.initial_advertise_peer_urls.join(",")
        );
        Ok(identity)
    }

    /// As etcd: the ids follow from the peer URLs and the token, so that all members agree on them.
    pub(super) fn named(args: &StoreArgs) -> Result<Identity> {
        let own_urls = args.initial_advertise_peer_urls.iter().map(|url| format!("{}={url}", args.name));
        let cluster = args.initial_cluster.clone();
        let cluster = cluster.unwrap_or_else(|| own_urls.collect::<Vec<_>>().join(","));
        let mut members: Vec<Member> = Vec::new();
        for part in cluster.split(',') {
            let (name, url) =
                part.trim().split_once('=').with_context(|| format!("{part:?} is not NAME=URL"))?;
            let Url { authority, .. } = Url::parse(url)?;
            if let Some(member) = members.iter_mut().find(|member| member.name == name) {
                // Further URLs of a member name it again. Its id is of the first.
                member.peer_address = format!("{},{authority}", member.peer_address);
                continue;
            }
            members.push(Member {
                id: MemberId(hash(&[b"member", authority.as_bytes(), args.initial_cluster_token.as_bytes()])),
                name: name.to_owned(),
                peer_address: authority,
                client_url: String::new(),
            });
        }
        let me = members.iter_mut().find(|member| member.name == args.name);
        let me =
            me.with_context(|| format!("--initial-cluster does not name {:?}, this member", args.name))?;
        me.client_url = args.advertise_client_urls.join(",");
        let me = me.clone();
        let mut ids: Vec<u64> = members.iter().map(|member| member.id.0).collect();
        ids.sort_unstable();
        let ids: Vec<u8> = ids.into_iter().flat_map(u64::to_le_bytes).collect();
        let cluster = hash(&[b"cluster", &ids, args.initial_cluster_token.as_bytes()]);
        Ok(Identity { cluster, me, members })
    }

    /// This member as its data folder knows it.
    pub(super) fn of_folder(mut self, cluster: &str, id: MemberId) -> Result<Identity> {
        self.cluster = cluster_number(cluster)?;
        self.members.retain(|member| member.id != id && member.id != self.me.id);
        self.me.id = id;
        self.members.push(self.me.clone());
        Ok(self)
    }

    /// This member as the others have added it, found by its address.
    pub(super) fn of_introduction(mut self, introduction: &ClusterInfo) -> Result<Identity> {
        self.cluster = cluster_number(&introduction.cluster_id)?;
        let found = introduction.members.iter().find(|member| member.shares_address(&self.me));
        let found = found.with_context(|| {
            format!("the cluster has no member at {}: add it first (member add)", self.me.peer_address)
        })?;
        self.me.id = found.id;
        self.members = introduction.members.iter().filter(|member| member.id != found.id).cloned().collect();
        self.members.push(self.me.clone());
        Ok(self)
    }
}

/// A cluster's number, out of the text by which the store knows the cluster.
fn cluster_number(cluster: &str) -> Result<u64> {
    u64::from_str_radix(cluster, 16).with_context(|| format!("{cluster:?} is not a cluster of `xebec store`"))
}

/// The first eight bytes of a hash over parts; never 0, which stands for nobody.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let digest = hasher.finalize();
    let mut head = [0; 8];
    head.copy_from_slice(&digest[..8]);
    u64::from_le_bytes(head).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::args;

    fn identity(flags: &[&str]) -> Result<Identity> {
        Identity::of_flags(&args(flags)?)
    }

    const CLUSTER: &str = "a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";

    #[test]
    fn all_members_agree_on_who_they_are() {
        let of = |name: &str, url: &str| {
            identity(&["--name", name, "--initial-advertise-peer-urls", url, "--initial-cluster", CLUSTER])
                .expect("good flags")
        };
        let (a, b) = (of("a", "http://127.0.0.1:1"), of("b", "http://127.0.0.1:2"));
        assert_eq!(a.cluster, b.cluster);
        assert_ne!(a.me.id, b.me.id);
        let ids = |identity: &Identity| identity.members.iter().map(|member| member.id).collect::<Vec<_>>();
        assert_eq!(ids(&a), ids(&b));
    }

    #[test]
    fn a_member_has_all_the_addresses_that_it_was_given() {
        let urls = "http://127.0.0.1:1,http://127.0.0.1:4";
        let alone = identity(&["--initial-advertise-peer-urls", urls]).expect("good flags");
        assert_eq!(alone.me.peer_address, "127.0.0.1:1,127.0.0.1:4");
        let cluster = format!("{CLUSTER},a=http://127.0.0.1:4");
        let flags = ["--name", "a", "--initial-advertise-peer-urls", urls, "--initial-cluster", &cluster];
        let one_of_three = identity(&flags).expect("good flags");
        assert_eq!((one_of_three.members.len(), &one_of_three.me.peer_address), (3, &alone.me.peer_address));
    }

    #[test]
    fn a_member_that_was_added_takes_the_id_it_was_given() {
        let flags = ["--name", "c", "--initial-advertise-peer-urls", "http://127.0.0.1:3"];
        let flags = identity(&[&flags[..], &["--initial-cluster", CLUSTER]].concat()).expect("good flags");
        let given = Member { id: MemberId(77), name: String::new(), ..flags.me.clone() };
        let introduction = ClusterInfo { cluster_id: "00000000000000ab".into(), members: vec![given] };
        let joined = flags.clone().of_introduction(&introduction).expect("added");
        assert_eq!((joined.cluster, joined.me.id, joined.me.name.as_str()), (0xab, MemberId(77), "c"));
        let strangers = ClusterInfo { members: Vec::new(), ..introduction };
        let refused = flags.of_introduction(&strangers).expect_err("not added");
        assert!(refused.to_string().contains("member add"), "{refused}");
    }

    #[test]
    fn flags_that_contradict_each_other_are_refused() {
        let refused = identity(&["--name", "d", "--initial-cluster", CLUSTER]).expect_err("unknown");
        assert!(refused.to_string().contains("does not name \"d\""), "{refused}");
        let refused = identity(&["--name", "a", "--initial-cluster", CLUSTER]).expect_err("another URL");
        assert!(refused.to_string().contains("--initial-advertise-peer-urls"), "{refused}");
        assert!(identity(&["--initial-advertise-peer-urls", "127.0.0.1:1"]).is_err());
    }
}
