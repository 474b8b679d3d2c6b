//! The flags that replace or configure built-in components.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, ValueEnum};
use network::Subnet;

use crate::components::{CloudProvider, Component, Components};
use crate::networking::Networking;

/// Maximum number of addresses in one range of the pool, which is searched linearly.
const RANGE_SIZE_MAX: u32 = 4096;

/// The flags of `xebec worker`, `xebec master` and `xebec up`.
#[derive(Args, Clone, Debug)]
pub struct SwitchArgs {
    /// Built-in component to turn off. Can be repeated. Masters save it, and hosts that join inherit it.
    #[arg(long, value_name = "COMPONENT", value_delimiter = ',')]
    disable: Vec<Component>,
    /// Cloud controller manager. Masters save it, and hosts that join inherit it [default: builtin].
    #[arg(long, value_name = "PROVIDER")]
    cloud_provider: Option<CloudProvider>,
}

impl SwitchArgs {
    /// Applies the flags to saved or inherited settings.
    pub fn apply(&self, mut components: Components) -> Components {
        if !self.disable.is_empty() {
            components.disable = self.disable.iter().copied().filter(|one| *one != Component::None).collect();
        }
        components.cloud_provider = self.cloud_provider.unwrap_or(components.cloud_provider);
        components
    }
}

/// Returns the flags that give a worker these settings.
pub fn worker_args(components: &Components) -> Vec<String> {
    fn flag(name: &str, value: &impl ValueEnum) -> Option<String> {
        Some(format!("--{name}={}", value.to_possible_value()?.get_name()))
    }
    let disabled = components.disable.iter().chain([&Component::None]).map(|one| flag("disable", one));
    disabled.chain([flag("cloud-provider", &components.cloud_provider)]).flatten().collect()
}

/// The flags of `xebec master` and `xebec up`.
#[derive(Parser, Clone, Debug)]
pub struct ComponentArgs {
    #[command(flatten)]
    switches: SwitchArgs,
    /// Unused addresses on the nodes' link for LoadBalancer Services, as a CIDR or FIRST-LAST; `none` uses the nodes'
    /// own addresses. Can be repeated. The master remembers the value, and masters that join inherit it [default: none;
    /// under `xebec up`, 50 addresses of its bridge].
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    load_balancer_pool: Vec<String>,
    /// Addresses that Services may list in spec.externalIPs, as a CIDR or FIRST-LAST. Can be repeated. The master
    /// remembers the value, and masters that join inherit it [default: none].
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    allowed_external_ips: Vec<String>,
    /// Ports for NodePort Services. The master remembers the value, and masters that join inherit it [default:
    /// 30000-32767].
    #[arg(long, value_name = "FIRST-LAST", value_parser = port_range)]
    service_node_port_range: Option<RangeInclusive<u16>>,
    /// Time for which a new pod stays on a node that is not ready, unless it has such a toleration itself. The master
    /// remembers the value, and masters that join inherit it [default: 300].
    #[arg(long, value_name = "SECONDS")]
    default_not_ready_toleration_seconds: Option<u32>,
    /// Like --default-not-ready-toleration-seconds, for a node that is unreachable [default: 300].
    #[arg(long, value_name = "SECONDS")]
    default_unreachable_toleration_seconds: Option<u32>,
    /// Admission plugins to run besides the default ones: AlwaysPullImages, or `none`. The master remembers the value,
    /// and masters that join inherit it.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    enable_admission_plugins: Vec<String>,
}

impl ComponentArgs {
    /// Applies the flags to saved or inherited settings, and checks the result against the cluster's other addresses.
    pub fn apply(
        &self,
        saved: Components,
        networking: &Networking,
        vip: Option<Ipv4Addr>,
    ) -> Result<Components> {
        let mut components = self.switches.apply(saved);
        components.node_port_range = self.service_node_port_range.clone().or(components.node_port_range);
        components.not_ready_toleration_seconds =
            self.default_not_ready_toleration_seconds.or(components.not_ready_toleration_seconds);
        components.unreachable_toleration_seconds =
            self.default_unreachable_toleration_seconds.or(components.unreachable_toleration_seconds);
        if !self.enable_admission_plugins.is_empty() {
            components.admission_plugins.clear();
        }
        for name in self.enable_admission_plugins.iter().filter(|name| *name != "none") {
            ensure!(admission::has_plugin(name), "--enable-admission-plugins: Xebec has no plugin {name}");
            components.admission_plugins.push(name.clone());
        }
        if !self.load_balancer_pool.is_empty() {
            let ranges = self.load_balancer_pool.iter().filter(|text| *text != "none");
            let ranges = ranges
                .map(|text| range(text).with_context(|| format!("invalid --load-balancer-pool {text}")));
            components.load_balancer_pool = ranges.collect::<Result<_>>()?;
            ensure!(
                components.load_balancer_pool.is_empty()
                    || (components.has(Component::LoadBalancer)
                        && components.cloud_provider == CloudProvider::Builtin),
                "--load-balancer-pool has no effect with --disable load-balancer or --cloud-provider external; omit it"
            );
        }
        if !self.allowed_external_ips.is_empty() {
            let ranges = self.allowed_external_ips.iter().filter(|text| *text != "none");
            let ranges = ranges
                .map(|text| bounds(text).with_context(|| format!("invalid --allowed-external-ips {text}")));
            components.allowed_external_ips = ranges.collect::<Result<_>>()?;
        }
        let taken = [networking.service_cidr.clone(), networking.pod_cidr.clone()].into_iter();
        for text in taken.chain(vip.map(|vip| vip.to_string())) {
            let taken = bounds(&text)?;
            ensure!(
                components
                    .load_balancer_pool
                    .iter()
                    .all(|own| own.end() < taken.start() || taken.end() < own.start()),
                "--load-balancer-pool overlaps {text}, which the cluster uses; choose unused addresses on the nodes' link"
            );
        }
        Ok(components)
    }
}

/// Parses `FIRST-LAST` or `FIRST+OFFSET`, like kube-apiserver.
pub fn port_range(text: &str) -> Result<RangeInclusive<u16>> {
    let (first, second) = text.split_once(['-', '+']).unwrap_or((text, text));
    let port =
        |text: &str| text.trim().parse::<u16>().ok().context("expected FIRST-LAST, such as 30000-32767");
    let (first, mut last) = (port(first)?, port(second)?);
    if text.contains('+') {
        last = first.checked_add(last).context("the last port is above 65535")?;
    }
    ensure!((1..=last).contains(&first), "the first port must be between 1 and the last");
    Ok(first..=last)
}

fn bounds(text: &str) -> Result<RangeInclusive<Ipv4Addr>> {
    ensure!(!text.contains(':'), "IPv6 is not supported");
    if text.contains('/') {
        let subnet: Subnet = text.parse()?;
        return Ok(subnet.network()..=subnet.last());
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let address =
        |text: &str| text.parse::<Ipv4Addr>().ok().context("expected a CIDR, an address or FIRST-LAST");
    let (first, last) = (address(first)?, address(last)?);
    ensure!(first <= last, "the first address is after the last");
    Ok(first..=last)
}

fn range(text: &str) -> Result<RangeInclusive<Ipv4Addr>> {
    let range = bounds(text)?;
    let span = range.end().to_bits() - range.start().to_bits();
    ensure!(span < RANGE_SIZE_MAX, "a range may have at most {RANGE_SIZE_MAX} addresses");
    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_are_validated() {
        let check = |flags: &str, expected: &str| {
            let line = format!("master --load-balancer-pool {flags}");
            let args = ComponentArgs::parse_from(line.split(' '));
            let found = match args.apply(
                Components::default(),
                &Networking::default(),
                Some([192, 0, 2, 1].into()),
            ) {
                Ok(components) => format!("{:?}", components.load_balancer_pool),
                Err(error) => format!("{error:#}"),
            };
            assert!(found.contains(expected), "{flags}: {found}");
        };
        check("192.0.2.16/28,192.0.2.40-192.0.2.41", "[192.0.2.16..=192.0.2.31, 192.0.2.40..=192.0.2.41]");
        check("none", "[]");
        check("192.0.2.0/24", "overlaps 192.0.2.1");
        check("10.244.3.7", "overlaps 10.244.0.0/16");
        check("192.0.2.9-192.0.2.8", "after the last");
        check("172.16.0.0/12", "at most");
        check("fd00::/120", "IPv6");
        check("192.0.2.9 --cloud-provider external", "no effect");
    }

    #[test]
    fn port_ranges_are_validated() {
        assert_eq!(
            ["80-32767", "8000+10", "443"].map(|text| port_range(text).ok()),
            [80..=32767, 8000..=8010, 443..=443].map(Some)
        );
        assert!(
            ["0-10", "9-8", "1-65536", "65535+1", "", "a-b"].iter().all(|text| port_range(text).is_err())
        );
    }
}
