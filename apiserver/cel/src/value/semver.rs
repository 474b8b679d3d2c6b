//! Semantic versions: parsing and precedence.

use std::cmp::Ordering;

pub(crate) struct Semver {
    pub(crate) numbers: [u64; 3],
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
