//! The messages of the CSI Node service, which are generated from `proto/`.

use std::collections::BTreeMap;

#[allow(unreachable_pub)]
mod generated {
    tonic::include_proto!("csi.v1");
}

pub(super) use generated::node_service_capability::rpc::Type as Capability;
pub(super) use generated::*;

pub(super) type Strings = BTreeMap<String, String>;
