//! etcd flag compatibility: parsers for etcd's value formats, and the etcd flags that `xebec store` accepts
//! but ignores, so that an existing unit file or static pod manifest works unchanged.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use cluster::flags::duration::duration;
use store::Retention;

const HOUR: Duration = Duration::from_secs(3600);
/// Flags that tune etcd internals, configure logging, or enable behavior that is always on here. Flags that
/// restrict access or locate data must never be listed: ignoring them would be unsafe.
const IGNORED_FLAGS: &[&str] = &[
    "backend-batch-interval",
    "backend-batch-limit",
    "backend-bbolt-freelist-type",
    "enable-grpc-gateway",
    "enable-log-rotation",
    "experimental-compact-hash-check-enabled",
    "experimental-compact-hash-check-time",
    "experimental-compaction-batch-limit",
    "experimental-compaction-sleep-interval",
    "experimental-corrupt-check-time",
    "experimental-initial-corrupt-check",
    "experimental-warning-apply-duration",
    "feature-gates",
    "grpc-keepalive-interval",
    "grpc-keepalive-min-time",
    "grpc-keepalive-timeout",
    "initial-election-tick-advance",
    "log-level",
    "log-outputs",
    "log-rotation-config-json",
    "logger",
    "max-snapshots",
    "max-wals",
    "metrics",
    "pre-vote",
    "strict-reconfig-check",
];
/// Unsupported environment variables that restrict access or locate data or configuration.
const UNSUPPORTED_ENV: &[&str] = &[
    "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME",
    "ETCD_CLIENT_CRL_FILE",
    "ETCD_CONFIG_FILE",
    "ETCD_DISCOVERY",
    "ETCD_DISCOVERY_SRV",
    "ETCD_PEER_CERT_ALLOWED_CN",
    "ETCD_PEER_CERT_ALLOWED_HOSTNAME",
    "ETCD_PEER_CRL_FILE",
    "ETCD_WAL_DIR",
];

/// Fails if one of the unsupported etcd environment variables is set.
pub(crate) fn reject_unsupported_env(is_set: impl Fn(&str) -> bool) -> Result<()> {
    match UNSUPPORTED_ENV.iter().find(|name| is_set(name)) {
        Some(name) => {
            bail!("{name} is set but is not supported by `xebec store`; unset it to continue")
        }
        None => Ok(()),
    }
}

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

    /// Resolves a URL that carries keys and values. Plain HTTP is only allowed on loopback addresses.
    pub(crate) async fn resolve(&self) -> Result<SocketAddr> {
        let address = self.lookup().await?;
        ensure!(
            self.tls || address.ip().is_loopback(),
            "http://{} would expose unencrypted data to the network; use https (plain http is only allowed on \
             loopback addresses)",
            self.authority
        );
        Ok(address)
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

/// The ignored etcd flags that were passed on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IgnoredFlags(Vec<&'static str>);

impl IgnoredFlags {
    /// Logs a warning that lists the ignored flags, if any.
    pub(crate) fn report(&self) {
        if !self.0.is_empty() {
            let flags = format!("--{}", self.0.join(" --"));
            tracing::warn!(flags, "ignoring etcd flags that have no effect");
        }
    }
}

impl Args for IgnoredFlags {
    fn augment_args(command: Command) -> Command {
        let hidden = |name: &&'static str| Arg::new(*name).long(*name).num_args(0..=1).hide(true);
        command.args(IGNORED_FLAGS.iter().map(hidden))
    }

    fn augment_args_for_update(command: Command) -> Command {
        IgnoredFlags::augment_args(command)
    }
}

impl FromArgMatches for IgnoredFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<IgnoredFlags, clap::Error> {
        let given = IGNORED_FLAGS.iter().copied().filter(|name| matches.contains_id(name));
        Ok(IgnoredFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = IgnoredFlags::from_arg_matches(matches)?;
        Ok(())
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

    #[tokio::test]
    async fn plain_http_is_limited_to_loopback() {
        assert!(Url::parse("http://127.0.0.1:1").expect("valid URL").resolve().await.is_ok());
        let remote = Url::parse("http://192.0.2.1:1").expect("valid URL");
        assert!(remote.resolve().await.is_err());
        assert!(remote.lookup().await.is_ok(), "metrics may be served on any address");
    }
}
