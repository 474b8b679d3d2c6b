//! The Registration service on `device-plugins/kubelet.sock`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use component_base::{Backoff, Task};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::unix::OwnedReadHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::api::RegisterRequest;
use super::manager::DeviceManager;
use crate::plugins::watcher::PluginInfo;
use crate::tree::fd_path;

const SOCKET: &str = "kubelet.sock";
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Further plugins wait in the socket's backlog.
const CONNECTIONS_MAX: usize = 64;
/// A plugin needs its connection for one call, but may never close it.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

/// Serves registrations in `dir`.
pub(crate) async fn run(manager: Arc<DeviceManager>, dir: PathBuf, task: Task) {
    let mut backoff = RETRY;
    loop {
        let Err(error) = listen(&manager, &dir, &task).await;
        task.fail(&format!("failed to listen on {}: {error}", dir.join(SOCKET).display()));
        backoff.wait().await;
    }
}

async fn listen(manager: &Arc<DeviceManager>, dir: &Path, task: &Task) -> io::Result<!> {
    // The loss of its socket tells a plugin to register again.
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_type()?.is_socket() {
            fs::remove_file(entry.path())?;
        }
    }
    let listener = UnixListener::bind(fd_path(&File::open(dir)?).join(SOCKET))?;
    task.succeed();
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let (stream, _) = listener.accept().await?;
        connections.spawn(serve(stream, manager.clone(), dir.to_owned()));
    }
}

async fn serve(stream: UnixStream, manager: Arc<DeviceManager>, dir: PathBuf) {
    let method = tower::service_fn(move |request: Request<RegisterRequest>| {
        Box::pin(register(manager.clone(), dir.clone(), request.into_inner()))
    });
    let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
        let method = method.clone();
        let mut grpc = tonic::server::Grpc::new(ProstCodec::<(), RegisterRequest>::default());
        async move { Ok::<_, !>(grpc.unary(method, request).await) }
    });
    let (from_plugin, to_plugin) = stream.into_split();
    let (rewritten, to_server) = tokio::io::duplex(4096);
    let stream = TokioIo::new(tokio::io::join(rewritten, to_plugin));
    let connection =
        hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service);
    // The plugin sees a broken connection too, and reports it.
    tokio::select! {
        _ = connection => {}
        _ = replace_headers(from_plugin, to_server) => {}
        () = tokio::time::sleep(CONNECTION_LIFETIME) => {}
    }
}

async fn register(
    manager: Arc<DeviceManager>,
    dir: PathBuf,
    request: RegisterRequest,
) -> Result<Response<()>, Status> {
    let RegisterRequest { version, endpoint, resource_name } = request;
    let socket = dir.join(endpoint.trim_start_matches('/'));
    let info = PluginInfo { name: resource_name, supported_versions: vec![version], ..PluginInfo::default() };
    manager.connect(&socket, info).await.map(Response::new).map_err(|error| {
        tracing::warn!(%error, endpoint, "failed to register device plugin");
        Status::unknown(error.to_string())
    })
}

/// Copies a client's side of an HTTP/2 connection, with fixed headers in place of those of each request.
///
/// A plugin that gives grpc-go a dialer of its own sends the socket's path as `:authority`, for which hyper resets
/// the stream. The service has only one method, so it needs none of the headers.
async fn replace_headers(mut from: OwnedReadHalf, mut to: DuplexStream) -> io::Result<!> {
    const PREFACE_BYTES: u64 = 24;
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    /// `:method: POST`, `:scheme: http` and `:path: /`, from HPACK's static table.
    const FIXED: [u8; 3] = [0x83, 0x86, 0x84];

    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream_id @ ..] = head;
        let mut payload = (&mut from).take(u32::from_be_bytes([0, high, middle, low]).into());
        if kind == HEADERS {
            to.write_all(&[0, 0, FIXED.len() as u8, HEADERS, (flags & END_STREAM) | END_HEADERS]).await?;
            to.write_all(&stream_id).await?;
            to.write_all(&FIXED).await?;
        }
        if matches!(kind, HEADERS | CONTINUATION) {
            tokio::io::copy(&mut payload, &mut tokio::io::sink()).await?;
        } else {
            to.write_all(&head).await?;
            tokio::io::copy(&mut payload, &mut to).await?;
        }
    }
}
