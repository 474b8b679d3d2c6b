//! Kubernetes' semantic version library. Comparisons are in [`super::operators`].

use std::cmp::Ordering;
use std::rc::Rc;

use crate::meter::{Meter, Outcome, failure};
use crate::value::Val;

pub(crate) struct Semver {
    numbers: [u64; 3],
    pub(crate) pre_release: String,
}

impl Semver {
    /// Parses a version. `normalize` also accepts a `v` prefix, leading zeros, and a missing minor or patch number.
    pub(crate) fn parse(text: &str, normalize: bool) -> Option<Self> {
        let text = text.strip_prefix('v').filter(|_| normalize).unwrap_or(text);
        let (rest, build) = text.split_once('+').map_or((text, None), |(rest, build)| (rest, Some(build)));
        let (core, pre_release) = rest.split_once('-').map_or((rest, None), |(core, pre)| (core, Some(pre)));
        let padded = |part: &str| {
            part.len() > 1 && part.starts_with('0') && part.bytes().all(|byte| byte.is_ascii_digit())
        };
        let identifier =
            |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let valid = build.is_none_or(|build| build.split('.').all(identifier))
            && pre_release.is_none_or(|pre| pre.split('.').all(|part| identifier(part) && !padded(part)));
        let mut numbers: Vec<u64> = core
            .splitn(3, '.')
            .map(|part| part.parse().ok().filter(|_| normalize || !padded(part)))
            .collect::<Option<_>>()?;
        if normalize && core == text {
            numbers.resize(3, 0);
        }
        valid.then_some(Self {
            numbers: numbers.try_into().ok()?,
            pre_release: pre_release.unwrap_or("").to_owned(),
        })
    }

    pub(crate) fn precedence(&self, other: &Self) -> Ordering {
        // Numeric identifiers sort before the others, as `Ok` does before `Err`.
        fn identifiers(version: &Semver) -> impl Iterator<Item = Result<u64, &str>> {
            version.pre_release.split('.').map(|part| part.parse().map_err(|_| part))
        }
        let release = |version: &Self| (version.numbers, version.pre_release.is_empty());
        release(self).cmp(&release(other)).then_with(|| identifiers(self).cmp(identifiers(other)))
    }
}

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
