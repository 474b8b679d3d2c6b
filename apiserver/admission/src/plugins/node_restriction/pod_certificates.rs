//! The restriction of PodCertificateRequests. A signer puts the identity in a request into a certificate without
//! looking it up, so every part of it is verified here.

use std::sync::Arc;

use apimachinery::status::quote;
use apimachinery::{ApiError, object};
use auth::{Attributes, ResourceTarget, Target};
use resources::json::{items, text};
use serde_json::Value;

use crate::json::is_mirror;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

/// The verb that lets a node ask a signer that its pod does not name.
const SIGNER_VERB: &str = "request-serviceaccounts-podcertificate-signer";

/// Admits a request only for a pod of `node`, with that pod's service account and one of its signers.
pub(super) async fn admit(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let (Operation::Create, Some(object)) = (request.operation, &request.object) else {
        return Err(request.forbidden("nodes can only create PodCertificateRequests"));
    };
    let spec = &object["spec"];
    if spec["nodeName"] != node {
        return Err(request.forbidden(format_args!(
            "PodCertificateRequest.Spec.NodeName={}, which is not the requesting node {}",
            spec["nodeName"],
            quote(node)
        )));
    }
    named_object(request, spec, "node", "", view).await?;

    let pod = named_object(request, spec, "pod", &request.namespace, view).await?;
    let pod_name = quote(&format!("{}/{}", request.namespace, object::name(&pod)));
    if pod["spec"]["nodeName"] != node {
        return Err(request.forbidden(format_args!(
            "pod {pod_name} is not running on node {} named in the PodCertificateRequest",
            quote(node)
        )));
    }
    if is_mirror(&pod) {
        return Err(request.forbidden(format_args!("pod {pod_name} is a mirror pod")));
    }
    let account = &pod["spec"]["serviceAccountName"];
    if spec["serviceAccountName"] != *account {
        return Err(request.forbidden(format_args!(
            "PodCertificateRequest for pod {pod_name} contains serviceAccountName ({}) that differs from running \
             pod ({account})",
            spec["serviceAccountName"]
        )));
    }
    named_object(request, spec, "serviceAccount", &request.namespace, view).await?;

    let signer = text(&spec["signerName"]);
    let mut sources =
        items(&pod["spec"]["volumes"]).iter().flat_map(|volume| items(&volume["projected"]["sources"]));
    if sources.any(|source| source["podCertificate"]["signerName"] == signer) {
        return Ok(());
    }
    let target = Target::Resource(ResourceTarget {
        group: &request.gvr.group,
        version: &request.gvr.version,
        resource: &signer.replace('/', ":"),
        namespace: &request.namespace,
        name: text(account),
        ..Default::default()
    });
    if view.allows(&Attributes { user: &request.user, verb: SIGNER_VERB, target }).await {
        return Ok(());
    }
    Err(request.forbidden(format_args!(
        "pod {pod_name} does not mount a podCertificate projected volume for signer {}",
        quote(signer)
    )))
}

/// Returns the object that has the spec's `<subject>Name` and `<subject>UID`.
async fn named_object(
    request: &AdmissionRequest,
    spec: &Value,
    subject: &str,
    namespace: &str,
    view: &dyn View,
) -> Result<Arc<Value>, ApiError> {
    let name = text(&spec[format!("{subject}Name")]);
    let uid = text(&spec[format!("{subject}UID")]);
    match view.get("", &format!("{}s", subject.to_lowercase()), namespace, name).await? {
        Some(found) if object::uid(&found) == uid => Ok(found),
        _ => Err(request.forbidden(format_args!(
            "there is no {subject} {} with the UID {}",
            quote(name),
            quote(uid)
        ))),
    }
}
