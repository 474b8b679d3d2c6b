//! Integration tests of the API server's HTTP interface, on an in-memory store.

mod allocations;
mod api;
mod store;

mod audit;
mod authorization;
mod bootstrap;
mod conversion;
mod cost;
mod crud;
mod deletion;
mod discovery;
mod dynamic_kinds;
mod every_kind;
mod eviction;
mod flow_control;
mod history;
mod lists;
mod metrics_api;
mod node_proxy;
mod overload;
mod patches;
mod quota;
mod services;
mod watches;
