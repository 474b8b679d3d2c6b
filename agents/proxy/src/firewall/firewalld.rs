//! Asks firewalld to admit the cluster's traffic. Only its runtime configuration is changed: a permanent change needs a
//! reload, which would discard the administrator's own runtime rules. After a reload it is made again.

use network::Subnet;

use super::program::{self, ProgramError};
use super::traffic::{Bridge, Config};

const TRUSTED: &str = "trusted";

/// An interface or a source that is bound to a zone.
pub(super) struct Binding {
    /// `interface` or `source`.
    kind: &'static str,
    value: String,
    /// `None` is the default zone.
    zone: Option<String>,
}

impl Binding {
    /// Returns the arguments of `firewall-cmd` that `add` or `remove` it.
    pub(super) fn args(&self, verb: &str) -> Vec<String> {
        let zone = self.zone.iter().map(|zone| format!("--zone={zone}"));
        zone.chain([format!("--{verb}-{}={}", self.kind, self.value)]).collect()
    }
}

/// Returns the bindings for `bridge` on a host whose uplink is in `uplink_zone`.
pub(super) fn bindings(bridge: &Bridge, cidr: Subnet, uplink_zone: Option<&str>) -> Vec<Binding> {
    let trusted = Some(TRUSTED.to_owned());
    match bridge {
        Bridge::Hosts(name) => vec![Binding { kind: "interface", value: name.clone(), zone: trusted }],
        // Other nodes reach pods from their own addresses, and a zone forwards only among its own interfaces.
        Bridge::Pods(name) => vec![
            Binding { kind: "source", value: cidr.to_string(), zone: trusted },
            Binding { kind: "interface", value: name.clone(), zone: uplink_zone.map(str::to_owned) },
        ],
    }
}

/// Binds what is in no zone yet, and returns the zone of `uplink` unless it falls back to the default one.
pub(super) async fn sync(config: &Config, uplink: Option<&str>) -> Result<Option<String>, ProgramError> {
    let active = firewall_cmd(&["--get-active-zones".to_owned()]).await?;
    let uplink_zone = uplink.and_then(|uplink| zone_of(&active, uplink));
    if let (Some(bridge), true) = (&config.bridge, config.adds_rules) {
        for binding in bindings(bridge, config.cidr, uplink_zone) {
            if zone_of(&active, &binding.value).is_none() {
                let args = binding.args("add");
                firewall_cmd(&args).await?;
                tracing::info!(args = args.join(" "), "added the cluster to a zone of firewalld");
            }
        }
    }
    Ok(uplink_zone.map(str::to_owned))
}

/// Undoes [`sync`]. What an administrator has bound permanently stays.
pub(super) async fn remove(bridge: &Bridge, cidr: Subnet) -> Result<(), ProgramError> {
    let active = firewall_cmd(&["--get-active-zones".to_owned()]).await?;
    for mut binding in bindings(bridge, cidr, None) {
        let Some(zone) = zone_of(&active, &binding.value) else { continue };
        let query = ["--permanent".to_owned(), format!("--get-zone-of-{}={}", binding.kind, binding.value)];
        // The query fails if there is no such zone.
        if firewall_cmd(&query).await.is_err() {
            binding.zone = Some(zone.to_owned());
            firewall_cmd(&binding.args("remove")).await?;
        }
    }
    Ok(())
}

async fn firewall_cmd(args: &[String]) -> Result<String, ProgramError> {
    program::run("firewall-cmd", &args.iter().map(String::as_str).collect::<Vec<_>>(), "").await
}

/// Finds an interface or a source in the output of `--get-active-zones`, which lists them indented below their zone.
pub(super) fn zone_of<'a>(active: &'a str, wanted: &str) -> Option<&'a str> {
    let mut zone = None;
    for line in active.lines() {
        if !line.starts_with(' ') {
            zone = line.split_whitespace().next();
        } else if line.split_whitespace().any(|word| word == wanted) {
            return zone;
        }
    }
    None
}
