//! Resource accounting rules shared by the API server and the agents: quantities, pod requests and limits,
//! the QoS class, and quota usage. The upstream counterparts are `k8s.io/component-helpers/resource` and
//! `pkg/quota/v1/evaluator/core`.
//!
//! The API server holds objects as JSON values and the agents hold them as k8s-openapi types. The rules are
//! written once against the borrowed views in [`view`]. [`json`] implements the views for JSON, and the
//! `client` crate implements them for the typed objects, so neither side converts an object.
//!
//! [`zero_values`] defines the stored form of built-in objects, which both sides compare.
//! [`service_limits`] defines what the proxy ignores and the API server warns about.
//! [`duration`] parses Go's durations, wherever the API, a flag or a configuration file has one.
//! [`version`] names the Kubernetes release that all components report.
//! [`methods`] defines the HTTP methods of subresources, for the API server and the kubelet.
//!
//! Every function is pure; the current time is passed in.
//!
//! ```
//! use resources::json::JsonPodSpec;
//! use resources::{QosClass, Section, pod};
//!
//! let spec = serde_json::json!({
//!     "initContainers": [{"resources": {"requests": {"cpu": "500m"}}}],
//!     "containers": [{"resources": {"requests": {"cpu": "100m"}}}],
//! });
//! let spec = JsonPodSpec(&spec);
//! assert_eq!(pod::total(&spec, Section::Requests)["cpu"].to_string(), "500m");
//! assert_eq!(QosClass::of(&spec), QosClass::Burstable);
//! ```

pub mod duration;
pub mod json;
pub mod list;
pub mod methods;
pub mod pod;
pub mod qos;
pub mod quantity;
pub mod quota;
pub mod service_limits;
pub mod version;
pub mod view;
pub mod zero_values;

pub use list::ResourceList;
pub use qos::QosClass;
pub use quantity::Quantity;
pub use view::Section;
