//! Member bootstrap: decides whether a member restarts under its ID, creates a cluster, joins one, or replaces
//! its wiped former self. The etcd counterpart is `server/etcdserver/bootstrap.go`.
//!
//! Safety does not depend on this module. A member that has lost its data is another incarnation, whose votes do not
//! count under any ID. The decisions here only spare it a start that would end when its leader tells it so.

pub(crate) mod cluster;
pub(crate) mod identity;
pub(crate) mod provisioned;
pub(crate) mod publish;
pub(crate) mod repair;
mod wiped_member;
