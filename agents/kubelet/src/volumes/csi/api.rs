//! The messages of the CSI Node service (specification 1.12) and of the kubelet's plugin registration API that
//! this kubelet uses.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use tonic::{Request, Status};

use crate::tree::fd_path;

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

#[derive(Message)]
pub(super) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub(super) plugin_type: String,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(string, tag = "3")]
    pub(super) endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub(super) supported_versions: Vec<String>,
}

#[derive(Message)]
pub(super) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub(super) plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub(super) error: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub(super) node_id: String,
    #[prost(int64, tag = "2")]
    pub(super) max_volumes_per_node: i64,
    #[prost(message, required, tag = "3")]
    pub(super) accessible_topology: Topology,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Topology {
    #[prost(btree_map = "string, string", tag = "1")]
    pub(super) segments: Strings,
}

#[derive(Message)]
pub(super) struct NodeGetCapabilitiesResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) capabilities: Vec<NodeServiceCapability>,
}

#[derive(Message)]
pub(super) struct NodeServiceCapability {
    /// A [`Capability`]. A bare number is encoded like a message that has it in field 1.
    #[prost(message, required, tag = "1")]
    pub(super) rpc: i32,
}

/// `NodeServiceCapability.RPC.Type`.
#[derive(Clone, Copy)]
pub(super) enum Capability {
    StageUnstageVolume = 1,
    ExpandVolume = 3,
    SingleNodeMultiWriter = 5,
    VolumeMountGroup = 6,
}

/// `VolumeCapability.AccessMode.Mode`.
pub(super) enum AccessMode {
    SingleNodeWriter = 1,
    MultiNodeReaderOnly = 3,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

/// Exactly one of `block` and `mount` is set.
#[derive(Message)]
pub(super) struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub(super) block: Option<()>,
    #[prost(message, optional, tag = "2")]
    pub(super) mount: Option<MountVolume>,
    /// An [`AccessMode`].
    #[prost(message, required, tag = "3")]
    pub(super) access_mode: i32,
}

#[derive(Message)]
pub(super) struct MountVolume {
    #[prost(string, tag = "1")]
    pub(super) fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) mount_flags: Vec<String>,
    #[prost(string, tag = "3")]
    pub(super) volume_mount_group: String,
}

#[derive(Message)]
pub(super) struct NodeStageVolumeRequest {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) publish_context: Strings,
    #[prost(string, tag = "3")]
    pub(super) staging_target_path: String,
    #[prost(message, required, tag = "4")]
    pub(super) volume_capability: VolumeCapability,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) secrets: Strings,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) volume_context: Strings,
}

#[derive(Message)]
pub(super) struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) publish_context: Strings,
    #[prost(string, tag = "3")]
    pub(super) staging_target_path: String,
    #[prost(string, tag = "4")]
    pub(super) target_path: String,
    #[prost(message, required, tag = "5")]
    pub(super) volume_capability: VolumeCapability,
    #[prost(bool, tag = "6")]
    pub(super) readonly: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub(super) secrets: Strings,
    #[prost(btree_map = "string, string", tag = "8")]
    pub(super) volume_context: Strings,
}

/// `NodeUnpublishVolumeRequest` and `NodeUnstageVolumeRequest`, which have the same layout.
#[derive(Message)]
pub(super) struct VolumePathRequest {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(string, tag = "2")]
    pub(super) path: String,
}

#[derive(Message)]
pub(super) struct NodeExpandVolumeRequest {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(string, tag = "2")]
    pub(super) volume_path: String,
    /// `CapacityRange.required_bytes`.
    #[prost(message, required, tag = "3")]
    pub(super) capacity_range: i64,
    #[prost(string, tag = "4")]
    pub(super) staging_target_path: String,
    #[prost(message, required, tag = "5")]
    pub(super) volume_capability: VolumeCapability,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) secrets: Strings,
}
