//! Integer values of k8s-openapi quantities. Parsing is done by [`resources::quantity`].

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use resources::quantity::QuantityFormat;

/// Parses a quantity. Returns `None` if it is malformed.
pub fn parse(text: &str) -> Option<resources::Quantity> {
    resources::Quantity::parse(text.trim()).ok()
}

/// Returns the quantity in milli-units, rounded up, or `None` if it is malformed or too large.
///
/// Example: `100m` is 100, `2` is 2000, `1Ki` is 1024000, `1e3` is 1000000.
pub fn milli(quantity: &Quantity) -> Option<i64> {
    parse(&quantity.0)?.checked_millis()
}

/// Returns the quantity in whole units, rounded up, or `None` if it is malformed or too large.
///
/// Example: `1500m` is 2, `1Gi` is 1073741824.
pub fn units(quantity: &Quantity) -> Option<i64> {
    parse(&quantity.0)?.checked_value()
}

/// Formats a byte count as a canonical binary quantity, such as `50Mi`.
pub fn format_bytes(bytes: i64) -> String {
    resources::Quantity::from_i64(bytes, QuantityFormat::BinarySi).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_whole_numbers_rounded_up() {
        let check = |text: &str, expected_units, expected_milli| {
            let quantity = Quantity(text.to_owned());
            assert_eq!((units(&quantity), milli(&quantity)), (expected_units, expected_milli), "{text}");
        };
        check("100m", Some(1), Some(100));
        check("2", Some(2), Some(2000));
        check("1.5", Some(2), Some(1500));
        check("1Ki", Some(1024), Some(1_024_000));
        check("1e3", Some(1000), Some(1_000_000));
        check("1E", Some(1_000_000_000_000_000_000), None);
        check("5n", Some(1), Some(1));
        check("", None, None);
        check("abc", None, None);
    }
}
