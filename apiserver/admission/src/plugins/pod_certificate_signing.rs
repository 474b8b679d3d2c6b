//! PodCertificateSigning: requires the `sign` permission on a PodCertificateRequest's signer to answer it, and a
//! certificate whose validity starts now.
//!
//! Upstream checks both in the kind's status strategy, so they are validation errors. Our strategies know neither
//! the user nor the time.

use apimachinery::status::quote;
use apimachinery::{ApiError, FieldError, FieldErrors, Path};
use jiff::{SignedDuration, Timestamp};
use resources::json::text;

use crate::csr;
use crate::plugin::{Authorize, Plugin};
use crate::request::AdmissionRequest;

const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

pub(super) struct PodCertificateSigning;

impl Plugin for PodCertificateSigning {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.is_resource(csr::GROUP, "podcertificaterequests") && request.subresource == "status"
    }

    fn authorize(&self, request: &AdmissionRequest, authorize: &Authorize<'_>) -> Result<(), ApiError> {
        let (Some(new), Some(old)) = (&request.object, &request.old_object) else { return Ok(()) };
        if new["status"] == old["status"] {
            return Ok(());
        }
        let mut errors = FieldErrors::new();
        let not_before = text(&new["status"]["notBefore"]);
        if let Ok(start) = not_before.parse::<Timestamp>()
            && start.duration_since(request.now).abs() >= CLOCK_SKEW_MAX
        {
            let detail = "must be set to within 5 minutes of kube-apiserver's current time";
            errors.push(FieldError::invalid(&Path::new("status.notBefore"), not_before, detail));
        }
        let signer = text(&old["spec"]["signerName"]);
        if !csr::may(request, "sign", signer, authorize) {
            let user = quote(&request.user.name);
            let detail = format!(r#"User {user} is not permitted to "sign" for signer {}"#, quote(signer));
            errors.push(FieldError::forbidden(&Path::new("spec.signerName"), detail));
        }
        errors.aggregate(&request.gvk.group_kind(), &request.name)
    }
}
