//! `xebec store`: a store member on its own, configured and served like etcd. The etcd counterpart is
//! `server/etcdmain`.
//!
//! # Invariants
//! - A flag or variable of etcd that restricts access or locates data either takes effect or is rejected.
//!   Any other takes effect or causes a warning.
//! - The store is used only through the `store` crate.

mod etcd_flags;
mod other_flags;
mod security;
mod serve;

pub use serve::{StoreArgs, run};
