//! Why a pod does not get its devices. The messages reach its `PodScheduled` condition.

use client::resource_claims::{ClaimError, DEVICES_MAX};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("could not find ResourceClaim {0:?}")]
    Missing(String),
    #[error("resourceclaim {0:?} is being deleted")]
    Deleted(String),
    #[error("resourceclaim {0:?} is in use by too many pods")]
    Full(String),
    #[error("resourceclaim {0:?} is in the process of being allocated")]
    Unsettled(String),
    #[error("request {request}: device class {class} does not exist")]
    NoClass { request: String, class: String },
    #[error("claim {0}: the number of requested devices exceeds the claim limit of {DEVICES_MAX}")]
    TooMany(String),
    #[error("{selector}: CEL compile error: {error}")]
    Compile { selector: String, error: cel::CompileError },
    #[error("{selector} on device {device}: CEL runtime error: {error}")]
    Runtime { selector: String, device: String, error: cel::EvalError },
    #[error("resourceclaim not available on the node")]
    Unavailable { claim: String },
    #[error("cannot allocate all claims")]
    NoDevices,
    #[error("cannot allocate all claims while resource pool {0} is incomplete or invalid")]
    Pool(String),
    #[error("gave up trying to allocate devices; use fewer claims and requests, or simpler selectors")]
    TooComplex,
}
