//! Standalone masters, each in a network namespace of its own, for procedures that `xebec up` would do in one step.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use client::{ClientTls, Trust};
use http::{Method, Request};
use http_body_util::BodyExt;
use network::Links;
use nix::sys::signal::Signal;
use serde_json::Value;
use transport::Body;

use crate::lan::{Bridge, Host, OwnedNamespace};
use crate::process::{ChildGuard, log_tail, spawn_in};

/// The cluster's virtual IP. The hosts share a link that is connected to nothing else, so any addresses do.
pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
const NETWORK: &str = "10.0.0";
const BRIDGE: &str = "lan";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Hosts on one bridge, with a directory and at most one master each. Torn down on drop.
pub struct Hosts {
    binary: PathBuf,
    masters: Vec<Option<ChildGuard>>,
    hosts: Vec<Host>,
    _bridge: Bridge,
    /// The namespace of the bridge.
    _switch: OwnedNamespace,
    root: tempfile::TempDir,
}

/// Returns the name of a host and of its master.
pub fn name(host: usize) -> String {
    format!("master-{}", host + 1)
}

/// Returns the address of a host.
pub fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, host as u8 + 1)
}

impl Hosts {
    /// Creates `count` hosts, on which `binary` will run.
    pub async fn new(binary: &Path, count: usize) -> Result<Hosts> {
        let root = tempfile::Builder::new().prefix("xebec-drill-").tempdir()?;
        let dir = root.path().join("netns");
        let switch = OwnedNamespace::create(&dir, "switch").await?;
        let bridge = Bridge::create(Some(&switch), BRIDGE, NETWORK).await?;
        let mut hosts = Vec::new();
        for number in 1..=u8::try_from(count)? {
            hosts.push(Host::create(Some(&switch), &dir, BRIDGE, NETWORK, number).await?);
        }
        let masters = (0..count).map(|_| None).collect();
        Ok(Hosts { binary: binary.to_owned(), masters, hosts, _bridge: bridge, _switch: switch, root })
    }

    /// Returns a path in the temporary directory. A host's `--dir` is the path of its name.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn command(&self, host: usize, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--dir").arg(self.path(&name(host))).process_group(0);
        // The settings of a real master on this host must not apply.
        command.env("XEBEC_CONFIG_FILE", "/dev/null");
        command
    }

    /// Runs a command of the binary under test on a host, with its `--dir`.
    pub async fn run(&self, host: usize, args: &[&str]) -> Result<Output> {
        let mut command = self.command(host, args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = spawn_in(Some(self.hosts[host].namespace()), &mut command)?;
        Ok(tokio::task::spawn_blocking(|| child.wait_with_output()).await??)
    }

    /// Like [`Hosts::run`], for a command that must succeed. Returns its standard output.
    pub async fn xebec(&self, host: usize, args: &[&str]) -> Result<String> {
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
    pub fn start(&mut self, host: usize, flags: &[&str]) -> Result<()> {
        let (name, address) = (name(host), address(host).to_string());
        let log = self.path(&name).with_extension("log");
        let args = [&["master", "--name", &name, "--address", &address], flags].concat();
        self.masters[host] = Some(ChildGuard::spawn(
            &mut self.command(host, &args),
            &log,
            Some(self.hosts[host].namespace()),
        )?);
        Ok(())
    }

    /// Stops the master of a host, if it runs.
    pub async fn stop(&mut self, host: usize, signal: Signal) -> Result<()> {
        let Some(master) = self.masters[host].take() else { return Ok(()) };
        master.stop(signal).await
    }

    /// Plugs or unplugs a host.
    pub async fn set_connected(&self, host: usize, is_connected: bool) -> Result<()> {
        self.hosts[host].set_connected(is_connected).await
    }

    /// Returns whether the virtual IP is assigned to a host.
    pub async fn has_virtual_ip(&self, host: usize) -> Result<bool> {
        let addresses = Links::open(Some(self.hosts[host].namespace()))?.addresses().await?;
        Ok(addresses.iter().any(|found| found.subnet.address() == VIRTUAL_IP))
    }

    /// Returns the last line that the master of a host has logged.
    pub fn last_words(&self, host: usize) -> String {
        log_tail(&self.path(&name(host)).with_extension("log"), 1)
    }

    /// Sends a request to a master from its own host, as the administrator. Returns the body of a successful response.
    pub async fn request(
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
            let stream = self.hosts[host].namespace().connect((address(host), 6443).into()).await?;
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
