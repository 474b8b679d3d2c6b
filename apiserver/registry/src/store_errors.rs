//! Translation of store errors into API errors. The upstream counterpart is
//! `k8s.io/apiserver/pkg/storage/errors`.

use apimachinery::{ApiError, StatusReason};
use store_api::{ReadError, Revision, WatchError, WriteError};

/// Converts the error of a failed write.
pub fn write_error(error: &WriteError) -> ApiError {
    match error {
        WriteError::NoLeader { .. } => {
            ApiError::timeout("no quorum: the store has no leader; nothing was written, try again", 1)
        }
        WriteError::Unknown(reason) => ApiError::timeout(
            format_args!(
                "the write may or may not have been applied; read the object before retrying: {reason}"
            ),
            0,
        ),
        WriteError::Fenced { carried, current } => ApiError::fenced(format!(
            "the write is fenced: it carries leader lease term {carried}, but the current term is {current}"
        )),
        WriteError::Invalid(reason) => ApiError::new(
            413,
            StatusReason::RequestEntityTooLarge,
            format!("the store rejected the write: {reason}"),
        ),
        WriteError::NoSpace(reason) => ApiError::new(
            507,
            StatusReason::InternalError,
            format!("the store is full; delete objects, or other files if a disk is full: {reason}"),
        ),
        WriteError::Stopped(_) => ApiError::service_unavailable(error.to_string()),
        WriteError::Compacted { .. }
        | WriteError::FutureRevision { .. }
        | WriteError::LeaseNotFound(_)
        | WriteError::LeaseExists(_)
        | WriteError::KeyNotFound
        | WriteError::SettingChanged { .. } => ApiError::internal(error),
    }
}

/// Converts the error of a failed read.
pub fn read_error(error: &ReadError) -> ApiError {
    match error {
        ReadError::Compacted { .. } => ApiError::expired_list(),
        ReadError::FutureRevision { requested, current } => {
            ApiError::too_large_resource_version(requested.0, current.0, 1)
        }
        ReadError::NoQuorum(reason) => {
            ApiError::timeout(format_args!("no quorum: the read could not be confirmed: {reason}"), 1)
        }
        ReadError::Unavailable(_) | ReadError::Stopped(_) => ApiError::service_unavailable(error.to_string()),
    }
}

/// Converts the error of a watch that failed to start or was terminated.
pub fn watch_error(error: &WatchError) -> ApiError {
    match error {
        WatchError::Compacted { requested: Revision(requested), compacted: Revision(compacted) } => {
            ApiError::expired_watch(requested.saturating_sub(1), *compacted)
        }
        WatchError::Stopped(_) => ApiError::service_unavailable(error.to_string()),
    }
}
