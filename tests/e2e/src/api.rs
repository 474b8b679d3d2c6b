//! Blocking calls of [`rest`], for scenarios that send too many requests for kubectl.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use client::tls::{ClientTls, Trust};
use http::Method;
use rest::Direct;
use serde_json::{Value, json};

/// Longer than a server without a quorum takes to reject a write.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A server and the credentials for it. Each request has its own connection and is sent once.
#[derive(Clone)]
pub struct Api {
    /// The server's URL.
    pub url: String,
    tls: ClientTls,
    token: Option<String>,
}

impl Api {
    /// Trusts the file `ca` in `pki`, and authenticates with `admin.crt` there.
    pub fn new(url: &str, pki: &Path, ca: &str) -> Result<Api> {
        let read = |name: &str| fs::read_to_string(pki.join(name)).with_context(|| name.to_owned());
        let tls = ClientTls {
            trust: Trust::Ca(read(ca)?),
            identity: Some((read("admin.crt")?, read("admin.key")?)),
        };
        Ok(Api { url: url.to_owned(), tls, token: None })
    }

    /// Returns a copy that authenticates with a bearer token instead.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Api {
        let tls = ClientTls { identity: None, ..self.tls.clone() };
        Api { url: self.url.clone(), tls, token: Some(token.to_owned()) }
    }

    /// Returns a copy that authenticates with another certificate and key, in PEM.
    #[must_use]
    pub fn with_certificate(&self, certificate: &str, key: &str) -> Api {
        let tls = ClientTls { identity: Some((certificate.to_owned(), key.to_owned())), ..self.tls.clone() };
        Api { url: self.url.clone(), tls, token: None }
    }

    /// Sends a request and expects it to succeed.
    pub fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let direct = Direct { token: self.token.as_deref(), ..Direct::default() };
        let client = rest::Api::direct(&self.url, &self.tls, direct)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let reply = runtime.block_on(client.request(method.clone(), path, body, TIMEOUT));
        let reply = reply.map_err(|error| anyhow!("{method} {path}: {error}"))?;
        ensure!(reply.status.is_success(), "{method} {path}: {} {}", reply.status, reply.text());
        Ok(reply.json())
    }

    /// Returns an asynchronous client that keeps its connection, and accepts responses of any size.
    pub fn connect(&self) -> Result<rest::Api> {
        let direct = Direct { token: self.token.as_deref(), ..Direct::default() };
        let mut client = rest::Api::direct(&self.url, &self.tls, direct)?;
        client.response_bytes_max = usize::MAX;
        Ok(client)
    }

    /// Sends a GET request.
    pub fn get(&self, path: &str) -> Result<Value> {
        self.send(Method::GET, path, None)
    }

    /// Sends a POST request.
    pub fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.send(Method::POST, path, Some(body))
    }

    /// Creates an empty ConfigMap in the default namespace.
    pub fn create_config_map(&self, name: &str) -> Result<Value> {
        self.post("/api/v1/namespaces/default/configmaps", &json!({"metadata": {"name": name}}))
    }

    /// Fails unless the default namespace has all of these ConfigMaps.
    pub fn expect_config_maps(&self, names: &[String]) -> Result<()> {
        let list = self.get("/api/v1/namespaces/default/configmaps")?;
        let items = list["items"].as_array().context("a list")?;
        let found: std::collections::BTreeSet<_> =
            items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
        let lost: Vec<_> = names.iter().filter(|name| !found.contains(name.as_str())).collect();
        ensure!(lost.is_empty(), "{} lost the acknowledged writes {lost:?}", self.url);
        Ok(())
    }
}
