//! The client commands of the `xebec` binary: kubectl's daily verbs, the commands that read and restore history,
//! and the dashboard. The upstream counterparts are `k8s.io/kubectl` and `k8s.io/cli-runtime`.
//!
//! - `commands`: one module per command.
//! - `kubeconfig`, `api`, `discovery` and `session`: from flags to requests.
//! - `selection`, `manifest` and `validation`: the objects that arguments and files name.
//! - `printers` and `terminal`: output.
//!
//! # Invariants
//! - Every command is an ordinary API client with the caller's credentials. None reads a master's files.
//! - A verb that kubectl also has keeps its flags, messages and exit codes. An unsupported flag is rejected.
//! - A write is sent again only if the server has reported that it did not take effect.
//! - Tables and descriptions never pass control characters from an object to the terminal.

mod api;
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
mod terminal;
mod three_way_merge;
mod validation;

pub use api::Api;
pub use commands::history::changes_table;
pub use commands::{Command, parse};
pub use kubeconfig::KubeconfigArgs;
pub use terminal::highlight;
