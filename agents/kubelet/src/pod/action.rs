//! What a probe or a lifecycle hook does, and how it can fail.

use std::time::Duration;

/// A handler with its host, port and variables resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants and fields are those of a handler in the Pod API")]
pub enum Action {
    Exec { command: Vec<String> },
    Http { host: String, port: u16, path: String, tls: bool, headers: Vec<(String, String)> },
    Tcp { host: String, port: u16 },
    Grpc { host: String, port: u16, service: String },
    Sleep(Duration),
}

/// Why a handler did not succeed, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandlerError {
    /// It ran, and the container failed it.
    #[error("{0}")]
    Failed(String),
    /// It could not run, as when the runtime is down, which says nothing about the container.
    #[error("{0}")]
    Unknown(String),
    /// It got a redirect that it does not follow, with this body. The probe passes, but has checked little.
    #[error("Probe terminated redirects, Response body: {0}")]
    Redirected(String),
}
