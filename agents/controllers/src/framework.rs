//! The machinery shared by all controllers.
//!
//! A [`controller::Controller`] plans [`action::Action`]s from the caches that it has declared to a [`builder`]. The
//! [`runner`] drives it from a work queue while this master holds the leader lease, the [`executor`] sends the actions
//! to the API server, and [`expectations`] delay the next sync of a key until the caches reflect them.

pub mod action;
pub mod builder;
pub mod controller;
pub mod controller_ref;
pub mod executor;
pub mod expectations;
pub mod key_state;
mod request;
pub mod resource_monitors;
pub mod runner;
pub mod workload;
