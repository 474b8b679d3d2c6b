//! Errors of the runtime manager. Users see the messages, which match upstream's where it has one.

use std::io;
use std::path::PathBuf;

use crate::cri::CriError;
use crate::devices::error::DeviceError;
use crate::pod::error::ResolveError;
use crate::resource_claims::error::PrepareError;
use crate::volumes::error::VolumeError;
use crate::volumes::sub_path::SubPathError;

/// Why a sandbox could not be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error("RuntimeClass handler {0:?} does not support user namespaces")]
    UserNamespace(String),
    #[error("failed to allocate a user namespace: {0}")]
    IdRange(io::Error),
    #[error("failed to ensure that the pod: {uid} cgroups exist and are correctly applied: {source}")]
    Cgroups { uid: String, source: io::Error },
    #[error("failed to read --resolv-conf {}: {source}", .path.display())]
    Resolver { path: PathBuf, source: io::Error },
    #[error("failed to get RuntimeClass {name:?}: {source}")]
    RuntimeClass { name: String, source: Box<client::kube::Error> },
    #[error(transparent)]
    Runtime(CriError),
    #[error(transparent)]
    Io(io::Error),
}

/// The cause of a `CreateContainerConfigError`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("{why} (pod: {pod:?}, container: {container})")]
    MayRunAsRoot { why: String, pod: String, container: String },
    #[error("services have not yet been read at least once, cannot construct envvars")]
    ServicesUnknown,
    #[error("cannot find the volume {0:?} referenced by FileKeyRef")]
    MissingFileVolume(String),
    #[error("cannot find volume {volume:?} to {verb} into container {container:?}")]
    MissingVolume { volume: String, verb: &'static str, container: String },
    #[error("volume {0} has volumeMode Block, but is specified in volumeMounts")]
    MountedDevice(String),
    #[error("volume {0} has volumeMode Filesystem, but is specified in volumeDevices")]
    NotADevice(String),
    #[error(
        "failed to resolve recursive read-only mode: volume {0:?} requested recursive read-only mode, but it is \
         not supported by the runtime"
    )]
    RecursiveReadOnly(String),
    #[error("failed to prepare subPath for volumeMount {volume:?} of container {container:?}")]
    BindSubPath { volume: String, container: String },
    #[error("failed to make {} a shared mount: {source}", .path.display())]
    Propagation { path: PathBuf, source: io::Error },
    #[error("failed to prepare files of the container: {0}")]
    Files(#[from] io::Error),
    #[error(transparent)]
    SubPath(#[from] SubPathError),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Claim(#[from] PrepareError),
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

/// Why the allocated resources could not be applied to a running pod.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResizeError {
    #[error("unable to read memory usage for pod {pod:?}")]
    Usage { pod: String, source: CriError },
    /// The description of each memory limit that is below the current usage.
    #[error("{0}")]
    BelowUsage(String),
    #[error(transparent)]
    Runtime(#[from] CriError),
    #[error(transparent)]
    Cgroups(#[from] io::Error),
}
