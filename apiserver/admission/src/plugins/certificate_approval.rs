//! CertificateApproval: requires the `approve` permission on a CSR's signer to approve or deny the CSR. The
//! upstream counterpart is `plugin/pkg/admission/certificates/approval`.

use apimachinery::ApiError;

use crate::csr;
use crate::plugin::{Authorize, Plugin};
use crate::request::{AdmissionRequest, Operation};

pub(super) struct CertificateApproval;

impl Plugin for CertificateApproval {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Update
            && request.is_resource(csr::GROUP, csr::RESOURCE)
            && request.subresource == "approval"
    }

    fn authorize(&self, request: &AdmissionRequest, authorize: &Authorize<'_>) -> Result<(), ApiError> {
        csr::authorize_signer(request, "approve", authorize)
    }
}
