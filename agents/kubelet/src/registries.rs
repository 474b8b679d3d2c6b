//! Mirrors, credentials and CAs of image registries, in the format of k3s's `registries.yaml`, and their
//! translation into containerd's configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Formatter};
use std::path::PathBuf;

use http::Uri;
use serde::Deserialize;

/// The key of the mirrors for all registries that have none of their own.
const ANY: &str = "*";

/// The contents of `registries.yaml`. Keys are hosts with an optional port, as in image references.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Registries {
    mirrors: BTreeMap<String, Mirror>,
    configs: BTreeMap<String, HostConfig>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Mirror {
    /// URLs that are tried in order, before the registry itself.
    endpoint: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct HostConfig {
    auth: Option<Auth>,
    tls: Tls,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Auth {
    username: String,
    password: String,
    /// `USERNAME:PASSWORD` in base64.
    auth: String,
    identity_token: String,
}

impl Debug for Auth {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: bool,
}

/// A mistake in `registries.yaml`.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum RegistriesError {
    #[error(transparent)]
    Syntax(#[from] yaml_serde::Error),
    #[error("{0:?} is not a registry; use HOST or HOST:PORT, without a scheme or path")]
    Host(String),
    #[error("mirrors.{host}.endpoint: {url:?} is not an http:// or https:// URL")]
    Endpoint { host: String, url: String },
    #[error("configs.{0}.tls: cert_file and key_file must be set together")]
    KeyPair(String),
    #[error("configs.{host}.tls: {} is not the absolute path of a file", .file.display())]
    File { host: String, file: PathBuf },
}

impl Registries {
    /// Parses and validates the file. The error names the field.
    pub fn parse(text: &str) -> Result<Registries, RegistriesError> {
        let parsed = yaml_serde::from_str::<Option<Registries>>(text)?.unwrap_or_default();
        let mut hosts = parsed.mirrors.keys().filter(|host| *host != ANY).chain(parsed.configs.keys());
        let is_host =
            |host: &str| host.parse::<http::uri::Authority>().is_ok() && !host.starts_with(['.', '*']);
        if let Some(host) = hosts.find(|host| !is_host(host)) {
            return Err(RegistriesError::Host(host.clone()));
        }
        for (host, mirror) in &parsed.mirrors {
            if let Some(url) = mirror.endpoint.iter().find(|url| authority(url).is_none()) {
                return Err(RegistriesError::Endpoint { host: host.clone(), url: url.clone() });
            }
        }
        for (host, HostConfig { tls, .. }) in &parsed.configs {
            if tls.cert_file.is_some() != tls.key_file.is_some() {
                return Err(RegistriesError::KeyPair(host.clone()));
            }
            let mut files = [&tls.ca_file, &tls.cert_file, &tls.key_file].into_iter().flatten();
            if let Some(file) = files.find(|file| !file.is_absolute() || !file.is_file()) {
                return Err(RegistriesError::File { host: host.clone(), file: file.clone() });
            }
        }
        Ok(parsed)
    }

    /// Returns the `hosts.toml` of each directory in `certs.d`.
    pub(crate) fn hosts_files(&self, plain_http: &[String]) -> BTreeMap<String, String> {
        let registries: BTreeSet<&String> =
            self.mirrors.keys().chain(self.configs.keys()).chain(plain_http).collect();
        let file = |registry: &String| {
            let mut text = match registry.as_str() {
                // containerd's default is the registry itself, and for Docker Hub its API host.
                ANY | "docker.io" => String::new(),
                _ if plain_http.contains(registry) => {
                    format!("server = {}\n", quoted(&format!("http://{registry}")))
                }
                _ => format!("server = {}\n", quoted(&format!("https://{registry}"))),
            };
            text += &self.tls_settings(registry);
            let mirror = self.mirrors.get(registry).or(self.mirrors.get(ANY));
            for url in mirror.iter().flat_map(|mirror| &mirror.endpoint) {
                text += &format!("\n[host.{}]\ncapabilities = [\"pull\", \"resolve\"]\n", quoted(url));
                // As in k3s, a path replaces `/v2` instead of preceding it.
                if url.parse::<Uri>().is_ok_and(|uri| !matches!(uri.path().trim_end_matches('/'), "" | "/v2"))
                {
                    text += "override_path = true\n";
                }
                text += &self.tls_settings(&authority(url).unwrap_or_default());
            }
            // containerd 1.6 rejects a file without this table.
            if mirror.is_none_or(|mirror| mirror.endpoint.is_empty()) {
                text += "\n[host]\n";
            }
            (if registry == ANY { "_default".to_owned() } else { registry.clone() }, text)
        };
        registries.into_iter().map(file).collect()
    }

    fn tls_settings(&self, host: &str) -> String {
        let Some(HostConfig { tls, .. }) = self.configs.get(host) else { return String::new() };
        let path = |path: &PathBuf| quoted(&path.to_string_lossy());
        let client = tls.cert_file.as_ref().zip(tls.key_file.as_ref());
        let lines = [
            tls.ca_file.as_ref().map(|ca| format!("ca = {}\n", path(ca))),
            client.map(|(certificate, key)| format!("client = [[{}, {}]]\n", path(certificate), path(key))),
            tls.insecure_skip_verify.then(|| "skip_verify = true\n".to_owned()),
        ];
        lines.into_iter().flatten().collect()
    }

    /// Returns the sections of `config.toml` that hold the credentials.
    pub(crate) fn credentials(&self) -> String {
        let sections = self.configs.iter().filter_map(|(host, config)| {
            let Auth { username, password, auth, identity_token } = config.auth.as_ref()?;
            let host = if host == "docker.io" { "registry-1.docker.io" } else { host };
            let [host, username, password, auth, token] =
                [host, username, password, auth, identity_token].map(quoted);
            Some(format!(
                "\n[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.{host}.auth]\n\
                 username = {username}\npassword = {password}\nauth = {auth}\nidentitytoken = {token}\n"
            ))
        });
        sections.collect()
    }
}

/// Returns the host and port of an HTTP or HTTPS URL.
fn authority(url: &str) -> Option<String> {
    let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")))?;
    Some(uri.authority()?.to_string())
}

/// Quotes a TOML basic string, which uses the same escapes as JSON.
pub(crate) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_an_endpoint_replaces_v2() {
        for (path, expected) in [("", false), ("/", false), ("/v2/", false), ("/v2/dockerhub", true)] {
            let text = format!("mirrors: {{a: {{endpoint: ['https://b{path}']}}}}");
            let files = Registries::parse(&text).expect("a valid file").hosts_files(&[]);
            assert_eq!(files["a"].contains("override_path = true"), expected, "{path}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            ("mirrors: {a: {endpoint: [], rewrite: {}}}", "unknown field `rewrite`"),
            ("mirrors: {a: {endpoint: [b:5000]}}", "mirrors.a.endpoint"),
            ("configs: {'https://a': {}}", "without a scheme"),
            ("configs: {'..': {}}", "is not a registry"),
            ("configs: {a: {tls: {ca_file: ca.crt}}}", "absolute path"),
            ("configs: {a: {tls: {key_file: /key}}}", "set together"),
        ] {
            let error = Registries::parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
