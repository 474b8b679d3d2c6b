//! Resource quantities such as `500m`, `1.5Gi` or `12e6`, with exact arithmetic. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/api/resource`.
//!
//! A quantity is stored in nano-units as an `i128`, which covers values up to 1.7e29. Finer values are
//! rounded up and larger ones saturate, as they do at upstream's limits.

use std::cmp::Ordering;
use std::fmt;

use serde_json::Value;

/// The notation of a quantity, which is preserved when it is formatted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuantityFormat {
    /// `12e6`
    DecimalExponent,
    /// `12Mi`
    BinarySi,
    /// `12M`
    #[default]
    DecimalSi,
}

/// An exact amount of a resource.
///
/// Comparisons ignore the format: `1Gi` equals `1024Mi`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quantity {
    nanos: i128,
    format: QuantityFormat,
}

/// A quantity parse error. The messages match upstream's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseQuantityError {
    /// The input is not a number followed by an optional suffix.
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    /// The suffix is unknown.
    #[error("unable to parse quantity's suffix")]
    Suffix,
    /// The numeric part is malformed.
    #[error("unable to parse numeric part of quantity")]
    Numeric,
}

const NANOS: i128 = 1_000_000_000;
/// Upstream caps binary quantities at the largest 64-bit integer.
const BINARY_MAX: i128 = i64::MAX as i128 * NANOS;
const DECIMAL_SUFFIXES: [(&str, i32); 10] =
    [("n", -9), ("u", -6), ("m", -3), ("", 0), ("k", 3), ("M", 6), ("G", 9), ("T", 12), ("P", 15), ("E", 18)];
const BINARY_SUFFIXES: [(&str, u32); 6] =
    [("Ki", 10), ("Mi", 20), ("Gi", 30), ("Ti", 40), ("Pi", 50), ("Ei", 60)];

impl Quantity {
    /// The zero quantity.
    pub const ZERO: Self = Self { nanos: 0, format: QuantityFormat::DecimalSi };

    /// Parses a quantity.
    pub fn parse(text: &str) -> Result<Self, ParseQuantityError> {
        let (negative, rest) = match text.as_bytes().first() {
            None => return Err(ParseQuantityError::Format),
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            Some(_) => (false, text),
        };
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, suffix) = rest.split_at(number_end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(ParseQuantityError::Format);
        }
        if !looks_like_suffix(suffix) {
            return Err(ParseQuantityError::Format);
        }
        let (format, scale) = parse_suffix(suffix)?;
        let magnitude = match scale {
            Scale::Ten(exponent) => decimal_nanos(whole, fraction, exponent),
            Scale::Two(bits) => binary_nanos(whole, fraction, bits),
        };
        let mut quantity = Self { nanos: if negative { -magnitude } else { magnitude }, format };
        if format == QuantityFormat::BinarySi {
            quantity.nanos = quantity.nanos.min(BINARY_MAX);
            if quantity.nanos > 0 && quantity.nanos < NANOS {
                quantity.format = QuantityFormat::DecimalSi;
            }
        }
        Ok(quantity)
    }

    /// Parses a JSON string or number. Returns `None` if it is not a valid quantity.
    pub fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => Self::parse(text.trim()).ok(),
            Value::Number(number) => Self::parse(&number.to_string()).ok(),
            _ => None,
        }
    }

    /// Creates a quantity from a number of whole units.
    pub fn from_i64(value: i64, format: QuantityFormat) -> Self {
        Self { nanos: i128::from(value) * NANOS, format }
    }

    /// Creates a quantity from a number of milli-units.
    pub fn from_millis(millis: i64) -> Self {
        Self { nanos: i128::from(millis) * (NANOS / 1000), format: QuantityFormat::DecimalSi }
    }

    /// Returns the amount in whole units, rounded away from zero and saturating at the limits of `i64`.
    pub fn value(&self) -> i64 {
        saturate(self.rounded(NANOS))
    }

    /// Returns the amount in milli-units, rounded away from zero and saturating at the limits of `i64`.
    pub fn millis(&self) -> i64 {
        saturate(self.rounded(NANOS / 1000))
    }

    /// Returns whether the amount is zero.
    pub fn is_zero(&self) -> bool {
        self.nanos == 0
    }

    /// Returns whether the amount is negative.
    pub fn is_negative(&self) -> bool {
        self.nanos < 0
    }

    /// Returns whether the amount is a whole number.
    pub fn is_integer(&self) -> bool {
        self.nanos % NANOS == 0
    }

    /// Returns the notation of the quantity.
    pub fn format(&self) -> QuantityFormat {
        self.format
    }

    /// Returns the sum, in the format of `self` unless `self` is zero.
    #[must_use]
    pub fn add(&self, other: &Self) -> Self {
        let format = if self.is_zero() { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_add(other.nanos), format }
    }

    /// Returns the difference, in the format of `self` unless `self` is zero.
    #[must_use]
    pub fn sub(&self, other: &Self) -> Self {
        let format = if self.is_zero() { other.format } else { self.format };
        Self { nanos: self.nanos.saturating_sub(other.nanos), format }
    }

    /// Like [`Quantity::value`], but returns `None` on overflow.
    pub fn checked_value(&self) -> Option<i64> {
        i64::try_from(self.rounded(NANOS)).ok()
    }

    /// Like [`Quantity::millis`], but returns `None` on overflow.
    pub fn checked_millis(&self) -> Option<i64> {
        i64::try_from(self.rounded(NANOS / 1000)).ok()
    }

    /// Rounds away from zero to a whole number of thousandths.
    #[must_use]
    pub fn rounded_to_millis(&self) -> Self {
        Self { nanos: self.rounded(NANOS / 1000).saturating_mul(NANOS / 1000), format: self.format }
    }

    /// Rounds up to `base` plus a multiple of `step`. A step that is not positive changes nothing.
    #[must_use]
    pub fn rounded_to_step(&self, base: &Self, step: &Self) -> Self {
        let missing = base.nanos.saturating_sub(self.nanos).rem_euclid(step.nanos.max(1));
        Self { nanos: self.nanos.saturating_add(missing), format: step.format }
    }

    fn rounded(&self, unit: i128) -> i128 {
        self.nanos / unit + (self.nanos % unit).signum()
    }
}

fn saturate(number: i128) -> i64 {
    number.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        let large = self.nanos.abs() >= 1024 * NANOS;
        if self.format == QuantityFormat::BinarySi && large && self.is_integer() {
            return self.fmt_binary(f);
        }
        self.fmt_decimal(f)
    }
}

impl Quantity {
    fn fmt_binary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut amount = self.nanos / NANOS;
        let mut thousands = 0;
        while amount % 1024 == 0 && thousands < BINARY_SUFFIXES.len() {
            amount /= 1024;
            thousands += 1;
        }
        let suffix = if thousands == 0 { "" } else { BINARY_SUFFIXES[thousands - 1].0 };
        write!(f, "{amount}{suffix}")
    }

    fn fmt_decimal(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut amount = self.nanos;
        let mut index = 0;
        while amount % 1000 == 0 && index + 1 < DECIMAL_SUFFIXES.len() {
            amount /= 1000;
            index += 1;
        }
        let (suffix, exponent) = DECIMAL_SUFFIXES[index];
        if self.format != QuantityFormat::DecimalExponent {
            write!(f, "{amount}{suffix}")
        } else if exponent == 0 {
            write!(f, "{amount}")
        } else {
            write!(f, "{amount}e{exponent}")
        }
    }
}

enum Scale {
    Ten(i32),
    Two(u32),
}

fn looks_like_suffix(suffix: &str) -> bool {
    let letters_end = suffix.find(|c: char| !"eEinumkKMGTP".contains(c)).unwrap_or(suffix.len());
    let rest = &suffix[letters_end..];
    let digits = rest.strip_prefix(['-', '+']).unwrap_or(rest);
    digits.bytes().all(|b| b.is_ascii_digit())
}

fn parse_suffix(suffix: &str) -> Result<(QuantityFormat, Scale), ParseQuantityError> {
    if let Some((_, exponent)) = DECIMAL_SUFFIXES.iter().find(|(text, _)| *text == suffix) {
        return Ok((QuantityFormat::DecimalSi, Scale::Ten(*exponent)));
    }
    if let Some((_, bits)) = BINARY_SUFFIXES.iter().find(|(text, _)| *text == suffix) {
        return Ok((QuantityFormat::BinarySi, Scale::Two(*bits)));
    }
    let exponent = suffix.strip_prefix(['e', 'E']).ok_or(ParseQuantityError::Suffix)?;
    let exponent: i64 = exponent.parse().map_err(|_| ParseQuantityError::Suffix)?;
    // Beyond this range every value either saturates or rounds up to 1n.
    let exponent = exponent.clamp(-1000, 1000) as i32;
    Ok((QuantityFormat::DecimalExponent, Scale::Ten(exponent)))
}

/// Returns `whole.fraction * 10^exponent` in nano-units, rounded up and saturating.
fn decimal_nanos(whole: &str, fraction: &str, exponent: i32) -> i128 {
    let mut digits = whole.bytes().chain(fraction.bytes()).map(|b| i128::from(b - b'0'));
    // The digits, read as one integer, must be multiplied by 10^shift.
    let shift = exponent.saturating_add(9).saturating_sub(i32::try_from(fraction.len()).unwrap_or(i32::MAX));
    let count = i32::try_from(whole.len() + fraction.len()).unwrap_or(i32::MAX);
    let kept = if shift < 0 { count.saturating_add(shift).max(0) } else { count };
    let mut nanos: i128 = 0;
    for digit in digits.by_ref().take(kept as usize) {
        nanos = nanos.saturating_mul(10).saturating_add(digit);
    }
    if digits.any(|digit| digit != 0) {
        nanos = nanos.saturating_add(1);
    }
    for _ in 0..shift.max(0) {
        if nanos == 0 {
            break;
        }
        nanos = nanos.saturating_mul(10);
    }
    nanos
}

/// Returns `whole.fraction * 2^bits` in nano-units, rounded up and saturating.
fn binary_nanos(whole: &str, fraction: &str, bits: u32) -> i128 {
    let factor: i128 = 1 << bits;
    let whole_nanos = decimal_nanos(whole, "", 0).saturating_mul(factor);
    // fraction / 10^len * 2^bits * 10^9, digit by digit from the right so that nothing overflows:
    // x = (digit * factor * 10^9 + x) / 10, and a remainder anywhere rounds the result up.
    let mut rest = false;
    let mut nanos: i128 = 0;
    for digit in fraction.bytes().rev().map(|b| i128::from(b - b'0')) {
        let sum = (digit * factor).saturating_mul(NANOS).saturating_add(nanos);
        rest |= sum % 10 != 0;
        nanos = sum / 10;
    }
    whole_nanos.saturating_add(nanos).saturating_add(i128::from(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, canonical: &str) {
        let quantity = Quantity::parse(text).expect(text);
        assert_eq!(quantity.to_string(), canonical, "{text}");
        assert_eq!(Quantity::parse(canonical), Ok(quantity), "{text} round trip");
    }

    #[test]
    fn quantities_have_one_canonical_form() {
        for (text, canonical) in [
            ("0", "0"),
            ("0Gi", "0"),
            ("0.5", "500m"),
            ("1.5", "1500m"),
            ("1500m", "1500m"),
            ("2000m", "2"),
            ("1000", "1k"),
            ("1024", "1024"),
            ("1024Ki", "1Mi"),
            ("1.5Gi", "1536Mi"),
            ("1000Ki", "1000Ki"),
            ("0.5Gi", "512Mi"),
            ("0.3Ki", "307200m"),
            ("1e3", "1e3"),
            ("12E3", "12e3"),
            ("5e-3", "5e-3"),
            ("1E", "1E"),
            ("-100Mi", "-100Mi"),
            ("+5", "5"),
            (".5", "500m"),
            ("5.", "5"),
            ("100000000n", "100m"),
            ("0.0000000001", "1n"),
            ("1023Ki", "1023Ki"),
            ("1e1", "10"),
            ("123456789", "123456789"),
        ] {
            check(text, canonical);
        }
    }

    #[test]
    fn malformed_input_is_rejected_with_upstream_errors() {
        for (text, error) in [
            ("", ParseQuantityError::Format),
            ("a", ParseQuantityError::Format),
            ("1.2.3", ParseQuantityError::Format),
            ("1 Gi", ParseQuantityError::Format),
            ("1gi", ParseQuantityError::Format),
            ("1K", ParseQuantityError::Suffix),
            ("1mm", ParseQuantityError::Suffix),
            ("1e", ParseQuantityError::Suffix),
            ("--1", ParseQuantityError::Format),
        ] {
            assert_eq!(Quantity::parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn arithmetic_is_exact_and_keeps_the_first_format() {
        let q = |text| Quantity::parse(text).expect(text);
        assert_eq!(q("1Gi").add(&q("1Mi")).to_string(), "1025Mi");
        assert_eq!(Quantity::ZERO.add(&q("1Gi")).to_string(), "1Gi");
        assert_eq!(q("1").sub(&q("100m")).to_string(), "900m");
        assert_eq!(q("1Gi"), q("1024Mi"));
        assert!(q("999m") < q("1"));
        assert_eq!(q("100m").value(), 1);
        assert_eq!(q("-100m").value(), -1);
        assert_eq!(q("1.0001").millis(), 1001);
        assert_eq!(q("9223372036854775807").value(), i64::MAX);
        assert_eq!(q("100Ei").value(), i64::MAX);
        assert_eq!(q("1e1000").value(), i64::MAX);
    }

    #[test]
    fn json_numbers_parse_as_quantities() {
        let canonical = |json: &str| {
            let value: Value = serde_json::from_str(json).expect(json);
            Quantity::from_value(&value).map(|quantity| quantity.to_string())
        };
        assert_eq!(canonical("0.5").as_deref(), Some("500m"));
        assert_eq!(canonical("4").as_deref(), Some("4"));
        assert_eq!(canonical("\" 1Gi \"").as_deref(), Some("1Gi"));
        assert_eq!(canonical("true"), None);
    }
}
