//! Authentication and authorization for the API server. `authn` turns credentials into a [`UserInfo`], and
//! `authz` turns a user, verb and target into a [`Decision`]. The upstream counterparts are
//! `k8s.io/apiserver/pkg/authentication` and `k8s.io/apiserver/pkg/authorization`.
//!
//! # Invariants
//! - An invalid credential is rejected; it never falls back to anonymous.
//! - Decisions are synchronous and take the current time as an argument. The only built-in asynchronous step
//!   is [`ObjectLookup`], which checks that the objects behind a token still exist.
//! - [`Authorizer`] changes only through `upsert` and `remove`, which its owner calls in revision order.
//! - A request is denied unless an authorizer allows it.
//!
//! HTTP and TLS are handled by the caller: headers arrive as strings and certificate chains are already
//! verified. OpenID Connect and webhooks plug in through [`TokenAuthenticator`] and [`AuthorizerChain`].

mod authn;
mod authz;
pub mod reviews;
mod user;

pub use authn::authenticator::{
    Authenticated, Authenticator, AuthnError, Credentials, ExternalError, TokenAuthenticator, bearer_token,
    is_open_to_anonymous,
};
pub use authn::bootstrap_token::{BootstrapToken, BootstrapTokenError};
pub use authn::certificate::{
    CertificateError, ClientCertificate, common_name_of_request, organizations_of_request,
};
pub use authn::impersonation::Impersonation;
pub use authn::join_token::{JoinToken, JoinTokenError};
pub use authn::lookup::{LookupError, ObjectLookup};
pub use authn::service_account::{
    BoundClaims, Claims, EXTRA_NODE_NAME, ISSUER, KeyError, ObjectRef, TokenError, TokenSigner,
    TokenVerifier, encode_der, private_key_blocks,
};
pub use authz::attributes::{Attributes, Decision, ResourceTarget, Target, forbidden};
pub use authz::authorizer::{Authorizer, AuthorizerChain};
pub use authz::bootstrap_policy::{self, bootstrap_policy};
pub use authz::node::{NodeGraph, referenced_resources};
pub use authz::own_endpoints;
pub use authz::rbac::{self, RbacIndex};
pub use user::{
    ANONYMOUS, AUTHENTICATED, BOOTSTRAPPERS, CONTROLLER_MANAGER, MASTERS, NODE_USER_PREFIX, NODES, PROXY,
    SCHEDULER, SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, UNAUTHENTICATED, UserInfo,
};
