//! `POST /xebec/v1/drill`: the faults that a master applies to itself for `xebec drill run --live`. Only
//! administrators may call it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The path at which a master accepts an [`Action`].
pub const PATH: &str = "/xebec/v1/drill";
/// The time after which the kernel ends an isolation.
pub const CUT_MAX: Duration = Duration::from_secs(15);

/// A request to a master.
#[derive(Debug, Deserialize, Serialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub enum Action {
    /// Hand over the leadership.
    Transfer {
        /// The name of the next leader.
        to: String,
    },
    /// Drop all traffic to and from the other masters, for at most [`CUT_MAX`].
    Isolate,
    /// End the isolation.
    Heal,
}
