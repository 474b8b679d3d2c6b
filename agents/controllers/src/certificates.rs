//! CertificateSigningRequest (CSR) controller: auto-approves kubelet CSRs, signs approved CSRs and deletes
//! old ones. The upstream counterparts are `approver`, `signer` and `cleaner` in
//! `pkg/controller/certificates`.
//!
//! Kubelet client certificates are auto-approved for bootstrap token holders that name a new node, and for
//! nodes that renew their own. A node's serving certificate is auto-approved if it names only that node.
//! [`signers`] holds these rules.

pub mod signers;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::ByteString;
use client::k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
pub use signers::CsrSubject;
use signers::{NamesInUse, Signer};

const HOUR: i64 = 3600;
/// The retention of a pending CSR, in seconds. Approved, denied and failed CSRs are kept for an hour.
const PENDING_RETENTION: i64 = 24 * HOUR;
/// The maximum certificate lifetime, in seconds.
const MAX_DURATION: i64 = 365 * 24 * HOUR;

/// The failure of a [`CertificateSigner`]. It appears with its sources in the request's `Failed` condition.
pub type SignerError = Box<dyn Error + Send + Sync>;

/// Parses and signs certificate requests with the cluster CA.
pub trait CertificateSigner: Send + Sync {
    /// Parses a PEM request. Fails if it is malformed or its self-signature is invalid.
    fn read(&self, request_pem: &str) -> Result<CsrSubject, SignerError>;

    /// Signs a request for `usages`, valid for `seconds` from `now`. Returns the certificate as PEM.
    fn sign(
        &self,
        request_pem: &str,
        usages: &[String],
        seconds: i64,
        now: Timestamp,
    ) -> Result<String, SignerError>;
}

/// Creates a controller that signs with `signer`. `masters` returns the masters' current names and host
/// names, which no node may use.
pub fn controller(
    informers: &Informers,
    signer: Arc<dyn CertificateSigner>,
    masters: impl Fn() -> Vec<String> + Send + Sync + 'static,
) -> Runnable {
    let mut builder = Builder::new("certificate-controller", informers);
    let requests = builder.primary::<CertificateSigningRequest>();
    let nodes = builder.cache::<Node>();
    builder.plan_with(move |key, now| {
        let Some(request) = requests.get(key) else { return Plan::default() };
        let has_node = |name: &str| nodes.get(&ObjectKey::new("", name)).is_some();
        let in_use = NamesInUse { masters: &masters(), has_node: &has_node };
        plan(&request, signer.as_ref(), &in_use, now)
    })
}

fn condition<'a>(
    request: &'a CertificateSigningRequest,
    type_: &str,
) -> Option<&'a CertificateSigningRequestCondition> {
    let conditions = request.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Returns the actions that sync a request.
pub fn plan(
    request: &CertificateSigningRequest,
    signer: &dyn CertificateSigner,
    in_use: &NamesInUse<'_>,
    now: Timestamp,
) -> Plan {
    let decided = ["Approved", "Denied", "Failed"].into_iter().find_map(|type_| condition(request, type_));
    let since = |time: Option<&Time>| time.map_or(now.as_second(), |Time(at)| at.as_second());
    let left = match decided {
        None => since(request.metadata.creation_timestamp.as_ref()) + PENDING_RETENTION - now.as_second(),
        Some(condition) => since(condition.last_update_time.as_ref()) + HOUR - now.as_second(),
    };
    if left <= 0 {
        return vec![Action::delete(request, "")].into();
    }
    let requeue_after = u64::try_from(left).ok().map(Duration::from_secs);
    let is_signed = request.status.as_ref().is_some_and(|status| status.certificate.is_some());
    let is_actionable = condition(request, "Denied").is_none() && condition(request, "Failed").is_none();
    let signer_known = Signer::of(&request.spec.signer_name);
    let actions = match signer_known {
        Some(known) if is_actionable && !is_signed => decide(request, known, signer, in_use, now),
        _ => Vec::new(),
    };
    Plan { actions, requeue_after }
}

fn decide(
    request: &CertificateSigningRequest,
    known: Signer,
    signer: &dyn CertificateSigner,
    in_use: &NamesInUse<'_>,
    now: Timestamp,
) -> Vec<Action> {
    let ByteString(pem) = &request.spec.request;
    let pem = String::from_utf8_lossy(pem);
    let subject = signer.read(&pem);
    if condition(request, "Approved").is_none() {
        let Ok(subject) = &subject else { return Vec::new() };
        let message = signers::approval(known, request, subject, in_use);
        return message.map(|message| approve(request, message, now)).into_iter().collect();
    }
    let usages = request.spec.usages.clone().unwrap_or_default();
    let seconds = request.spec.expiration_seconds.map_or(MAX_DURATION, i64::from).clamp(600, MAX_DURATION);
    let signed = subject
        .and_then(|subject| Ok(signers::check(known, &subject, &usages)?))
        .and_then(|()| signer.sign(&pem, &usages, seconds, now));
    let status = match signed {
        Ok(certificate) => json!({"certificate": ByteString(certificate.into_bytes())}),
        Err(error) => {
            let causes = std::iter::successors(Some(&*error as &dyn Error), |&cause| cause.source());
            let cause = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
            let failed = new_condition("Failed", "SignerValidationFailure", &cause, now);
            json!({"conditions": with_condition(request, failed)})
        }
    };
    vec![write(request, "status", status)]
}

fn approve(request: &CertificateSigningRequest, message: &str, now: Timestamp) -> Action {
    let approved = new_condition("Approved", "AutoApproved", message, now);
    write(request, "approval", json!({"conditions": with_condition(request, approved)}))
}

fn new_condition(type_: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({
        "type": type_, "status": "True", "reason": reason, "message": message,
        "lastUpdateTime": Time(now), "lastTransitionTime": Time(now),
    })
}

fn with_condition(request: &CertificateSigningRequest, condition: Value) -> Value {
    let present = request.status.iter().flat_map(|status| status.conditions.iter().flatten());
    present.map(|condition| json!(condition)).chain([condition]).collect()
}

/// Updates status fields through the `approval` or `status` subresource.
fn write(request: &CertificateSigningRequest, subresource: &'static str, change: Value) -> Action {
    let mut object = json!(request);
    for (key, value) in change.as_object().into_iter().flatten() {
        object["status"][key] = value.clone();
    }
    Action::Update { target: Target::of(request), subresource, object }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    /// Parses `CN|O,O|DNS` instead of PEM and signs every request.
    struct FakeSigner;

    impl CertificateSigner for FakeSigner {
        fn read(&self, request_pem: &str) -> Result<CsrSubject, SignerError> {
            let parts: Vec<&str> = request_pem.split('|').collect();
            let [common_name, organizations, dns_names] = parts[..] else {
                return Err("unreadable".into());
            };
            let list = |text: &str| text.split(',').filter(|t| !t.is_empty()).map(str::to_owned).collect();
            Ok(CsrSubject {
                common_name: common_name.to_owned(),
                organizations: list(organizations),
                dns_names: list(dns_names),
                ..CsrSubject::default()
            })
        }

        fn sign(
            &self,
            _: &str,
            usages: &[String],
            seconds: i64,
            _: Timestamp,
        ) -> Result<String, SignerError> {
            Ok(format!("{} for {seconds}", usages.join("+")))
        }
    }

    fn request(
        signer: &str,
        text: &str,
        usages: &[&str],
        by: (&str, &str),
        status: Value,
    ) -> CertificateSigningRequest {
        typed(json!({
            "metadata": {"name": "csr", "uid": "c", "creationTimestamp": "1970-01-01T00:00:00Z"},
            "spec": {
                "signerName": format!("kubernetes.io/{signer}"), "usages": usages,
                "request": ByteString(text.as_bytes().to_vec()), "username": by.0, "groups": [by.1],
            },
            "status": status,
        }))
    }

    fn outcome(request: &CertificateSigningRequest, second: i64) -> String {
        let now = Timestamp::from_second(second).expect("valid timestamp");
        let in_use = NamesInUse { masters: &["Master-1".to_owned()], has_node: &|name| name == "existing" };
        let planned = plan(request, &FakeSigner, &in_use, now);
        match &planned.actions[..] {
            [] => format!("waits {}", planned.requeue_after.expect("valid timestamp").as_secs()),
            [Action::Delete { .. }] => "deleted".to_owned(),
            [Action::Update { subresource: "approval", object, .. }] => {
                object["status"]["conditions"][0]["type"].as_str().expect("valid type").to_owned()
            }
            [Action::Update { subresource: "status", object, .. }] => {
                match &object["status"]["certificate"] {
                    Value::Null => object["status"]["conditions"][1]["message"]
                        .as_str()
                        .expect("valid message")
                        .to_owned(),
                    certificate => {
                        let ByteString(pem) = typed(certificate.clone());
                        String::from_utf8(pem).expect("valid UTF-8")
                    }
                }
            }
            other => panic!("unexpected action: {other:?}"),
        }
    }

    const CLIENT: &[&str] = &["digital signature", "client auth"];
    const SERVER: &[&str] = &["digital signature", "server auth"];
    const NODE: &str = "system:node:n|system:nodes|";
    const BOOTSTRAPPER: (&str, &str) = ("system:bootstrap:x", "system:bootstrappers");
    const SAME_NODE: (&str, &str) = ("system:node:n", "system:nodes");
    const USER: (&str, &str) = ("ann", "system:authenticated");

    #[test]
    fn only_kubelet_requests_are_auto_approved() {
        let check = |signer: &str, text: &str, usages: &[&str], by, expected: &str| {
            assert_eq!(
                outcome(&request(signer, text, usages, by, json!({})), 0),
                expected,
                "{signer} {text} {by:?}"
            );
        };
        let kubelet = "kube-apiserver-client-kubelet";
        check(kubelet, NODE, CLIENT, BOOTSTRAPPER, "Approved");
        check(kubelet, NODE, CLIENT, SAME_NODE, "Approved");
        check(kubelet, NODE, CLIENT, USER, "waits 86400");
        check(kubelet, "system:node:other|system:nodes|", CLIENT, SAME_NODE, "waits 86400");
        check(kubelet, "system:node:n|system:masters|", CLIENT, BOOTSTRAPPER, "waits 86400");
        check(kubelet, NODE, SERVER, BOOTSTRAPPER, "waits 86400");
        let serving = "kubelet-serving";
        check(serving, "system:node:n|system:nodes|n", SERVER, SAME_NODE, "Approved");
        check(serving, "system:node:n|system:nodes|n", SERVER, BOOTSTRAPPER, "waits 86400");
        check(serving, "system:node:n|system:nodes|n,kubernetes", SERVER, SAME_NODE, "waits 86400");
        let api = "system:node:kubernetes.default.svc|system:nodes|kubernetes.default.svc";
        let as_api = ("system:node:kubernetes.default.svc", "system:nodes");
        check(serving, api, SERVER, as_api, "waits 86400");
        check("kube-apiserver-client", "ann|dev|", CLIENT, USER, "waits 86400");
    }

    #[test]
    fn names_of_masters_and_existing_nodes_are_not_auto_approved() {
        let client = |name: &str, by| {
            let text = format!("system:node:{name}|system:nodes|");
            outcome(&request("kube-apiserver-client-kubelet", &text, CLIENT, by, json!({})), 0)
        };
        assert_eq!(client("existing", BOOTSTRAPPER), "waits 86400");
        assert_eq!(client("existing", ("system:node:existing", "system:nodes")), "Approved");
        for name in ["master-1", "10.0.0.1", "kubernetes", "KUBERNETES", "kubernetes.", "*.default.svc"] {
            assert_eq!(client(name, BOOTSTRAPPER), "waits 86400", "{name}");
            let user = format!("system:node:{name}");
            let text = format!("{user}|system:nodes|{name}");
            let serving = request("kubelet-serving", &text, SERVER, (&user, "system:nodes"), json!({}));
            assert_eq!(outcome(&serving, 0), "waits 86400", "{name}");
        }
    }

    #[test]
    fn approved_request_is_signed_if_valid_for_its_signer() {
        let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
        let check = |signer: &str, text: &str, usages: &[&str], expected: &str| {
            assert_eq!(
                outcome(&request(signer, text, usages, USER, approved.clone()), 0),
                expected,
                "{signer} {text}"
            );
        };
        check("kube-apiserver-client", "ann|dev|", CLIENT, "digital signature+client auth for 31536000");
        check(
            "kube-apiserver-client",
            "ann|system:masters|",
            CLIENT,
            "subject organization system:masters is not allowed",
        );
        check(
            "kube-apiserver-client",
            "ann|dev|",
            SERVER,
            "usages did not match [client auth digital signature key encipherment]",
        );
        check(
            "kubelet-serving",
            "system:node:n|system:nodes|n",
            SERVER,
            "digital signature+server auth for 31536000",
        );
        let no_sans = "subject dnsnames and ips are empty: at least one is required";
        check("kubelet-serving", NODE, SERVER, no_sans);
        check("kube-apiserver-client-kubelet", NODE, CLIENT, "digital signature+client auth for 31536000");
        check("legacy-unknown", "garbage", CLIENT, "unreadable");
    }

    #[test]
    fn old_requests_are_deleted() {
        let at =
            |status: Value, second| outcome(&request("legacy-unknown", "a||", CLIENT, USER, status), second);
        assert_eq!(at(json!({}), 86_400), "deleted");
        let denied = json!({"conditions": [{"type": "Denied", "status": "True", "lastUpdateTime": "1970-01-01T00:00:00Z"}]});
        assert_eq!(at(denied.clone(), 3599), "waits 1");
        assert_eq!(at(denied, 3600), "deleted");
    }
}
