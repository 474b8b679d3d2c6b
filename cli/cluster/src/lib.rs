//! What defines a cluster apart from its running components: its PKI, its configuration on disk, how hosts join it,
//! and its backups. The upstream counterpart is kubeadm.
//!
//! # Invariants
//! - The store is used only through the `store` crate.
//! - This crate links neither the API server nor an agent, so it compiles in parallel with them.
//! - Large operations return boxed futures. The code of an `async fn` is generated again in each crate that awaits it.

pub mod backup;
pub mod bootstrap;
pub mod clients;
pub mod components;
pub mod files;
pub mod flags;
pub mod migration;
pub mod networking;
pub mod pki;
pub mod process;
pub mod status;
pub mod succession;
pub mod systemd;
pub mod upgrade;
