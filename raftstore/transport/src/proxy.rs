//! The choice of a proxy for an address outside the cluster. The upstream counterpart is
//! `golang.org/x/net/http/httpproxy`.
//!
//! hyper-util parses the proxy's URL. Its `NO_PROXY` matching is not used, because it follows curl: it knows no ports,
//! does not exempt loopback addresses, and does not apply `*` to IP addresses.

use std::net::IpAddr;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use ipnet::IpNet;

use crate::error::Error;

/// The proxies for `http` and `https` URLs, and the servers that are exempt.
#[derive(Clone, Debug)]
pub struct Proxies {
    /// An invalid setting fails the requests that would use it, rather than letting them bypass the proxy.
    http: Option<Result<Intercept, Error>>,
    https: Option<Result<Intercept, Error>>,
    exemptions: Vec<Exemption>,
}

/// An entry of `NO_PROXY`.
#[derive(Clone, Debug)]
struct Exemption {
    hosts: Hosts,
    /// `None` matches any port.
    port: Option<u16>,
}

#[derive(Clone, Debug)]
enum Hosts {
    All,
    Network(IpNet),
    /// Exactly this name.
    Name(String),
    /// The names that end with this suffix, which starts with a dot.
    Subdomains(String),
}

impl Proxies {
    /// Reads `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` through `variable`, or their lower-case forms where they are
    /// unset or empty. `localhost` and loopback addresses are always exempt.
    pub fn from_variables(variable: &dyn Fn(&str) -> Option<String>) -> Proxies {
        let read = |name: &str| {
            let values = [variable(name), variable(&name.to_ascii_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let proxy = |name| read(name).map(|url| parse_proxy(name, &url));
        let no_proxy = read("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        let mut exemptions = vec![Exemption { hosts: Hosts::Name("localhost".to_owned()), port: None }];
        for entry in no_proxy.split(',').chain(["127.0.0.0/8", "::1"]) {
            parse_exemption(entry.trim(), &mut exemptions);
        }
        Proxies { http: proxy("HTTP_PROXY"), https: proxy("HTTPS_PROXY"), exemptions }
    }

    /// Uses the `proxy-url` of a kubeconfig. As in client-go, no server is exempt from it.
    pub fn from_proxy_url(url: &str) -> Proxies {
        let proxy = Some(parse_proxy("proxy-url", url));
        Proxies { http: proxy.clone(), https: proxy, exemptions: Vec::new() }
    }

    /// Returns the proxy for `url`, or `None` for a direct connection.
    ///
    /// # Errors
    /// [`Error::ProxySetting`] if the setting that applies is invalid.
    pub fn select(&self, url: &Uri) -> Result<Option<Intercept>, Error> {
        let (proxy, default_port) = match url.scheme_str() {
            Some("https") => (&self.https, 443),
            _ => (&self.http, 80),
        };
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
        let port = url.port_u16().unwrap_or(default_port);
        if self.exemptions.iter().any(|exemption| exemption.matches(&host, port)) {
            return Ok(None);
        }
        proxy.clone().transpose()
    }
}

impl Exemption {
    fn matches(&self, host: &str, port: u16) -> bool {
        let is_listed = match (&self.hosts, host.parse::<IpAddr>()) {
            (Hosts::All, _) => true,
            (Hosts::Network(network), Ok(ip)) => network.contains(&ip.to_canonical()),
            (Hosts::Name(name), Err(_)) => host == name,
            (Hosts::Subdomains(suffix), Err(_)) => host.ends_with(suffix),
            _ => false,
        };
        is_listed && self.port.is_none_or(|own| own == port)
    }
}

/// Parses `[scheme://][user:password@]host[:port]`.
fn parse_proxy(setting: &'static str, url: &str) -> Result<Intercept, Error> {
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    match Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("https://any")) {
        Some(proxy) if matches!(proxy.uri().scheme_str(), Some("http" | "https" | "socks5" | "socks5h")) => {
            Ok(proxy)
        }
        _ => Err(Error::ProxySetting(setting)),
    }
}

/// Adds what one entry of `NO_PROXY` exempts. As in Go, a malformed entry exempts nothing.
fn parse_exemption(entry: &str, exemptions: &mut Vec<Exemption>) {
    let (host, port) = match entry.rsplit_once(':') {
        // A bare IPv6 address has further colons.
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            let Ok(port) = port.parse() else { return };
            (host.trim_matches(['[', ']']), Some(port))
        }
        _ => (entry, None),
    };
    let mut add = |hosts| exemptions.push(Exemption { hosts, port });
    if entry == "*" {
        add(Hosts::All);
    } else if let Ok(network) = host.parse() {
        add(Hosts::Network(network));
    } else if let Ok(ip) = host.parse::<IpAddr>() {
        add(Hosts::Network(ip.to_canonical().into()));
    } else if let Some(domain) = host.strip_prefix("*.").or(host.strip_prefix('.')) {
        add(Hosts::Subdomains(format!(".{domain}")));
    } else if !host.is_empty() {
        add(Hosts::Name(host.to_owned()));
        add(Hosts::Subdomains(format!(".{host}")));
    }
}
