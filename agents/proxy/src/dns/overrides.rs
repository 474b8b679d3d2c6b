//! Host entries and stub domains. The counterparts are CoreDNS's `hosts` plugin and a server block with `forward`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::forward::Forwarder;
use super::zone::Lookup;
use crate::config::DnsOverrides;
use crate::error::ProxyError;

/// The TTL of a host entry in seconds. It changes only when the worker restarts.
const TTL: u32 = 30;

/// The parsed [`DnsOverrides`]. Names compare without regard to case.
#[derive(Default)]
pub(crate) struct Overrides {
    hosts: BTreeMap<Name, Vec<IpAddr>>,
    stub_domains: Vec<(Name, Forwarder)>,
}

impl Overrides {
    /// Fails if a stub domain is within `cluster_domain`, or names one of this server's `own` addresses.
    pub(crate) fn new(
        config: &DnsOverrides,
        cluster_domain: &Name,
        own: &[Ipv4Addr],
    ) -> Result<Overrides, ProxyError> {
        let invalid = |name: &str, reason| ProxyError::DnsOverride { name: name.to_owned(), reason };
        let parse =
            |name: &str| Name::from_ascii(format!("{name}.")).map_err(|_| invalid(name, "not a DNS name"));
        let mut hosts: BTreeMap<Name, Vec<IpAddr>> = BTreeMap::new();
        for (name, address) in &config.hosts {
            hosts.entry(parse(name)?).or_default().push(*address);
        }
        let mut servers: BTreeMap<Name, Vec<SocketAddr>> = BTreeMap::new();
        for (name, server) in &config.stub_domains {
            let domain = parse(name)?;
            if cluster_domain.zone_of(&domain) {
                return Err(invalid(name, "it is within the cluster domain"));
            }
            if own.iter().any(|own| server.ip() == *own) {
                return Err(invalid(name, "its name server is cluster DNS itself"));
            }
            servers.entry(domain).or_default().push(*server);
        }
        let stub_domains = servers.into_iter().map(|(domain, servers)| (domain, Forwarder::new(servers)));
        Ok(Overrides { hosts, stub_domains: stub_domains.collect() })
    }

    /// Returns the records of a host entry, or `None` if `name` has none.
    pub(super) fn look_up(&self, name: &Name, kind: RecordType) -> Option<Lookup> {
        let all = self.hosts.get(name)?.iter().map(|address| RData::from(*address));
        let wanted = all.filter(|data| kind == RecordType::ANY || data.record_type() == kind);
        let records: Vec<Record> = wanted.map(|data| Record::from_rdata(name.clone(), TTL, data)).collect();
        // Unlike `Lookup::Empty`, this adds no SOA record of the cluster domain.
        Some(Lookup::Records(records, Vec::new()))
    }

    /// Returns the name servers of the longest stub domain that contains `name`.
    pub(super) fn forwarder(&self, name: &Name) -> Option<&Forwarder> {
        let containing = self.stub_domains.iter().filter(|(domain, _)| domain.zone_of(name));
        containing.max_by_key(|(domain, _)| domain.num_labels()).map(|(_, forwarder)| forwarder)
    }
}
