//! `xebec dashboard`: serves one web page on the loopback interface, with the caller's credentials.
//!
//! The server is not a proxy: it has four read-only endpoints ([`data`]). Against other web sites and other
//! users of the host, it requires
//! - a `Host` header that names the loopback address, which defeats DNS rebinding;
//! - a random token in a request header, which only the printed URL contains and no other origin may send.
//!
//! The page writes object data only as text, and its Content Security Policy forbids any other script.

mod data;

use std::collections::HashMap;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use clap::Args;
use futures::StreamExt;
use futures::channel::{mpsc, oneshot};
use http::{Method, Request, Response, StatusCode, header};
use serde_json::json;
use tokio::net::TcpListener;
use transport::Body;
use transport::listener::{ConnectionLimits, Connections, Listener, Shutdown};
use transport::server::{HttpServer, Incoming};

use self::data::Cluster;
use crate::kubeconfig::KubeconfigArgs;
use crate::{error, masters, terminal};

const PAGE: &str = include_str!("dashboard/page.html");
const STYLE: &str = include_str!("dashboard/page.css");
const SCRIPT: &str = include_str!("dashboard/page.js");
const TOKEN_HEADER: &str = "x-xebec-token";
const CONNECTIONS_MAX: usize = 64;

/// Serve a live view of the masters, the workers and all changes on localhost.
#[derive(Args, Clone, Debug)]
pub struct Dashboard {
    /// Port on 127.0.0.1 [default: any free one].
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    #[command(flatten)]
    kubeconfig: KubeconfigArgs,
}

struct Server {
    cluster: Cluster,
    token: String,
}

fn random_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl Dashboard {
    pub(super) async fn run(&self) -> Result<()> {
        let cluster = Cluster::new(masters::discover(&self.kubeconfig).await?);
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await;
        let socket = socket
            .with_context(|| format!("failed to listen on port {}; choose another with --port", self.port))?;
        let server = Server { cluster, token: random_token() };
        // A browser does not send the fragment to any server.
        terminal::line(format_args!("http://{}/#{}", socket.local_addr()?, server.token))?;
        terminal::notice(
            None,
            "Open this URL in a browser. It carries your access to the cluster; Ctrl-C ends it.",
        );
        let listener = Listener::new(None, Connections::new(ConnectionLimits::new(CONNECTIONS_MAX)));
        // The connections have tasks of their own, but `Cluster` stays on this one. Each has one request at a time.
        let (sender, requests) = mpsc::unbounded::<(Request<Incoming>, oneshot::Sender<Response<Body>>)>();
        let serving = listener.serve(socket, Shutdown::default(), move |connection| {
            let sender = sender.clone();
            HttpServer::http1().serve(connection.stream, move |request| {
                let (reply, response) = oneshot::channel();
                // The receiver lives as long as the listener.
                let _ = sender.unbounded_send((request, reply));
                Box::pin(async move { response.await.unwrap_or_default() })
            })
        });
        let server = &server;
        let responding = requests.for_each_concurrent(CONNECTIONS_MAX, |(request, mut reply)| async move {
            tokio::select! {
                biased;
                () = reply.cancellation() => {}
                response = server.respond(request) => drop(reply.send(response)),
            }
        });
        tokio::join!(serving, responding);
        Ok(())
    }
}

impl Server {
    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let nonce = random_token();
        let (status, media_type, body) = match self.rejection(&request) {
            Some((status, reason)) => (status, "text/plain", reason.to_owned()),
            None if request.uri().path() == "/" => {
                let page =
                    PAGE.replace("{nonce}", &nonce).replace("{style}", STYLE).replace("{script}", SCRIPT);
                (StatusCode::OK, "text/html; charset=utf-8", page)
            }
            None => {
                let query = request.uri().query().unwrap_or_default();
                let query: HashMap<String, String> =
                    form_urlencoded::parse(query.as_bytes()).into_owned().collect();
                let (status, value) = match Box::pin(self.cluster.query(request.uri().path(), &query)).await {
                    Ok(Some(value)) => (StatusCode::OK, value),
                    Ok(None) => (StatusCode::NOT_FOUND, json!({"error": "not found"})),
                    Err(error) => (StatusCode::BAD_GATEWAY, json!({"error": error::message(&error)})),
                };
                (status, "application/json", value.to_string())
            }
        };
        let policy = format!(
            "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
        );
        let response = Response::builder()
            .status(status)
            .header(header::CONTENT_TYPE, media_type)
            .header(header::CONTENT_SECURITY_POLICY, policy)
            .header(header::CACHE_CONTROL, "no-store")
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header("cross-origin-resource-policy", "same-origin");
        response.body(Body::full(body)).expect("invariant: the headers are ASCII")
    }

    fn rejection(&self, request: &Request<Incoming>) -> Option<(StatusCode, &'static str)> {
        let header =
            |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or("invalid"));
        let host = header("host").unwrap_or_default();
        // Any port will do, so that the page works through an SSH tunnel.
        let name = host
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok())
            .map_or(host, |(name, _)| name);
        let token = header(TOKEN_HEADER).unwrap_or_default();
        let difference = token.bytes().zip(self.token.bytes()).fold(0, |bits, (a, b)| bits | (a ^ b));
        if !matches!(name, "127.0.0.1" | "localhost") {
            Some((StatusCode::FORBIDDEN, "the Host header must be 127.0.0.1 or localhost"))
        } else if header("origin").is_some_and(|origin| origin.strip_prefix("http://") != Some(host)) {
            Some((StatusCode::FORBIDDEN, "cross-origin requests are not allowed"))
        } else if request.method() != Method::GET {
            Some((StatusCode::METHOD_NOT_ALLOWED, "the dashboard is read-only"))
        } else if request.uri().path() != "/" && (token.len() != self.token.len() || difference != 0) {
            Some((StatusCode::UNAUTHORIZED, "open the URL that `xebec dashboard` has printed"))
        } else {
            None
        }
    }
}
