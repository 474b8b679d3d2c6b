//! Standalone masters, each in a network namespace of its own, for procedures that `xebec up` would do in one step.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use client::{ClientTls, Trust};
use http::{Method, Request};
use http_body_util::BodyExt;
use network::{Links, Namespace, Subnet};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;
use transport::Body;

use crate::nemesis::process;

/// The cluster's virtual IP. The hosts share a link that is connected to nothing else, so any addresses do.
pub(crate) const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Hosts on one bridge, with a directory and at most one master each. Torn down on drop.
pub(crate) struct Hosts {
    binary: PathBuf,
    /// The hosts, followed by the namespace of the bridge.
    namespaces: Vec<Namespace>,
    masters: Vec<Option<Child>>,
    root: tempfile::TempDir,
}

/// Returns the name of a host and of its master.
pub(crate) fn name(host: usize) -> String {
    format!("master-{}", host + 1)
}

/// Returns the address of a host.
pub(crate) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, host as u8 + 1)
}

impl Hosts {
    pub(crate) async fn new(binary: &Path, count: usize) -> Result<Hosts> {
        let mut hosts = Hosts {
            binary: binary.to_owned(),
            namespaces: Vec::new(),
            masters: (0..count).map(|_| None).collect(),
            root: tempfile::Builder::new().prefix("xebec-drill-").tempdir()?,
        };
        for number in 0..=count {
            hosts.namespaces.push(Namespace::create(&hosts.path("netns"), &number.to_string())?);
        }
        let switch = Links::open(hosts.namespaces.last())?;
        switch.create_bridge("lan").await?;
        switch.up("lan").await?;
        for (host, namespace) in hosts.namespaces[..count].iter().enumerate() {
            switch.create_veth(&name(host), "eth0").await?;
            switch.move_to("eth0", namespace).await?;
            switch.attach(&name(host), "lan").await?;
            switch.up(&name(host)).await?;
            let links = Links::open(Some(namespace))?;
            links.add_address("eth0", Subnet::new(address(host), 24)?).await?;
            links.up("eth0").await?;
            links.up("lo").await?;
        }
        Ok(hosts)
    }

    /// Returns a path in the temporary directory. A host's `--dir` is the path of its name.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn spawn(&self, host: usize, args: &[&str], stdout: Stdio, stderr: Stdio) -> Result<Child> {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--dir").arg(self.path(&name(host))).process_group(0);
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        // The settings of a real master on this host must not apply.
        command.env("XEBEC_CONFIG_FILE", "/dev/null");
        let child = self.namespaces[host].run(|| command.spawn())?;
        child.with_context(|| format!("failed to start {}", self.binary.display()))
    }

    /// Runs a command of the binary under test on a host, with its `--dir`.
    pub(crate) async fn run(&self, host: usize, args: &[&str]) -> Result<Output> {
        let child = self.spawn(host, args, Stdio::piped(), Stdio::piped())?;
        Ok(tokio::task::spawn_blocking(|| child.wait_with_output()).await??)
    }

    /// Like [`Hosts::run`], for a command that must succeed. Returns its standard output.
    pub(crate) async fn xebec(&self, host: usize, args: &[&str]) -> Result<String> {
        let output = self.run(host, args).await?;
        ensure!(
            output.status.success(),
            "xebec {} failed: {}",
            args[0],
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Starts the master of a host, without waiting for it.
    pub(crate) fn start(&mut self, host: usize, flags: &[&str]) -> Result<()> {
        let (name, address) = (name(host), address(host).to_string());
        let log = File::options().create(true).append(true).open(self.path(&format!("{name}.log")))?;
        let args = [&["master", "--name", &name, "--address", &address], flags].concat();
        self.masters[host] = Some(self.spawn(host, &args, log.try_clone()?.into(), log.into())?);
        Ok(())
    }

    /// Stops the master of a host, if it runs.
    pub(crate) async fn stop(&mut self, host: usize, signal: Signal) -> Result<()> {
        let Some(child) = &mut self.masters[host] else { return Ok(()) };
        process::end(Pid::from_raw(child.id().try_into()?), signal).await?;
        child.wait()?;
        self.masters[host] = None;
        Ok(())
    }

    /// Plugs or unplugs a host.
    pub(crate) async fn set_connected(&self, host: usize, is_connected: bool) -> Result<()> {
        let switch = Links::open(self.namespaces.last())?;
        Ok(if is_connected { switch.up(&name(host)).await } else { switch.down(&name(host)).await }?)
    }

    pub(crate) async fn has_virtual_ip(&self, host: usize) -> Result<bool> {
        let addresses = Links::open(Some(&self.namespaces[host]))?.addresses().await?;
        Ok(addresses.iter().any(|found| found.subnet.address() == VIRTUAL_IP))
    }

    /// Returns the last line that the master of a host has logged.
    pub(crate) fn last_words(&self, host: usize) -> String {
        let log = fs::read_to_string(self.path(&format!("{}.log", name(host)))).unwrap_or_default();
        log.lines().last().unwrap_or_default().to_owned()
    }

    /// Sends a request to a master from its own host, as the administrator. Returns the body of a successful response.
    pub(crate) async fn request(
        &self,
        host: usize,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value> {
        let pem = |file: &str| fs::read_to_string(self.path(&name(host)).join("cluster").join(file));
        let tls = ClientTls {
            trust: Trust::Ca(pem("ca.crt")?),
            identity: Some((pem("admin.crt")?, pem("admin.key")?)),
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", address(host).to_string())
            .header("content-type", "application/json")
            .body(Body::full(body.map(Value::to_string).unwrap_or_default()))?;
        let exchange = async {
            let stream = self.namespaces[host].connect((address(host), 6443).into()).await?;
            let name = std::net::IpAddr::V4(address(host)).into();
            let stream = transport::tls::handshake(tls.http1_config()?, name, Box::new(stream)).await?;
            let (head, body) = transport::client::send_over(stream, request).await?.into_parts();
            let body = body.collect().await.map_err(|error| anyhow!(error))?.to_bytes();
            ensure!(head.status.is_success(), "{}: {}", head.status, String::from_utf8_lossy(&body));
            Ok(serde_json::from_slice(&body).unwrap_or_default())
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await?
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // `Drop` cannot report an error.
        for child in self.masters.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        for namespace in &self.namespaces {
            let _ = namespace.delete();
        }
    }
}
