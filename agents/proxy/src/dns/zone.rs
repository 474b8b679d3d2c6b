//! The cluster domain, following the Kubernetes DNS-Based Service Discovery specification 1.1.0. The
//! counterpart is the `kubernetes` plugin of CoreDNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use client::ObjectKey;
use hickory_proto::rr::rdata::{A, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::records::{Own, PortTarget, ServiceRecords};

/// The record TTL in seconds. Short, because endpoints change often.
const TTL: u32 = 5;
const SRV_PRIORITY: u16 = 0;
const SRV_WEIGHT_TOTAL: u16 = 100;
/// The limit on the records of each section, which is more than a DNS message of 64 KiB can hold.
pub(super) const RECORDS_MAX: usize = 4096;

/// All records of the cluster domain, updated one Service at a time.
pub(crate) struct Zone {
    domain: Name,
    cluster_dns: Ipv4Addr,
    services: BTreeMap<ObjectKey, ServiceRecords>,
    reverse: BTreeMap<Ipv4Addr, BTreeSet<(ObjectKey, Option<String>)>>,
    /// Whether the informers have synced. Until then, a missing name must not result in NXDOMAIN.
    complete: bool,
}

/// The result of a zone lookup.
#[derive(Debug, PartialEq)]
pub(crate) enum Lookup {
    /// The answer records and the additional records.
    Records(Vec<Record>, Vec<Record>),
    /// A CNAME record and its target, which may be outside the zone.
    Alias(Box<Record>, Name),
    /// The name exists but has no record of the requested type (NODATA).
    Empty,
    /// The name does not exist (NXDOMAIN).
    Missing,
    /// The zone has not synced yet (SERVFAIL).
    Unknown,
    /// The name is outside the zone.
    Outside,
}

impl Zone {
    /// Creates an empty zone that has not synced yet.
    pub(crate) fn new(domain: Name, cluster_dns: Ipv4Addr) -> Zone {
        Zone {
            domain: domain.to_lowercase(),
            cluster_dns,
            services: BTreeMap::new(),
            reverse: BTreeMap::new(),
            complete: false,
        }
    }

    /// Marks the zone as synced, which enables NXDOMAIN responses.
    pub(crate) fn set_complete(&mut self) {
        self.complete = true;
    }

    /// Replaces the records of a Service, or removes them if `records` is `None`.
    pub(crate) fn set(&mut self, key: &ObjectKey, records: Option<ServiceRecords>) {
        if let Some(old) = self.services.remove(key) {
            for (address, host) in old.reverse {
                if let Some(names) = self.reverse.get_mut(&address) {
                    names.remove(&(key.clone(), host));
                    if names.is_empty() {
                        self.reverse.remove(&address);
                    }
                }
            }
        }
        if let Some(records) = records {
            for (address, host) in &records.reverse {
                self.reverse.entry(*address).or_default().insert((key.clone(), host.clone()));
            }
            self.services.insert(key.clone(), records);
        }
    }

    /// Returns the SOA record, which sets the negative caching TTL.
    pub(crate) fn start_of_authority(&self) -> Record {
        let soa =
            SOA::new(self.below(&["ns", "dns"]), self.below(&["hostmaster"]), 1, 7200, 1800, 86_400, TTL);
        Record::from_rdata(self.domain.clone(), TTL, RData::SOA(soa))
    }

    /// Looks up a name case-insensitively. The returned records preserve the case of the query.
    pub(crate) fn look_up(&self, qname: &Name, kind: RecordType) -> Lookup {
        let name = qname.to_lowercase();
        if let Ok(address) = name.parse_arpa_name() {
            return self.look_up_address(qname, address.addr(), kind);
        }
        if !self.domain.zone_of(&name) {
            return Lookup::Outside;
        }
        let depth = usize::from(name.num_labels() - self.domain.num_labels());
        let labels: Vec<String> =
            name.iter().take(depth).map(|label| String::from_utf8_lossy(label).into_owned()).collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        self.look_up_below(qname, &labels, kind)
    }

    fn look_up_below(&self, qname: &Name, labels: &[&str], kind: RecordType) -> Lookup {
        let addresses = |addresses: &[Ipv4Addr]| self.addresses(qname, addresses, kind);
        match *labels {
            [] => match kind {
                RecordType::SOA => Lookup::Records(vec![self.start_of_authority()], Vec::new()),
                RecordType::NS => {
                    let server = NS(self.below(&["ns", "dns"]));
                    Lookup::Records(vec![record(qname, RData::NS(server))], Vec::new())
                }
                _ => Lookup::Empty,
            },
            ["dns-version"] => match kind {
                RecordType::TXT => {
                    let version = TXT::try_from("1.1.0".to_owned()).expect("invariant: the text is short");
                    Lookup::Records(vec![record(qname, RData::TXT(version))], Vec::new())
                }
                _ => Lookup::Empty,
            },
            ["ns", "dns"] => addresses(&[self.cluster_dns]),
            ["svc" | "pod" | "dns"] => Lookup::Empty,
            [pod, _namespace, "pod"] => match pod.replace('-', ".").parse() {
                Ok(address) if !pod.contains('.') => addresses(&[address]),
                _ => Lookup::Missing,
            },
            [_namespace, "pod"] => Lookup::Empty,
            _ if !self.complete => Lookup::Unknown,
            [namespace, "svc"] => {
                let first = ObjectKey::new(namespace, "");
                let next = self.services.range(first..).next();
                if next.is_some_and(|(key, _)| key.namespace == namespace) {
                    Lookup::Empty
                } else {
                    Lookup::Missing
                }
            }
            [ref below @ .., service, namespace, "svc"] => {
                let key = ObjectKey::new(namespace, service);
                match self.services.get(&key) {
                    Some(records) => self.look_up_service(qname, &key, records, below, kind),
                    None => Lookup::Missing,
                }
            }
            _ => Lookup::Missing,
        }
    }

    fn look_up_service(
        &self,
        qname: &Name,
        key: &ObjectKey,
        records: &ServiceRecords,
        below: &[&str],
        kind: RecordType,
    ) -> Lookup {
        match (below, &records.own) {
            ([], Own::Alias(target)) => match Name::from_utf8(target) {
                Ok(mut target) => {
                    target.set_fqdn(true);
                    Lookup::Alias(Box::new(record(qname, RData::CNAME(CNAME(target.clone())))), target)
                }
                Err(_) => Lookup::Empty,
            },
            ([], Own::Addresses(all)) if kind == RecordType::SRV && !all.is_empty() => {
                self.services_at(qname, key, records, |_| true)
            }
            ([], Own::Addresses(all)) => self.addresses(qname, all, kind),
            ([port, protocol], _) if port.starts_with('_') && protocol.starts_with('_') => {
                let wanted = (port[1..].to_owned(), protocol[1..].to_owned());
                match (records.ports.contains_key(&wanted), kind) {
                    (false, _) => Lookup::Missing,
                    (true, RecordType::SRV) => self.services_at(qname, key, records, |at| *at == wanted),
                    (true, _) => Lookup::Empty,
                }
            }
            ([host], _) => match records.hosts.get(*host) {
                Some(all) => self.addresses(qname, all, kind),
                None if host.starts_with('_') && records.ports.keys().any(|(_, p)| p == &host[1..]) => {
                    Lookup::Empty
                }
                None => Lookup::Missing,
            },
            _ => Lookup::Missing,
        }
    }

    fn addresses(&self, qname: &Name, all: &[Ipv4Addr], kind: RecordType) -> Lookup {
        match kind {
            _ if all.is_empty() => Lookup::Missing,
            RecordType::A | RecordType::ANY => {
                let records =
                    all.iter().take(RECORDS_MAX).map(|address| record(qname, RData::A(A(*address))));
                Lookup::Records(records.collect(), Vec::new())
            }
            _ => Lookup::Empty,
        }
    }

    fn services_at(
        &self,
        qname: &Name,
        key: &ObjectKey,
        records: &ServiceRecords,
        wanted: impl Fn(&(String, String)) -> bool,
    ) -> Lookup {
        let targets = records.ports.iter().filter(|(at, _)| wanted(at)).flat_map(|(_, targets)| targets);
        let targets: Vec<&PortTarget> = targets.take(RECORDS_MAX).collect();
        if targets.is_empty() {
            return Lookup::Empty;
        }
        let share = SRV_WEIGHT_TOTAL / u16::try_from(targets.len()).unwrap_or(u16::MAX);
        let mut answers = Vec::new();
        let mut additionals: Vec<Record> = Vec::new();
        let mut resolved = BTreeSet::new();
        for (host, port) in targets {
            let target = self.name_of(key, host.as_deref());
            let addresses = match (host, &records.own) {
                (Some(host), _) => records.hosts.get(host).map(Vec::as_slice).unwrap_or_default(),
                (None, Own::Addresses(all)) => all,
                (None, Own::Alias(_)) => &[],
            };
            if resolved.insert(host) {
                let addresses = addresses.iter().take(RECORDS_MAX - additionals.len());
                additionals.extend(addresses.map(|address| record(&target, RData::A(A(*address)))));
            }
            answers.push(record(qname, RData::SRV(SRV::new(SRV_PRIORITY, share.max(1), *port, target))));
        }
        Lookup::Records(answers, additionals)
    }

    /// Handles a reverse lookup. Addresses that belong to no Service or endpoint are outside the zone.
    fn look_up_address(&self, qname: &Name, address: IpAddr, kind: RecordType) -> Lookup {
        let IpAddr::V4(address) = address else { return Lookup::Outside };
        let Some(names) = self.reverse.get(&address) else {
            return if self.complete { Lookup::Outside } else { Lookup::Unknown };
        };
        if !matches!(kind, RecordType::PTR | RecordType::ANY) {
            return Lookup::Empty;
        }
        let answers = names
            .iter()
            .take(RECORDS_MAX)
            .map(|(key, host)| record(qname, RData::PTR(PTR(self.name_of(key, host.as_deref())))));
        Lookup::Records(answers.collect(), Vec::new())
    }

    fn name_of(&self, key: &ObjectKey, host: Option<&str>) -> Name {
        let service = [key.name.as_str(), key.namespace.as_str(), "svc"];
        let labels: Vec<&str> = host.into_iter().chain(service).collect();
        self.below(&labels)
    }

    fn below(&self, labels: &[&str]) -> Name {
        let relative = Name::from_labels(labels.iter().map(|label| label.as_bytes()));
        // API validation keeps labels within the DNS length limit, so the fallback is not expected.
        relative.and_then(|name| name.append_domain(&self.domain)).unwrap_or_else(|_| Name::root())
    }
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}
