//! Label and field selectors.

mod error;
mod fields;
mod labels;
mod parse;
mod requirement;

pub use error::SelectorError;
pub use fields::{FieldRequirement, FieldSelector};
pub use labels::LabelSelector;
pub use requirement::{Operator, Requirement};
