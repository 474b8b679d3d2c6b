//! The Kubernetes API server. The upstream counterparts are `k8s.io/apiserver` and `pkg/controlplane`.
//!
//! A request passes through these modules in order:
//! 1. `listener` terminates TLS.
//! 2. `filters` authenticates, limits, authorizes and audits it.
//! 3. `backends` routes a resource request by group-version, and `routes` serves all other paths (discovery,
//!    OpenAPI, health, metrics).
//! 4. `handlers` implements each verb generically on top of the `registry` crate. `resources` holds the
//!    handlers that are specific to one resource, such as `pods/exec`.
//!
//! # Invariants
//! - Every request passes through the same filter chain, including those from this process ([`InProcess`]).
//! - Only TLS is served. An identity comes from a verified credential or from [`ApiServer::in_process`].
//! - The set of kinds can change at run time. Each request resolves its kind from one catalog snapshot.
//! - Generic code never matches on the name of a kind or resource. Special cases are properties of the kind,
//!   or entries in the `resources` table, which is keyed by group and resource.
//! - The server owns all its tasks and waits for them on shutdown.
//! - Connections, in-flight requests, and the memory and CPU time of each tenant are bounded by [`Limits`].
//!
//! # Out of scope
//! Raft, files and store internals: the server uses only `store_api::StoreHandle`.

mod aggregator;
mod audit;
mod authorizer;
mod authorizer_cache;
mod backends;
mod bootstrap;
mod change_feed;
mod custom_resources;
mod discovery;
mod dynamic_admission;
mod egress;
mod extension;
mod filters;
mod flow_control;
mod handlers;
mod health;
mod jobs;
mod keyed_semaphore;
mod leader;
mod listener;
mod lookup;
mod metrics;
mod node_activity;
mod node_proxy;
mod openapi_v2;
mod openapi_v3;
mod progress;
mod quorum;
mod request;
mod resources;
mod response;
mod routes;
mod server;
mod state;
mod tasks;
mod version;
mod webhook_client;
mod writer;
mod zpages;

pub use aggregator::FrontProxy;
pub use audit::{AuditPolicy, AuditPolicyError, AuditSink};
pub use extension::{Extension, ExtensionHandler};
pub use flow_control::{Limits, LimitsError};
pub use listener::TlsConfig;
pub use metrics::MetricsSource;
pub use node_proxy::{NodeAddress, NodeDialer};
pub use progress::Progress;
pub use request::info::RequestInfo;
pub use server::{ApiServer, ApiServerConfig, InProcess, StartError};
pub use webhook_client::{ServiceReference, WebhookClient, WebhookConfig, WebhookError, WebhookTarget};
