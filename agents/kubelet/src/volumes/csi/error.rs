//! Why a CSI volume could not be set up or torn down. The messages appear in events, and keep upstream's wording.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use client::kube;
use tonic::{Code, Status};

use crate::plugins::rpc::describe;
use crate::volumes::token::TokenError;

/// A failed operation on a CSI volume.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CsiError {
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    UnknownDriver(String),
    #[error("volume mode {mode:?} not supported by driver {driver} (only supports {supported:?})")]
    UnsupportedMode { mode: &'static str, driver: String, supported: Vec<String> },
    #[error("an inline volume and a PersistentVolume are both named {0}; rename the inline one")]
    NameConflict(String),
    #[error("timed out waiting for VolumeAttachment {0}; check the driver's external-attacher")]
    NotAttached(String),
    #[error("Node has reached its volume attachment limit for driver {0}")]
    AttachLimit(String),
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    UsedByOtherPod,
    #[error("{}", describe(.0))]
    Driver(#[from] Status),
    #[error("{method}: {}", describe(.status))]
    Call { method: &'static str, status: Status },
    #[error("{method}: the driver left {} mounted", .path.display())]
    StillMounted { method: &'static str, path: PathBuf },
    #[error("applyFSGroup failed for vol {volume}: {error}")]
    FsGroup { volume: String, error: io::Error },
    #[error("failed to {action}: {error}")]
    Api { action: String, error: Box<kube::Error> },
    #[error("{}: {error}", .path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Token(#[from] TokenError),
}

impl CsiError {
    /// Returns whether the driver may have carried out the call, or may still do so.
    pub(super) fn is_uncertain(&self) -> bool {
        let (CsiError::Call { status, .. } | CsiError::Driver(status)) = self else { return false };
        // A status with a source comes from the connection, not from the driver.
        status.source().is_some()
            || matches!(
                status.code(),
                Code::Cancelled
                    | Code::DeadlineExceeded
                    | Code::Unavailable
                    | Code::ResourceExhausted
                    | Code::Aborted
            )
    }

    /// Returns whether the driver will never accept the arguments of the call.
    pub(super) fn is_infeasible(&self) -> bool {
        let CsiError::Driver(status) = self else { return false };
        matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::NotFound)
    }

    /// Returns the conversion for a failed API request. `action` completes "failed to".
    pub(super) fn api(action: impl Into<String>) -> impl FnOnce(kube::Error) -> CsiError {
        |error| CsiError::Api { action: action.into(), error: Box::new(error) }
    }

    /// Returns the conversion for a failed operation on the file `path`.
    pub(super) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> CsiError {
        |error| CsiError::Io { path: path.into(), error }
    }
}
