//! Tests of the state machine through its public API, both model-based and example-based.

mod archives;
mod commands;
mod key_history;
mod model;
mod random;
mod snapshots;
mod watches;
