//! Errors in resolving what a pod spec refers to. Users see the messages, which match upstream's where it has one.

use crate::pod::object_cache::FetchError;

/// Why a variable, an argument or a file of a volume has no value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error("{what} would exceed {limit} bytes; use fewer or smaller values and references")]
    TooLarge { what: &'static str, limit: usize },
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    MissingKey { key: String, kind: &'static str, namespace: String, name: String },
    #[error("missing value for {}", .0.join(", "))]
    MissingVariables(Vec<String>),
    #[error("container {0} not found")]
    MissingContainer(String),
    #[error("fieldPath {0:?} does not support subscript")]
    Subscript(String),
    #[error("unsupported {0}: {1}")]
    Unsupported(&'static str, String),
    #[error("failed to open environment variable file {path:?}: {source}")]
    OpenFile { path: String, source: std::io::Error },
    #[error("environment variable file {0:?} is not a regular file inside its volume")]
    NotAFile(String),
    #[error("environment variable file {0:?} is larger than {1} bytes")]
    FileTooLarge(String, u64),
    #[error("couldn't parse env file: invalid environment variable format at line {0}")]
    FileSyntax(usize),
    #[error("couldn't parse env file: unfinished line continuation")]
    FileUnfinished,
    #[error("environment variable key {key:?} not found in file {path:?}")]
    MissingFileKey { key: String, path: String },
}
