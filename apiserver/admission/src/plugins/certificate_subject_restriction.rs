//! CertificateSubjectRestriction: rejects a CSR for an API server client certificate in `system:masters`. The
//! upstream counterpart is `plugin/pkg/admission/certificates/subjectrestriction`.

use apimachinery::ApiError;
use async_trait::async_trait;
use auth::MASTERS;
use resources::json::text;

use crate::csr;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

pub(super) struct CertificateSubjectRestriction;

#[async_trait]
impl Plugin for CertificateSubjectRestriction {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create && request.is(csr::GROUP, csr::RESOURCE)
    }

    async fn validate(&self, request: &AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        let Some(object) = &request.object else { return Ok(()) };
        if object["spec"]["signerName"] != CLIENT_SIGNER {
            return Ok(());
        }
        let organizations = auth::organizations_of_request(text(&object["spec"]["request"]))
            .map_err(|error| request.forbidden(format_args!("failed to parse CSR: {error}")))?;
        if organizations.iter().any(|name| name == MASTERS) {
            let message = format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
            return Err(request.forbidden(message));
        }
        Ok(())
    }
}
