//! Durations in Go's notation, such as `1h30m` or `1.5s`. The grammar, the rounding, the range and the error
//! messages are those of `time.ParseDuration`, except that a sum of exactly 2^64 ns is an error, where Go wraps
//! around to zero.

use std::time::Duration;

/// The magnitude of the most negative duration, in nanoseconds: about 292 years.
const MAGNITUDE_MAX: u64 = 1 << 63;

/// A text that is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// A number is malformed or out of range.
    #[error("time: invalid duration {0:?}")]
    Invalid(String),
    /// A number other than a lone `0` has no unit.
    #[error("time: missing unit in duration {0:?}")]
    MissingUnit(String),
    /// A unit is not one of `ns`, `us`, `µs`, `ms`, `s`, `m` and `h`.
    #[error("time: unknown unit {unit:?} in duration {text:?}")]
    UnknownUnit {
        /// The unit.
        unit: String,
        /// The whole text.
        text: String,
    },
    /// The duration is negative, which only [`parse`] rejects.
    #[error("duration {0:?} must not be negative")]
    Negative(String),
}

/// Parses a duration that must not be negative.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    match u64::try_from(parse_nanos(text)?) {
        Ok(nanos) => Ok(Duration::from_nanos(nanos)),
        Err(_) => Err(DurationError::Negative(text.to_owned())),
    }
}

/// Parses a signed duration into nanoseconds. Fractions of a nanosecond are dropped.
pub fn parse_nanos(text: &str) -> Result<i64, DurationError> {
    parse_with_units(text, unit_nanos)
}

/// Returns the length of one of Go's units in nanoseconds.
pub fn unit_nanos(unit: &str) -> Option<u64> {
    match unit {
        "ns" => Some(1),
        // The micro sign, and the Greek letter mu.
        "us" | "\u{b5}s" | "\u{3bc}s" => Some(1_000),
        "ms" => Some(1_000_000),
        "s" => Some(1_000_000_000),
        "m" => Some(60_000_000_000),
        "h" => Some(3_600_000_000_000),
        _ => None,
    }
}

/// Like [`parse_nanos`], for a notation with other units. `units` returns the length of a unit in nanoseconds.
pub fn parse_with_units(text: &str, units: fn(&str) -> Option<u64>) -> Result<i64, DurationError> {
    let invalid = || DurationError::Invalid(text.to_owned());
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    let mut magnitude = 0_u64;
    loop {
        let whole = take_while(&mut rest, |c| c.is_ascii_digit());
        let mut fraction = "";
        if let Some(after_point) = rest.strip_prefix('.') {
            rest = after_point;
            fraction = take_while(&mut rest, |c| c.is_ascii_digit());
        }
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let whole = whole.bytes().try_fold(0, append_digit).ok_or_else(invalid)?;
        let unit = take_while(&mut rest, |c| !c.is_ascii_digit() && c != '.');
        if unit.is_empty() {
            return Err(DurationError::MissingUnit(text.to_owned()));
        }
        let Some(unit) = units(unit) else {
            return Err(DurationError::UnknownUnit { unit: unit.to_owned(), text: text.to_owned() });
        };
        let term = whole.saturating_mul(unit).saturating_add(fraction_nanos(fraction, unit));
        magnitude = magnitude.saturating_add(term);
        if magnitude > MAGNITUDE_MAX {
            return Err(invalid());
        }
        if rest.is_empty() {
            break;
        }
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    i64::try_from(sign * i128::from(magnitude)).map_err(|_| invalid())
}

/// Removes and returns the longest prefix of `rest` whose characters are `wanted`.
fn take_while<'a>(rest: &mut &'a str, wanted: fn(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(|c| !wanted(c)).unwrap_or(rest.len()));
    *rest = after;
    taken
}

/// Appends an ASCII digit to a decimal number, unless the result is out of range.
fn append_digit(number: u64, digit: u8) -> Option<u64> {
    let longer = number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
    (longer <= MAGNITUDE_MAX).then_some(longer)
}

/// Returns `0.digits` times `unit`. Go ignores the digits that do not fit in 63 bits and multiplies in floating
/// point, which decides the last nanosecond.
fn fraction_nanos(digits: &str, unit: u64) -> u64 {
    let (mut numerator, mut denominator) = (0, 1.0);
    for digit in digits.bytes() {
        let Some(longer) = append_digit(numerator, digit) else { break };
        numerator = longer;
        denominator *= 10.0;
    }
    (numerator as f64 * (unit as f64 / denominator)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values and messages are the output of Go.
    #[test]
    fn results_are_those_of_go() {
        for (text, nanos) in [
            ("0", 0),
            ("-0", 0),
            ("+1h30m", 5_400_000_000_000),
            ("-1.5s", -1_500_000_000),
            (".5m1.ms", 30_001_000_000),
            ("1us1\u{b5}s1\u{3bc}s", 3000),
            ("1.9ns", 1),
            ("0.7h", 2_520_000_000_000),
            ("0.3333333333333333333333h", 1_200_000_000_000),
            ("9223372036854775807ns", i64::MAX),
            ("-2562047h47m16.854775808s", i64::MIN),
        ] {
            assert_eq!(parse_nanos(text), Ok(nanos), "{text}");
        }
        for (text, message) in [
            ("", r#"time: invalid duration """#),
            ("-", r#"time: invalid duration "-""#),
            (".s", r#"time: invalid duration ".s""#),
            (" 1s", r#"time: invalid duration " 1s""#),
            ("9223372036854775808ns", r#"time: invalid duration "9223372036854775808ns""#),
            ("2562048h", r#"time: invalid duration "2562048h""#),
            ("5", r#"time: missing unit in duration "5""#),
            ("1.2.3s", r#"time: missing unit in duration "1.2.3s""#),
            ("1d", r#"time: unknown unit "d" in duration "1d""#),
            ("1h-1m", r#"time: unknown unit "h-" in duration "1h-1m""#),
        ] {
            assert_eq!(parse_nanos(text).expect_err(text).to_string(), message);
        }
        assert_eq!(parse("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse("-1s"), Err(DurationError::Negative("-1s".to_owned())));
    }
}
