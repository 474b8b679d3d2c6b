//! Per-namespace sysctls such as `net.ipv4.ip_forward`.

use std::fs;
use std::io;
use std::path::PathBuf;

use crate::namespace::{Namespace, NamespaceError};

/// An error reading or writing a sysctl.
#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    /// The namespace could not be entered.
    #[error("failed to enter the network namespace of the sysctl")]
    Namespace(#[from] NamespaceError),
    /// The read or write failed.
    #[error("failed to access sysctl {name}")]
    Io {
        /// The sysctl name.
        name: String,
        /// The underlying error.
        source: io::Error,
    },
}

/// Writes the sysctl `name` in `namespace`, or in the caller's namespace if it is `None`. No mount is needed,
/// because `/proc/sys/net` reflects the namespace of the calling thread.
pub fn set(namespace: Option<&Namespace>, name: &str, value: &str) -> Result<(), SysctlError> {
    let path = path(name);
    within(namespace, || fs::write(path, value))?.map_err(|source| failed(name, source))
}

/// Reads the sysctl `name` in `namespace`, or in the caller's namespace if it is `None`.
pub fn get(namespace: Option<&Namespace>, name: &str) -> Result<String, SysctlError> {
    let path = path(name);
    let text = within(namespace, || fs::read_to_string(path))?.map_err(|source| failed(name, source))?;
    Ok(text.trim().to_owned())
}

fn within<T: Send>(namespace: Option<&Namespace>, work: impl FnOnce() -> T + Send) -> Result<T, SysctlError> {
    match namespace {
        Some(namespace) => Ok(namespace.run(work)?),
        None => Ok(work()),
    }
}

fn path(name: &str) -> PathBuf {
    PathBuf::from("/proc/sys").join(name.replace('.', "/"))
}

fn failed(name: &str, source: io::Error) -> SysctlError {
    SysctlError::Io { name: name.to_owned(), source }
}
