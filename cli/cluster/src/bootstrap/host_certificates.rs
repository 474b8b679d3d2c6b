//! Checks and reissues the certificates under a `--dir`. The upstream counterparts are `kubeadm certs
//! check-expiration` and `kubeadm certs renew`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::bootstrap::local_cluster::{Cluster, ClusterDir};
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::bootstrap::{local_provisioning, worker_join};
use crate::files;
use crate::pki::ca_rotation::CAS;
use crate::pki::cluster_cas::{ClusterCas, ETCD_CA, ETCD_CLIENT, PER_MASTER, issue_for_master};
use crate::pki::node_credentials::NodeCertificates;
use crate::pki::x509;

const DAY_SECONDS: i64 = 24 * 3600;
/// The remaining lifetime below which a certificate fails the check.
const WARNING_DAYS: i64 = 30;
/// The certificates in the shared directory, each with its CA.
const SHARED: [(&str, &str); 2] = [("admin", "ca"), (ETCD_CLIENT, ETCD_CA)];

/// The locations of the certificates under a `--dir`.
pub struct HostCertificates {
    /// The directory with the CAs.
    pub pki: PathBuf,
    /// The masters' own directories.
    pub masters: Vec<PathBuf>,
    /// The directory of the master's node, whose certificates no CSR can renew.
    node: Option<PathBuf>,
    kubeconfig: PathBuf,
    contexts: Vec<(String, String)>,
}

/// The result of checking one certificate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The certificate's file.
    pub path: PathBuf,
    /// The end of its validity, if it can be read.
    pub expires: Option<Timestamp>,
    /// The whole days until then.
    pub days: Option<i64>,
    /// What is wrong, and how to fix it.
    pub problem: Option<String>,
}

fn crt(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.crt"))
}

impl HostCertificates {
    /// Finds the certificates of the standalone master or the `xebec up` cluster in `dir`.
    pub fn load(dir: &Path) -> Result<HostCertificates> {
        let local = ClusterDir::new(dir)?;
        if local.cluster().exists() {
            let cluster = Cluster::read(&local)?;
            return Ok(HostCertificates {
                pki: local.pki(),
                masters: cluster.masters.iter().map(|master| local.master(&master.name)).collect(),
                node: None,
                kubeconfig: local.admin_kubeconfig(),
                contexts: local_provisioning::urls(&cluster),
            });
        }
        let (dir, pki) = (local.path(), multi_host::shared_dir(local.path()));
        let is_own = |node: &PathBuf| {
            worker_join::saved_name(node).is_some_and(|it| Some(it) == multi_host::owner(dir))
        };
        Ok(HostCertificates {
            masters: vec![multi_host::master_dir(dir)],
            node: Some(dir.join("worker")).filter(is_own),
            kubeconfig: multi_host::admin_kubeconfig(dir),
            contexts: SharedConfig::read(&pki)?.contexts(dir)?,
            pki,
        })
    }

    /// Checks the CAs and the certificates that they have issued.
    pub fn check(&self, now: OffsetDateTime) -> Vec<CertificateStatus> {
        let mut all: Vec<_> = CAS.map(|ca| (crt(&self.pki, ca), None)).into();
        all.extend(SHARED.map(|(name, ca)| (crt(&self.pki, name), Some(crt(&self.pki, ca)))));
        for dir in &self.masters {
            all.extend(PER_MASTER.map(|(name, ca)| (crt(dir, name), Some(crt(&self.pki, ca)))));
        }
        all.into_iter().map(|(path, ca)| check(path, ca.as_deref(), now)).collect()
    }

    /// Returns whether the masters' certificates come from the CAs that currently sign.
    pub fn are_current(&self) -> bool {
        let read = |path: PathBuf| files::read_to_string(&path).unwrap_or_default();
        self.masters.iter().all(|dir| {
            PER_MASTER
                .iter()
                .all(|(name, ca)| x509::is_issued_by(&read(crt(dir, name)), &read(crt(&self.pki, ca))))
        })
    }

    /// Reissues every certificate with a new key. Those of a master and its node keep their names.
    pub fn reissue(&self, now: OffsetDateTime) -> Result<()> {
        for dir in &self.masters {
            for (name, ca) in PER_MASTER {
                let subject = x509::subject(&files::read_to_string(&crt(dir, name))?)?;
                x509::write_pair(dir, name, &issue_for_master(&self.pki, ca, &subject, now)?)?;
            }
        }
        let cas = ClusterCas::load_or_create(&self.pki, now)?;
        if let Some(node) = &self.node {
            let subject = x509::subject(&NodeCertificates::read(node)?.serving)?;
            NodeCertificates::joined(node, &cas.ca.issue_lasting(&subject, now)?)?;
        }
        cas.issue_admin_credentials(&self.pki, &self.kubeconfig, &self.contexts, now)
    }
}

/// Checks the certificate at `path`, which is a CA if `ca` is `None`.
fn check(path: PathBuf, ca: Option<&Path>, now: OffsetDateTime) -> CertificateStatus {
    let end =
        files::read_to_string(&path).and_then(|pem| x509::validity(&pem)).map(|validity| validity.end).ok();
    let days = end.map(|end| (end - now.unix_timestamp()).div_euclid(DAY_SECONDS));
    let problem = match days {
        None => Some("unreadable"),
        Some(..0) => Some("expired"),
        _ if ca.is_some_and(|ca| x509::ensure_signed(&path, ca).is_err()) => Some("not signed by its CA"),
        Some(..WARNING_DAYS) => Some("expires soon"),
        Some(_) => None,
    };
    let flag = if ca.is_none() { " --ca" } else { "" };
    let problem = problem.map(|problem| format!("{problem}; run `xebec certs rotate{flag}`"));
    CertificateStatus { path, expires: end.and_then(|end| Timestamp::from_second(end).ok()), days, problem }
}
