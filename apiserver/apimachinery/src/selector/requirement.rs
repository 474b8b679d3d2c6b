//! A single requirement of a label selector.

use std::fmt;

use serde_json::Value;

use super::error::SelectorError;
use crate::field_error::{FieldError, Path};
use crate::names;

/// One requirement of a label selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The label key.
    pub key: String,
    /// The operator.
    pub operator: Operator,
    /// The operands, sorted and deduplicated.
    pub values: Vec<String>,
}

/// The operator of a label requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants have upstream's names")]
pub enum Operator {
    Equals,
    DoubleEquals,
    NotEquals,
    In,
    NotIn,
    Exists,
    DoesNotExist,
    GreaterThan,
    LessThan,
}

impl Requirement {
    /// Creates and validates a requirement.
    pub fn new(key: &str, operator: Operator, mut values: Vec<String>) -> Result<Self, SelectorError> {
        if let Some(reason) = joined(&names::qualified_name(key)) {
            return Err(selector_error(FieldError::invalid(&Path::new("key"), key, reason)));
        }
        values.sort();
        values.dedup();
        let path = Path::new("values");
        let operands = || Value::from(values.clone());
        match operator {
            Operator::In | Operator::NotIn if values.is_empty() => {
                let reason = "for 'in', 'notin' operators, values set can't be empty";
                return Err(selector_error(FieldError::invalid(&path, operands(), reason)));
            }
            Operator::Equals | Operator::DoubleEquals | Operator::NotEquals if values.len() != 1 => {
                let reason = "exact-match compatibility requires one single value";
                return Err(selector_error(FieldError::invalid(&path, operands(), reason)));
            }
            Operator::Exists | Operator::DoesNotExist if !values.is_empty() => {
                let reason = "values set must be empty for exists and does not exist";
                return Err(selector_error(FieldError::invalid(&path, operands(), reason)));
            }
            Operator::GreaterThan | Operator::LessThan if values.len() != 1 => {
                let reason = "for 'Gt', 'Lt' operators, exactly one value is required";
                return Err(selector_error(FieldError::invalid(&path, operands(), reason)));
            }
            Operator::GreaterThan | Operator::LessThan if values[0].parse::<i64>().is_err() => {
                let reason = "for 'Gt', 'Lt' operators, the value must be an integer";
                return Err(selector_error(FieldError::invalid(&path.index(0), values[0].as_str(), reason)));
            }
            _ => {}
        }
        for (i, value) in values.iter().enumerate() {
            if let Some(reason) = joined(&names::label_value(value)) {
                let path = path.index(i).key(key);
                return Err(selector_error(FieldError::invalid(&path, value.as_str(), reason)));
            }
        }
        Ok(Self { key: key.to_owned(), operator, values })
    }

    /// Returns whether a label value satisfies the requirement. `None` means that the label is absent.
    pub fn matches(&self, value: Option<&str>) -> bool {
        let among = |value: &str| self.values.binary_search_by(|wanted| wanted.as_str().cmp(value)).is_ok();
        let number = |value: &str| value.parse::<i64>().ok();
        let bound = || self.values.first().and_then(|value| number(value));
        match (self.operator, value) {
            (Operator::Exists, value) => value.is_some(),
            (Operator::DoesNotExist, value) => value.is_none(),
            (Operator::NotIn | Operator::NotEquals, None) => true,
            (Operator::NotIn | Operator::NotEquals, Some(value)) => !among(value),
            (_, None) => false,
            (Operator::In | Operator::Equals | Operator::DoubleEquals, Some(value)) => among(value),
            (Operator::GreaterThan, Some(value)) => {
                number(value).zip(bound()).is_some_and(|(value, bound)| value > bound)
            }
            (Operator::LessThan, Some(value)) => {
                number(value).zip(bound()).is_some_and(|(value, bound)| value < bound)
            }
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        let values = self.values.join(",");
        match self.operator {
            Operator::Exists => f.write_str(key),
            Operator::DoesNotExist => write!(f, "!{key}"),
            Operator::Equals => write!(f, "{key}={values}"),
            Operator::DoubleEquals => write!(f, "{key}=={values}"),
            Operator::NotEquals => write!(f, "{key}!={values}"),
            Operator::In => write!(f, "{key} in ({values})"),
            Operator::NotIn => write!(f, "{key} notin ({values})"),
            Operator::GreaterThan => write!(f, "{key}>{values}"),
            Operator::LessThan => write!(f, "{key}<{values}"),
        }
    }
}

pub(super) fn joined(messages: &[String]) -> Option<String> {
    (!messages.is_empty()).then(|| messages.join("; "))
}

fn selector_error(error: FieldError) -> SelectorError {
    SelectorError(error.to_string())
}
