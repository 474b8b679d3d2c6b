//! The node lifecycle flags of `xebec master` and `xebec up`.

use std::time::Duration;

use clap::Args;

use crate::flags::duration::duration;

/// Node lifecycle flags, named as in kube-controller-manager.
#[derive(Args, Clone, Debug)]
pub struct NodeMonitorArgs {
    /// Time without a heartbeat after which a node's status is marked Unknown.
    #[arg(long, value_name = "DURATION", default_value = "50s", value_parser = duration)]
    pub node_monitor_grace_period: Duration,
}
