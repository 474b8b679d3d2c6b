//! Errors of the device manager. The messages reach plugins and pods, and keep upstream's wording.

use std::io;

use tonic::Status;

use crate::plugins::rpc::describe;

/// Why a device plugin was not registered.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistrationError {
    #[error("requested API version {0:?} is not supported by kubelet. Supported version is [\"v1beta1\"]")]
    Version(String),
    #[error("the ResourceName {0:?} is invalid")]
    ResourceName(String),
    #[error("the node already has {0} resources of device plugins")]
    TooMany(usize),
    #[error("failed to dial device plugin: {}", describe(.0))]
    Dial(#[from] Status),
}

/// Why a container did not get its devices.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error("no healthy devices present; cannot allocate unhealthy devices {0}")]
    NoneHealthy(String),
    #[error("no healthy devices present; cannot allocate unhealthy devices {0}: its plugin is not running")]
    Disconnected(String),
    #[error(
        "requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}"
    )]
    Unavailable {
        resource: String,
        requested: usize,
        available: usize,
        /// Whether a pod that is stopping has some.
        is_temporary: bool,
    },
    #[error("{}", describe(.0))]
    Allocate(Status),
    #[error("no containers return in allocation response")]
    EmptyResponse,
    #[error("device plugin {method} rpc failed with err: {}", describe(.status))]
    Call { method: &'static str, status: Status },
    #[error("failed to write the device checkpoint: {0}")]
    Checkpoint(#[from] io::Error),
}
