//! The flags and variables of etcd 3.4 to 3.7 that `xebec store` does not implement.
//!
//! Each is either accepted with a warning, so that an existing unit file or Compose file works unchanged, or refused.
//! Both say why. One that restricts access or locates data is always refused: ignoring it would be unsafe.

use anyhow::{Result, bail};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

/// Flags that have no effect, separated by spaces, and why.
const IGNORED: &[(&str, &str)] = &[
    (
        "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bootstrap-defrag-threshold-megabytes \
         compaction-batch-limit compaction-sleep-interval downgrade-check-time feature-gates max-snapshots max-wals \
         memory-mlock experimental-backend-bbolt-freelist-type experimental-bootstrap-defrag-threshold-megabytes \
         experimental-compaction-batch-limit experimental-compaction-sleep-interval experimental-downgrade-check-time \
         experimental-memory-mlock experimental-stop-grpc-service-on-defrag \
         experimental-txn-mode-write-with-shared-buffer",
        "it tunes a part of etcd that Xebec does not have",
    ),
    (
        "compact-hash-check-time corrupt-check-time experimental-compact-hash-check-enabled \
         experimental-compact-hash-check-time experimental-corrupt-check-time experimental-initial-corrupt-check",
        "members always compare their state hashes",
    ),
    (
        "grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout max-concurrent-streams \
         raft-read-timeout raft-write-timeout socket-reuse-address socket-reuse-port",
        "the settings of connections are fixed",
    ),
    (
        "initial-election-tick-advance max-learners pre-vote strict-reconfig-check experimental-max-learners",
        "the rules for elections and membership changes are fixed",
    ),
    (
        "debug enable-log-rotation log-format log-level log-outputs log-package-levels log-rotation-config-json logger \
         warning-apply-duration warning-unary-request-duration experimental-warning-apply-duration \
         experimental-warning-unary-request-duration",
        "logs go to standard error, and XEBEC_LOG sets their level",
    ),
    (
        "enable-pprof metrics enable-distributed-tracing distributed-tracing-address distributed-tracing-instance-id \
         distributed-tracing-sampling-rate distributed-tracing-service-name experimental-enable-distributed-tracing \
         experimental-distributed-tracing-address experimental-distributed-tracing-instance-id \
         experimental-distributed-tracing-sampling-rate experimental-distributed-tracing-service-name",
        "there is one set of metrics, and no profiling or tracing",
    ),
    (
        "enable-v2 v2-deprecation experimental-enable-v2v3 proxy-dial-timeout proxy-failure-wait proxy-read-timeout \
         proxy-refresh-interval proxy-write-timeout",
        "the v2 API is not served",
    ),
    (
        "discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback discovery-insecure-skip-tls-verify \
         discovery-insecure-transport discovery-keepalive-time discovery-keepalive-timeout discovery-key \
         discovery-password discovery-proxy discovery-request-timeout discovery-srv-name discovery-user",
        "there is no discovery",
    ),
    (
        "experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist",
        "the TTLs of leases restart when the leader changes",
    ),
    (
        "peer-skip-client-san-verification experimental-peer-skip-client-san-verification",
        "a calling peer's certificate is never checked against its address",
    ),
    ("client-cert-file client-key-file", "the JSON gateway needs no certificate of its own"),
    ("enable-grpc-gateway", "the JSON gateway is always served"),
    ("cors", "no cross-origin request is allowed"),
    ("bcrypt-cost", "passwords are hashed with a cost of 10"),
    ("self-signed-cert-validity", "automatic certificates are generated anew at each start"),
    ("unsafe-no-fsync", "writes are always synced; put the data directory on a tmpfs instead"),
];

/// Flags that are refused, the value that asks for nothing and is accepted like an empty one, and what to do instead.
const REFUSED: &[(&str, &str, &str)] = &[
    ("config-file", "", "pass its settings as flags or as ETCD_* variables"),
    ("wal-dir", "", "the WAL is in the directory `log` of --data-dir"),
    (
        "discovery discovery-endpoints discovery-srv discovery-token",
        "",
        "list the members in --initial-cluster",
    ),
    ("force-new-cluster", "false", "run `xebec recover` on the data directory"),
    ("proxy", "off", "point the clients at the members"),
    ("auth-token", "simple", "only simple tokens are issued"),
    ("host-whitelist", "*", "the Host header is not checked; use https with --client-cert-auth"),
    (
        "peer-cert-allowed-cn peer-cert-allowed-hostname peer-crl-file",
        "",
        "every certificate of --peer-trusted-ca-file is accepted as a member; use a CA that signs only members",
    ),
    (
        "peer-client-cert-file peer-client-key-file",
        "",
        "--peer-cert-file must be valid for clients and for servers",
    ),
];

fn names() -> impl Iterator<Item = &'static str> {
    let lists = IGNORED.iter().map(|entry| entry.0).chain(REFUSED.iter().map(|entry| entry.0));
    lists.flat_map(str::split_whitespace)
}

/// Returns a warning about the flag `name`, if it needs one. `shown` is how the user spelled it.
fn judge(name: &str, value: &str, shown: &str) -> Result<Option<String>> {
    let is_in = |list: &str| list.split_whitespace().any(|listed| listed == name);
    if let Some((_, neutral, remedy)) = REFUSED.iter().find(|entry| is_in(entry.0)) {
        if value.is_empty() || value == *neutral {
            return Ok(None);
        }
        bail!("{shown} is not supported by `xebec store`: {remedy}");
    }
    let reason = IGNORED.iter().find(|entry| is_in(entry.0)).map_or("it is not recognized", |entry| entry.1);
    Ok(Some(format!("ignoring {shown}: {reason}")))
}

/// The unimplemented flags that were passed on the command line, with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OtherFlags(Vec<(&'static str, String)>);

impl OtherFlags {
    /// Returns the warnings about these flags and about `variables`, which are those that no implemented flag reads.
    /// Fails if one of them is refused.
    pub(crate) fn review(&self, variables: &[(String, String)]) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for (name, value) in &self.0 {
            warnings.extend(judge(name, value, &format!("--{name}"))?);
        }
        for (variable, value) in variables {
            if let Some(name) = variable.strip_prefix("ETCD_") {
                warnings.extend(judge(&name.to_lowercase().replace('_', "-"), value, variable)?);
            }
        }
        Ok(warnings)
    }
}

impl Args for OtherFlags {
    fn augment_args(command: Command) -> Command {
        let hidden =
            |name| Arg::new(name).long(name).num_args(0..=1).default_missing_value("true").hide(true);
        command.args(names().map(hidden))
    }

    fn augment_args_for_update(command: Command) -> Command {
        OtherFlags::augment_args(command)
    }
}

impl FromArgMatches for OtherFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<OtherFlags, clap::Error> {
        let given = names().filter_map(|name| Some((name, matches.get_one::<String>(name)?.clone())));
        Ok(OtherFlags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = OtherFlags::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn review(flags: &[&str], variables: &[(&str, &str)]) -> String {
        let matches =
            OtherFlags::augment_args(Command::new("store")).get_matches_from([&["store"], flags].concat());
        let variables: Vec<_> =
            variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let review = OtherFlags::from_arg_matches(&matches).expect("valid flags").review(&variables);
        review.map_or_else(|error| format!("error: {error}"), |warnings| warnings.join("\n"))
    }

    #[test]
    fn nothing_is_ignored_silently() {
        assert!(
            review(&["--unsafe-no-fsync"], &[]).starts_with("ignoring --unsafe-no-fsync: writes are always")
        );
        assert_eq!(
            review(&[], &[("ETCD_ENABLE_V2", "true")]),
            "ignoring ETCD_ENABLE_V2: the v2 API is not served"
        );
        assert_eq!(
            review(&[], &[("ETCD_NAEM", "a"), ("HOME", "/")]),
            "ignoring ETCD_NAEM: it is not recognized"
        );
    }

    #[test]
    fn restrictions_are_refused_unless_they_ask_for_nothing() {
        assert!(
            review(&["--force-new-cluster"], &[]).contains("error: --force-new-cluster is not supported")
        );
        assert!(
            review(&[], &[("ETCD_PEER_CERT_ALLOWED_CN", "a")])
                .starts_with("error: ETCD_PEER_CERT_ALLOWED_CN")
        );
        assert_eq!(
            review(&["--force-new-cluster=false", "--auth-token", "simple"], &[("ETCD_WAL_DIR", "")]),
            ""
        );
    }
}
