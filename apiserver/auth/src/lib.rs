//! Who is asking, and may they? Authentication and authorization as decisions over values: a credential and what the
//! store knows of it become a [`UserInfo`]; a user, a verb and a target become a [`Decision`].
//!
//! Invariants:
//! - A credential that is wrong is refused; it never falls back to anonymous.
//! - Deciding is synchronous and reads no clock: `now` comes in. The only waiting is for [`ObjectLookup`], which asks
//!   whether the objects behind a token still exist.
//! - [`Authorizer`] changes only through `upsert` and `remove`; whoever owns it feeds it from the store in revision
//!   order.
//! - Without an authorizer that allows, the answer is no.
//!
//! Deliberately absent: HTTP (headers come in as text), TLS (rustls has verified the chain before a certificate comes
//! here), OpenID Connect and webhook authentication.
//!
//! This crate alone parses JSON Web Tokens and X.509 certificates.

mod attributes;
mod authn;
mod authorizer;
pub mod bootstrap_policy;
mod bootstrap_token;
mod certificate;
mod impersonation;
mod join_token;
mod node;
pub mod rbac;
pub mod reviews;
mod service_account;
mod token_request;
mod user;

pub use attributes::{Attributes, Decision, ResourceTarget, Target, forbidden};
pub use authn::{
    Authenticated, Authenticator, AuthnError, Credentials, LookupError, ObjectLookup, bearer_token,
    is_open_to_anonymous,
};
pub use authorizer::Authorizer;
pub use bootstrap_policy::bootstrap_policy;
pub use bootstrap_token::{BootstrapToken, BootstrapTokenError};
pub use certificate::{CertificateError, ClientCertificate, organizations_of_request};
pub use impersonation::Impersonation;
pub use join_token::{JoinToken, JoinTokenError};
pub use node::{NodeGraph, referenced_resources};
pub use rbac::RbacIndex;
pub use service_account::{
    BoundClaims, Claims, ISSUER, KeyError, ObjectRef, TokenError, TokenSigner, TokenVerifier,
};
pub use user::{
    ANONYMOUS, AUTHENTICATED, BOOTSTRAPPERS, CONTROLLER_MANAGER, MASTERS, NODE_USER_PREFIX, NODES, PROXY,
    SCHEDULER, SERVICE_ACCOUNT_PREFIX, SERVICE_ACCOUNTS, UNAUTHENTICATED, UserInfo,
};
