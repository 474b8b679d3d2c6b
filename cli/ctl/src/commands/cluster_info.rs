//! `xebec cluster-info`: prints the addresses of the control plane and of the cluster's own Services.

use anyhow::Result;
use apimachinery::json::text;
use clap::Args;

use crate::kubeconfig::ConnectionArgs;
use crate::session::Session;
use crate::terminal;

/// Print the addresses of the control plane and of the cluster's own Services.
#[derive(Args, Clone, Debug)]
pub struct ClusterInfo {
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ClusterInfo {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let namespace = if session.is_namespace_explicit { &session.namespace } else { "kube-system" };
        let services = session
            .list("services", namespace, &[("labelSelector", "kubernetes.io/cluster-service=true")])
            .await?;
        let server = session.api.server();
        terminal::line(format_args!("Kubernetes control plane is running at {server}"))?;
        for service in &services {
            let name = text(&service["metadata"]["name"]);
            let port = &service["spec"]["ports"][0];
            let target = match text(&port["name"]) {
                port_name if port_name == "https" || port["port"] == 443 => {
                    format!("https:{name}:{port_name}")
                }
                "" => name.to_owned(),
                port_name => format!("{name}:{port_name}"),
            };
            let label = service["metadata"]["labels"]["kubernetes.io/name"].as_str().unwrap_or(name);
            terminal::line(format_args!(
                "{label} is running at {server}/api/v1/namespaces/{namespace}/services/{target}/proxy"
            ))?;
        }
        terminal::line("\nTo further debug and diagnose cluster problems, use 'kubectl cluster-info dump'.")
    }
}
