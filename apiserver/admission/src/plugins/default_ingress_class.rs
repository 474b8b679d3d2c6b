//! DefaultIngressClass: assigns the default IngressClass to a new Ingress that names none. The upstream
//! counterpart is `plugin/pkg/admission/network/defaultingressclass`.

use apimachinery::ApiError;
use async_trait::async_trait;

use crate::default_class::DefaultClass;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const INGRESS_CLASS: DefaultClass = DefaultClass {
    group: "networking.k8s.io",
    resource: "ingressclasses",
    default_annotations: &["ingressclass.kubernetes.io/is-default-class"],
    spec_field: "ingressClassName",
    legacy_annotation: "kubernetes.io/ingress.class",
};

pub(super) struct DefaultIngressClass;

#[async_trait]
impl Plugin for DefaultIngressClass {
    fn name(&self) -> &str {
        "DefaultIngressClass"
    }

    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create && request.is("networking.k8s.io", "ingresses")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        INGRESS_CLASS.apply(request, view).await
    }
}
