//! Integration tests of the API server's HTTP interface, on an in-memory store.

mod allocations;
mod api;
mod https_server;
mod store;

mod admission_policies;
mod aggregation;
mod audit;
mod audit_policy;
mod authorization;
mod bootstrap;
mod client_certificates;
mod conversion;
mod cost;
mod crud;
mod custom_resources;
mod deletion;
mod discovery;
mod dynamic_kinds;
mod every_kind;
mod eviction;
mod external_identity;
mod flow_control;
mod health;
mod history;
mod lists;
mod metrics_api;
mod node_proxy;
mod overload;
mod patches;
mod pod_security;
mod quota;
mod services;
mod watches;
mod webhooks;
