//! The `--service-cidr`, `--pod-cidr` and `--cluster-domain` flags of `xebec master` and `xebec up`.

use anyhow::{Result, ensure};
use apimachinery::names;
use network::Subnet;

use crate::networking::{API_PORT, NODE_CIDR_PREFIX, Networking};

/// Networking flags, with kubeadm's defaults.
///
/// A host can route a CIDR to only one cluster, so each additional cluster gets different defaults: cluster 2
/// uses 10.98.0.0/16 for Services and 10.162.0.0/16 for pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Parser)]
pub struct NetworkingArgs {
    /// CIDR for Service cluster IPs [default: 10.96.0.0/16; differs for each additional cluster on this
    /// host].
    #[arg(long, value_parser = parse_cidr)]
    pub service_cidr: Option<String>,
    /// CIDR for pod IPs, of which each worker gets a /24 [default: 10.244.0.0/16; differs for each additional
    /// cluster on this host].
    #[arg(long, value_parser = parse_cidr)]
    pub pod_cidr: Option<String>,
    /// Cluster DNS domain [default: cluster.local].
    #[arg(long, value_parser = parse_domain)]
    pub cluster_domain: Option<String>,
}

fn parse_cidr(text: &str) -> Result<String> {
    let cidr: Subnet = text.parse()?;
    Ok(Subnet::new(cidr.network(), cidr.prefix())?.to_string())
}

fn parse_domain(text: &str) -> Result<String> {
    let errors = names::dns1123_subdomain(text);
    ensure!(errors.is_empty(), "{}", errors.join(", "));
    Ok(text.to_owned())
}

impl NetworkingArgs {
    /// Applies the defaults for cluster `number` on this host and validates the result.
    pub fn for_cluster(&self, number: u8) -> Result<Networking> {
        let (services, pods) = if number == 0 { (96, 244) } else { (96 + number, 160 + number) };
        let or_default =
            |flag: &Option<String>, octet: u8| flag.clone().unwrap_or_else(|| format!("10.{octet}.0.0/16"));
        let networking = Networking {
            service_cidr: or_default(&self.service_cidr, services),
            pod_cidr: or_default(&self.pod_cidr, pods),
            cluster_domain: self.cluster_domain.clone().unwrap_or_else(|| "cluster.local".to_owned()),
            api_port: API_PORT,
        };
        let (services, pods): (Subnet, Subnet) =
            (networking.service_cidr.parse()?, networking.pod_cidr.parse()?);
        ensure!(
            !services.contains(pods.network()) && !pods.contains(services.network()),
            "--service-cidr {services} and --pod-cidr {pods} must not overlap"
        );
        ensure!(
            services.prefix() <= 28,
            "--service-cidr {services} is too small: it must be a /28 or larger"
        );
        ensure!(
            pods.prefix() <= NODE_CIDR_PREFIX,
            "--pod-cidr {pods} is too small: each worker gets a /{NODE_CIDR_PREFIX} of it"
        );
        Ok(networking)
    }

    /// Fails if a flag contradicts the settings of an existing cluster.
    pub fn ensure_matches(&self, networking: &Networking) -> Result<()> {
        let Networking { service_cidr, pod_cidr, cluster_domain, .. } = networking;
        ensure!(
            self.matches(networking),
            "the cluster was created with --service-cidr {service_cidr} --pod-cidr {pod_cidr} --cluster-domain \
             {cluster_domain}, which cannot be changed; omit these flags or create a new cluster"
        );
        Ok(())
    }

    /// Returns true if every flag that was set matches `networking`.
    pub fn matches(&self, networking: &Networking) -> bool {
        let same = |flag: &Option<String>, actual: &String| flag.as_ref().is_none_or(|flag| flag == actual);
        same(&self.service_cidr, &networking.service_cidr)
            && same(&self.pod_cidr, &networking.pod_cidr)
            && same(&self.cluster_domain, &networking.cluster_domain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::local_cluster::CLUSTERS_MAX;

    #[test]
    fn clusters_on_one_host_get_distinct_cidrs() {
        let networking = |number| NetworkingArgs::default().for_cluster(number).expect("default CIDRs");
        let mut all: Vec<String> =
            (0..CLUSTERS_MAX).flat_map(|n| [networking(n).service_cidr, networking(n).pod_cidr]).collect();
        assert_eq!(all[..2], ["10.96.0.0/16", "10.244.0.0/16"]);
        all.push("10.89.0.0/16".to_owned()); // The bridge network.
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 2 * usize::from(CLUSTERS_MAX) + 1);

        let flag = NetworkingArgs { pod_cidr: Some("10.7.0.0/16".to_owned()), ..NetworkingArgs::default() };
        let of = |number| flag.for_cluster(number).expect("custom pod CIDR");
        assert_eq!(of(3).pod_cidr, "10.7.0.0/16");
        assert!(flag.matches(&of(5)) && !flag.matches(&networking(3)));
    }

    #[test]
    fn invalid_networking_flags_are_rejected() {
        let check = |flags: &[&str], expected: &str| {
            let read = <NetworkingArgs as clap::Parser>::try_parse_from([&["up"], flags].concat());
            let result = match read {
                Ok(args) => args.for_cluster(0).map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            let error = result.expect_err(expected);
            assert!(error.contains(expected), "{flags:?}: {error}");
        };
        check(&["--service-cidr", "nonsense"], "invalid IPv4 CIDR");
        check(&["--cluster-domain", "Not_A_Domain"], "RFC 1123");
        check(&["--service-cidr", "10.244.7.0/24"], "overlap");
        check(&["--service-cidr", "10.7.0.0/30"], "too small");
        check(&["--pod-cidr", "10.7.0.0/25"], "too small");
    }
}
