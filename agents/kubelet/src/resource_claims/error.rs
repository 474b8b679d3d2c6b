//! Why a claim was not prepared or unprepared. The messages reach the pod's events.

use std::io;

use client::kube;
use client::resource_claims::ClaimError;
use tonic::Status;

use crate::cri::CriError;
use crate::plugins::rpc::describe;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PrepareError {
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("fetch ResourceClaim {0}: {1}")]
    Fetch(String, Box<kube::Error>),
    #[error(
        "the pod is not allowed to use ResourceClaim {0}, which is not reserved for it; do not set spec.nodeName"
    )]
    NotReserved(String),
    #[error("old ResourceClaim with same name {name} and different UID {uid} still exists")]
    Replaced { name: String, uid: String },
    #[error("an earlier allocation of ResourceClaim {0} has not been unprepared yet")]
    Reallocated(String),
    #[error("DRA driver {0} is not registered; check its pod on this node")]
    NoDriver(String),
    #[error("DRA driver {}: {}", .0, describe(.1))]
    Call(String, Status),
    #[error("DRA driver {driver} failed for ResourceClaim {claim}: {message}")]
    Driver { driver: String, claim: String, message: String },
    #[error("failed to write the checkpoint of ResourceClaims: {0}")]
    Checkpoint(#[from] io::Error),
    #[error(transparent)]
    Runtime(#[from] CriError),
    #[error(
        "the container runtime would ignore CDI device {0}; use containerd 2, or 1.7 with enable_cdi = true"
    )]
    NoCdi(String),
}
