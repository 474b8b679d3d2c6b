//! Validation and auto-approval rules of the built-in `kubernetes.io/*` CSR signers. The upstream
//! counterparts are `signer` and `approver` in `pkg/controller/certificates`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use client::k8s_openapi::api::certificates::v1::CertificateSigningRequest;

/// The subject and subject alternative names (SANs) of a PKCS#10 request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsrSubject {
    /// The common name, which is the user name.
    pub common_name: String,
    /// The organizations, which are the user's groups.
    pub organizations: Vec<String>,
    /// The DNS SANs.
    pub dns_names: Vec<String>,
    /// The IP address SANs.
    pub addresses: Vec<String>,
    /// Whether the request has email or URI SANs.
    pub has_other_names: bool,
}

const NODES: &str = "system:nodes";
const NODE_USER: &str = "system:node:";
const BOOTSTRAPPERS: &str = "system:bootstrappers";

/// A built-in signer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signer {
    /// `kubernetes.io/kube-apiserver-client`: API client certificates.
    Client,
    /// `kubernetes.io/kube-apiserver-client-kubelet`: kubelet client certificates.
    KubeletClient,
    /// `kubernetes.io/kubelet-serving`: kubelet serving certificates.
    KubeletServing,
    /// `kubernetes.io/legacy-unknown`: requests that predate signer names.
    LegacyUnknown,
}

impl Signer {
    /// Parses a signer name. Returns `None` if the signer is not built in.
    pub fn of(name: &str) -> Option<Signer> {
        match name.strip_prefix("kubernetes.io/")? {
            "kube-apiserver-client" => Some(Signer::Client),
            "kube-apiserver-client-kubelet" => Some(Signer::KubeletClient),
            "kubelet-serving" => Some(Signer::KubeletServing),
            "legacy-unknown" => Some(Signer::LegacyUnknown),
            _ => None,
        }
    }
}

/// The names that are in use in the cluster.
pub struct NamesInUse<'a> {
    /// The names and host names of the masters.
    pub masters: &'a [String],
    /// Returns whether a Node with this name exists.
    pub has_node: &'a dyn Fn(&str) -> bool,
}

/// Checks that a node may have a serving certificate for `name`. With a name that clients use to reach the
/// API server, it could impersonate the API server and capture credentials.
pub fn check_node_name(name: &str, masters: &[String]) -> Result<(), &'static str> {
    // TLS clients ignore case and a trailing dot, and expand wildcards.
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if !name.split('.').all(|label| !label.is_empty() && label.bytes().all(is_plain)) {
        return Err("is not a lowercase DNS name");
    }
    if name.parse::<IpAddr>().is_ok() {
        return Err("is an IP address");
    }
    if matches!(name, "localhost" | "kubernetes" | "kubernetes.default")
        || name.starts_with("kubernetes.default.")
    {
        return Err("is reserved for the API server");
    }
    if masters.iter().any(|master| master.trim_end_matches('.').eq_ignore_ascii_case(name)) {
        return Err("is the name of a master");
    }
    Ok(())
}

/// Returns the approval message if the request qualifies for auto-approval.
pub fn approval(
    signer: Signer,
    request: &CertificateSigningRequest,
    subject: &CsrSubject,
    in_use: &NamesInUse<'_>,
) -> Option<&'static str> {
    let usages = request.spec.usages.clone().unwrap_or_default();
    check(signer, subject, &usages).ok()?;
    let is_in = |wanted: &str| {
        let groups = request.spec.groups.iter().flatten();
        groups.into_iter().any(|group| group == wanted || group.starts_with(&format!("{wanted}:")))
    };
    let is_self_request =
        is_in(NODES) && request.spec.username.as_deref() == Some(subject.common_name.as_str());
    let name = subject.common_name.strip_prefix(NODE_USER)?;
    let is_node_name = check_node_name(name, in_use.masters).is_ok();
    match signer {
        Signer::KubeletClient if is_self_request => {
            Some("Auto approving self kubelet client certificate after SubjectAccessReview.")
        }
        // An existing node's identity would give access to the Secrets of its pods.
        Signer::KubeletClient => (is_in(BOOTSTRAPPERS) && is_node_name && !(in_use.has_node)(name))
            .then_some("Auto approving kubelet client certificate after SubjectAccessReview."),
        // Upstream does not auto-approve serving certificates because it cannot verify who owns an address.
        // Masters need only the node name, which can be verified.
        Signer::KubeletServing => {
            let names_itself = subject.dns_names == [name] && subject.addresses.is_empty();
            (is_self_request && names_itself && is_node_name)
                .then_some("Auto approving kubelet serving certificate for its own name.")
        }
        Signer::Client | Signer::LegacyUnknown => None,
    }
}

/// The constraint of a signer that a request violates, in upstream's words.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The rule for the subject.
    #[error("subject {0}")]
    Subject(&'static str),
    /// The kind of name that is not allowed.
    #[error("{0} subjectAltNames are not allowed")]
    AltNames(&'static str),
    /// The usages that are allowed.
    #[error("usages did not match [{}]", .0.join(" "))]
    Usages([&'static str; 3]),
}

/// Validates a request against the signer's constraints.
pub fn check(signer: Signer, subject: &CsrSubject, usages: &[String]) -> Result<(), Violation> {
    let require = |holds: bool, violation| if holds { Ok(()) } else { Err(violation) };
    let given: BTreeSet<&str> = usages.iter().map(String::as_str).collect();
    let require_node_subject = || {
        require(subject.organizations == [NODES], Violation::Subject("organization is not system:nodes"))?;
        require(
            subject.common_name.starts_with(NODE_USER),
            Violation::Subject("common name does not begin with system:node: "),
        )
    };
    let exactly = |auth: &'static str| {
        let allowed = ["digital signature", "key encipherment", auth];
        let complete = given.contains("digital signature") && given.contains(auth);
        require(complete && given.iter().all(|usage| allowed.contains(usage)), Violation::Usages(allowed))
    };
    match signer {
        Signer::LegacyUnknown => Ok(()),
        Signer::Client => {
            let is_master = subject.organizations.iter().any(|group| group == "system:masters");
            require(!is_master, Violation::Subject("organization system:masters is not allowed"))?;
            let allowed = ["client auth", "digital signature", "key encipherment"];
            let fits = given.contains("client auth") && given.iter().all(|usage| allowed.contains(usage));
            require(fits, Violation::Usages(allowed))
        }
        Signer::KubeletClient => {
            require_node_subject()?;
            require(subject.dns_names.is_empty(), Violation::AltNames("DNS"))?;
            require(subject.addresses.is_empty(), Violation::AltNames("IP"))?;
            require(!subject.has_other_names, Violation::AltNames("Email and URI"))?;
            exactly("client auth")
        }
        Signer::KubeletServing => {
            require_node_subject()?;
            let names_a_server = !subject.dns_names.is_empty() || !subject.addresses.is_empty();
            require(
                names_a_server,
                Violation::Subject("dnsnames and ips are empty: at least one is required"),
            )?;
            require(!subject.has_other_names, Violation::AltNames("Email and URI"))?;
            exactly("server auth")
        }
    }
}
