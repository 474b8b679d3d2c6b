//! A master that is also a node (`--node`): it runs `xebec worker` as a supervised child process, so that a
//! failure of the kubelet costs no Raft vote.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::bootstrap::worker_join;
use cluster::child_process::{Process, ProcessEvent, Supervisor};
use cluster::flags::node::NodeArgs;
use cluster::pki::x509::{CA_LIFETIME, CertificateAuthority};
use http::Method;
use serde_json::json;
use store::StoreHandle;
use time::OffsetDateTime;
use tokio::sync::mpsc;

use crate::join_endpoint::{node_response, node_subject};
use crate::loopback::Loopback;

/// The key of the label and the default taint, as in kubeadm.
const ROLE: &str = "node-role.kubernetes.io/control-plane";
const GRACE: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval at which the label is restored, in case the Node was deleted and registered again.
const RELABEL_INTERVAL: Duration = Duration::from_secs(300);

/// The worker process of a master.
pub(crate) struct ColocatedNode {
    name: String,
    supervisor: Supervisor,
    events: mpsc::Receiver<ProcessEvent>,
}

impl ColocatedNode {
    /// Issues the node's credentials into `dir` and starts the worker with the additional `flags`.
    pub(crate) fn start(
        config: &MasterConfig,
        store: &StoreHandle,
        dir: &Path,
        node: &NodeArgs,
        flags: &[String],
    ) -> Result<ColocatedNode> {
        let name = config.member.name.clone();
        worker_join::ensure_same_name(dir, &name)?;
        let ca = CertificateAuthority::load(&config.pki, "ca")?;
        // No token or CSR yields a certificate for a master's name, so this one must not need renewal.
        let pair = ca.issue(&node_subject(&name), CA_LIFETIME, OffsetDateTime::now_utc())?;
        worker_join::save(dir, &node_response(config, store, &ca, pair.cert.clone())?, &pair)?;

        let servers: Vec<&str> = config.members.iter().map(|member| member.client_url.as_str()).collect();
        let mut args = vec![
            "worker".to_owned(),
            "--colocated".to_owned(),
            format!("--name={name}"),
            format!("--dir={}", dir.display()),
            format!("--node-ip={}", config.advertised_ip()?),
            format!("--server={}", servers.join(",")),
        ];
        args.extend(node.node_taint.is_empty().then(|| format!("--node-taint={ROLE}:NoSchedule")));
        args.extend(node.to_args().into_iter().chain(flags.iter().cloned()));
        let (mut supervisor, events) = Supervisor::new();
        supervisor.supervise(Process {
            name: name.clone(),
            args,
            log: None,
            pid_file: dir.join("pid"),
            grace: GRACE,
        });
        Ok(ColocatedNode { name, supervisor, events })
    }

    /// Gives the Node its role label, which a kubelet may not set, and logs the worker's failures.
    pub(crate) async fn maintain(node: Option<&mut ColocatedNode>, api: Loopback) -> Infallible {
        let Some(node) = node else { return std::future::pending().await };
        let (path, patch) =
            (format!("/api/v1/nodes/{}", node.name), json!({"metadata": {"labels": {ROLE: ""}}}));
        loop {
            let is_labeled = api.send(Method::PATCH, &path, &patch).await.is_success();
            let delay = if is_labeled { RELABEL_INTERVAL } else { RETRY_DELAY };
            match tokio::time::timeout(delay, node.events.recv()).await {
                Ok(Some(ProcessEvent::Exited { status_text, restart_in, .. })) => {
                    tracing::error!(status = status_text, ?restart_in, "worker process stopped");
                }
                Ok(Some(ProcessEvent::StartFailed { error, .. })) => {
                    tracing::error!(error, "failed to start the worker process");
                }
                Ok(None) | Err(_) => {}
            }
        }
    }

    /// Stops the worker. Its pods keep running.
    pub(crate) async fn stop(self) {
        self.supervisor.stop().await;
    }
}
