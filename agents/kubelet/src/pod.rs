//! Helpers that derive information from Pod objects: identity, container specs, resources, environment
//! variables and the downward API.

pub(crate) mod action;
pub(crate) mod budget;
pub(crate) mod downward_api;
pub(crate) mod env;
pub(crate) mod env_file;
pub(crate) mod ephemeral;
pub(crate) mod error;
pub(crate) mod identity;
pub(crate) mod object_cache;
pub(crate) mod resources;
pub(crate) mod spec;
pub(crate) mod start_failure;
