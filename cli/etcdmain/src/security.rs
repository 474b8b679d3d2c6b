//! The flags that protect a member's listeners, named as in etcd.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Args};
use cluster::pki::etcd_tls::{EtcdTls, TlsVersion};
use cluster::pki::peer_tls;
use cluster::pki::x509::Subject;
use store::PeerTls;
use store::etcd::TlsSource;

use crate::etcd_flags::Url;

/// A Boolean flag as in Go, which may be followed by `=true` or `=false`.
trait GoSwitch {
    fn go_switch(self, variable: &'static str) -> Arg;
}

impl GoSwitch for Arg {
    fn go_switch(self, variable: &'static str) -> Arg {
        let optional_value =
            self.action(ArgAction::Set).num_args(0..=1).require_equals(true).value_name("BOOL");
        let switch = optional_value.default_missing_value("true").default_value("false").required(false);
        switch.value_parser(BoolishValueParser::new()).env(variable)
    }
}

/// The TLS flags of a store member.
#[derive(Args, Clone, Debug)]
pub(crate) struct SecurityArgs {
    /// Allow http URLs on addresses other than loopback, such as http://0.0.0.0:2379. Anyone who reaches them can
    /// read and change all data. Also set by XEBEC_ALLOW_PLAINTEXT=true.
    #[arg(long)]
    pub(crate) allow_plaintext: bool,
    /// Server certificate for client connections.
    #[arg(long, env = "ETCD_CERT_FILE")]
    cert_file: Option<PathBuf>,
    /// Key of --cert-file.
    #[arg(long, env = "ETCD_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Without --cert-file, generate a certificate at each start. Clients cannot verify it.
    #[arg(long, go_switch = "ETCD_AUTO_TLS")]
    auto_tls: bool,
    /// Require a client certificate. Its common name is the user, unless the request carries an auth token.
    #[arg(long, go_switch = "ETCD_CLIENT_CERT_AUTH")]
    pub(crate) client_cert_auth: bool,
    /// CA bundle used to verify client certificates.
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// List of revoked client certificates, in DER or PEM. Changes apply to new connections.
    #[arg(long, env = "ETCD_CLIENT_CRL_FILE")]
    client_crl_file: Option<PathBuf>,
    /// Host names or addresses, for one of which a client certificate must be valid.
    #[arg(long, env = "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", value_delimiter = ',')]
    client_cert_allowed_hostname: Vec<String>,
    /// Cipher suites that clients may use with TLS 1.2 [default: ECDHE with AES-GCM or ChaCha20-Poly1305].
    #[arg(long, env = "ETCD_CIPHER_SUITES", value_delimiter = ',')]
    cipher_suites: Vec<String>,
    /// Lowest TLS version for clients. Peers always use TLS 1.3.
    #[arg(long, env = "ETCD_TLS_MIN_VERSION", value_enum)]
    tls_min_version: Option<TlsVersion>,
    /// Highest TLS version for clients.
    #[arg(long, env = "ETCD_TLS_MAX_VERSION", value_enum)]
    tls_max_version: Option<TlsVersion>,
    /// Certificate for peer connections.
    #[arg(long, env = "ETCD_PEER_CERT_FILE")]
    peer_cert_file: Option<PathBuf>,
    /// Key of --peer-cert-file.
    #[arg(long, env = "ETCD_PEER_KEY_FILE")]
    peer_key_file: Option<PathBuf>,
    /// Without --peer-cert-file, encrypt peer traffic but authenticate nobody: anyone can act as a member.
    #[arg(long, go_switch = "ETCD_PEER_AUTO_TLS")]
    peer_auto_tls: bool,
    /// Require peer certificates. Always enabled with --peer-cert-file.
    #[arg(long, go_switch = "ETCD_PEER_CLIENT_CERT_AUTH")]
    pub(crate) peer_client_cert_auth: bool,
    /// CA bundle used to verify peer certificates.
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    peer_trusted_ca_file: Option<PathBuf>,
}

impl SecurityArgs {
    /// Resolves a URL that carries keys and values.
    pub(crate) async fn resolve(&self, url: &Url) -> Result<SocketAddr> {
        let address = url.lookup().await?;
        if !url.tls && !address.ip().is_loopback() {
            ensure!(
                self.allow_plaintext,
                "http://{} would expose unencrypted data to the network; use https, or allow it with \
                 --allow-plaintext or XEBEC_ALLOW_PLAINTEXT=true",
                url.authority
            );
            tracing::warn!(%address, "serving unencrypted traffic to the network");
        }
        Ok(address)
    }

    /// Returns the configuration for the peer listeners, or `None` if their URLs are `http`. An automatic certificate
    /// is valid for the `advertised` URLs.
    pub(crate) fn peer_tls(&self, is_https: bool, advertised: &[Url]) -> Result<Option<PeerTls>> {
        let has_files = self.peer_cert_file.is_some() || self.peer_trusted_ca_file.is_some();
        if !is_https {
            if has_files || self.peer_auto_tls || self.peer_client_cert_auth {
                tracing::warn!("ignoring the TLS flags for peers: --listen-peer-urls has http URLs");
            }
            return Ok(None);
        }
        if self.tls_max_version == Some(TlsVersion::Tls12) {
            tracing::warn!("ignoring --tls-max-version for peers: they always use TLS 1.3");
        }
        if self.peer_auto_tls && !has_files {
            ensure!(
                !self.peer_client_cert_auth,
                "--peer-auto-tls cannot authenticate peers; --peer-client-cert-auth requires --peer-cert-file, \
                 --peer-key-file and --peer-trusted-ca-file"
            );
            tracing::warn!(
                "--peer-auto-tls authenticates nobody: anyone who reaches a peer URL can act as a member"
            );
            return peer_tls::unauthenticated(&subject(advertised), SystemTime::now().into()).map(Some);
        }
        if self.peer_auto_tls {
            tracing::warn!("ignoring --peer-auto-tls: peer certificates are given");
        }
        let tls = peer_tls::from_files(
            tls_file(self.peer_trusted_ca_file.as_deref(), "--peer-trusted-ca-file")?,
            tls_file(self.peer_cert_file.as_deref(), "--peer-cert-file")?,
            tls_file(self.peer_key_file.as_deref(), "--peer-key-file")?,
        );
        tls.map(Some)
    }

    /// Returns the configuration for the client listeners, or `None` if none of their `urls` is `https`.
    pub(crate) fn client_tls(&self, urls: &[Url]) -> Result<Option<TlsSource>> {
        let listed = |values: &[String]| -> Vec<String> {
            values.iter().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty()).collect()
        };
        let mut tls = EtcdTls {
            min_version: self.tls_min_version,
            max_version: self.tls_max_version,
            cipher_suites: listed(&self.cipher_suites),
            client_ca: None,
            client_crl: self.client_crl_file.clone(),
            client_hostnames: listed(&self.client_cert_allowed_hostname),
        };
        // As in etcd, setting a client CA implies --client-cert-auth.
        let verifies_clients = self.client_cert_auth
            || self.trusted_ca_file.is_some()
            || tls.client_crl.is_some()
            || !tls.client_hostnames.is_empty();
        if !urls.iter().any(|url| url.tls) {
            let has_policy = tls.min_version.or(tls.max_version).is_some() || !tls.cipher_suites.is_empty();
            if verifies_clients || has_policy || self.auto_tls || self.cert_file.is_some() {
                tracing::warn!("ignoring the TLS flags for clients: --listen-client-urls has only http URLs");
            }
            return Ok(None);
        }
        if !tls.obsolete_suites().is_empty() {
            tracing::warn!(suites = tls.obsolete_suites().join(","), "ignoring obsolete cipher suites");
        }
        if verifies_clients {
            tls.client_ca = Some(tls_file(self.trusted_ca_file.as_deref(), "--trusted-ca-file")?.to_owned());
        }
        if self.auto_tls && self.cert_file.is_none() {
            return tls.self_signed(&subject(urls), SystemTime::now().into()).map(Some);
        }
        if self.auto_tls {
            tracing::warn!("ignoring --auto-tls: --cert-file is given");
        }
        let certificate = tls_file(self.cert_file.as_deref(), "--cert-file")?;
        let key = tls_file(self.key_file.as_deref(), "--key-file")?;
        let source = tls.with_files(certificate, key);
        source
            .map(Some)
            .context("failed to load --cert-file, --key-file or --trusted-ca-file with the other TLS flags")
    }
}

/// Returns the subject of a certificate for the hosts of `urls`.
fn subject(urls: &[Url]) -> Subject {
    let mut subject = Subject { common_name: "xebec-store".to_owned(), ..Subject::default() };
    for url in urls {
        match url.host().parse() {
            Ok(address) => subject.addresses.push(address),
            Err(_) => subject.dns_names.push(url.host().to_owned()),
        }
    }
    subject
}

/// Returns the value of `flag`, which must name a readable file.
fn tls_file<'a>(path: Option<&'a Path>, flag: &str) -> Result<&'a Path> {
    let path = path.with_context(|| format!("{flag} is required for an https URL"))?;
    std::fs::File::open(path).with_context(|| format!("failed to read {} ({flag})", path.display()))?;
    Ok(path)
}
