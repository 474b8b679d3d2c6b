//! Resolves values that are either a count or a percentage. The upstream counterpart is
//! `intstr.GetScaledValueFromIntOrPercent`.

use client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// The rounding direction for a percentage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    /// Round down.
    Down,
    /// Round up.
    Up,
}

/// Resolves `value` against `total`. Returns `None` if it is malformed.
///
/// For example, 25% of 10 is 2 when rounded down and 3 when rounded up.
pub fn count(value: &IntOrString, total: i32, round: Round) -> Option<i32> {
    match value {
        IntOrString::Int(count) => Some(*count),
        IntOrString::String(text) => {
            let percent: i64 = text.strip_suffix('%')?.parse().ok()?;
            let product = percent.checked_mul(i64::from(total))?;
            let share = match round {
                Round::Down => product.div_euclid(100),
                Round::Up => -(-product).div_euclid(100),
            };
            i32::try_from(share).ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_rounded() {
        let check = |text: &str, total, round, expected| {
            assert_eq!(count(&IntOrString::String(text.to_owned()), total, round), expected, "{text}");
        };
        check("25%", 10, Round::Down, Some(2));
        check("25%", 10, Round::Up, Some(3));
        check("100%", 7, Round::Up, Some(7));
        check("7", 10, Round::Up, None);
        assert_eq!(count(&IntOrString::Int(4), 10, Round::Up), Some(4));
    }
}
