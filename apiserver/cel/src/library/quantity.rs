//! Kubernetes' quantity library. Comparisons are in [`super::operators`].

use std::rc::Rc;

use resources::Quantity;

use crate::meter::{Meter, Outcome, failure};
use crate::value::Val;

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], _: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let exact = |quantity: &Quantity| quantity.checked_value().filter(|_| quantity.is_integer());
    let combine =
        |a: &Quantity, b: &Quantity| Val::Quantity(Rc::new(if name == "add" { a.add(b) } else { a.sub(b) }));
    Ok(Some(match (name, args) {
        ("quantity", [Val::String(text)]) => Val::Quantity(Rc::new(Quantity::parse(text).map_err(failure)?)),
        ("isQuantity", [Val::String(text)]) => Val::Bool(Quantity::parse(text).is_ok()),
        ("sign", [Val::Quantity(quantity)]) => Val::Int((**quantity).cmp(&Quantity::default()) as i64),
        ("isInteger", [Val::Quantity(quantity)]) => Val::Bool(exact(quantity).is_some()),
        ("asInteger", [Val::Quantity(quantity)]) => {
            Val::Int(exact(quantity).ok_or_else(|| failure("cannot convert value to integer"))?)
        }
        ("asApproximateFloat", [Val::Quantity(quantity)]) => Val::Double(
            quantity.checked_millis().map_or(quantity.value() as f64, |millis| millis as f64 / 1000.0),
        ),
        ("add" | "sub", [Val::Quantity(a), Val::Quantity(b)]) => combine(a, b),
        ("add" | "sub", [Val::Quantity(a), Val::Int(b)]) => combine(a, &Quantity::from_i64(*b, a.format())),
        _ => return Ok(None),
    }))
}
