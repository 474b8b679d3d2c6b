//! Integration tests of the `kinds` crate, linked as one binary.

mod builtin;
mod catalog;
mod columns;
mod conversion;
mod custom_kinds;
mod custom_resource_definitions;
mod defaults;
mod fields;
mod openapi;
mod prepare;
mod protobuf;
mod rules;
mod support;
mod validation;
mod warnings;
