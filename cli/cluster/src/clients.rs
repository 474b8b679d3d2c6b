//! HTTP clients for the API server and the store.

pub mod admin;
pub mod backups;
pub mod ca_rotation;
pub mod certificates;
pub mod members;
pub mod secrets_encrypt;
pub mod store_gateway;
pub mod token_key_rotation;
pub mod tokens;
