//! The functions: CEL's standard library, the cel-go extensions that Kubernetes enables, and its own libraries.
//!
//! [`signatures`] declares them for the checker. Each module implements its functions by matching on the name and
//! the run-time types of the arguments, and returns `None` for a call that is not its own.

mod authz;
mod format;
pub(crate) mod lists;
mod network;
mod operators;
mod quantity;
mod regex;
mod semver;
pub(crate) mod signatures;
mod standard;
mod strings;
mod time;
mod url;

use crate::meter::{Meter, Outcome, PARSE_WORK, no_overload};
use crate::value::Val;
use crate::value::authz::{Authorizer, Principal};

type Library = for<'a> fn(&str, &[Val<'a>], &mut Meter) -> Outcome<Option<Val<'a>>>;

const LIBRARIES: [Library; 10] = [
    standard::call,
    strings::call,
    lists::call,
    time::call,
    quantity::call,
    network::call,
    url::call,
    semver::call,
    format::call,
    regex::call,
];

/// The functions that allocate for every few bytes of their arguments.
const PARSERS: [&str; 6] = ["duration", "semver", "isSemver", "getQuery", "fieldSelector", "labelSelector"];

pub(crate) fn call<'a>(
    name: &str,
    args: &[Val<'a>],
    authorizer: Option<(&dyn Authorizer, &Principal)>,
    meter: &mut Meter,
) -> Outcome<Val<'a>> {
    if let Some(result) = operators::call(name, args, meter)? {
        return Ok(result);
    }
    // This pays for one pass over the text of the arguments, and for a result of similar size.
    let bytes: usize = args.iter().map(Val::byte_len).sum();
    meter.work(if PARSERS.contains(&name) { bytes * PARSE_WORK } else { bytes })?;
    for library in LIBRARIES {
        if let Some(result) = library(name, args, meter)? {
            return Ok(result);
        }
    }
    authz::call(name, args, authorizer)?.ok_or_else(no_overload)
}
