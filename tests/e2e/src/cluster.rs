//! A cluster started with `xebec up` in its own directory and torn down on drop.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use client::ConnectConfig;
use client::tls::{ClientTls, Trust};
use client::transport::request_once;
use http::{Method, Request, StatusCode};
use serde_json::Value;

use crate::binary::{Output, binary, run, xebec};
use crate::host;
use crate::kubectl::Kubectl;
use crate::registry::Registry;
use crate::scenario::eventually;

const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// A master without a quorum takes eight seconds to reject a write.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for a leader lease holder.
const HOLDER_WAIT: Duration = Duration::from_secs(20);

/// A running cluster.
pub struct Cluster {
    dir: PathBuf,
    /// A shared library injected into every cluster process through `LD_PRELOAD`.
    preload: Option<PathBuf>,
    registry: OnceLock<Registry>,
    // Deletes the temporary parent directory on drop; `None` if the caller owns the directory.
    _parent: Option<tempfile::TempDir>,
}

impl Cluster {
    /// Runs `xebec up --detach` with `args` in a temporary directory.
    pub fn up(args: &[&str]) -> Result<Cluster> {
        let parent = tempfile::Builder::new().prefix("xebec-e2e-").tempdir()?;
        let dir = parent.path().join("cluster");
        let cluster = Cluster { dir, preload: None, registry: OnceLock::new(), _parent: Some(parent) };
        cluster.start(args)?;
        Ok(cluster)
    }

    /// Like [`Cluster::up`], but in `dir`, which is created if missing. `preload` is a shared library that
    /// intercepts the cluster's libc calls to inject faults.
    pub fn up_in(dir: &Path, args: &[&str], preload: Option<&Path>) -> Result<Cluster> {
        let preload = preload.map(Path::to_path_buf);
        let cluster = Cluster { dir: dir.to_owned(), preload, registry: OnceLock::new(), _parent: None };
        cluster.start(args)?;
        Ok(cluster)
    }

    /// Adopts a cluster that was started elsewhere in `dir`. It is torn down on drop as well.
    pub fn found_in(dir: &Path) -> Cluster {
        Cluster { dir: dir.to_owned(), preload: None, registry: OnceLock::new(), _parent: None }
    }

    /// Restarts a stopped cluster and returns the output of `xebec up`.
    pub fn start(&self, args: &[&str]) -> Result<String> {
        self.run_up(args)?.ok().context("xebec up")
    }

    fn run_up(&self, args: &[&str]) -> Result<Output> {
        let dir = self.dir.display().to_string();
        let mut command = Command::new(binary()?);
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        run(command.args(["up", "--dir", &dir, "--detach"]).args(args))
    }

    /// Runs `xebec up`, expects it to fail, and returns its output.
    pub fn start_rejected(&self, args: &[&str]) -> Result<String> {
        let output = self.run_up(args)?;
        ensure!(output.code != 0, "xebec up succeeded:\n{}", output.out);
        Ok(output.out + &output.err)
    }

    /// Runs `xebec down`, which keeps the data.
    pub fn stop(&self) -> Result<()> {
        xebec(&["down", "--dir", &self.dir.display().to_string()])?.ok().context("xebec down")?;
        Ok(())
    }

    /// Starts a local image registry on first use and returns the reference of its `busybox:1` image.
    pub fn registry(&self) -> Result<String> {
        Ok(self.open_registry()?.image())
    }

    /// Returns the local image registry, which is started on first use.
    pub fn open_registry(&self) -> Result<&Registry> {
        if let Some(registry) = self.registry.get() {
            return Ok(registry);
        }
        let dir = self.dir.display().to_string();
        let address = xebec(&["status", "--dir", &dir, "--registry-address"])?.ok()?;
        let registry = Registry::start(self.dir.with_file_name("registry"), address.trim())?;
        Ok(self.registry.get_or_init(|| registry))
    }

    /// Serves the same images on a second port that requires the credentials `reader:reader`, configures the
    /// workers to pull from it over plain HTTP, and returns the reference of `busybox:1`.
    pub fn private_registry(&self) -> Result<String> {
        let address = self.open_registry()?.lock()?;
        for worker in self.workers()? {
            let dir = self.worker_dir(&worker).join("containerd/certs.d").join(&address);
            std::fs::create_dir_all(&dir)?;
            std::fs::write(dir.join("hosts.toml"), format!("[host.\"http://{address}\"]\n"))?;
        }
        Ok(format!("{address}/busybox:1"))
    }

    /// Returns the cluster directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns kubectl 1.36 with the admin kubeconfig.
    pub fn kubectl(&self) -> Result<Kubectl> {
        self.kubectl_version("1.36")
    }

    /// Returns kubectl `1.36` or `1.32` with the admin kubeconfig. It connects to the first master rather than
    /// the virtual IP, so that a scenario decides which master serves its requests.
    pub fn kubectl_version(&self, version: &str) -> Result<Kubectl> {
        Ok(Kubectl::new(version, &self.dir.join("admin.kubeconfig"))?.at("master-1"))
    }

    /// Returns the output of `xebec status -o json`, after checking that the exit code matches its verdict.
    pub fn status(&self) -> Result<Value> {
        let output = xebec(&["status", "--dir", &self.dir.display().to_string(), "-o", "json"])?;
        let status: Value = serde_json::from_str(&output.out).with_context(|| output.err.clone())?;
        let is_healthy = status["verdict"] == "healthy";
        ensure!(is_healthy == (output.code == 0), "exit code {} for {status}", output.code);
        Ok(status)
    }

    /// Waits for a leader lease holder and returns its name.
    pub fn holder(&self) -> Result<String> {
        eventually("a master holds the leader lease", HOLDER_WAIT, || {
            let holder = self.status()?["leaderLease"]["holder"].as_str().map(str::to_owned);
            holder.context("the leader lease has no holder")
        })
    }

    /// Returns the PID of the named master or worker, or of the `supervisor`.
    pub fn pid(&self, process: &str) -> Result<u32> {
        let path = match process {
            "supervisor" => self.dir.join("supervisor.pid"),
            master if master.starts_with("master") => self.dir.join("masters").join(master).join("pid"),
            worker => self.dir.join("workers").join(worker).join("pid"),
        };
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(text.trim().parse()?)
    }

    /// Sends a signal, such as `KILL` or `CONT`, to a cluster process.
    pub fn signal(&self, process: &str, signal: &str) -> Result<()> {
        let pid = self.pid(process)?.to_string();
        let status = Command::new("kill").args([&format!("-{signal}"), &pid]).status()?;
        ensure!(status.success(), "kill -{signal} {pid} ({process})");
        Ok(())
    }

    /// Pauses a cluster process and waits until all its threads have stopped.
    pub fn pause(&self, process: &str) -> Result<()> {
        host::pause(self.pid(process)?)
    }

    /// Waits until the `/readyz` endpoint of `master` succeeds.
    pub fn wait_ready(&self, master: &str, wait: Duration) -> Result<()> {
        let kubectl = self.kubectl()?.at(master);
        eventually(&format!("{master} is ready"), wait, || {
            kubectl.ok(&["get", "--raw", "/readyz"]).map(|_| ())
        })
    }

    /// Returns the master names, in order.
    pub fn masters(&self) -> Result<Vec<String>> {
        self.names("masters")
    }

    /// Returns the worker names, in order.
    pub fn workers(&self) -> Result<Vec<String>> {
        self.names("workers")
    }

    /// Returns the cluster ID, which appears in paths outside the cluster directory.
    pub fn id(&self) -> Result<String> {
        self.plan()?["id"].as_str().map(str::to_owned).context("cluster.json has no id")
    }

    /// Returns the cluster's index on this host, which prefixes its network interface names.
    pub fn number(&self) -> Result<u64> {
        self.plan()?["number"].as_u64().context("cluster.json has no number")
    }

    /// Returns a worker's data directory.
    pub fn worker_dir(&self, worker: &str) -> PathBuf {
        self.dir.join("workers").join(worker)
    }

    /// Returns a worker's runtime directory, which does not survive a reboot.
    pub fn run_dir(&self, worker: &str) -> Result<PathBuf> {
        Ok(Path::new("/run/xebec").join(self.id()?).join(worker))
    }

    /// Returns the name of a worker's network namespace.
    pub fn netns(&self, worker: &str) -> Result<String> {
        Ok(format!("xebec{}-{worker}", self.number()?))
    }

    fn plan(&self) -> Result<Value> {
        Ok(serde_json::from_str(&std::fs::read_to_string(self.dir.join("cluster.json"))?)?)
    }

    fn names(&self, kind: &str) -> Result<Vec<String>> {
        let plan = self.plan()?;
        let all = plan[kind].as_array().into_iter().flatten();
        all.map(|one| one["name"].as_str().map(str::to_owned).context("missing name in cluster.json"))
            .collect()
    }

    /// Returns the API server URL of a master.
    pub fn url(&self, master: &str) -> Result<String> {
        let text = std::fs::read_to_string(self.dir.join("masters").join(master).join("config.json"))?;
        let config: Value = serde_json::from_str(&text)?;
        config["member"]["client_url"].as_str().map(str::to_owned).context("config.json has no client URL")
    }

    /// Returns the admin's TLS configuration, for scenarios that send their own HTTP requests.
    pub fn admin_tls(&self) -> Result<ClientTls> {
        let read = |name: &str| std::fs::read_to_string(self.dir.join("pki").join(name));
        Ok(ClientTls {
            trust: Trust::Ca(read("ca.crt")?),
            identity: Some((read("admin.crt")?, read("admin.key")?)),
        })
    }

    /// Returns an admin client configuration for the given masters.
    pub fn connect_config(&self, masters: &[String], follow_leader: bool) -> Result<ConnectConfig> {
        let servers = masters.iter().map(|master| Ok(self.url(master)?.parse()?));
        Ok(ConnectConfig {
            servers: servers.collect::<Result<_>>()?,
            tls: self.admin_tls()?,
            bearer_token: None,
            follow_leader,
            leader_floor: 0,
            user_agent: "xebec-e2e".to_owned(),
            request_timeout: REQUEST_TIMEOUT,
        })
    }

    /// Sends one request with an optional JSON body to one master.
    pub async fn request(
        &self,
        master: &str,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Value)> {
        let tls = self.admin_tls()?;
        let body = body.map(serde_json::to_vec).transpose()?.unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url(master)?))
            .header("content-type", "application/json")
            .body(Bytes::from(body))?;
        let request = request_once(&tls, None, request, RESPONSE_BYTES_MAX);
        let result = tokio::time::timeout(RESPONSE_TIMEOUT, request).await.context("request timed out")?;
        let (status, response) = result.map_err(|error| anyhow!("{error}"))?;
        Ok((status, serde_json::from_slice(&response).unwrap_or(Value::Null)))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.registry.take());
        let stopped = xebec(&["down", "--dir", &self.dir.display().to_string(), "--purge"]);
        if !matches!(&stopped, Ok(output) if output.code == 0) && !std::thread::panicking() {
            // The final host state comparison reports whatever is left behind.
            let _ = std::io::Write::write_fmt(
                &mut std::io::stderr(),
                format_args!("failed to tear down the cluster in {}: {stopped:?}\n", self.dir.display()),
            );
        }
    }
}
