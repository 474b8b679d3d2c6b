//! What `xebec import` takes over from a kubeadm or k3s cluster besides its objects: its networks and its keys.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use apimachinery::GroupResource;
use network::Subnet;
use registry::{codec, keys};
use serde_json::Value;
use store::KeyValue;

use crate::files;
use crate::flags::networking::NetworkingArgs;
use crate::pki::x509::{self, CertificateAuthority};

fn objects<'a>(kvs: &'a [KeyValue], prefix: &'a str) -> impl Iterator<Item = Value> + 'a {
    kvs.iter()
        .filter(|kv| kv.key.starts_with(prefix.as_bytes()))
        .filter_map(|kv| codec::decode(&kv.value).ok())
}

fn is_ipv4(cidr: &&str) -> bool {
    !cidr.contains(':')
}

/// Returns the settings that the converted objects in `kvs` imply.
pub(super) fn networking(kvs: &[KeyValue], service_cidrs: &[String]) -> NetworkingArgs {
    let key = keys::object_key(&GroupResource::new("", "configmaps"), "kube-system", "kubeadm-config");
    let kubeadm = objects(kvs, &key)
        .find_map(|found| yaml_serde::from_str(found["data"]["ClusterConfiguration"].as_str()?).ok());
    let kubeadm: Value = kubeadm.unwrap_or_default();
    let declared =
        kubeadm["networking"]["podSubnet"].as_str().and_then(|cidrs| cidrs.split(',').find(is_ipv4));
    NetworkingArgs {
        service_cidr: service_cidrs.iter().map(String::as_str).find(is_ipv4).map(str::to_owned),
        pod_cidr: declared.map(str::to_owned).or_else(|| covering(&node_cidrs(kvs))),
        cluster_domain: kubeadm["networking"]["dnsDomain"].as_str().map(str::to_owned),
    }
}

fn node_cidrs(kvs: &[KeyValue]) -> Vec<Subnet> {
    let prefix = keys::resource_prefix(&GroupResource::new("", "nodes"));
    objects(kvs, &prefix).filter_map(|node| node["spec"]["podCIDR"].as_str()?.parse().ok()).collect()
}

/// Returns the smallest CIDR of at least the usual size, a /16, that contains all of `cidrs`.
fn covering(cidrs: &[Subnet]) -> Option<String> {
    let first = u32::from(cidrs.first()?.network());
    let common =
        |cidr: &Subnet| (u32::from(cidr.network()) ^ first).leading_zeros().min(cidr.prefix().into());
    let prefix = cidrs.iter().map(common).fold(16, u32::min).max(1);
    Some(format!("{}/{prefix}", Ipv4Addr::from(first & (u32::MAX << (32 - prefix)))))
}

/// Copies the CA and the ServiceAccount signing key from kubeadm's `pki` or k3s's `tls` directory to `pki`.
pub(super) fn copy_keys(old: &Path, pki: &Path) -> Result<()> {
    let is_k3s = old.join("server-ca.crt").exists();
    let (ca, signing_key) = if is_k3s { ("server-ca", "service.key") } else { ("ca", "sa.key") };
    ensure!(
        old.join(format!("{ca}.crt")).exists(),
        "--pki-dir {} has neither ca.crt nor server-ca.crt; use a copy of /etc/kubernetes/pki or of \
         /var/lib/rancher/k3s/server/tls",
        old.display()
    );
    let mut pair = x509::read_pair(&old.join(format!("{ca}.crt")), &old.join(format!("{ca}.key")))?;
    CertificateAuthority::from_pair(&pair).with_context(|| format!("invalid CA in {}", old.display()))?;
    if is_k3s {
        // k3s signs client certificates with a second CA.
        pair.cert =
            format!("{}\n{}", pair.cert.trim_end(), files::read_to_string(&old.join("client-ca.crt"))?);
    }
    let path = old.join(signing_key);
    let signing_key = files::read_to_string(&path)?;
    auth::TokenSigner::from_pem(signing_key.as_bytes(), auth::ISSUER, Vec::new())
        .with_context(|| format!("invalid ServiceAccount key {}", path.display()))?;
    x509::write_pair(pki, "ca", &pair)?;
    files::write_secret(&pki.join("service-account.key"), signing_key.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cidr_covers_those_of_all_nodes() {
        let of =
            |cidrs: &[&str]| covering(&cidrs.iter().filter_map(|cidr| cidr.parse().ok()).collect::<Vec<_>>());
        assert_eq!(of(&[]), None);
        assert_eq!(of(&["10.42.1.0/24", "10.42.0.0/24"]).as_deref(), Some("10.42.0.0/16"));
        assert_eq!(of(&["10.43.1.0/24", "10.40.0.0/24"]).as_deref(), Some("10.40.0.0/14"));
    }
}
