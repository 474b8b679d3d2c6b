//! Authentication: establishing the user behind a request.

pub(crate) mod authenticator;
pub(crate) mod bootstrap_token;
pub(crate) mod certificate;
pub(crate) mod impersonation;
pub(crate) mod join_token;
pub(crate) mod lookup;
pub(crate) mod service_account;
mod token_request;
