//! Generates the certificates, kubeconfig, join token and master configurations of an `xebec up` cluster.

use anyhow::Result;
use store::MemberId;
use time::OffsetDateTime;

use crate::bootstrap::endpoint::Endpoint;
use crate::bootstrap::local_cluster::{Cluster, ClusterDir, Master};
use crate::bootstrap::master_config::{MasterConfig, VirtualIp};
use crate::files;
use crate::pki::cluster_cas::{ClusterCas, MasterNames, ensure_master_certificates};
use crate::pki::{ca_rotation, join_token};

/// Returns the name and URL of each context of the admin kubeconfig, starting with the default.
pub fn urls(cluster: &Cluster) -> Vec<(String, String)> {
    let masters = cluster.masters.iter().map(|master| (master.name.clone(), master.url()));
    endpoint(cluster).context(cluster.networking.api_port).into_iter().chain(masters).collect()
}

fn endpoint(cluster: &Cluster) -> Endpoint {
    Endpoint { vip: cluster.virtual_ip(), ..Endpoint::default() }
}

/// Writes the certificates, the admin kubeconfig, the join token and each master's configuration.
pub fn prepare(cluster_dir: &ClusterDir, cluster: &Cluster, now: OffsetDateTime) -> Result<()> {
    ca_rotation::resume(&cluster_dir.pki())?;
    let cas = ClusterCas::load_or_create(&cluster_dir.pki(), now)?;
    cas.ensure_admin_credentials(&cluster_dir.pki(), &cluster_dir.admin_kubeconfig(), &urls(cluster), now)?;
    for master in &cluster.masters {
        let dir = cluster_dir.master(&master.name);
        let names = MasterNames {
            member: MemberId(master.id),
            name: &master.name,
            addresses: master.api_addresses().iter().map(std::net::SocketAddr::ip).collect(),
            tls_sans: endpoint(cluster).names(),
            peer_address: master.peer_ip().into(),
        };
        ensure_master_certificates(&cluster_dir.pki(), &dir, &names, &cluster.networking, now)?;
        files::write_json(&dir.join("config.json"), &master_config(cluster_dir, cluster, master))?;
    }
    if !cluster_dir.join_token().exists() {
        files::write_secret(&cluster_dir.join_token(), join_token::generate(&cas.ca.cert)?.as_bytes())?;
    }
    Ok(())
}

fn master_config(cluster_dir: &ClusterDir, cluster: &Cluster, master: &Master) -> MasterConfig {
    MasterConfig {
        cluster_id: cluster.id.clone(),
        member: master.member(),
        members: cluster.members(),
        api_addresses: master.api_addresses(),
        dir: cluster_dir.master(&master.name),
        pki: cluster_dir.pki(),
        networking: cluster.networking.clone(),
        components: cluster.components(),
        is_rehearsal: false,
        tls_sans: endpoint(cluster).names(),
        virtual_ip: cluster
            .redirected_ip()
            .map(|address| VirtualIp::Redirected { address, table: cluster.virtual_ip_table() })
            .or(cluster.virtual_ip().map(VirtualIp::OnLink)),
    }
}
