//! Certificate requests: those of kubelets are approved, approved ones are signed, old ones go.
//!
//! Who may have a kubelet's client certificate approved without being asked: newcomers, which hold a
//! join token, and nodes that renew their own. The latter may have one to serve with as well, for their name.
//!
//! Reading order: [`rules`] (what each signer takes), then [`plan`].

pub mod rules;

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::ByteString;
use client::k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::action::{Action, Target};
use crate::reconcile::{Cached, Controller, Planned};
use crate::workload::{Queue, keys_of, queue_changed};
use rules::Signer;

const HOUR: i64 = 3600;
/// What nobody has decided on goes after a day; everything else after an hour.
const UNDECIDED: i64 = 24 * HOUR;
/// No certificate is valid for longer, in seconds.
const LIFE_MAX: i64 = 365 * 24 * HOUR;

/// What a certificate request asks to be certified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requested {
    /// The user.
    pub common_name: String,
    /// The user's groups.
    pub organizations: Vec<String>,
    /// Names of servers.
    pub dns_names: Vec<String>,
    /// Addresses of servers.
    pub addresses: Vec<String>,
    /// Whether it names mail addresses or URIs.
    pub has_other_names: bool,
}

/// Holds the authority's key: reads requests, and signs those that are approved.
pub trait CertificateSigner: Send + Sync {
    /// What a request in PEM asks for; an error if it cannot be read or is not signed by its own key.
    fn read(&self, request_pem: &str) -> Result<Requested, String>;

    /// Signs a request as it is, for these usages, until `seconds` from `now`. The answer is a
    /// certificate in PEM.
    fn sign(
        &self,
        request_pem: &str,
        usages: &[String],
        seconds: i64,
        now: Timestamp,
    ) -> Result<String, String>;
}

/// See the module.
pub struct CertificateController {
    requests: Informer<CertificateSigningRequest>,
    signer: Arc<dyn CertificateSigner>,
}

impl CertificateController {
    /// Over the shared caches, with the cluster's authority.
    pub fn new(informers: &Informers, signer: Arc<dyn CertificateSigner>) -> CertificateController {
        CertificateController { requests: informers.of(), signer }
    }
}

impl Controller for CertificateController {
    fn name(&self) -> &'static str {
        "certificate-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.requests)]
    }

    fn watch(&self, queue: &Queue) {
        queue_changed(&self.requests, queue);
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.requests)
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned {
        self.requests.get(key).map(|request| plan(&request, self.signer.as_ref(), now)).unwrap_or_default()
    }
}

fn condition<'a>(
    request: &'a CertificateSigningRequest,
    type_: &str,
) -> Option<&'a CertificateSigningRequestCondition> {
    let conditions = request.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// What to do about a request.
pub fn plan(request: &CertificateSigningRequest, signer: &dyn CertificateSigner, now: Timestamp) -> Planned {
    let decided = ["Approved", "Denied", "Failed"].into_iter().find_map(|type_| condition(request, type_));
    let since = |time: Option<&Time>| time.map_or(now.as_second(), |Time(at)| at.as_second());
    let left = match decided {
        None => since(request.metadata.creation_timestamp.as_ref()) + UNDECIDED - now.as_second(),
        Some(condition) => since(condition.last_update_time.as_ref()) + HOUR - now.as_second(),
    };
    if left <= 0 {
        return vec![Action::delete(request, "")].into();
    }
    let again_after = u64::try_from(left).ok().map(Duration::from_secs);
    let is_signed = request.status.as_ref().is_some_and(|status| status.certificate.is_some());
    let is_open = condition(request, "Denied").is_none() && condition(request, "Failed").is_none();
    let signer_known = Signer::of(&request.spec.signer_name);
    let actions = match signer_known {
        Some(known) if is_open && !is_signed => decide(request, known, signer, now),
        _ => Vec::new(),
    };
    Planned { actions, again_after }
}

fn decide(
    request: &CertificateSigningRequest,
    known: Signer,
    signer: &dyn CertificateSigner,
    now: Timestamp,
) -> Vec<Action> {
    let ByteString(pem) = &request.spec.request;
    let pem = String::from_utf8_lossy(pem);
    let requested = signer.read(&pem);
    if condition(request, "Approved").is_none() {
        let Ok(requested) = &requested else { return Vec::new() };
        let message = rules::approval(known, request, requested);
        return message.map(|message| approve(request, message, now)).into_iter().collect();
    }
    let usages = request.spec.usages.clone().unwrap_or_default();
    let seconds = request.spec.expiration_seconds.map_or(LIFE_MAX, i64::from).clamp(600, LIFE_MAX);
    let signed = requested
        .and_then(|requested| rules::check(known, &requested, &usages))
        .and_then(|()| signer.sign(&pem, &usages, seconds, now));
    let status = match signed {
        Ok(certificate) => json!({"certificate": ByteString(certificate.into_bytes())}),
        Err(why) => {
            let failed = fresh_condition("Failed", "SignerValidationFailure", &why, now);
            json!({"conditions": with_condition(request, failed)})
        }
    };
    vec![write(request, "status", status)]
}

fn approve(request: &CertificateSigningRequest, message: &str, now: Timestamp) -> Action {
    let approved = fresh_condition("Approved", "AutoApproved", message, now);
    write(request, "approval", json!({"conditions": with_condition(request, approved)}))
}

fn fresh_condition(type_: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({
        "type": type_, "status": "True", "reason": reason, "message": message,
        "lastUpdateTime": Time(now), "lastTransitionTime": Time(now),
    })
}

fn with_condition(request: &CertificateSigningRequest, condition: Value) -> Value {
    let present = request.status.iter().flat_map(|status| status.conditions.iter().flatten());
    present.map(|condition| json!(condition)).chain([condition]).collect()
}

/// Writes a part of the status, through the subresource that may.
fn write(request: &CertificateSigningRequest, subresource: &'static str, change: Value) -> Action {
    let mut object = json!(request);
    for (key, value) in change.as_object().into_iter().flatten() {
        object["status"][key] = value.clone();
    }
    Action::Update { at: Target::of(request), subresource, object }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `CN|O,O|DNS` in place of a request and signs everything.
    struct FakeSigner;

    impl CertificateSigner for FakeSigner {
        fn read(&self, request_pem: &str) -> Result<Requested, String> {
            let parts: Vec<&str> = request_pem.split('|').collect();
            let [common_name, organizations, dns_names] = parts[..] else {
                return Err("unreadable".to_owned());
            };
            let list = |text: &str| text.split(',').filter(|t| !t.is_empty()).map(str::to_owned).collect();
            Ok(Requested {
                common_name: common_name.to_owned(),
                organizations: list(organizations),
                dns_names: list(dns_names),
                ..Requested::default()
            })
        }

        fn sign(&self, _: &str, usages: &[String], seconds: i64, _: Timestamp) -> Result<String, String> {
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
        serde_json::from_value(json!({
            "metadata": {"name": "csr", "uid": "c", "creationTimestamp": "1970-01-01T00:00:00Z"},
            "spec": {
                "signerName": format!("kubernetes.io/{signer}"), "usages": usages,
                "request": ByteString(text.as_bytes().to_vec()), "username": by.0, "groups": [by.1],
            },
            "status": status,
        }))
        .expect("a request")
    }

    fn told(request: &CertificateSigningRequest, second: i64) -> String {
        let now = Timestamp::from_second(second).expect("a time");
        let planned = plan(request, &FakeSigner, now);
        match &planned.actions[..] {
            [] => format!("waits {}", planned.again_after.expect("a time").as_secs()),
            [Action::Delete { .. }] => "deleted".to_owned(),
            [Action::Update { subresource: "approval", object, .. }] => {
                object["status"]["conditions"][0]["type"].as_str().expect("a type").to_owned()
            }
            [Action::Update { subresource: "status", object, .. }] => {
                match &object["status"]["certificate"] {
                    Value::Null => {
                        object["status"]["conditions"][1]["message"].as_str().expect("a message").to_owned()
                    }
                    certificate => {
                        let ByteString(pem) = serde_json::from_value(certificate.clone()).expect("bytes");
                        String::from_utf8(pem).expect("text")
                    }
                }
            }
            other => panic!("not expected: {other:?}"),
        }
    }

    const CLIENT: &[&str] = &["digital signature", "client auth"];
    const SERVER: &[&str] = &["digital signature", "server auth"];
    const NODE: &str = "system:node:n|system:nodes|";
    const NEWCOMER: (&str, &str) = ("system:bootstrap:x", "system:bootstrappers");
    const ITSELF: (&str, &str) = ("system:node:n", "system:nodes");
    const USER: (&str, &str) = ("ann", "system:authenticated");

    #[test]
    fn kubelets_are_approved_and_nobody_else() {
        let check = |signer: &str, text: &str, usages: &[&str], by, expected: &str| {
            assert_eq!(
                told(&request(signer, text, usages, by, json!({})), 0),
                expected,
                "{signer} {text} {by:?}"
            );
        };
        let kubelet = "kube-apiserver-client-kubelet";
        check(kubelet, NODE, CLIENT, NEWCOMER, "Approved");
        check(kubelet, NODE, CLIENT, ITSELF, "Approved");
        check(kubelet, NODE, CLIENT, USER, "waits 86400");
        check(kubelet, "system:node:other|system:nodes|", CLIENT, ITSELF, "waits 86400");
        check(kubelet, "system:node:n|system:masters|", CLIENT, NEWCOMER, "waits 86400");
        check(kubelet, NODE, SERVER, NEWCOMER, "waits 86400");
        let serving = "kubelet-serving";
        check(serving, "system:node:n|system:nodes|n", SERVER, ITSELF, "Approved");
        check(serving, "system:node:n|system:nodes|n", SERVER, NEWCOMER, "waits 86400");
        check(serving, "system:node:n|system:nodes|n,kubernetes", SERVER, ITSELF, "waits 86400");
        let api = "system:node:kubernetes.default.svc|system:nodes|kubernetes.default.svc";
        let as_api = ("system:node:kubernetes.default.svc", "system:nodes");
        check(serving, api, SERVER, as_api, "waits 86400");
        check("kube-apiserver-client", "ann|dev|", CLIENT, USER, "waits 86400");
    }

    #[test]
    fn what_is_approved_is_signed_if_the_signer_takes_it() {
        let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
        let check = |signer: &str, text: &str, usages: &[&str], expected: &str| {
            assert_eq!(
                told(&request(signer, text, usages, USER, approved.clone()), 0),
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
        let nowhere = "subject dnsnames and ips are empty: at least one is required";
        check("kubelet-serving", NODE, SERVER, nowhere);
        check("kube-apiserver-client-kubelet", NODE, CLIENT, "digital signature+client auth for 31536000");
        check("legacy-unknown", "garbage", CLIENT, "unreadable");
    }

    #[test]
    fn old_requests_go() {
        let at =
            |status: Value, second| told(&request("legacy-unknown", "a||", CLIENT, USER, status), second);
        assert_eq!(at(json!({}), 86_400), "deleted");
        let denied = json!({"conditions": [{"type": "Denied", "status": "True", "lastUpdateTime": "1970-01-01T00:00:00Z"}]});
        assert_eq!(at(denied.clone(), 3599), "waits 1");
        assert_eq!(at(denied, 3600), "deleted");
    }
}
