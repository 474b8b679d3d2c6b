//! Tests the checker on known valid and invalid histories.

mod applications;
mod build;
mod cluster;
mod controllers;
mod evidence;
mod import;
mod random;
mod rules;
mod search;
mod transactions;
