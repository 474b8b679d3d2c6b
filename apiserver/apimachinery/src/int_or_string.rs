//! Values that are an integer or a string, such as a port number or name, or a count or percentage. The
//! upstream counterpart is `k8s.io/apimachinery/pkg/util/intstr`.

use serde_json::Value;

/// A borrowed integer or string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IntOrString<'a> {
    /// An integer.
    Int(i32),
    /// A string.
    String(&'a str),
}

/// An error from [`IntOrString::scaled`]. The messages match upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid value for IntOrString: {0}")]
pub struct ScaleError(String);

impl<'a> IntOrString<'a> {
    /// Converts a JSON string or 32-bit integer.
    pub fn from_value(value: &'a Value) -> Option<Self> {
        match value {
            Value::String(text) => Some(Self::String(text)),
            Value::Number(number) => i32::try_from(number.as_i64()?).ok().map(Self::Int),
            _ => None,
        }
    }

    /// Returns the percentage in a string such as `25%`.
    pub fn percent(self) -> Option<i32> {
        match self {
            Self::Int(_) => None,
            Self::String(text) => text.strip_suffix('%')?.parse().ok(),
        }
    }

    /// Returns the integer, or the percentage of `total` rounded up or down.
    pub fn scaled(self, total: i32, round_up: bool) -> Result<i32, ScaleError> {
        let percent = match self {
            Self::Int(value) => return Ok(value),
            Self::String(text) => match text.strip_suffix('%') {
                Some(number) => number
                    .parse::<i64>()
                    .map_err(|_| ScaleError(format!("invalid value {}", crate::status::quote(text))))?,
                None => return Err(ScaleError("invalid type: string is not a percentage".into())),
            },
        };
        let hundredfold = i128::from(percent) * i128::from(total);
        let scaled = hundredfold.div_euclid(100) + i128::from(round_up && hundredfold.rem_euclid(100) != 0);
        Ok(scaled.clamp(i128::from(i32::MIN), i128::from(i32::MAX)) as i32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn percentages_scale_with_the_requested_rounding() {
        let quarter = json!("25%");
        let quarter = IntOrString::from_value(&quarter).expect("string");
        assert_eq!(quarter.percent(), Some(25));
        assert_eq!((quarter.scaled(10, true), quarter.scaled(10, false)), (Ok(3), Ok(2)));
        assert_eq!(IntOrString::Int(4).scaled(10, true), Ok(4));
        assert_eq!(
            IntOrString::String("http").scaled(10, true).expect_err("no percentage").to_string(),
            "invalid value for IntOrString: invalid type: string is not a percentage"
        );
        assert_eq!(IntOrString::from_value(&json!(1.5)), None);
    }
}
