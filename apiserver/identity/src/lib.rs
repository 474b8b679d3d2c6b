//! External identity providers for the API server: OpenID Connect issuers, and token and authorization webhooks.
//! The upstream counterparts are under `k8s.io/apiserver/plugin/pkg`.
//!
//! Each provider implements a trait of the `auth` crate, so the API server does not depend on this one.
//!
//! # Invariants
//! - A configuration with an unknown or unsupported field is rejected as a whole.
//! - An unreachable provider never authenticates or allows a request that it has not already vouched for.
//! - Every call is bounded in time, size and concurrency, and every cache in entries.
//! - The current time is an argument.

mod authorization;
mod cache;
mod config;
mod endpoint;
mod expression;
mod oidc;
mod token_webhook;

pub use authorization::Authorizers;
pub use config::{ConfigError, ReviewVersion};
pub use oidc::Oidc;
pub use oidc::config::OidcFlags;
pub use token_webhook::TokenWebhook;
