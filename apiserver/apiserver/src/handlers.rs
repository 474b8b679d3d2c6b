//! Generic REST handlers, one module per verb, that serve every kind. The upstream counterpart is
//! `k8s.io/apiserver/pkg/endpoints/handlers`. Handlers for specific resources are in [`crate::resources`].

pub(crate) mod admit;
pub(crate) mod create;
pub(crate) mod decode;
pub(crate) mod delete;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod patch;
pub(crate) mod scale;
pub(crate) mod scope;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod watch_websocket;
