//! The signer permission check shared by the plugins of `certificates.k8s.io`.

use apimachinery::ApiError;
use apimachinery::status::quote;
use auth::{Attributes, ResourceTarget, Target};
use resources::json::text;

use crate::plugin::Authorize;
use crate::request::AdmissionRequest;

pub(crate) const GROUP: &str = "certificates.k8s.io";
pub(crate) const RESOURCE: &str = "certificatesigningrequests";

/// Checks that the user may perform `verb` on the stored CSR's signer.
pub(crate) fn authorize_signer(
    request: &AdmissionRequest,
    verb: &str,
    authorize: &Authorize<'_>,
) -> Result<(), ApiError> {
    let Some(old) = &request.old_object else { return Ok(()) };
    let signer = text(&old["spec"]["signerName"]);
    if may(request, verb, signer, authorize) {
        return Ok(());
    }
    let message = format!("user not permitted to {verb} requests with signerName {}", quote(signer));
    Err(request.forbidden(message))
}

/// Returns whether the user may perform `verb` on `signer`, or on all signers of its domain.
pub(crate) fn may(request: &AdmissionRequest, verb: &str, signer: &str, authorize: &Authorize<'_>) -> bool {
    let wildcard = format!("{}/*", signer.split('/').next().unwrap_or_default());
    [signer, &wildcard].into_iter().any(|name| {
        let target =
            ResourceTarget { group: GROUP, version: "*", resource: "signers", name, ..Default::default() };
        authorize(&Attributes { user: &request.user, verb, target: Target::Resource(target) }).allowed()
    })
}
