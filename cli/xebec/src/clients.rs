//! HTTP clients for the API server and the store.

pub(crate) mod admin;
pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod secrets_encrypt;
pub(crate) mod store_gateway;
