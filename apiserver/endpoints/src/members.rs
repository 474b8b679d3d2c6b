//! `POST /xebec/v1/remove-member`, through which `xebec member remove` works with a kubeconfig alone. The membership
//! is part of the [status](crate::status).

use serde::{Deserialize, Serialize};

/// The path at which a master accepts a [`RemoveRequest`].
pub const REMOVE_PATH: &str = "/xebec/v1/remove-member";

/// Removes a master for good. The response is 404 for an unknown name, and 409 for the only master.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveRequest {
    /// The master's name.
    pub name: String,
}

/// The response to a [`RemoveRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveResponse {
    /// The name of the master that was removed.
    pub removed: String,
}
