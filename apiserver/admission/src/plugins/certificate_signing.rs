//! CertificateSigning: requires the `sign` permission on a CSR's signer to change its certificate or conditions
//! through `status`. The upstream counterpart is `plugin/pkg/admission/certificates/signing`.

use apimachinery::ApiError;
use resources::json::{items, text};

use crate::csr;
use crate::plugin::{Authorize, Plugin};
use crate::request::{AdmissionRequest, Operation};

pub(super) struct CertificateSigning;

impl Plugin for CertificateSigning {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Update
            && request.is_resource(csr::GROUP, csr::RESOURCE)
            && request.subresource == "status"
    }

    fn authorize(&self, request: &AdmissionRequest, authorize: &Authorize<'_>) -> Result<(), ApiError> {
        let (Some(new), Some(old)) = (&request.object, &request.old_object) else { return Ok(()) };
        let differs = |field: &str| {
            let (new, old) = (&new["status"][field], &old["status"][field]);
            new != old && !(items(new).is_empty() && items(old).is_empty() && text(new) == text(old))
        };
        if differs("certificate") || differs("conditions") {
            csr::authorize_signer(request, "sign", authorize)
        } else {
            Ok(())
        }
    }
}
