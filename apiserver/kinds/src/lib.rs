//! The kinds that the API server serves, described as data, and the behavior of the built-in ones.
//!
//! A [`Kind`] holds everything that generic code needs to serve one version of a resource: names, schema,
//! storage settings, conversion and a [`Strategy`] for defaults, validation, warnings and printer columns. A
//! [`Catalog`] is an immutable set of kinds, and a [`SharedCatalog`] replaces it at run time. The upstream
//! counterparts are `pkg/apis`, `pkg/registry` and `pkg/printers` in `k8s.io/kubernetes`.
//!
//! ```
//! use apimachinery::GroupVersionKind;
//! use kinds::{Kind, SharedCatalog};
//!
//! let catalog = SharedCatalog::default();
//! let gvk = GroupVersionKind::new("example.com", "v1", "Widget");
//! catalog.register([Kind::builder(gvk, "widgets").status_subresource().build()])?;
//!
//! let snapshot = catalog.snapshot();
//! let widgets = snapshot.resource("example.com", "v1", "widgets").expect("the kind is registered");
//! let widget = serde_json::json!({"metadata": {"name": "w", "namespace": "default"}, "size": 3});
//! assert!(widgets.validate_create(&widget).is_empty());
//! # Ok::<(), kinds::CatalogError>(())
//! ```
//!
//! Invariants:
//! - Generic code never matches on the name of a kind. Each built-in kind has its own module,
//!   `<group>/<kind>.rs`, which configures its `Kind` and implements its strategy.
//! - Everything except an external [`Converter`] is pure: the same object gives the same result on every
//!   master. The current time is passed as an argument.
//! - An object that has been defaulted, prepared and validated without errors can be stored. Defaulting is
//!   idempotent.
//!
//! Storage, admission and the allocation of cluster IPs and node ports are out of scope.

mod builtin;
mod builtin_kind;
mod catalog;
mod conversion;
pub mod custom_resource;
mod field_ref;
mod generic;
mod json;
mod kind;
mod lazy_schema;
mod name_rule;
pub mod openapi;
pub mod protobuf;
mod schema;
mod selectable_field;
mod strategy;
pub mod table;
mod unsupported_fields;
mod version_priority;
mod webhook_client_config;

// The built-in API groups.
mod admissionregistration;
mod apiextensions;
mod apiregistration;
mod apps;
mod authentication;
mod authorization;
mod autoscaling;
mod batch;
mod certificates;
mod coordination;
mod core;
mod discovery;
mod events;
mod flowcontrol;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
mod scheduling;
mod storage;
mod storagemigration;

pub use admissionregistration::policy_expressions::{Expression, ExpressionError, PolicyExpressions};
pub use catalog::{Catalog, CatalogError, SharedCatalog};
pub use conversion::{Conversion, ConversionError, Converter};
pub use field_ref::FieldRef;
pub use flowcontrol::defaults as flow_control_defaults;
pub use json::Fields;
pub use kind::builder::KindBuilder;
pub use kind::{Deletion, GarbageCollectionPolicy, Kind, ScalePaths, Scope, Subresource};
pub use name_rule::NameRule;
pub use schema::add_standard_fields;
pub use selectable_field::SelectableField;
pub use strategy::{PlainStrategy, Strategy};
pub use unsupported_fields::unsupported_fields;
pub use version_priority::version_priority;
