//! Leadership on top of openraft's leader election: the leader lease, leadership transfer, voting
//! restrictions after a restart, and election timeouts.

pub(crate) mod bootstrap;
pub(crate) mod catch_up;
pub(crate) mod election_timeout;
pub(crate) mod leader_lease;
pub(crate) mod monitor;
pub(crate) mod status;
pub(crate) mod timeout_override;
pub(crate) mod transfer;
