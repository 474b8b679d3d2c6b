//! gRPC calls to a plugin's socket.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::tree::fd_path;

/// Timeout of a call that works on a volume or a device, as upstream's for volumes.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a call that only asks for information.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to a plugin.
pub(crate) struct Connection {
    channel: Channel,
    /// The socket's directory. Going through its descriptor lifts the limit of 107 bytes on a socket's path.
    _dir: File,
}

impl Connection {
    pub(crate) async fn open(socket: &Path) -> Result<Connection, Status> {
        let unavailable = |error: &dyn std::fmt::Display| {
            Status::unavailable(format!("failed to connect to {}: {error}", socket.display()))
        };
        let dir = File::open(socket.parent().unwrap_or(socket)).map_err(|error| unavailable(&error))?;
        let short = fd_path(&dir).join(socket.file_name().unwrap_or_default());
        let channel = within(QUERY_TIMEOUT, containerd_client::connect(short)).await?;
        Ok(Connection { channel: channel.map_err(|error| unavailable(&error))?, _dir: dir })
    }

    /// Calls `method`, such as `/csi.v1.Node/NodeGetInfo`.
    pub(crate) async fn call<A: Message + 'static, B: Message + Default + 'static>(
        &self,
        method: &'static str,
        timeout: Duration,
        message: A,
    ) -> Result<B, Status> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        let path = PathAndQuery::from_static(method);
        let exchange = async { self.client().await?.unary(request, path, ProstCodec::default()).await };
        Ok(within(timeout, Box::pin(exchange)).await??.into_inner())
    }

    /// Calls a method that takes no arguments and responds with a stream. It has no timeout.
    pub(crate) async fn watch<B: Message + Default + 'static>(
        &self,
        method: &'static str,
    ) -> Result<Streaming<B>, Status> {
        let path = PathAndQuery::from_static(method);
        let response =
            self.client().await?.server_streaming(Request::new(()), path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }

    async fn client(&self) -> Result<Grpc<Channel>, Status> {
        let mut client = Grpc::new(self.channel.clone());
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(client)
    }
}

/// Calls `method` on a new connection to `socket`.
pub(crate) async fn call<A: Message + 'static, B: Message + Default + 'static>(
    socket: &Path,
    method: &'static str,
    timeout: Duration,
    message: A,
) -> Result<B, Status> {
    Connection::open(socket).await?.call(method, timeout, message).await
}

async fn within<F: Future>(timeout: Duration, work: F) -> Result<F::Output, Status> {
    tokio::time::timeout(timeout, work)
        .await
        .map_err(|_| Status::deadline_exceeded("context deadline exceeded"))
}

/// Formats an error as grpc-go does, which is the text that operators search for.
pub(crate) fn describe(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
