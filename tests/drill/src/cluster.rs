//! The cluster under test: a temporary one, or the user's own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::ClientTls;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};

use crate::api::{Api, converged, holder};
use crate::local_cluster::LocalCluster;
use crate::nemesis::process::{self, Clocks};
use crate::nemesis::{Link, Target};
use crate::options::{Drill, LIVE_CUT_MAX, Options};

/// An identity whose writes must carry a fence.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
const HOLDER_WAIT: Duration = Duration::from_secs(30);

/// A cluster that exists for one drill. Torn down on drop.
pub(crate) struct Temporary {
    binary: PathBuf,
    clocks: Option<Clocks>,
    pub(crate) parent: tempfile::TempDir,
}

impl Temporary {
    /// Runs a command of the binary under test on this cluster.
    pub(crate) async fn xebec(&self, args: &[&str]) -> Result<()> {
        let output = tokio::process::Command::from(self.command(args)).kill_on_drop(true).output().await;
        let output = output.with_context(|| format!("failed to start {}", self.binary.display()))?;
        let text = || String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "xebec {} failed: {}", args[0], text());
        Ok(())
    }

    fn dir(&self) -> PathBuf {
        self.parent.path().join("cluster")
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--dir").arg(self.dir()).stdin(Stdio::null());
        if let Some(clocks) = &self.clocks {
            clocks.preload(&mut command);
        }
        command
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if self.dir().exists() {
            // `Drop` cannot report an error; a later `xebec down` cleans up any leftovers.
            let _ = self.command(&["down", "--purge"]).output();
        }
    }
}

/// A cluster with a client for each master.
pub(crate) struct Cluster {
    pub(crate) local: LocalCluster,
    pub(crate) apis: Vec<Arc<Api>>,
    /// `None` for the user's own cluster.
    pub(crate) temporary: Option<Temporary>,
}

impl Cluster {
    /// Starts masters and workers, each in its own network namespace.
    pub(crate) async fn up(options: &Options) -> Result<Cluster> {
        let parent = tempfile::Builder::new().prefix("xebec-drill-").tempdir()?;
        let clocks = (options.drill == Drill::Clock).then(|| Clocks::build(parent.path())).transpose()?;
        let temporary = Temporary { binary: options.binary.clone(), clocks, parent };
        let (masters, workers) = (options.masters.to_string(), options.drill.workers().to_string());
        temporary
            .xebec(&["up", "--masters", &masters, "--workers", &workers, "--isolate-masters", "--detach"])
            .await?;
        let mut cluster = Cluster::open(&temporary.dir()).await?;
        cluster.temporary = Some(temporary);
        Ok(cluster)
    }

    /// Connects to a running cluster.
    pub(crate) async fn open(dir: &Path) -> Result<Cluster> {
        let local = LocalCluster::open(dir)?;
        let mut apis = Vec::new();
        for master in 0..local.masters {
            apis.push(Arc::new(Api::connect(&local.url(master)?, &local.tls()?).await?));
        }
        Ok(Cluster { local, apis, temporary: None })
    }

    /// Issues a controller manager certificate from the cluster CA. Only such identities may send a fence.
    pub(crate) fn controller_tls(&self) -> Result<ClientTls> {
        let issuer = Issuer::from_ca_cert_pem(
            &self.local.pem("ca.crt")?,
            KeyPair::from_pem(&self.local.pem("ca.key")?)?,
        )?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, CONTROLLER_MANAGER);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let cert = params.signed_by(&key, &issuer)?;
        Ok(ClientTls { identity: Some((cert.pem(), key.serialize_pem())), ..self.local.tls()? })
    }
}

impl Target for Cluster {
    const STALLS_BOTH_WAYS: bool = true;

    fn names(&self) -> Vec<String> {
        self.local.nodes[..self.local.masters].iter().map(|node| node.name.clone()).collect()
    }

    fn pid(&self, member: usize) -> Result<Pid> {
        self.local.pid(member)
    }

    fn wal_dir(&self, member: usize) -> PathBuf {
        self.local.master_dir(member).join("data/log")
    }

    fn clocks(&self) -> Option<&Clocks> {
        self.temporary.as_ref()?.clocks.as_ref()
    }

    fn partition(&self, links: &[Link]) -> Result<()> {
        self.local.partition(links, self.temporary.is_none().then_some(LIVE_CUT_MAX))
    }

    async fn leader(&self) -> Result<usize> {
        Ok(holder(&self.apis, HOLDER_WAIT, None).await?.0)
    }

    async fn wipe(&self, member: usize) -> Result<()> {
        let pid = self.pid(member)?;
        process::pause(pid).await?;
        fs::remove_dir_all(self.local.master_dir(member).join("data"))?;
        process::end(pid, Signal::SIGKILL).await
    }

    /// The supervisor of `xebec up` restarts the masters.
    async fn recover(&self, limit: Duration) -> Result<bool> {
        Ok(converged(&self.apis, limit).await.is_some())
    }
}
