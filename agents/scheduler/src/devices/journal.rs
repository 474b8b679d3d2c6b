//! The record of the claims on which an allocation may still take effect. There is no upstream counterpart.
//!
//! The fencing token stops the writes of earlier terms, but not those of a scheduler that was restarted within a term.
//! The claims' finalizer cannot tell its successor which writes to wait for, because any tenant can set it. The record is
//! therefore an annotation of the scheduler's own Lease.

use client::k8s_openapi::api::coordination::v1::Lease;
use client::kube::api::{Api, PostParams};
use client::kube::{self, Client, ResourceExt};

const NAMESPACE: &str = "kube-system";
const LEASE: &str = "kube-scheduler";
/// A resourceVersion of the Lease, and then the UIDs of the claims, separated by commas.
const ANNOTATION: &str = "xebec.io/allocating-claims";
/// A write can conflict with the controller that renews the Lease, or with a late write of the previous scheduler.
const CONFLICTS_MAX: usize = 3;

/// Returns the recorded UIDs.
pub(super) async fn read(client: &Client) -> Result<Vec<String>, kube::Error> {
    let lease = Api::<Lease>::namespaced(client.clone(), NAMESPACE).get_opt(LEASE).await?.unwrap_or_default();
    let record = lease.annotations().get(ANNOTATION).map_or("", String::as_str);
    Ok(record.split(',').skip(1).map(str::to_owned).collect())
}

/// Replaces the recorded UIDs.
pub(super) async fn write(client: &Client, uids: &[String]) -> Result<(), kube::Error> {
    let api = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    let mut conflicts = 0;
    loop {
        let mut lease = api.get_opt(LEASE).await?.unwrap_or_default();
        // With the version in it, every record is a change. A late write of the previous scheduler then conflicts.
        let record = format!("{},{}", lease.resource_version().unwrap_or_default(), uids.join(","));
        lease.annotations_mut().insert(ANNOTATION.to_owned(), record);
        let written = if lease.metadata.name.is_some() {
            api.replace(LEASE, &PostParams::default(), &lease).await
        } else {
            lease.metadata.name = Some(LEASE.to_owned());
            api.create(&PostParams::default(), &lease).await
        };
        match written {
            Err(kube::Error::Api(status)) if status.code == 409 && conflicts < CONFLICTS_MAX => {
                conflicts += 1
            }
            written => return written.map(drop),
        }
    }
}
