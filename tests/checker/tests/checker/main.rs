//! Tests the checker on known valid and invalid histories.

mod build;
mod random;
mod rules;
