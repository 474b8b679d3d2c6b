//! What a worker receives when it joins, and keeps in its directory: its certificates and the cluster's settings.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::components::Components;
use crate::files;
use crate::pki::x509::{self, CertKeyPair};

/// The body of a join response.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinResponse {
    /// The node's client and serving certificate, PEM-encoded.
    pub certificate: String,
    /// The cluster CA certificate, PEM-encoded.
    pub ca: String,
    /// The URLs of all masters.
    pub servers: Vec<String>,
    /// The cluster IP of the DNS Service.
    pub cluster_dns: IpAddr,
    /// The DNS domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// The CIDR of cluster IPs.
    pub service_cidr: String,
    /// The CIDR that contains every node's pod CIDR.
    pub pod_cidr: String,
    /// The built-in components that the cluster uses.
    pub components: Components,
}

/// The purpose of a node certificate.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// Authenticates the node to the API server.
    Client,
    /// Authenticates the kubelet to its clients.
    Serving,
}

impl Purpose {
    /// Returns the file name. The certificate and key share one file so that they are replaced atomically.
    pub(super) fn file(self) -> &'static str {
        match self {
            Purpose::Client => "client.pem",
            Purpose::Serving => "serving.pem",
        }
    }
}

/// A node's certificates, each bundled with its private key, PEM-encoded.
pub struct NodeCertificates {
    /// The client certificate and its key.
    pub client: String,
    /// The serving certificate and its key.
    pub serving: String,
}

impl NodeCertificates {
    /// Reads the certificates from a worker's directory.
    pub fn read(dir: &Path) -> Result<NodeCertificates> {
        let read = |purpose: Purpose| files::read_to_string(&dir.join(purpose.file()));
        Ok(NodeCertificates { client: read(Purpose::Client)?, serving: read(Purpose::Serving)? })
    }

    /// Saves the certificate issued on joining as both the client and the serving certificate.
    pub(crate) fn joined(dir: &Path, pair: &CertKeyPair) -> Result<NodeCertificates> {
        let pem = pair.pem();
        for purpose in [Purpose::Client, Purpose::Serving] {
            files::write_secret(&dir.join(purpose.file()), pem.as_bytes())?;
        }
        Ok(NodeCertificates { client: pem.clone(), serving: pem })
    }

    /// Returns true if neither certificate has expired.
    pub(crate) fn are_valid(&self, now: OffsetDateTime) -> bool {
        let is_valid =
            |pem: &String| x509::validity(pem).is_ok_and(|validity| now.unix_timestamp() < validity.end);
        is_valid(&self.client) && is_valid(&self.serving)
    }
}

/// Reads the join response and node certificates saved by an earlier run.
pub fn load_saved(dir: &Path) -> Result<(JoinResponse, NodeCertificates)> {
    Ok((files::read_json(&dir.join("cluster.json"))?, NodeCertificates::read(dir)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::x509::{CertificateAuthority, LEAF_LIFETIME, Subject};

    #[test]
    fn join_certificate_is_saved_for_client_and_serving_use() -> Result<()> {
        let tmp = tempfile::tempdir()?;
        let (dir, now) = (tmp.path(), OffsetDateTime::UNIX_EPOCH);
        assert!(NodeCertificates::read(dir).is_err());
        let ca = CertificateAuthority::load_or_create(dir, "ca", "test", now)?;
        let pair = ca.issue(&Subject::default(), LEAF_LIFETIME, now)?;
        let saved = NodeCertificates::joined(dir, &pair)?;
        let read = NodeCertificates::read(dir)?;
        assert_eq!([&read.client, &read.serving], [&saved.client; 2]);
        assert!(read.are_valid(now) && read.are_valid(now + LEAF_LIFETIME - time::Duration::SECOND));
        assert!(!read.are_valid(now + LEAF_LIFETIME));
        Ok(())
    }
}
