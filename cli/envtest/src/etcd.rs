//! The process that envtest starts as etcd. The API server has its own store, so this only passes the health check.

use anyhow::{Context, Result};
use clap::Args;
use cluster::process::current_thread_runtime;
use http::{Response, StatusCode, Uri};
use tokio::net::TcpListener;
use transport::Body;
use transport::listener::{ConnectionLimits, Connections, Listener, Shutdown};
use transport::server::{Executor, HttpServer};

use crate::lifetime;

/// envtest opens one.
const CONNECTIONS_MAX: usize = 16;

/// Answer envtest's health check of etcd.
#[derive(Args, Clone, Debug)]
pub struct EtcdArgs {
    /// etcd's flags. Only --listen-client-urls=URL applies, since nothing is stored.
    #[arg(allow_hyphen_values = true)]
    flags: Vec<String>,
}

/// Serves until this process is asked to stop or its parent ends.
pub fn run(args: &EtcdArgs) -> Result<()> {
    let url =
        args.flags.iter().find_map(|flag| flag.strip_prefix("--listen-client-urls=")?.parse::<Uri>().ok());
    let address =
        url.as_ref().and_then(Uri::authority).context("expected --listen-client-urls=http://HOST:PORT")?;
    current_thread_runtime()?.block_on(async {
        let ended = lifetime::ended()?;
        let socket = TcpListener::bind(address.as_str())
            .await
            .with_context(|| format!("failed to listen on {address}"))?;
        let listener = Listener::new(None, Connections::new(ConnectionLimits::new(CONNECTIONS_MAX)));
        let serving = listener.serve(socket, Shutdown::default(), |connection| {
            HttpServer::new(Executor::Runtime).serve(connection.stream, |request| {
                Box::pin(std::future::ready(respond(request.uri().path())))
            })
        });
        tokio::select! {
            () = serving => Ok(()),
            () = ended => Ok(()),
        }
    })
}

fn respond(path: &str) -> Response<Body> {
    if path == "/health" {
        return Response::new(Body::full(r#"{"health":"true","reason":""}"#));
    }
    let mut response =
        Response::new(Body::full("Xebec's assets have no etcd; set TEST_ASSET_ETCD to a real one\n"));
    *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
    response
}
