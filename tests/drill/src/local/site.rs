//! An application on this host. Client commands run as processes, so that a step means what the same command means in a
//! terminal.

use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, anyhow, ensure};
use async_trait::async_trait;
use http::Request;
use http_body_util::{BodyExt, Limited};
use testbed::local_cluster::LocalCluster;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use transport::Body;

use crate::place::{COMMAND_TIMEOUT, ExecCheck, HttpCheck, Site};
use crate::recorder::Printer;

/// The largest body that is searched for text: more than any page meant for a probe.
const BODY_BYTES_MAX: usize = 4 << 20;

pub(crate) struct LocalSite {
    binary: PathBuf,
    kubeconfig: PathBuf,
    shared_dir: PathBuf,
    /// `None` if no node runs containers.
    cluster: Option<LocalCluster>,
    /// The process of the dashboard, which ends with the site.
    dashboard: Option<Child>,
}

impl LocalSite {
    /// Returns the site of a control plane whose nodes run nothing.
    pub(crate) fn without_containers(binary: &Path, kubeconfig: PathBuf, shared_dir: PathBuf) -> LocalSite {
        LocalSite { binary: binary.to_owned(), kubeconfig, shared_dir, cluster: None, dashboard: None }
    }

    /// Creates the shared directory beside a temporary cluster. Pods of any user can write to it, but the host's other
    /// users cannot reach it.
    pub(super) fn of(binary: &Path, cluster: &LocalCluster) -> Result<LocalSite> {
        let private = cluster.dir.with_file_name("storage");
        let shared = private.join("shared");
        fs::create_dir_all(&shared)?;
        fs::set_permissions(&private, Permissions::from_mode(0o700))?;
        fs::set_permissions(&shared, Permissions::from_mode(0o777))?;
        let site = LocalSite::without_containers(binary, cluster.dir.join("admin.kubeconfig"), shared);
        Ok(LocalSite { cluster: Some(cluster.clone()), ..site })
    }

    /// Starts a dashboard. Its address is a credential, and so is not recorded.
    pub(super) async fn show_access(&mut self, print: &Printer) -> Result<()> {
        let dashboard = self.command(&["dashboard"]).stderr(Stdio::null()).spawn()?;
        let output =
            self.dashboard.insert(dashboard).stdout.as_mut().context("the dashboard has no output")?;
        let address = BufReader::new(output).lines().next_line().await?;
        print(&format!("look around with: export KUBECONFIG={}", self.kubeconfig.display()));
        print(&format!(
            "dashboard: {}",
            address.as_deref().unwrap_or("failed to start; try `xebec dashboard`")
        ));
        Ok(())
    }

    /// Returns a command whose process is killed when it is dropped.
    fn command(&self, args: &[&str]) -> Command {
        let (own, passed_on) = args.split_at(args.iter().position(|arg| *arg == "--").unwrap_or(args.len()));
        let mut command = Command::new(&self.binary);
        command.args(own).arg("--kubeconfig").arg(&self.kubeconfig).args(passed_on);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }
}

#[async_trait(?Send)]
impl Site for LocalSite {
    async fn xebec(&self, args: &[&str], input: &str) -> Result<String> {
        let spawned = self.command(args).spawn();
        let mut child = spawned.with_context(|| format!("failed to start {}", self.binary.display()))?;
        let finished = async {
            if let Some(mut stdin) = child.stdin.take() {
                // A command that exits without reading says why.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(COMMAND_TIMEOUT, finished).await;
        let output = output.with_context(|| {
            format!("`xebec {}` ran for {COMMAND_TIMEOUT:?}", redact::text(&args.join(" ")))
        })??;
        ensure!(
            output.status.success(),
            "{} ({})",
            redact::text(String::from_utf8_lossy(&output.stderr).trim()),
            output.status
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    async fn http(&self, worker: usize, http: &HttpCheck, address: SocketAddr) -> Result<()> {
        let request = Request::get(http.path.as_deref().unwrap_or("/")).header("host", &http.service);
        let namespace = self.cluster.as_ref().context("no node runs containers")?.namespace(worker)?;
        let stream = namespace.context("the worker has no network namespace")?.connect(address).await?;
        let response = transport::client::send_over(Box::new(stream), request.body(Body::default())?).await?;
        let status = response.status();
        ensure!(status.is_success() || status.is_redirection(), "HTTP status {status}");
        if !http.contains.is_empty() {
            let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
            let body = body.map_err(|error| anyhow!(error))?.to_bytes();
            ensure!(
                String::from_utf8_lossy(&body).contains(&http.contains),
                "the body lacks {:?}",
                http.contains
            );
        }
        Ok(())
    }

    async fn exec(&self, exec: &ExecCheck) -> Result<()> {
        self.xebec(&exec.arguments(), "").await.map(drop)
    }

    async fn run(&self, words: &[String], dir: &Path) -> Result<()> {
        let (program, args) = words.split_first().context("the command is empty")?;
        let mut command = Command::new(program);
        command.args(args).current_dir(dir);
        command.env("KUBECONFIG", &self.kubeconfig).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.with_context(|| format!("failed to start {program}"))?;
        let printed = [output.stdout, output.stderr].concat();
        ensure!(
            output.status.success(),
            "{} ({})",
            redact::text(String::from_utf8_lossy(&printed).trim()),
            output.status
        );
        Ok(())
    }

    fn running_pods(&self) -> Vec<String> {
        self.cluster.as_ref().map(LocalCluster::running_pods).unwrap_or_default()
    }

    fn shared_dir(&self) -> &Path {
        &self.shared_dir
    }
}
