//! What a master must do because it holds the leader lease: keep the [`virtual_ip`], run the [`history_expiry`], and give
//! the lease up when its [`watchdog`] finds that it cannot work. The duty to fence silent nodes is in the crate `fencing`.
//!
//! # Invariants
//! - Everything here is pure. The master supplies observations, times and random numbers, and carries out the decisions.
//! - A `Duration` that stands for a point in time is a reading of one monotonic clock.

pub mod history_expiry;
pub mod virtual_ip;
pub mod watchdog;
