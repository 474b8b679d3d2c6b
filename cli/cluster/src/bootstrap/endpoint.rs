//! The addresses that all masters of a cluster share: the virtual IP, a load balancer, and further names in the
//! serving certificates. The upstream counterparts are kubeadm's `controlPlaneEndpoint` and `certSANs`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::Result;
use http::uri::Authority;
use serde::{Deserialize, Serialize};

use crate::components::Components;
use crate::files;

const FILE: &str = "endpoint.json";

/// The contents of `cluster/endpoint.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Endpoint {
    /// The virtual IP, which the leader lease holder has.
    pub vip: Option<Ipv4Addr>,
    /// The `HOST[:PORT]` of an external load balancer.
    pub control_plane_endpoint: Option<String>,
    /// Further DNS names and IP addresses for the serving certificates.
    pub tls_sans: Vec<String>,
    /// Kept in this file because they are saved and inherited in the same way.
    pub components: Components,
}

impl Endpoint {
    /// Reads the file from the shared directory. A cluster without a shared address has none.
    pub fn read(shared: &Path) -> Result<Endpoint> {
        let path = shared.join(FILE);
        if path.exists() { files::read_json(&path) } else { Ok(Endpoint::default()) }
    }

    /// Saves the settings in the masters' shared directory.
    pub fn write(&self, shared: &Path) -> Result<()> {
        files::write_json(&shared.join(FILE), self)
    }

    fn load_balancer(&self) -> Option<Authority> {
        self.control_plane_endpoint.as_ref()?.parse().ok()
    }

    /// Returns the DNS names and IP addresses that every serving certificate must have.
    pub fn names(&self) -> Vec<String> {
        let load_balancer = self.load_balancer().map(|it| it.host().trim_matches(['[', ']']).to_owned());
        self.tls_sans
            .iter()
            .cloned()
            .chain(self.vip.map(|vip| vip.to_string()))
            .chain(load_balancer)
            .collect()
    }

    /// Returns the addresses at which some master listens on `api_port`, whichever masters the cluster has by now. A name
    /// that does not resolve is left out.
    pub async fn addresses(&self, api_port: u16) -> Vec<Ipv4Addr> {
        let mut found = Vec::from_iter(self.vip);
        if let Some(balancer) =
            self.load_balancer().filter(|it| it.port_u16().is_none_or(|port| port == api_port))
        {
            let resolved = tokio::net::lookup_host((balancer.host(), api_port)).await;
            found.extend(resolved.into_iter().flatten().find_map(|address| match address {
                SocketAddr::V4(address) => Some(*address.ip()),
                SocketAddr::V6(_) => None,
            }));
        }
        found
    }

    /// Returns the name and URL of the kubeconfig context that outlives any one master, if there is one.
    pub fn context(&self, api_port: u16) -> Option<(String, String)> {
        let url = match self.load_balancer() {
            Some(it) => format!("https://{}:{}", it.host(), it.port_u16().unwrap_or(api_port)),
            None => format!("https://{}:{api_port}", self.vip?),
        };
        Some((rest::SHARED_CONTEXT.to_owned(), url))
    }
}
