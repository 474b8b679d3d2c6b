//! HTTP clients for the API server and the store.

pub mod admin;
pub mod backups;
pub mod certificates;
pub mod secrets_encrypt;
pub mod store_gateway;
