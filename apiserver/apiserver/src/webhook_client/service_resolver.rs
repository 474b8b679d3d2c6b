//! Resolution of a Service to one of its endpoints. The upstream counterpart is `ResolveEndpoint` in
//! `k8s.io/apiserver/pkg/util/proxy`, which `--enable-aggregator-routing` selects.

use std::net::SocketAddr;

use apimachinery::ApiError;
use apimachinery::json::items;
use apimachinery::selector::LabelSelector;
use registry::{ListOptions, ReadAt, Registry};
use serde_json::{Map, Value};

use crate::egress::{Destination, is_routable};

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceReference {
    /// Namespace of the Service.
    pub namespace: String,
    /// Name of the Service.
    pub name: String,
    /// Port number in the Service's spec.
    pub port: u16,
}

/// The reason why a Service has no address to dial.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unresolved {
    #[error("service {0:?} not found")]
    Service(String),
    #[error("no service port {0} found for service {1:?}")]
    Port(u16, String),
    #[error("no endpoints available for service {0:?}")]
    Slices(String),
    #[error("no endpoints available for service {name:?}")]
    Endpoints { name: String, port_name: String },
    #[error(transparent)]
    Read(#[from] ApiError),
}

impl ServiceReference {
    pub(crate) fn from_value(reference: &Value) -> ServiceReference {
        let text = |field: &str| reference[field].as_str().unwrap_or_default().to_owned();
        let port = reference["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443);
        ServiceReference { namespace: text("namespace"), name: text("name"), port }
    }

    /// Returns the name that the certificate of the endpoints must have.
    pub(crate) fn host(&self) -> String {
        format!("{}.{}.svc", self.name, self.namespace)
    }

    /// Returns a random ready endpoint, from local state.
    pub(crate) async fn resolve(&self, registry: &Registry) -> Result<Destination, Unresolved> {
        let catalog = registry.catalog().snapshot();
        let kind = |group, resource| catalog.stored_kind(group, resource).ok_or_else(ApiError::no_such_path);
        let (services, slices) = (kind("", "services")?, kind("discovery.k8s.io", "endpointslices")?);
        let service = match registry.get(services, &self.namespace, &self.name, ReadAt::Any).await {
            Err(error) if error.code == 404 => return Err(Unresolved::Service(self.name.clone())),
            stored => registry::decode(services, &stored?).await?,
        };
        if service["spec"]["type"] == "ExternalName" {
            let name = service["spec"]["externalName"].as_str().unwrap_or_default();
            return Ok(Destination { address: format!("{name}:{}", self.port), node: None, pod: None });
        }
        let port =
            items(&service["spec"]["ports"]).iter().find(|port| port["port"] == self.port && is_tcp(port));
        let port_name = name_of(port.ok_or_else(|| Unresolved::Port(self.port, self.name.clone()))?);

        let label = Map::from_iter([("kubernetes.io/service-name".to_owned(), self.name.as_str().into())]);
        let labels = LabelSelector::from_match_labels(&label);
        let options = ListOptions { labels, at: ReadAt::Any, ..ListOptions::default() };
        let stored = registry.list(slices, &self.namespace, &options).await?.items;
        if stored.is_empty() {
            return Err(Unresolved::Slices(self.name.clone()));
        }
        let random = usize::try_from(registry.random() >> 33).unwrap_or_default();
        for slice in stored.iter().cycle().skip(random % stored.len()).take(stored.len()) {
            let ready = ready_addresses(&registry::decode(slices, slice).await?, port_name);
            if let Some(address) = ready.get(random / stored.len() % ready.len().max(1)) {
                return Ok(address.clone());
            }
        }
        Err(Unresolved::Endpoints { name: self.name.clone(), port_name: port_name.to_owned() })
    }
}

fn name_of(port: &Value) -> &str {
    port["name"].as_str().unwrap_or_default()
}

fn is_tcp(port: &Value) -> bool {
    port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP")
}

fn ready_addresses(slice: &Value, port_name: &str) -> Vec<Destination> {
    let port = items(&slice["ports"]).iter().find(|port| name_of(port) == port_name);
    let Some(port) = port.and_then(|port| u16::try_from(port["port"].as_u64()?).ok()) else {
        return Vec::new();
    };
    items(&slice["endpoints"])
        .iter()
        .filter(|endpoint| endpoint["conditions"]["ready"] != false)
        .filter_map(|endpoint| {
            let ip = endpoint["addresses"][0].as_str()?.parse().ok().filter(|ip| is_routable(*ip))?;
            let node = endpoint["nodeName"].as_str().map(str::to_owned);
            Some(Destination { address: SocketAddr::new(ip, port).to_string(), node, pod: None })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_ready_and_routable_endpoints_of_the_named_port_are_dialed() {
        let slice = json!({
            "ports": [{"name": "metrics", "port": 80}, {"name": "https", "port": 8443}],
            "endpoints": [
                {"addresses": ["10.0.0.1"], "nodeName": "n1"},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                {"addresses": ["169.254.169.254"], "conditions": {"ready": true}},
            ],
        });
        assert_eq!(ready_addresses(&slice, "https"), [Destination::from_authority("n1@10.0.0.1:8443")]);
        assert!(ready_addresses(&slice, "").is_empty());
    }
}
