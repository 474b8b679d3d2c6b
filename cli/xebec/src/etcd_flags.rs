//! etcd's flags as etcd writes their values, and those that `xebec store` takes without having a use for them: so
//! that a unit file or a static pod's manifest serves as it is.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use store_raft::Retention;

use crate::master::duration;

const HOUR: Duration = Duration::from_secs(3600);

/// Flags that tune etcd's insides, tell it where to log, or turn on what is always on here. None that keeps somebody
/// out, or says where data is, is among them: such a flag must not be passed over.
const WITHOUT_EFFECT: &[&str] = &[
    "backend-batch-interval",
    "backend-batch-limit",
    "backend-bbolt-freelist-type",
    "election-timeout",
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
    "heartbeat-interval",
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

/// Variables that keep somebody out of etcd, or say where its data or the rest of its configuration is.
const REFUSED_VARIABLES: &[&str] = &[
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

/// Refuses what is refused as a flag also where it comes from the environment.
pub(crate) fn refuse_variables(is_set: impl Fn(&str) -> bool) -> Result<()> {
    match REFUSED_VARIABLES.iter().find(|name| is_set(name)) {
        Some(name) => {
            bail!("{name} is set, and `xebec store` cannot do what it says: unset it if you can do without")
        }
        None => Ok(()),
    }
}

/// A URL of a flag.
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

    /// The address to listen at.
    pub(crate) async fn lookup(&self) -> Result<SocketAddr> {
        let found = tokio::net::lookup_host(&self.authority).await;
        let mut found =
            found.with_context(|| format!("the address {} cannot be resolved", self.authority))?;
        found.next().with_context(|| format!("{} has no address", self.authority))
    }

    /// The same, where keys and values pass. Without TLS only this machine may listen in.
    pub(crate) async fn resolve(&self) -> Result<SocketAddr> {
        let address = self.lookup().await?;
        ensure!(
            self.tls || address.ip().is_loopback(),
            "http://{} would be open to the network: use https there, plain http is for this machine's own \
             loopback addresses",
            self.authority
        );
        Ok(address)
    }
}

/// What `--auto-compaction-retention` counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompactionMode {
    /// Time: hours, if it has no unit.
    Periodic,
    /// Revisions.
    Revision,
}

/// Which old revisions are kept. `None`: all, until a client compacts.
pub(crate) fn retention(mode: CompactionMode, text: &str) -> Result<Option<Retention>> {
    let (rules, number) = (Retention::default(), text.parse::<u64>());
    Ok(match mode {
        CompactionMode::Revision => {
            let revisions = number
                .with_context(|| format!("--auto-compaction-retention {text} is no number of revisions"))?;
            let bytes = rules.bytes_hard;
            let kept =
                Retention { min_age: Duration::ZERO, max_age: Duration::MAX, bytes, revisions, ..rules };
            (revisions > 0).then_some(kept)
        }
        CompactionMode::Periodic => {
            let whole = match number {
                Ok(hours) => HOUR.saturating_mul(u32::try_from(hours).unwrap_or(u32::MAX)),
                Err(_) => duration(text).with_context(|| format!("--auto-compaction-retention {text}"))?,
            };
            let kept = Retention { min_age: whole, max_age: rules.max_age.max(whole), ..rules };
            (!whole.is_zero()).then_some(kept)
        }
    })
}

/// Reads a time that has its unit, as etcd writes it, or is in seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => duration(text),
    }
}

/// The flags that were given and have no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WithoutEffect(Vec<&'static str>);

impl WithoutEffect {
    /// Says which they are, if there are any.
    pub(crate) fn report(&self) {
        if !self.0.is_empty() {
            let flags = self.0.join(" --");
            tracing::warn!(
                "flags of etcd that have no effect here: --{flags} (the members' election time is the cluster's: \
                 `xebec store profile`)"
            );
        }
    }
}

impl Args for WithoutEffect {
    fn augment_args(command: Command) -> Command {
        let hidden = |name: &&'static str| Arg::new(*name).long(*name).num_args(0..=1).hide(true);
        command.args(WITHOUT_EFFECT.iter().map(hidden))
    }

    fn augment_args_for_update(command: Command) -> Command {
        WithoutEffect::augment_args(command)
    }
}

impl FromArgMatches for WithoutEffect {
    fn from_arg_matches(matches: &ArgMatches) -> Result<WithoutEffect, clap::Error> {
        let given = WITHOUT_EFFECT.iter().copied().filter(|name| matches.contains_id(name));
        Ok(WithoutEffect(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = WithoutEffect::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_in_hours_unless_it_has_a_unit_or_counts_revisions() {
        let whole = |text: &str| {
            let kept = retention(CompactionMode::Periodic, text).expect("a time");
            kept.map(|kept| (kept.min_age, kept.max_age))
        };
        assert_eq!((whole("0"), whole("0s")), (None, None));
        assert_eq!(whole("8"), Some((8 * HOUR, 8 * HOUR)));
        assert_eq!(whole("5m"), Some((Duration::from_secs(300), HOUR)));
        assert_eq!(whole("1h30m"), Some((HOUR * 3 / 2, HOUR * 3 / 2)));
        let kept = retention(CompactionMode::Revision, "1000").expect("a number");
        assert_eq!(kept.map(|kept| (kept.min_age, kept.revisions)), Some((Duration::ZERO, 1000)));
        assert_eq!(retention(CompactionMode::Revision, "0").expect("a number"), None);
        assert!(retention(CompactionMode::Revision, "5m").is_err());
        assert!(retention(CompactionMode::Periodic, "soon").is_err());
    }

    #[tokio::test]
    async fn plain_http_stays_on_this_machine() {
        assert!(Url::parse("http://127.0.0.1:1").expect("a URL").resolve().await.is_ok());
        let elsewhere = Url::parse("http://192.0.2.1:1").expect("a URL");
        assert!(elsewhere.resolve().await.is_err());
        assert!(elsewhere.lookup().await.is_ok(), "metrics are for everybody");
    }
}
