//! A temporary control plane of either system on a core of its own, and the identities of its clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use client::leader_election::{LEADER_PATH, Leader};
use endpoints::status::{STATUS_PATH, Status};
use http::{HeaderValue, Uri};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::{Value, from_value, json};
use tempfile::TempDir;
use testbed::block_on;
use testbed::ports::free_port;
use testbed::process::{ChildGuard, children, is_in_state};
use testbed::store::{ClusterState, Member, Program, initial_cluster, name};
use testbed::up::Up;
use transport::tls::{ClientTls, Trust};
use transport::{Connector, Route};

use super::client::Client;
use crate::store::endpoint::Endpoint;

/// The collection of the nodes' Leases.
pub(super) const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// The programs under test.
pub(super) enum System {
    Xebec(PathBuf),
    Upstream { api_server: PathBuf, etcd: PathBuf },
}

impl System {
    pub(super) fn name(&self) -> &'static str {
        match self {
            System::Xebec(_) => "xebec",
            System::Upstream { .. } => "upstream",
        }
    }
}

/// One core for the masters, and the others for the clients.
pub(super) struct Cores {
    masters: CpuSet,
    clients: CpuSet,
}

impl Cores {
    pub(super) fn divide() -> Result<Cores> {
        let (mut masters, mut clients) = (CpuSet::new(), sched_getaffinity(Pid::from_raw(0))?);
        let usable: Vec<usize> =
            (0..CpuSet::count()).filter(|core| clients.is_set(*core) == Ok(true)).collect();
        ensure!(usable.len() > 1, "this benchmark needs two cores: one for the masters and one for the load");
        masters.set(usable[usable.len() - 1])?;
        clients.unset(usable[usable.len() - 1])?;
        Ok(Cores { masters, clients })
    }
}

/// Running masters. Dropping them saves their logs, stops them and deletes their data.
pub(super) struct Cluster {
    /// The API servers.
    pub(super) urls: Vec<Uri>,
    xebec: Option<Up>,
    api_servers: Vec<ChildGuard>,
    etcd: Vec<Member>,
    /// The cluster directory. For either system it has `pki` and `logs`.
    dir: PathBuf,
    saved_logs: PathBuf,
    _parent: TempDir,
}

impl Cluster {
    /// Starts the masters on their core, and moves the calling thread to the other cores.
    pub(super) fn start(system: &System, masters: u8, cores: &Cores, saved_logs: &Path) -> Result<Cluster> {
        fs::create_dir_all(saved_logs)?;
        let parent = tempfile::Builder::new().prefix("xebec-bench-").tempdir()?;
        let mut cluster = Cluster {
            urls: Vec::new(),
            xebec: None,
            api_servers: Vec::new(),
            etcd: Vec::new(),
            dir: parent.path().join("cluster"),
            saved_logs: saved_logs.to_owned(),
            _parent: parent,
        };
        // The servers inherit this thread's core, so they also choose the defaults of a host with one core.
        sched_setaffinity(Pid::from_raw(0), &cores.masters)?;
        match system {
            System::Xebec(binary) => cluster.start_xebec(binary, masters)?,
            System::Upstream { api_server, etcd } => cluster.start_upstream(api_server, etcd, masters)?,
        }
        sched_setaffinity(Pid::from_raw(0), &cores.clients)?;
        Ok(cluster)
    }

    fn start_xebec(&mut self, binary: &Path, masters: u8) -> Result<()> {
        let up = self.xebec.insert(Up::in_dir(binary, &self.dir));
        // Linux schedules a session as a group. In this process's session, busy masters would take nearly all of the
        // group's weight to their core, and any other program could then starve the load generator.
        let mut command = Command::new("setsid");
        command.arg("--wait").arg(binary).args(["up", "--detach", "--dir"]).arg(&self.dir);
        // The default range has too few subnets for the returning nodes.
        command.args([&format!("--masters={masters}"), "--workers=0", "--pod-cidr=10.192.0.0/14"]);
        let output = command.output().context("failed to run setsid; install util-linux")?;
        ensure!(output.status.success(), "xebec up failed: {}", String::from_utf8_lossy(&output.stderr));
        let layout = up.layout()?;
        self.urls = (0..layout.masters).map(|master| layout.url(master)).collect::<Result<_>>()?;
        Ok(())
    }

    /// Starts a member of etcd and a kube-apiserver for each master, as kubeadm does.
    fn start_upstream(&mut self, api_server: &Path, etcd: &Path, masters: u8) -> Result<()> {
        let (pki, logs) = (self.dir.join("pki"), self.dir.join("logs"));
        fs::create_dir_all(&pki)?;
        fs::create_dir_all(&logs)?;
        let (key, mut ca) = (KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?, CertificateParams::default());
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(pki.join("ca.crt"), ca.self_signed(&key)?.pem())?;
        fs::write(pki.join("ca.key"), key.serialize_pem())?;
        fs::write(pki.join("ca.pub"), key.public_key_pem())?;
        let (certificate, key) = self.issue("kube-apiserver", "servers")?;
        fs::write(pki.join("server.pem"), certificate + &key)?;

        for name in (0..masters.into()).map(name) {
            self.etcd.push(Member::on_loopback(&name, logs.join(format!("etcd-{name}")), "http")?);
        }
        let members = initial_cluster(&self.etcd);
        for member in &mut self.etcd {
            member.start(&Program::new(etcd, true), &members, ClusterState::New)?;
            let port = free_port()?;
            let mut command = Command::new(api_server);
            command
                .current_dir(&pki)
                .args([format!("--etcd-servers={}", member.client_url), format!("--secure-port={port}")])
                .args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"])
                .args(["--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/16"])
                .args(["--tls-cert-file=server.pem", "--tls-private-key-file=server.pem"])
                .args(["--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction"])
                .args(["--client-ca-file=ca.crt", "--service-account-issuer=https://kubernetes.default.svc"])
                .args(["--service-account-key-file=ca.pub", "--service-account-signing-key-file=ca.key"]);
            let log = logs.join(format!("kube-apiserver-{}.log", member.name));
            self.api_servers.push(ChildGuard::spawn(&mut command, &log, None)?);
            self.urls.push(format!("https://127.0.0.1:{port}").parse()?);
        }
        Ok(())
    }

    /// Waits for all masters, and returns their version.
    pub(super) async fn wait_until_ready(&self) -> Result<String> {
        let connector = connector(&self.identity("bench", "system:masters")?)?;
        for url in &self.urls {
            Client::new(connector.clone(), url.clone(), None).get("/readyz").await?;
        }
        Ok(self.admin()?.get("/version").await?["gitVersion"].as_str().unwrap_or_default().to_owned())
    }

    fn pem(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.dir.join("pki").join(name)).with_context(|| format!("failed to read {name}"))
    }

    /// Returns a new certificate and its key.
    fn issue(&self, user: &str, group: &str) -> Result<(String, String)> {
        let issuer =
            Issuer::from_ca_cert_pem(&self.pem("ca.crt")?, KeyPair::from_pem(&self.pem("ca.key")?)?)?;
        let (key, mut params) = (
            KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?,
            CertificateParams::new(["127.0.0.1".to_owned()])?,
        );
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, group);
        params.distinguished_name.push(DnType::CommonName, user);
        Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
    }

    fn identity(&self, user: &str, group: &str) -> Result<ClientTls> {
        Ok(ClientTls { trust: Trust::Ca(self.pem("ca.crt")?), identity: Some(self.issue(user, group)?) })
    }

    pub(super) fn admin(&self) -> Result<Client> {
        Ok(Client::new(connector(&self.identity("bench", "system:masters")?)?, self.urls[0].clone(), None))
    }

    /// Creates a namespace and a ServiceAccount that administers it. Returns that account's clients, which use the
    /// masters in turn.
    pub(super) async fn add_tenant(&self, name: &str, clients_per_master: usize) -> Result<Vec<Client>> {
        let (admin, named) = (self.admin()?, json!({"metadata": {"name": name}}));
        let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
        admin.create("/api/v1/namespaces", named.clone()).await?;
        admin.create(&accounts, named).await?;
        let binding = json!({
            "metadata": {"name": name},
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "ServiceAccount", "name": name}],
        });
        admin
            .create(&format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{name}/rolebindings"), binding)
            .await?;
        let request = json!({"spec": {"expirationSeconds": 3 * 3600}});
        let issued = admin.create(&format!("{accounts}/{name}/token"), request).await?;
        let token = issued["status"]["token"].as_str().context("no token was issued")?;
        let authorization: HeaderValue = format!("Bearer {token}").parse()?;
        let connector = connector(&ClientTls { trust: Trust::Ca(self.pem("ca.crt")?), identity: None })?;
        let urls = self.urls.iter().cycle().take(clients_per_master * self.urls.len());
        Ok(urls.map(|url| Client::new(connector.clone(), url.clone(), Some(authorization.clone()))).collect())
    }

    /// Creates a ready Node and its Lease, and returns the node's identity.
    pub(super) async fn add_node(&self, admin: &Client, name: &str) -> Result<ClientTls> {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        admin.create("/api/v1/nodes", json!({"metadata": {"name": name}, "status": status})).await?;
        admin
            .create(NODE_LEASES, json!({"metadata": {"name": name}, "spec": {"holderIdentity": name}}))
            .await?;
        self.identity(&format!("system:node:{name}"), "system:nodes")
    }

    /// Returns the servers' processes that are running now, including Xebec's controller processes.
    pub(super) fn processes(&self) -> Vec<u32> {
        let mut pids: Vec<Pid> = self.api_servers.iter().map(ChildGuard::pid).collect();
        pids.extend(self.etcd.iter().flat_map(Member::pid));
        if let Some(Ok(layout)) = self.xebec.as_ref().map(Up::layout) {
            for master in (0..layout.masters).flat_map(|master| layout.pid(master)) {
                pids.push(master);
                pids.extend(children(master));
            }
        }
        pids.retain(|pid| !is_in_state(*pid, &['Z', 'X']));
        pids.iter().map(|pid| pid.as_raw().cast_unsigned()).collect()
    }

    /// Returns a value that changes with every Raft election, and whenever Xebec's leader lease is acquired.
    pub(super) fn leadership(&self) -> Result<Value> {
        if let Some(member) = self.etcd.first() {
            return Ok(Endpoint::of(member).status()?.raft_term.into());
        }
        let admin = self.admin()?;
        block_on(async {
            let (status, lease) = (admin.get(STATUS_PATH).await?, admin.get(LEADER_PATH).await?);
            let (status, lease): (Status, Leader) = (from_value(status)?, from_value(lease)?);
            Ok(json!([status.replica.term, lease.since()]))
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for entry in fs::read_dir(self.dir.join("logs")).into_iter().flatten().flatten() {
            // This fails for etcd's data directories, which are beside its logs.
            let _ = fs::copy(entry.path(), self.saved_logs.join(entry.file_name()));
        }
    }
}

/// Returns a connector that has no TLS session to resume.
pub(super) fn connector(identity: &ClientTls) -> Result<Connector> {
    Ok(Connector::new(Route::Cluster).with_tls(identity.config()?))
}
