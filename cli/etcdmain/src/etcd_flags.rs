//! Parsers for the formats of etcd's flag values.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use cluster::flags::duration::duration;
use store::Retention;

const HOUR: Duration = Duration::from_secs(3600);

/// An `http` or `https` URL from an etcd flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Url {
    pub(crate) tls: bool,
    /// `host:port`.
    pub(crate) authority: String,
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Url> {
        let (tls, authority) = match text.split_once("://") {
            Some(("http", authority)) => (false, authority),
            Some(("https", authority)) => (true, authority),
            _ => bail!("{text:?} is not an http or https URL"),
        };
        let authority = authority.trim_end_matches('/');
        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        ensure!(port.is_some(), "{text:?} has no port");
        Ok(Url { tls, authority: authority.to_owned() })
    }

    pub(crate) fn parse_all(texts: &[String]) -> Result<Vec<Url>> {
        texts.iter().map(|text| Url::parse(text.trim())).collect()
    }

    /// Resolves the URL to a socket address.
    pub(crate) async fn lookup(&self) -> Result<SocketAddr> {
        let found = tokio::net::lookup_host(&self.authority).await;
        let mut found = found.with_context(|| format!("failed to resolve {}", self.authority))?;
        found.next().with_context(|| format!("{} resolved to no addresses", self.authority))
    }

    /// Returns the host name or address, without the brackets of IPv6.
    pub(crate) fn host(&self) -> &str {
        let host = self.authority.rsplit_once(':').map_or(self.authority.as_str(), |(host, _)| host);
        host.trim_matches(['[', ']'])
    }
}

/// The unit of `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompactionMode {
    /// Retain history for a duration (hours if no unit is given).
    Periodic,
    /// Retain a number of revisions.
    Revision,
}

/// Parses `--auto-compaction-retention`. Returns `None` if auto-compaction is disabled.
pub(crate) fn retention(mode: CompactionMode, text: &str) -> Result<Option<Retention>> {
    let (defaults, number) = (Retention::default(), text.parse::<u64>());
    Ok(match mode {
        CompactionMode::Revision => {
            let revisions = number.with_context(|| {
                format!("--auto-compaction-retention {text} is not a number of revisions")
            })?;
            let bytes = defaults.bytes_hard;
            let policy =
                Retention { min_age: Duration::ZERO, max_age: Duration::MAX, bytes, revisions, ..defaults };
            (revisions > 0).then_some(policy)
        }
        CompactionMode::Periodic => {
            let min_age = match number {
                Ok(hours) => HOUR.saturating_mul(u32::try_from(hours).unwrap_or(u32::MAX)),
                Err(_) => {
                    duration(text).with_context(|| format!("invalid --auto-compaction-retention {text}"))?
                }
            };
            let policy = Retention { min_age, max_age: defaults.max_age.max(min_age), ..defaults };
            (!min_age.is_zero()).then_some(policy)
        }
    })
}

/// Parses a duration such as `5m`, or a plain number of seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => Ok(duration(text)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_in_hours_unless_it_has_a_unit_or_counts_revisions() {
        let min_age = |text: &str| {
            let policy = retention(CompactionMode::Periodic, text).expect("valid duration");
            policy.map(|policy| (policy.min_age, policy.max_age))
        };
        assert_eq!((min_age("0"), min_age("0s")), (None, None));
        assert_eq!(min_age("8"), Some((8 * HOUR, 8 * HOUR)));
        assert_eq!(min_age("5m"), Some((Duration::from_secs(300), HOUR)));
        assert_eq!(min_age("1h30m"), Some((HOUR * 3 / 2, HOUR * 3 / 2)));
        let policy = retention(CompactionMode::Revision, "1000").expect("valid number");
        assert_eq!(policy.map(|policy| (policy.min_age, policy.revisions)), Some((Duration::ZERO, 1000)));
        assert_eq!(retention(CompactionMode::Revision, "0").expect("valid number"), None);
        assert!(retention(CompactionMode::Revision, "5m").is_err());
        assert!(retention(CompactionMode::Periodic, "soon").is_err());
    }
}
