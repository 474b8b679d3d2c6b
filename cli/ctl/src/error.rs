//! Error responses, and the wording in which errors are reported. The upstream counterpart is kubectl's `CheckErr`.

use serde_json::Value;

use crate::terminal::{self, Color};

/// An error response from the API server.
#[derive(Debug, thiserror::Error)]
#[error("{}", .status["message"].as_str().unwrap_or_default())]
pub(crate) struct StatusError {
    /// The `Status` object.
    pub(crate) status: Value,
}

/// An error that is reported without the prefix `error:`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Verbatim(pub(crate) String);

/// Returns the `Status` behind an error, or `null` if the server did not respond.
pub(crate) fn status(error: &anyhow::Error) -> &Value {
    error.downcast_ref::<StatusError>().map_or(&Value::Null, |error| &error.status)
}

/// Turns a 404 response into `None`.
pub(crate) fn found<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if status(&error)["code"] == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Formats an error as kubectl does.
pub(crate) fn message(error: &anyhow::Error) -> String {
    match status(error)["reason"].as_str() {
        _ if error.is::<Verbatim>() => format!("{error:#}"),
        Some("Unauthorized") => format!("error: You must be logged in to the server ({error:#})"),
        Some(reason) => format!("Error from server ({reason}): {error:#}"),
        None if error.is::<StatusError>() => format!("Error from server: {error:#}"),
        None => format!("error: {error:#}"),
    }
}

/// Prints an error, unless it only means that the reader of the output has exited.
pub(crate) fn report(error: &anyhow::Error) {
    if error.downcast_ref::<std::io::Error>().is_none_or(|io| io.kind() != std::io::ErrorKind::BrokenPipe) {
        terminal::notice(Some(Color::Red), &message(error));
    }
}
