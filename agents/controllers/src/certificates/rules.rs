//! What the built-in signers take, as in upstream's `kubernetes.io/*` signers.

use std::collections::BTreeSet;

use client::k8s_openapi::api::certificates::v1::CertificateSigningRequest;

use super::Requested;

const NODES: &str = "system:nodes";
const NODE_USER: &str = "system:node:";
const NEWCOMERS: &str = "system:bootstrappers";

/// A signer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signer {
    /// Clients of the API.
    Client,
    /// Kubelets as clients of the API.
    KubeletClient,
    /// Kubelets as servers.
    KubeletServing,
    /// What was signed before there were signers.
    LegacyUnknown,
}

impl Signer {
    /// The signer of a name; `None` if it is not one of ours.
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

/// Whether clients know the API server by this name. A node that could serve under it could read the
/// credentials of all who ask for it.
pub fn is_name_of_the_api(name: &str) -> bool {
    matches!(name, "localhost" | "kubernetes" | "kubernetes.default")
        || name.starts_with("kubernetes.default.")
}

/// Whether a request may be approved without anybody being asked; the message says why.
pub fn approval(
    signer: Signer,
    request: &CertificateSigningRequest,
    requested: &Requested,
) -> Option<&'static str> {
    let usages = request.spec.usages.clone().unwrap_or_default();
    check(signer, requested, &usages).ok()?;
    let is_in = |wanted: &str| {
        let groups = request.spec.groups.iter().flatten();
        groups.into_iter().any(|group| group == wanted || group.starts_with(&format!("{wanted}:")))
    };
    let is_itself = is_in(NODES) && request.spec.username.as_deref() == Some(requested.common_name.as_str());
    match signer {
        Signer::KubeletClient if is_itself => {
            Some("Auto approving self kubelet client certificate after SubjectAccessReview.")
        }
        Signer::KubeletClient => {
            is_in(NEWCOMERS).then_some("Auto approving kubelet client certificate after SubjectAccessReview.")
        }
        // Upstream leaves these to others, who know whose an address is. The name is enough for masters, and is
        // the node's own.
        Signer::KubeletServing => {
            let name = requested.common_name.strip_prefix(NODE_USER)?;
            let names_itself = requested.dns_names == [name] && requested.addresses.is_empty();
            (is_itself && names_itself && !is_name_of_the_api(name))
                .then_some("Auto approving kubelet serving certificate for its own name.")
        }
        Signer::Client | Signer::LegacyUnknown => None,
    }
}

/// Whether a signer takes a request; an error says why not.
pub fn check(signer: Signer, requested: &Requested, usages: &[String]) -> Result<(), String> {
    let require = |holds: bool, why: &str| if holds { Ok(()) } else { Err(why.to_owned()) };
    let given: BTreeSet<&str> = usages.iter().map(String::as_str).collect();
    let of_node = || {
        require(requested.organizations == [NODES], "subject organization is not system:nodes")?;
        require(
            requested.common_name.starts_with(NODE_USER),
            "subject common name does not begin with system:node: ",
        )
    };
    let exactly = |auth: &str| {
        let allowed = ["digital signature", "key encipherment", auth];
        let complete = given.contains("digital signature") && given.contains(auth);
        let why = format!("usages did not match [digital signature key encipherment {auth}]");
        require(complete && given.iter().all(|usage| allowed.contains(usage)), &why)
    };
    match signer {
        Signer::LegacyUnknown => Ok(()),
        Signer::Client => {
            let is_master = requested.organizations.iter().any(|group| group == "system:masters");
            require(!is_master, "subject organization system:masters is not allowed")?;
            let allowed = ["client auth", "digital signature", "key encipherment"];
            let fits = given.contains("client auth") && given.iter().all(|usage| allowed.contains(usage));
            require(fits, "usages did not match [client auth digital signature key encipherment]")
        }
        Signer::KubeletClient => {
            of_node()?;
            require(requested.dns_names.is_empty(), "DNS subjectAltNames are not allowed")?;
            require(requested.addresses.is_empty(), "IP subjectAltNames are not allowed")?;
            require(!requested.has_other_names, "Email and URI subjectAltNames are not allowed")?;
            exactly("client auth")
        }
        Signer::KubeletServing => {
            of_node()?;
            let names_a_server = !requested.dns_names.is_empty() || !requested.addresses.is_empty();
            require(names_a_server, "subject dnsnames and ips are empty: at least one is required")?;
            require(!requested.has_other_names, "Email and URI subjectAltNames are not allowed")?;
            exactly("server auth")
        }
    }
}
