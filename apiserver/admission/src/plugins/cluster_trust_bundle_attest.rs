//! ClusterTrustBundleAttest: requires the `attest` permission on a signer to write its trust bundles. The
//! upstream counterpart is `plugin/pkg/admission/certificates/ctbattest`.

use apimachinery::ApiError;
use apimachinery::status::quote;
use resources::json::text;

use crate::csr;
use crate::plugin::{Authorize, Plugin};
use crate::request::{AdmissionRequest, Operation};

pub(super) struct ClusterTrustBundleAttest;

impl Plugin for ClusterTrustBundleAttest {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update)
            && request.is(csr::GROUP, "clustertrustbundles")
    }

    fn authorize(&self, request: &AdmissionRequest, authorize: &Authorize<'_>) -> Result<(), ApiError> {
        let Some(new) = &request.object else { return Ok(()) };
        let signer = text(&new["spec"]["signerName"]);
        // The garbage collector and the storage version migrator write bundles too. Labels count, because
        // pods select by them.
        let is_unchanged = request.old_object.as_ref().is_some_and(|old| {
            ["/spec", "/metadata/labels", "/metadata/annotations"]
                .iter()
                .all(|at| new.pointer(at) == old.pointer(at))
        });
        if signer.is_empty() || is_unchanged || csr::may(request, "attest", signer, authorize) {
            return Ok(());
        }
        Err(request.forbidden(format_args!("user not permitted to attest for signerName {}", quote(signer))))
    }
}
