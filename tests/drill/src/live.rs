//! The faults that are safe on a user's own cluster. A master applies them to itself on request, so a drill needs
//! only an administrator's kubeconfig.

use client::kube::Config;
pub use endpoints::drill::{Action, CUT_MAX, PATH};

use crate::file::FaultKind;
use crate::nemesis::Nemesis;

/// The only drill that may run on a live cluster.
pub const LIVE_DRILL: &str = "failover";
/// The faults that it may use there.
pub const LIVE_FAULTS: [FaultKind; 2] = [FaultKind::Store(Nemesis::Transfer), FaultKind::Cut];

/// A master of the user's cluster.
#[derive(Clone, Debug)]
pub struct Master {
    /// Its name.
    pub name: String,
    /// Its address, and an administrator's credentials.
    pub config: Config,
}
