//! User identities and the well-known user and group names. The upstream counterpart is
//! `k8s.io/apiserver/pkg/authentication/user`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// Group of callers without credentials.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// Name of callers without credentials.
pub const ANONYMOUS: &str = "system:anonymous";
/// Members of this group skip authorization.
pub const MASTERS: &str = "system:masters";
/// Group of kubelets.
pub const NODES: &str = "system:nodes";
/// Prefix of a kubelet's user name.
pub const NODE_USER_PREFIX: &str = "system:node:";
/// Prefix of a ServiceAccount's user name.
pub const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// Group of all ServiceAccounts.
pub const SERVICE_ACCOUNTS: &str = "system:serviceaccounts";
/// Group of bootstrap tokens.
pub const BOOTSTRAPPERS: &str = "system:bootstrappers";
/// User name of the scheduler.
pub const SCHEDULER: &str = "system:kube-scheduler";
/// User name of the controllers.
pub const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
/// User name of the Service proxy.
pub const PROXY: &str = "system:kube-proxy";

/// The identity of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    /// Unique name, `system:anonymous` without credentials.
    #[serde(rename = "username", default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Distinguishes users that had the same name at different times.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The groups that the user belongs to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Additional attributes from the credential, such as the pod that a token is bound to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// Creates a user with a name and groups.
    pub fn new<G: Into<String>>(name: impl Into<String>, groups: impl IntoIterator<Item = G>) -> Self {
        Self { name: name.into(), groups: groups.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Returns the anonymous user.
    pub fn anonymous() -> Self {
        Self::new(ANONYMOUS, [UNAUTHENTICATED])
    }

    /// Returns the user of a service account.
    pub fn service_account(namespace: &str, name: &str, uid: &str) -> Self {
        let mut user = Self::new(
            format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"),
            [
                SERVICE_ACCOUNTS.to_owned(),
                format!("{SERVICE_ACCOUNTS}:{namespace}"),
                AUTHENTICATED.to_owned(),
            ],
        );
        user.uid = uid.to_owned();
        user
    }

    /// Returns whether the user is a member of `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Returns the node name if the user is a kubelet, which requires both the name prefix and the group.
    pub fn node_name(&self) -> Option<&str> {
        let name = self.name.strip_prefix(NODE_USER_PREFIX)?;
        (self.in_group(NODES) && !name.is_empty()).then_some(name)
    }

    /// Returns the namespace and name if the user is a service account.
    pub fn service_account_name(&self) -> Option<(&str, &str)> {
        self.name.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')
    }
}
