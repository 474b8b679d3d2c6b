//! What a cluster's three authorities sign: who the administrator and each master are.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use store_api::MemberId;
use store_raft::transport::grpc::peer_name;
use time::OffsetDateTime;

use crate::node_certificates::is_due;
use crate::pki::{self, AUTHORITY_LIFE, Authority, LEAF_LIFE, Pair, Subject};
use crate::plan::Ranges;
use crate::{etcd_facade, files, kubeconfig};

/// How often is looked whether it is time for [`renew_admin`].
pub(crate) const ADMIN_LOOK: Duration = Duration::from_secs(3600);
/// So many percent of the life of the administrator's certificate are over when it is renewed.
const ADMIN_RENEWAL_PERCENT: i64 = 70;

/// The authorities of a cluster. Every master holds their keys: any of them admits workers.
pub(crate) struct Authorities {
    /// Signs for the API: servers, users and nodes.
    pub(crate) ca: Authority,
    /// Signs for the members of the store among themselves.
    peer_ca: Authority,
    /// Signs for etcd's API, and for who may use it.
    etcd_ca: Authority,
}

/// What a master is called and where.
pub(crate) struct MasterNames<'a> {
    pub(crate) member: MemberId,
    pub(crate) name: &'a str,
    /// Where it serves the API.
    pub(crate) addresses: Vec<IpAddr>,
    /// Where other masters reach it.
    pub(crate) peer_address: IpAddr,
}

impl Authorities {
    /// Reads the authorities and the key of ServiceAccount tokens in `pki`, or makes them.
    pub(crate) fn load_or_create(pki: &Path, now: OffsetDateTime) -> Result<Authorities> {
        let ca = Authority::load_or_create(pki, "ca", "xebec-ca", now)?;
        let peer_ca = Authority::load_or_create(pki, "peer-ca", "xebec-peer-ca", now)?;
        let etcd_ca = Authority::load_or_create(pki, etcd_facade::AUTHORITY, "xebec-etcd-ca", now)?;
        pki::load_or_create_token_key(&pki.join("service-account.key"))?;
        Ok(Authorities { ca, peer_ca, etcd_ca })
    }

    /// A new certificate for the administrator, and a kubeconfig with it. `masters` are names and URLs.
    pub(crate) fn admit_admin(
        &self,
        pki: &Path,
        kubeconfig: &Path,
        masters: &[(String, String)],
        now: OffsetDateTime,
    ) -> Result<()> {
        let admin = Subject {
            common_name: "kubernetes-admin".to_owned(),
            organization: Some("system:masters".to_owned()),
            ..Subject::default()
        };
        let admin = self.ca.issue(&admin, LEAF_LIFE, now)?;
        pki::write_pair(pki, "admin", &admin)?;
        // The user that etcd's own authentication lets do everything, should it be turned on.
        let operator = Subject { common_name: "root".to_owned(), ..Subject::default() };
        pki::write_pair(pki, etcd_facade::CLIENT, &self.etcd_ca.issue(&operator, LEAF_LIFE, now)?)?;
        let text = kubeconfig::render(&self.ca.cert, "kubernetes-admin", &admin, masters)?;
        files::write_secret(kubeconfig, text.as_bytes())
    }

    /// New certificates for a master, in its folder. They last as long as the authorities, whose keys every
    /// master holds: a shorter life would protect nothing, and end a master that runs on.
    pub(crate) fn admit_master(
        &self,
        dir: &Path,
        master: &MasterNames<'_>,
        ranges: &Ranges,
        now: OffsetDateTime,
    ) -> Result<()> {
        let mut serving = self.ca.issue(&serving(master, ranges)?, AUTHORITY_LIFE, now)?;
        // The chain brings the CA itself: a worker that joins knows only its hash.
        serving.cert += &self.ca.cert;
        pki::write_pair(dir, "apiserver", &serving)?;
        // In no group: a Node says where it is dialled, and may name the API server itself.
        let kubelet_client =
            Subject { common_name: "system:kube-apiserver".to_owned(), ..Subject::default() };
        pki::write_pair(dir, "kubelet-client", &self.ca.issue(&kubelet_client, AUTHORITY_LIFE, now)?)?;
        let etcd = Subject {
            common_name: master.name.to_owned(),
            dns_names: vec!["localhost".to_owned(), master.name.to_owned()],
            addresses: master.addresses.clone(),
            ..Subject::default()
        };
        pki::write_pair(dir, etcd_facade::SERVER, &self.etcd_ca.issue(&etcd, AUTHORITY_LIFE, now)?)?;
        let peer = peer(master.member, master.peer_address);
        pki::write_pair(dir, "peer", &self.peer_ca.issue(&peer, AUTHORITY_LIFE, now)?)
    }
}

/// Does again what [`Authorities::admit_admin`] did, when most of the certificate's life is over: masters may run for
/// longer than that, and backups are taken with it.
pub(crate) fn renew_admin(
    pki: &Path,
    kubeconfig: &Path,
    masters: &[(String, String)],
    now: OffsetDateTime,
) -> Result<()> {
    let life = pki::life(&files::read_to_string(&pki.join("admin.crt"))?)?;
    if !is_due(&life, ADMIN_RENEWAL_PERCENT, now.unix_timestamp()) {
        return Ok(());
    }
    Authorities::load_or_create(pki, now)?.admit_admin(pki, kubeconfig, masters, now)
}

/// A certificate for a member of the store among the others, by the authority in `pki`.
pub(crate) fn admit_member(
    pki: &Path,
    member: MemberId,
    address: IpAddr,
    now: OffsetDateTime,
) -> Result<Pair> {
    let authority = pki::read_pair(&pki.join("peer-ca.crt"), &pki.join("peer-ca.key"))?;
    Authority::from_pair(&authority)?.issue(&peer(member, address), AUTHORITY_LIFE, now)
}

fn peer(member: MemberId, address: IpAddr) -> Subject {
    Subject {
        common_name: format!("member-{member}"),
        dns_names: vec![peer_name(member)],
        addresses: vec![address],
        ..Subject::default()
    }
}

fn serving(master: &MasterNames<'_>, ranges: &Ranges) -> Result<Subject> {
    let domain = &ranges.cluster_domain;
    let mut addresses = master.addresses.clone();
    addresses.push(ranges.service_address(1)?.into());
    Ok(Subject {
        common_name: "kube-apiserver".to_owned(),
        dns_names: vec![
            "kubernetes".to_owned(),
            "kubernetes.default".to_owned(),
            "kubernetes.default.svc".to_owned(),
            format!("kubernetes.default.svc.{domain}"),
            "localhost".to_owned(),
            master.name.to_owned(),
        ],
        addresses,
        ..Subject::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_administrators_certificate_is_renewed_when_most_of_its_life_is_over() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let (pki, kubeconfig) = (folder.path().join("pki"), folder.path().join("admin.kubeconfig"));
        let masters = [("a".to_owned(), "https://10.0.0.1:6443".to_owned())];
        let begun = OffsetDateTime::now_utc();
        Authorities::load_or_create(&pki, begun)?.admit_admin(&pki, &kubeconfig, &masters, begun)?;
        let first = files::read_to_string(&kubeconfig)?;
        renew_admin(&pki, &kubeconfig, &masters, begun + time::Duration::days(200))?;
        assert_eq!(files::read_to_string(&kubeconfig)?, first);
        let later = begun + time::Duration::days(300);
        renew_admin(&pki, &kubeconfig, &masters, later)?;
        assert_ne!(files::read_to_string(&kubeconfig)?, first);
        let life = pki::life(&files::read_to_string(&pki.join("admin.crt"))?)?;
        assert_eq!(life.end, (later + LEAF_LIFE).unix_timestamp());
        Ok(())
    }
}
