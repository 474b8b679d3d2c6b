//! The client commands of `xebec` and `xebecctl`: kubectl's daily verbs, the commands that read and restore history,
//! and the dashboard. The upstream counterparts are `k8s.io/kubectl` and `k8s.io/cli-runtime`.
//!
//! - `commands`: one module per command.
//! - `cluster_dirs`, `kubeconfig`, `api`, `discovery` and `session`: from flags to requests.
//! - `selection`, `manifest` and `validation`: the objects that arguments and files name.
//! - `printers` and `terminal`: output.
//!
//! # Invariants
//! - Every command is an ordinary API client with the caller's credentials. None reads a master's files.
//! - A verb that kubectl also has keeps its flags, messages and exit codes. An unsupported flag is rejected.
//! - A write is sent again only if the server has reported that it did not take effect.
//! - Nothing in the working directory selects the cluster, unless the user has named it or `xebec up` has recorded it.
//! - All output goes through [`terminal`], which escapes control characters except in the streams of containers.

mod api;
mod client_key;
pub mod cluster_dirs;
mod commands;
mod discovery;
mod error;
mod feed;
mod kubeconfig;
mod manifest;
pub mod masters;
pub mod point_in_time;
mod printers;
mod selection;
mod session;
pub mod terminal;
mod three_way_merge;
mod validation;

pub use api::Api;
pub use client_key::client_key_data;
pub use commands::history::changes_table;
pub use commands::{Command, parse};
pub use kubeconfig::KubeconfigArgs;
pub use printers::pretty_json;
pub use printers::yaml::to_string as to_yaml;
