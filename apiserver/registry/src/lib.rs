//! Generic storage for API objects of every kind, on top of the replicated store. The upstream counterparts
//! are `k8s.io/apiserver/pkg/registry/generic/registry` and `k8s.io/apiserver/pkg/storage`.
//!
//! [`Registry`] implements get, list, watch, create, update and delete once, for all kinds. Per-kind behavior
//! comes from the kind's strategy (in the `kinds` crate) and from the storage hooks registered in
//! `resources`.
//!
//! # Invariants
//! - An object's resourceVersion is the store revision of its last modification. It is not stored in the
//!   object, so equal objects have equal bytes and a no-op update writes nothing.
//! - Each write is one transaction, conditional on the revision that was read. Anything that must change with
//!   the object, such as an allocated IP or a charged quota, is part of the same transaction.
//! - A write may start from stale local state, but it is rejected only on the basis of the latest state.
//! - Timestamps, UIDs and generated names are chosen before a write is proposed.
//! - Retries are bounded. When they are exhausted, the request fails with 409. A write whose outcome is unknown is
//!   not retried.
//! - Every proposal is entered in the request's [`Proposals`]. Before it, an operation may be dropped at any point.
//!
//! # Out of scope
//! HTTP, authorization and admission plugins (called through [`AdmissionHook`]). There is no watch cache:
//! objects are read directly from the local store member, and `selector_index` holds only their keys and
//! attributes.
//!
//! Start reading at [`keys`], [`codec`] and [`registry`]. Each operation has its own module.

pub mod admission;
pub mod bootstrap;
pub mod changes;
pub mod codec;
mod continue_token;
mod convert;
mod cost;
mod create;
mod delete;
mod deletion;
pub mod encryption;
pub mod environment;
mod follow;
mod history;
mod hooks;
pub mod keys;
mod list;
pub mod migration;
pub mod options;
mod proposals;
mod recent;
pub mod registry;
mod resources;
mod selection;
mod selector_attributes;
mod selector_index;
pub mod shares;
pub mod store_errors;
mod ttl_leases;
mod update;
pub mod watch;

pub use admission::{AdmissionHook, Change, Companion, NoAdmission};
pub use bootstrap::bootstrap;
pub use codec::StoredObject;
pub use convert::{decode, decode_all};
pub use delete::{Deleted, DeletedCollection};
pub use environment::{Environment, SystemEnvironment};
pub use follow::{Followed, Follower, follow};
pub use history::{AsOf, HistoryStart, history_start};
pub use list::ListPage;
pub use options::{DeleteOptions, ListOptions, Propagation, ReadAt, WatchFrom, WatchOptions};
pub use proposals::{Effect, Proposal, Proposals, Tally};
pub use registry::{Registry, RequestContext, track_fields};
pub use resources::projection::Projection;
pub use resources::service_allocator::{DNS_ADDRESS_NUMBER, ServiceRanges};
pub use update::{Update, UpdatePart};
pub use watch::{ApiWatch, WatchEvent};
