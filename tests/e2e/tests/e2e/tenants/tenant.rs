//! A tenant that speaks HTTP itself, so that nothing is retried and responses can be left unread.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use client::ClientTls;
use e2e::{Cluster, Kubectl, eventually};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::fixtures::{TIMEOUT, create_namespace, get};

pub(super) const JSON: &str = "application/json";

pub(super) type Connection = StreamOwned<ClientConnection, TcpStream>;

/// A request. Its `media_type` is that of the body, or the accepted one if there is no body.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) method: &'a str,
    pub(super) path: &'a str,
    pub(super) media_type: &'a str,
    pub(super) body: &'a str,
}

impl<'a> Request<'a> {
    pub(super) fn new(method: &'a str, path: &'a str, body: &'a str) -> Request<'a> {
        Request { method, path, media_type: JSON, body }
    }

    pub(super) fn typed(self, media_type: &'a str) -> Request<'a> {
        Request { media_type, ..self }
    }

    fn type_header(&self) -> &'static str {
        if self.body.is_empty() { "accept" } else { "content-type" }
    }
}

/// A service account with the role `edit` in one namespace, under restricted Pod Security and a quota.
pub(super) struct Tenant {
    /// The administrator, in the tenant's namespace.
    pub(super) kubectl: Kubectl,
    pub(super) config_maps: String,
    authorization: String,
    tls: Arc<ClientConfig>,
}

impl Tenant {
    pub(super) fn create(cluster: &Cluster, masters: &[SocketAddr], namespace: &str) -> Result<Tenant> {
        let kubectl = create_namespace(&cluster.kubectl()?, namespace)?;
        kubectl.ok(&["label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted"])?;
        kubectl.ok(&["create", "quota", "pods", "--hard=pods=4"])?;
        let account = format!("--serviceaccount={namespace}:default");
        kubectl.ok(&["create", "rolebinding", "edit", "--clusterrole=edit", &account])?;
        let authorization = format!("Bearer {}", kubectl.ok(&["create", "token", "default"])?.trim());
        let mut tls = ClientConfig::clone(&*ClientTls { identity: None, ..cluster.admin_tls()? }.config()?);
        tls.alpn_protocols.clear();
        let config_maps = format!("/api/v1/namespaces/{namespace}/configmaps");
        let tenant = Tenant { kubectl, config_maps, authorization, tls: Arc::new(tls) };
        for master in masters {
            let list = Request::new("GET", &tenant.config_maps, "");
            eventually("the tenant has its role", TIMEOUT, || tenant.ok(*master, list))?;
        }
        eventually("the quota is in force", TIMEOUT, || {
            ensure!(get(&tenant.kubectl, &["quota", "pods"], ".status.used.pods")? == "0");
            Ok(())
        })?;
        Ok(tenant)
    }

    /// Returns an account without any role, in a new namespace.
    pub(super) fn accomplice(&self, namespace: &str) -> Result<Tenant> {
        let kubectl = create_namespace(&self.kubectl, namespace)?;
        let authorization = format!("Bearer {}", kubectl.ok(&["create", "token", "default"])?.trim());
        let config_maps = format!("/api/v1/namespaces/{namespace}/configmaps");
        Ok(Tenant { kubectl, config_maps, authorization, tls: Arc::clone(&self.tls) })
    }

    /// Opens a connection and writes `bytes`.
    pub(super) fn write(&self, master: SocketAddr, bytes: &[u8]) -> Result<Connection> {
        let socket = TcpStream::connect_timeout(&master, TIMEOUT)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let tls = ClientConnection::new(Arc::clone(&self.tls), master.ip().into())?;
        let mut connection = StreamOwned::new(tls, socket);
        connection.write_all(bytes)?;
        Ok(connection)
    }

    /// Sends a request without reading its response.
    pub(super) fn send(&self, master: SocketAddr, request: Request<'_>) -> Result<Connection> {
        self.send_framed(master, request, &format!("content-length: {}", request.body.len()))
    }

    /// Like [`Tenant::send`], with a `framing` header that may promise more than the request's body.
    pub(super) fn send_framed(
        &self,
        master: SocketAddr,
        request: Request<'_>,
        framing: &str,
    ) -> Result<Connection> {
        let (Request { method, path, media_type, body }, header) = (request, request.type_header());
        let authorization = &self.authorization;
        let text = format!(
            "{method} {path} HTTP/1.1\r\nhost: {master}\r\nauthorization: {authorization}\r\n\
             {framing}\r\n{header}: {media_type}\r\n\r\n{body}"
        );
        self.write(master, text.as_bytes())
    }

    /// Sends a request, which must succeed.
    pub(super) fn ok(&self, master: SocketAddr, request: Request<'_>) -> Result<()> {
        let what = || format!("{} {} at {master}", request.method, request.path);
        let (mut connection, mut start) = (self.send(master, request).with_context(what)?, [0; 4096]);
        let length = connection.read(&mut start).with_context(what)?;
        let start = String::from_utf8_lossy(&start[..length]);
        ensure!(start.starts_with("HTTP/1.1 2"), "{}: {start}", what());
        Ok(())
    }

    /// Sends `count` copies of a small request at once over HTTP/2, without reading their responses.
    pub(super) fn flood(&self, master: SocketAddr, request: Request<'_>, count: u32) -> Result<Connection> {
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        const SETTINGS: u8 = 4;
        const END_STREAM: u8 = 1;
        const END_HEADERS: u8 = 4;
        let mut block = Vec::new();
        for (name, value) in [
            (":method", request.method),
            (":scheme", "https"),
            (":authority", "kubernetes"),
            (":path", request.path),
            ("authorization", &self.authorization),
            (request.type_header(), request.media_type),
            ("content-length", &request.body.len().to_string()),
        ] {
            // A literal field that is not indexed (RFC 7541, section 6.2.2).
            block.push(0);
            push_string(name, &mut block);
            push_string(value, &mut block);
        }
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let mut frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            bytes.extend_from_slice(&payload.len().to_be_bytes()[size_of::<usize>() - 3..]);
            bytes.extend([kind, flags].iter().chain(&stream.to_be_bytes()).chain(payload));
        };
        frame(SETTINGS, 0, 0, &[]);
        for stream in (1..2 * count).step_by(2) {
            if request.body.is_empty() {
                frame(HEADERS, END_HEADERS | END_STREAM, stream, &block);
            } else {
                frame(HEADERS, END_HEADERS, stream, &block);
                frame(DATA, END_STREAM, stream, request.body.as_bytes());
            }
        }
        // The server must have raised its flow control window before the bodies arrive.
        let (preface, frames) = bytes.split_at(24 + 9);
        let mut connection = self.write(master, preface)?;
        connection.read_exact(&mut [0; 9])?;
        connection.write_all(frames)?;
        Ok(connection)
    }
}

/// Appends an HPACK string without Huffman coding.
fn push_string(text: &str, out: &mut Vec<u8>) {
    out.push(text.len().min(127) as u8);
    if let Some(mut rest) = text.len().checked_sub(127) {
        while rest >= 128 {
            out.push(rest as u8 | 128);
            rest >>= 7;
        }
        out.push(rest as u8);
    }
    out.extend_from_slice(text.as_bytes());
}
