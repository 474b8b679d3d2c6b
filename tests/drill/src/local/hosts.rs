//! Standalone masters in network namespaces, operated with the commands that an administrator would type.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use http::Method;
use serde_json::Value;
use testbed::hosts::{VIRTUAL_IP, address, name};
use testbed::wait_until;

use crate::api::CONFIG_MAPS;
use crate::place::{Hosts, Signal};

const START_WAIT: Duration = Duration::from_secs(60);

pub(super) struct LocalHosts(testbed::hosts::Hosts);

impl LocalHosts {
    /// Creates a cluster on the first host, and joins the others to it.
    pub(super) async fn create(binary: &Path, count: usize) -> Result<LocalHosts> {
        let mut hosts = testbed::hosts::Hosts::new(binary, count).await?;
        let server = format!("https://{}:6443", address(0));
        for host in 0..count {
            if host == 0 {
                hosts.start(host, &["--new-cluster", "--vip", &VIRTUAL_IP.to_string()])?;
            } else {
                let token = hosts.xebec(0, &["token", "create", "--master"]).await?;
                hosts.start(host, &["--server", &server, "--token", token.trim()])?;
            }
            let serves = async || {
                hosts.request(host, Method::GET, "/readyz", None).await.is_ok()
                    && hosts.request(host, Method::GET, CONFIG_MAPS, None).await.is_ok()
            };
            ensure!(
                wait_until(START_WAIT, serves).await,
                "{} does not serve: {}",
                name(host),
                hosts.last_words(host)
            );
        }
        Ok(LocalHosts(hosts))
    }

    async fn snapshot(&self, host: usize, verb: &str) -> Result<()> {
        let file = self.0.path("backup").display().to_string();
        self.0.xebec(host, &["snapshot", verb, &file]).await.map(drop)
    }
}

#[async_trait(?Send)]
impl Hosts for LocalHosts {
    fn start(&mut self, host: usize) -> Result<()> {
        self.0.start(host, &[])
    }

    async fn stop(&mut self, host: usize, signal: Signal) -> Result<()> {
        self.0.stop(host, signal).await
    }

    async fn set_connected(&self, host: usize, is_connected: bool) -> Result<()> {
        self.0.set_connected(host, is_connected).await
    }

    async fn save_backup(&self, host: usize) -> Result<()> {
        self.snapshot(host, "save").await
    }

    async fn restore_backup(&self, host: usize) -> Result<()> {
        self.snapshot(host, "restore").await
    }

    async fn status(&self, host: usize) -> Result<(bool, String)> {
        let output = self.0.run(host, &["status"]).await?;
        Ok((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    async fn has_virtual_ip(&self, host: usize) -> Result<bool> {
        self.0.has_virtual_ip(host).await
    }

    async fn request(&self, host: usize, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        self.0.request(host, method, path, body).await
    }

    async fn last_words(&self, host: usize) -> String {
        self.0.last_words(host)
    }
}
