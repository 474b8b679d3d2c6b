//! Masters on hosts of their own: the first makes what all share, the others get a copy of it.
//!
//! Under `--dir`, `cluster/` holds what is the same on every master (who they are, the ranges, the
//! authorities and the key of ServiceAccount tokens), `master/` what this one alone has, its data among
//! it. Every master can sign for the cluster, so whoever can read `cluster/` owns the cluster: copy it as
//! you would copy a root password. A master that has it may join, whether or not the cluster began with it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::names;
use clap::Args;
use serde::{Deserialize, Serialize};
use store_api::status::MemberKind;
use store_api::{Member, MemberId, StoreHandle};
use store_raft::transport::grpc::ANONYMOUS;
use time::OffsetDateTime;

use crate::authorities::{ADMIN_LOOK, Authorities, MasterNames, renew_admin};
use crate::master::MasterConfig;
use crate::plan::{API_PORT, PEER_PORT, RangeArgs, Ranges};
use crate::{files, part};

/// How often it is looked whether the masters are still those that were written down.
const LOOK: Duration = Duration::from_secs(1);

/// A master that is not one of `xebec up`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SeparateArgs {
    /// This master's name, one of those in --masters, or a new one with --address.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// This master's IPv4 address, if it is to join masters that do not know it.
    #[arg(long, conflicts_with = "new_cluster")]
    pub(crate) address: Option<Ipv4Addr>,
    /// Begin a cluster of the masters in --masters, and make what they share. On the first of them only.
    #[arg(long, requires = "masters")]
    pub(crate) new_cluster: bool,
    /// All masters of a new cluster, as NAME=ADDRESS,NAME=ADDRESS. The others read it from the copied folder.
    #[arg(long, value_delimiter = ',', requires = "new_cluster")]
    pub(crate) masters: Vec<NamedAddress>,
    /// Where the master keeps its data.
    #[arg(long, default_value = "/var/lib/xebec")]
    pub(crate) dir: PathBuf,
    #[command(flatten)]
    pub(crate) ranges: RangeArgs,
}

/// `NAME=ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedAddress {
    name: String,
    address: Ipv4Addr,
}

impl FromStr for NamedAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<NamedAddress, String> {
        let (name, address) = text.split_once('=').ok_or("not NAME=ADDRESS, as master-1=10.0.0.1")?;
        let wrong = names::dns1123_subdomain(name);
        if !wrong.is_empty() {
            return Err(format!("the name {name:?}: {}", wrong.join(", ")));
        }
        let address = address.parse().map_err(|_| format!("{address:?} is not an IPv4 address"))?;
        Ok(NamedAddress { name: name.to_owned(), address })
    }
}

/// What `cluster/cluster.json` holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SharedPlan {
    /// The cluster's id.
    pub(crate) id: String,
    /// With whom the cluster began, by name. The number of such a member of the store is its place in this
    /// order, counted from one.
    masters: BTreeMap<String, Ipv4Addr>,
    /// Who the masters are now, once others are.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    present: BTreeMap<String, Ipv4Addr>,
    #[serde(flatten)]
    ranges: Ranges,
}

impl SharedPlan {
    fn new(id: String, masters: &[NamedAddress], ranges: &Ranges) -> Result<SharedPlan> {
        let by_name: BTreeMap<String, Ipv4Addr> =
            masters.iter().map(|master| (master.name.clone(), master.address)).collect();
        let addresses: BTreeMap<Ipv4Addr, &String> =
            by_name.iter().map(|(name, address)| (*address, name)).collect();
        ensure!(
            by_name.len() == masters.len() && addresses.len() == masters.len(),
            "--masters names one master, or one address, twice"
        );
        ensure!(
            masters.len() <= 7,
            "more than 7 masters make every write slower and nothing safer: name 3 or 5 in --masters"
        );
        Ok(SharedPlan { id, masters: by_name, present: BTreeMap::new(), ranges: ranges.clone() })
    }

    /// What is kept in a folder that all masters share.
    pub(crate) fn read(shared: &Path) -> Result<SharedPlan> {
        files::read_json(&plan_file(shared))
    }

    fn present(&self) -> &BTreeMap<String, Ipv4Addr> {
        if self.present.is_empty() { &self.masters } else { &self.present }
    }

    /// Counts in a master that joins.
    fn add(&mut self, name: &str, address: Ipv4Addr) -> Result<()> {
        let mut masters = self.present().clone();
        let before = masters.insert(name.to_owned(), address).filter(|before| *before != address);
        if let Some(before) = before {
            bail!(
                "{name} is a master at {before} already: choose another --name; or remove that one (`xebec \
                 member remove {name}`), and copy the cluster's folder again"
            );
        }
        let namesake = masters.iter().find(|(other, at)| **at == address && *other != name);
        if let Some((other, _)) = namesake {
            bail!("--address {address} is that of {other}");
        }
        self.present = masters;
        Ok(())
    }

    /// All masters, past ones too. Those that joined later have no number here: their data folders know their
    /// ids.
    fn members(&self) -> Vec<Member> {
        let member = |id: MemberId, name: &String, address: Ipv4Addr| Member {
            id,
            name: name.clone(),
            peer_address: format!("{address}:{PEER_PORT}"),
            client_url: url(address),
        };
        let numbered = self.masters.iter().zip(1..);
        let mut members: Vec<Member> =
            numbered.map(|((name, address), id)| member(MemberId(id), name, *address)).collect();
        for (name, address) in &self.present {
            if self.masters.get(name) != Some(address) {
                members.push(member(ANONYMOUS, name, *address));
            }
        }
        members
    }

    /// Names and URLs of all masters.
    pub(crate) fn urls(&self) -> Vec<(String, String)> {
        self.present().iter().map(|(name, address)| (name.clone(), url(*address))).collect()
    }

    /// Where masters reach each other.
    pub(crate) fn peer_addresses(&self) -> Vec<String> {
        self.present().values().map(|address| format!("{address}:{PEER_PORT}")).collect()
    }

    fn config(&self, name: &str, dir: &Path) -> Result<MasterConfig> {
        let known = || self.present().keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        // One that the cluster began with may always come back.
        let address = *self.present().get(name).or(self.masters.get(name)).with_context(|| {
            format!("{name} is no master of this cluster: it has {}; to join them, say --address", known())
        })?;
        let members = self.members();
        let me = members.iter().find(|member| member.name == name && member.client_url == url(address));
        Ok(MasterConfig {
            cluster_id: self.id.clone(),
            member: me.cloned().context("invariant: every master of the plan is a member")?,
            members,
            api_addresses: [address, Ipv4Addr::LOCALHOST]
                .map(|ip| SocketAddr::new(IpAddr::V4(ip), API_PORT))
                .to_vec(),
            dir: own_folder(dir),
            pki: shared_folder(dir),
            ranges: self.ranges.clone(),
        })
    }
}

/// Names and addresses of members of the store.
pub(crate) fn addresses<'a>(members: impl IntoIterator<Item = &'a Member>) -> BTreeMap<String, Ipv4Addr> {
    let named = members.into_iter().filter_map(|member| {
        let (host, _) = member.peer_address.rsplit_once(':')?;
        Some((member.name.clone(), host.parse().ok()?))
    });
    named.collect()
}

/// Keeps the list of masters in the shared folder as the membership has it: for who gets a copy, and for this
/// master, should it have to ask the others who it is. Masters of `xebec up` have no such list.
pub(crate) async fn keep_list(shared: PathBuf, store: StoreHandle) {
    if !plan_file(&shared).exists() {
        return;
    }
    let mut complained = false;
    loop {
        let kept = SharedPlan::read(&shared).and_then(|plan| {
            let status = store.status();
            match changed(&plan, status.id, &status.members) {
                Some(present) => files::write_json(&plan_file(&shared), &SharedPlan { present, ..plan }),
                None => Ok(()),
            }
        });
        // A disk that fails once may have the file at the next look.
        if let Err(error) = &kept
            && !complained
        {
            tracing::warn!(error = format!("{error:#}"), "the list of masters is out of date");
        }
        complained = kept.is_err();
        tokio::time::sleep(LOOK).await;
    }
}

/// Renews the administrator's certificate and kubeconfig on this host in time. For masters of `xebec up` their
/// supervisor does.
pub(crate) async fn keep_admin(shared: PathBuf) {
    let Some(dir) = shared.parent().filter(|_| plan_file(&shared).exists()) else { return };
    loop {
        let renewed = SharedPlan::read(&shared).and_then(|plan| {
            renew_admin(&shared, &admin_kubeconfig(dir), &plan.urls(), OffsetDateTime::now_utc())
        });
        if let Err(error) = renewed {
            tracing::warn!(
                error = format!("{error:#}"),
                "the administrator's certificate is not renewed yet"
            );
        }
        tokio::time::sleep(ADMIN_LOOK).await;
    }
}

/// The masters, if they are not those of the plan. Who is no member, or not yet, does not know them.
fn changed(
    plan: &SharedPlan,
    me: MemberId,
    members: &[(Member, MemberKind)],
) -> Option<BTreeMap<String, Ipv4Addr>> {
    let present = addresses(members.iter().map(|(member, _)| member));
    let is_member = members.iter().any(|(member, _)| member.id == me);
    (is_member && present != *plan.present()).then_some(present)
}

/// The masters by name and address, and the one whose `--dir` this is: `name`, if none has run there yet.
pub(crate) fn masters_of(dir: &Path, name: &str) -> Result<(BTreeMap<String, Ipv4Addr>, Member)> {
    let plan = SharedPlan::read(&shared_folder(dir))?;
    let masters = plan.present().clone();
    let owner = own_folder(dir).join("name");
    let name = if owner.exists() { files::read_to_string(&owner)? } else { name.to_owned() };
    let address = *masters.get(&name).with_context(|| {
        let known: Vec<&str> = masters.keys().map(String::as_str).collect();
        format!(
            "{name} is no master of this cluster: say with --name which of {} this one is",
            known.join(", ")
        )
    })?;
    let (peer_address, client_url) = (format!("{address}:{PEER_PORT}"), url(address));
    Ok((masters, Member { id: ANONYMOUS, name, peer_address, client_url }))
}

/// Has the cluster go on under another id with `survivor` alone.
pub(crate) fn begin_again(dir: &Path, id: &str, survivor: &Member) -> Result<()> {
    let shared = shared_folder(dir);
    let plan = SharedPlan { id: id.to_owned(), present: addresses([survivor]), ..SharedPlan::read(&shared)? };
    files::write_json(&plan_file(&shared), &plan)
}

fn url(address: Ipv4Addr) -> String {
    format!("https://{address}:{API_PORT}")
}

/// What a master has for itself.
fn own_folder(dir: &Path) -> PathBuf {
    dir.join("master")
}

/// The data folder of the master whose `--dir` this is.
pub(crate) fn data_folder(dir: &Path) -> PathBuf {
    own_folder(dir).join("data")
}

/// The `--dir` of the master whose data folder this is, by its absolute path.
pub(crate) fn dir_of(data: &Path) -> Option<&Path> {
    let dir = data.parent()?.parent()?;
    (data_folder(dir) == data && plan_file(&shared_folder(dir)).exists()).then_some(dir)
}

/// What is the same on every master.
pub(crate) fn shared_folder(dir: &Path) -> PathBuf {
    dir.join("cluster")
}

fn admin_kubeconfig(dir: &Path) -> PathBuf {
    dir.join("admin.kubeconfig")
}

fn plan_file(shared: &Path) -> PathBuf {
    shared.join("cluster.json")
}

/// Refuses what one master has for itself to a master of another name: with its data two would be one member.
fn check_owner(own: &Path, name: &str) -> Result<()> {
    let path = own.join("name");
    if !path.exists() {
        return files::write(&path, name.as_bytes());
    }
    let owner = files::read_to_string(&path)?;
    ensure!(owner == name, "{} belongs to {owner}: remove it, {name} needs its own", own.display());
    Ok(())
}

/// The configuration of a master on a host of its own, whose certificates are made now; and what the
/// operator should know.
pub(crate) fn prepare(args: &SeparateArgs, now: OffsetDateTime) -> Result<(MasterConfig, Vec<String>)> {
    let dir = std::path::absolute(&args.dir)?;
    let name = args.name.as_deref().context("say which master this is with --name, or give --config")?;
    let shared = shared_folder(&dir);
    let path = plan_file(&shared);
    let mut said = Vec::new();
    let plan = match (path.exists(), args.new_cluster) {
        (false, false) => bail!(
            "{} is missing: copy {} from the first master, or begin a cluster with --new-cluster --masters \
             NAME=ADDRESS,…",
            path.display(),
            shared.display()
        ),
        (false, true) => {
            let id = crate::pki::hex(&rand::random::<[u8; 8]>());
            let plan = SharedPlan::new(id, &args.masters, &args.ranges.of_cluster(0)?)?;
            ensure!(plan.masters.contains_key(name), "--masters does not name this master, {name}");
            let others: Vec<&str> =
                plan.masters.keys().map(String::as_str).filter(|other| *other != name).collect();
            if !others.is_empty() {
                said.push(format!(
                    "copy {} to {} and start `xebec master --name NAME` there",
                    shared.display(),
                    others.join(" and ")
                ));
            }
            part::allow_to_begin(&own_folder(&dir))?;
            plan
        }
        (true, new) => {
            let mut plan = SharedPlan::read(&shared)?;
            // It was written last: what is missing beside it was not copied, and must not be made anew.
            for file in ["ca.crt", "ca.key", "peer-ca.crt", "peer-ca.key", "service-account.key"] {
                ensure!(
                    shared.join(file).exists(),
                    "{} is missing: copy the whole of {} from another master",
                    shared.join(file).display(),
                    shared.display()
                );
            }
            if new {
                let asked = SharedPlan::new(plan.id.clone(), &args.masters, &args.ranges.of_cluster(0)?)?;
                ensure!(
                    (&asked.masters, &asked.ranges) == (&plan.masters, &plan.ranges),
                    "{} holds a cluster with other masters or ranges: start without --new-cluster to go on \
                     with it, or choose another --dir",
                    shared.display()
                );
            }
            if let Some(address) = args.address {
                plan.add(name, address)?;
            }
            plan
        }
    };
    let config = plan.config(name, &dir)?;
    check_owner(&config.dir, name)?;
    let authorities = Authorities::load_or_create(&shared, now)?;
    let kubeconfig = admin_kubeconfig(&dir);
    authorities.admit_admin(&shared, &kubeconfig, &plan.urls(), now)?;
    let names = MasterNames {
        member: config.member.id,
        name,
        addresses: config.api_addresses.iter().map(SocketAddr::ip).collect(),
        peer_address: part::peer_address(&config)?.ip(),
    };
    authorities.admit_master(&config.dir, &names, &config.ranges, now)?;
    // Last: what it names is there.
    files::write_json(&path, &plan)?;
    said.push(format!("the administrator's kubeconfig is {}", kubeconfig.display()));
    Ok((config, said))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Masters;

    fn args(dir: &Path, name: &str, masters: &[&str]) -> SeparateArgs {
        SeparateArgs {
            name: Some(name.to_owned()),
            new_cluster: !masters.is_empty(),
            address: None,
            masters: masters.iter().map(|text| text.parse().expect("NAME=ADDRESS")).collect(),
            dir: dir.to_owned(),
            ranges: RangeArgs::default(),
        }
    }

    #[test]
    fn masters_with_the_copied_folder_agree_on_the_cluster() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let now = OffsetDateTime::now_utc();
        let refused = prepare(&args(second.path(), "b", &[]), now).expect_err("nothing was copied");
        assert!(refused.to_string().contains("copy"), "{refused:#}");

        let (of_b, _) = prepare(&args(first.path(), "b", &["b=10.0.0.2", "a=10.0.0.1"]), now).expect("begun");
        std::fs::create_dir(shared_folder(second.path())).expect("a folder");
        for entry in std::fs::read_dir(shared_folder(first.path())).expect("a folder") {
            let entry = entry.expect("an entry");
            std::fs::copy(entry.path(), shared_folder(second.path()).join(entry.file_name()))
                .expect("copied");
        }
        let (of_a, _) = prepare(&args(second.path(), "a", &[]), now).expect("joined");
        assert_eq!((&of_a.cluster_id, &of_a.members), (&of_b.cluster_id, &of_b.members));
        assert_eq!([of_a.member.id, of_b.member.id], [MemberId(1), MemberId(2)]);
        let masters = Masters::of(second.path()).expect("the folder of a master");
        let named = |name: &str, url: &str| (name.to_owned(), url.to_owned());
        assert_eq!(masters.cluster, of_a.cluster_id);
        assert_eq!(masters.urls, [named("a", "https://10.0.0.1:6443"), named("b", "https://10.0.0.2:6443")]);

        let key = shared_folder(second.path()).join("ca.key");
        let kept = std::fs::read(&key).expect("the key");
        std::fs::remove_file(&key).expect("removed");
        let halved = prepare(&args(second.path(), "a", &[]), now).expect_err("half a copy");
        assert!(halved.to_string().contains("ca.key is missing"), "{halved:#}");
        std::fs::write(&key, kept).expect("put back");

        let unknown = prepare(&args(second.path(), "c", &[]), now).expect_err("no master of the cluster");
        assert!(unknown.to_string().contains("it has a, b"), "{unknown:#}");
        let other = prepare(&args(first.path(), "b", &["b=10.0.0.2"]), now).expect_err("another cluster");
        assert!(other.to_string().contains("other masters"), "{other:#}");
    }

    #[test]
    fn names_and_addresses_are_checked() {
        for wrong in ["a", "a=", "a=10.0.0", "A=10.0.0.1"] {
            assert!(wrong.parse::<NamedAddress>().is_err(), "{wrong}");
        }
        let twice: Vec<NamedAddress> =
            ["a=10.0.0.1", "b=10.0.0.1"].iter().map(|text| text.parse().expect("NAME=ADDRESS")).collect();
        let ranges = RangeArgs::default().of_cluster(0).expect("the default ranges");
        assert!(SharedPlan::new("id".to_owned(), &twice, &ranges).is_err());
    }

    #[test]
    fn a_master_that_joins_later_changes_nobodys_number() {
        let ranges = RangeArgs::default().of_cluster(0).expect("the default ranges");
        let first: Vec<NamedAddress> =
            ["b=10.0.0.2", "c=10.0.0.3"].iter().map(|text| text.parse().expect("NAME=ADDRESS")).collect();
        let mut plan = SharedPlan::new("id".to_owned(), &first, &ranges).expect("a plan");
        let address = |last| Ipv4Addr::new(10, 0, 0, last);
        plan.add("a", address(1)).expect("it joins");
        let numbers: Vec<(String, u64)> =
            plan.members().into_iter().map(|member| (member.name, member.id.0)).collect();
        assert_eq!(numbers, [("b", 1), ("c", 2), ("a", 0)].map(|(name, id)| (name.to_owned(), id)));
        let config = plan.config("a", Path::new("/x")).expect("a master");
        assert_eq!(config.member.peer_address, "10.0.0.1:2380");
        assert!(plan.add("b", address(4)).is_err(), "it is elsewhere");
        assert!(plan.add("d", address(1)).is_err(), "somebody else is there");

        // It leaves, and a member that has not heard of itself yet tells nothing.
        let all = plan.members().into_iter().filter(|member| member.name != "a");
        let all: Vec<_> = all.map(|member| (member, MemberKind::Voter)).collect();
        assert_eq!(changed(&plan, MemberId(7), &all), None);
        plan.present = changed(&plan, MemberId(1), &all).expect("two are left");
        assert_eq!(plan.present, plan.masters);
        assert_eq!(changed(&plan, MemberId(1), &all), None);
    }
}
