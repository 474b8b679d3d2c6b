//! The settings that several kinds of process share, with their flags and validation.

pub mod backup;
pub mod components;
pub mod duration;
pub mod history;
pub mod networking;
pub mod node;
pub mod node_monitor;
pub mod timeouts;
