//! Kubernetes' semantic version library. Comparisons are in [`super::operators`].

use std::rc::Rc;

use crate::meter::{Meter, Outcome, failure};
use crate::value::Val;
use crate::value::semver::Semver;

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], _: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let normalize = matches!(args, [_, Val::Bool(true)]);
    Ok(Some(match (name, args) {
        ("semver", [Val::String(text), ..]) => {
            let version = Semver::parse(text, normalize)
                .ok_or_else(|| failure(format!("invalid semantic version {:?}", &**text)))?;
            Val::Semver(Rc::new(version))
        }
        ("isSemver", [Val::String(text), ..]) => Val::Bool(Semver::parse(text, normalize).is_some()),
        ("major", [Val::Semver(version)]) => Val::Int(version.numbers[0] as i64),
        ("minor", [Val::Semver(version)]) => Val::Int(version.numbers[1] as i64),
        ("patch", [Val::Semver(version)]) => Val::Int(version.numbers[2] as i64),
        _ => return Ok(None),
    }))
}
