//! Calls to the CSI Node service and to the plugin registration API, whose messages are generated from `proto/`.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use tonic::{Request, Status};

use crate::tree::fd_path;

#[allow(unreachable_pub)]
mod generated {
    tonic::include_proto!("csi.v1");
    tonic::include_proto!("pluginregistration");
}

pub(super) use generated::node_service_capability::rpc::Type as Capability;
pub(super) use generated::*;

/// Timeout of a call that works on a volume, as upstream.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of a call that only asks for information.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Strings = BTreeMap<String, String>;

/// Calls `method`, such as `/csi.v1.Node/NodeGetInfo`, on a new connection to `socket`.
pub(super) async fn call<A: Message + 'static, B: Message + Default + 'static>(
    socket: &Path,
    method: &'static str,
    timeout: Duration,
    message: A,
) -> Result<B, Status> {
    let unavailable = |error: &dyn std::fmt::Display| {
        Status::unavailable(format!("failed to connect to {}: {error}", socket.display()))
    };
    let exchange = async {
        // Going through the directory's descriptor lifts the limit of 107 bytes on a socket's path.
        let dir = File::open(socket.parent().unwrap_or(socket)).map_err(|error| unavailable(&error))?;
        let short = fd_path(&dir).join(socket.file_name().unwrap_or_default());
        let channel = containerd_client::connect(short).await.map_err(|error| unavailable(&error))?;
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.map_err(|error| unavailable(&error))?;
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        client.unary(request, PathAndQuery::from_static(method), tonic_prost::ProstCodec::default()).await
    };
    let response = tokio::time::timeout(timeout, exchange).await;
    Ok(response.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))??.into_inner())
}

/// Formats an error as grpc-go does, which is the text that operators search for.
pub(super) fn describe(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
