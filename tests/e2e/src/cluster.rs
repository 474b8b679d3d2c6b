//! A cluster started with `xebec up` in its own directory and torn down on drop.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::ConnectConfig;
use client::tls::ClientTls;
use http::{Method, StatusCode};
use serde_json::Value;
use testbed::block_on;
use testbed::up::Up;

use crate::binary::{Output, binary, run};
use crate::host;
use crate::kubectl::Kubectl;
use crate::registry::Registry;
use crate::scenario::eventually;

/// A master without a quorum takes eight seconds to reject a write.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for a leader lease holder.
const HOLDER_WAIT: Duration = Duration::from_secs(20);

/// A running cluster.
pub struct Cluster {
    up: Up,
    registry: OnceLock<Registry>,
}

impl Cluster {
    /// Runs `xebec up --detach` with `args` in a temporary directory.
    pub fn up(args: &[&str]) -> Result<Cluster> {
        let cluster = Cluster { up: Up::temporary(&binary()?, "xebec-e2e-")?, registry: OnceLock::new() };
        cluster.start(args)?;
        Ok(cluster)
    }

    /// Like [`Cluster::up`], but in `dir`, which is created if missing. `preload` is a shared library that
    /// intercepts the cluster's libc calls to inject faults.
    pub fn up_in(dir: &Path, args: &[&str], preload: Option<&Path>) -> Result<Cluster> {
        let mut cluster = Cluster::found_in(dir)?;
        if let Some(library) = preload {
            cluster.up.env.push(("LD_PRELOAD", library.into()));
        }
        cluster.start(args)?;
        Ok(cluster)
    }

    /// Adopts a cluster that was started elsewhere in `dir`. It is torn down on drop as well.
    pub fn found_in(dir: &Path) -> Result<Cluster> {
        Ok(Cluster { up: Up::in_dir(&binary()?, dir), registry: OnceLock::new() })
    }

    /// Restarts a stopped cluster and returns the output of `xebec up`.
    pub fn start(&self, args: &[&str]) -> Result<String> {
        self.run_up(args)?.ok().context("xebec up")
    }

    fn run_up(&self, args: &[&str]) -> Result<Output> {
        run(self.up.command(&["up", "--detach"]).args(args))
    }

    /// Runs `xebec up`, expects it to fail, and returns its output.
    pub fn start_rejected(&self, args: &[&str]) -> Result<String> {
        let output = self.run_up(args)?;
        ensure!(output.code != 0, "xebec up succeeded:\n{}", output.out);
        Ok(output.out + &output.err)
    }

    /// Runs `xebec down`, which keeps the data.
    pub fn stop(&self) -> Result<()> {
        block_on(self.up.run(&["down"]))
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
        let address = run(&mut self.up.command(&["status", "--registry-address"]))?.ok()?;
        let registry = Registry::start(self.dir().with_file_name("registry"), address.trim())?;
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
        self.up.dir()
    }

    /// Returns kubectl 1.36 with the admin kubeconfig.
    pub fn kubectl(&self) -> Result<Kubectl> {
        self.kubectl_version("1.36")
    }

    /// Returns kubectl `1.36` or `1.32` with the admin kubeconfig. It connects to the first master rather than
    /// the virtual IP, so that a scenario decides which master serves its requests.
    pub fn kubectl_version(&self, version: &str) -> Result<Kubectl> {
        Ok(Kubectl::new(version, &self.dir().join("admin.kubeconfig"))?.at("master-1"))
    }

    /// Returns the output of `xebec status -o json`, after checking that the exit code matches its verdict.
    pub fn status(&self) -> Result<Value> {
        let output = run(&mut self.up.command(&["status", "-o", "json"]))?;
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
        Ok(self.up.layout()?.pid_of(process)?.as_raw().try_into()?)
    }

    /// Sends a signal, such as `KILL` or `CONT`, to a cluster process.
    pub fn signal(&self, process: &str, signal: &str) -> Result<()> {
        host::signal(self.pid(process)?, signal).with_context(|| process.to_owned())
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
        let layout = self.up.layout()?;
        Ok(layout.names()[..layout.masters].to_vec())
    }

    /// Returns the worker names, in order.
    pub fn workers(&self) -> Result<Vec<String>> {
        let layout = self.up.layout()?;
        Ok(layout.names()[layout.masters..].to_vec())
    }

    /// Returns the cluster ID, which appears in paths outside the cluster directory.
    pub fn id(&self) -> Result<String> {
        Ok(self.up.layout()?.id)
    }

    /// Returns the cluster's index on this host, which prefixes its network interface names.
    pub fn number(&self) -> Result<u64> {
        Ok(self.up.layout()?.number)
    }

    /// Returns a worker's data directory.
    pub fn worker_dir(&self, worker: &str) -> PathBuf {
        self.dir().join("workers").join(worker)
    }

    /// Returns a worker's runtime directory, which does not survive a reboot.
    pub fn run_dir(&self, worker: &str) -> Result<PathBuf> {
        Ok(self.up.layout()?.run_dir(worker))
    }

    /// Returns the name of a worker's network namespace.
    pub fn netns(&self, worker: &str) -> Result<String> {
        Ok(format!("xebec{}-{worker}", self.number()?))
    }

    /// Returns the API server URL of a master.
    pub fn url(&self, master: &str) -> Result<String> {
        let text = std::fs::read_to_string(self.dir().join("masters").join(master).join("config.json"))?;
        let config: Value = serde_json::from_str(&text)?;
        config["member"]["client_url"].as_str().map(str::to_owned).context("config.json has no client URL")
    }

    /// Returns the admin's TLS configuration, for scenarios that send their own HTTP requests.
    pub fn admin_tls(&self) -> Result<ClientTls> {
        self.up.layout()?.tls()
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
        let client = rest::Api::direct(&self.url(master)?, &self.admin_tls()?, rest::Direct::default())?;
        let reply = client.request(method, path, body, RESPONSE_TIMEOUT).await?;
        Ok((reply.status, reply.json()))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.registry.take());
        if let Err(error) = self.up.remove()
            && !std::thread::panicking()
        {
            // The final host state comparison reports whatever is left behind.
            let _ = std::io::Write::write_fmt(
                &mut std::io::stderr(),
                format_args!("failed to tear down the cluster in {}: {error:#}\n", self.dir().display()),
            );
        }
    }
}
