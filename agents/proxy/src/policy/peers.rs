//! The cluster's pods as peers of NetworkPolicies, and the sets of them that selectors and named ports stand for.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::ObjectKey;
use client::kube::ResourceExt;
use client::kube::core::{NamespaceResourceScope, ObjectMeta, Selector, SelectorExt};
use serde::Deserialize;

use crate::config::DNS_PORT;
use crate::ruleset::{ChainName, Change, Frontend, Member, Protocol};

/// The ports of one name that a pod contributes to a set. Each of its containers can use the name, and the set of an egress
/// rule covers the pods of all namespaces, so a few hundred pods could otherwise exceed another namespace's limit.
const PORTS_PER_NAME_MAX: usize = 4;

pub(super) type Labels = BTreeMap<String, String>;

/// What a node may know of any pod: the `podpeers` resource of the API server.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct PodPeer {
    metadata: ObjectMeta,
    /// Absent unless the pod has an address of its own.
    ip: Option<Ipv4Addr>,
    #[serde(default)]
    ports: Vec<NamedPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct NamedPort {
    name: String,
    protocol: Option<String>,
    port: u16,
}

impl k8s_openapi::Resource for PodPeer {
    const API_VERSION: &str = "internal.xebec.io/v1";
    const GROUP: &str = "internal.xebec.io";
    const KIND: &str = "PodPeer";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "podpeers";
    type Scope = NamespaceResourceScope;
}

impl k8s_openapi::Metadata for PodPeer {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The namespaces in which a [`Selection`] looks for pods.
#[derive(Clone, Debug)]
pub(super) enum Scope {
    Namespace(String),
    Matching(Selector),
}

/// The definition of a peer set.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) scope: Scope,
    pub(super) pods: Selector,
    /// If set, the members are the pods' ports of this name and protocol instead of their addresses.
    pub(super) port: Option<(String, Protocol)>,
}

impl Selection {
    /// Returns what a pod contributes to the set. It contributes nothing until its namespace is known.
    fn members(&self, namespace: &str, labels: Option<&Labels>, pod: &PodPeer) -> Vec<Member> {
        let is_in_scope = match &self.scope {
            Scope::Namespace(name) => name == namespace,
            Scope::Matching(selector) => labels.is_some_and(|labels| selector.matches(labels)),
        };
        let Some(address) = pod.ip.filter(|_| is_in_scope && self.pods.matches(pod.labels())) else {
            return Vec::new();
        };
        let Some((name, protocol)) = &self.port else { return vec![Member::Address(address)] };
        let is_wanted = |port: &&NamedPort| {
            port.name == *name && Protocol::parse(port.protocol.as_deref()) == Some(*protocol)
        };
        let ports = pod.ports.iter().filter(is_wanted).take(PORTS_PER_NAME_MAX);
        ports.map(|port| Member::Port(Frontend { address, protocol: *protocol, port: port.port })).collect()
    }
}

/// The members of a set, and how they differ from the kernel's.
pub(super) struct PeerSet {
    selection: Selection,
    /// The number of pods that contribute each member. A reused address briefly belongs to two.
    members: BTreeMap<Member, u32>,
    /// The members that were touched since the last [`PeerSet::take_changes`], and whether the kernel has them.
    touched: BTreeMap<Member, bool>,
}

impl PeerSet {
    pub(super) fn size(&self) -> usize {
        self.members.len()
    }

    pub(super) fn members(&self) -> Vec<Member> {
        self.members.keys().copied().collect()
    }

    /// Appends the changes that bring the kernel's set up to date.
    pub(super) fn take_changes(&mut self, name: &ChainName, changes: &mut Vec<Change>) {
        let (mut added, mut deleted) = (Vec::new(), Vec::new());
        for (member, was_present) in std::mem::take(&mut self.touched) {
            match (was_present, self.members.contains_key(&member)) {
                (false, true) => added.push(member),
                (true, false) => deleted.push(member),
                _ => {}
            }
        }
        changes.extend((!deleted.is_empty()).then(|| Change::DeleteMembers(name.clone(), deleted)));
        changes.extend((!added.is_empty()).then(|| Change::AddMembers(name.clone(), added)));
    }

    fn replace(&mut self, old: Vec<Member>, new: Vec<Member>) {
        for member in new {
            let count = self.members.entry(member).or_default();
            self.touched.entry(member).or_insert(*count > 0);
            *count += 1;
        }
        for member in old {
            self.touched.entry(member).or_insert(true);
            if let Some(count) = self.members.remove(&member).filter(|count| *count > 1) {
                self.members.insert(member, count - 1);
            }
        }
    }
}

/// The pods and namespaces that the sets currently reflect.
pub(super) struct Peers {
    pods: BTreeMap<ObjectKey, Arc<PodPeer>>,
    namespaces: BTreeMap<String, Labels>,
}

impl Peers {
    /// Creates an index with only the node's DNS server. It stands in for the CoreDNS pods that policies
    /// conventionally select to allow DNS.
    pub(super) fn new(dns: Ipv4Addr) -> Peers {
        let port = |name: &str, protocol: &str| NamedPort {
            name: name.into(),
            protocol: Some(protocol.into()),
            port: DNS_PORT,
        };
        let labels = Some(Labels::from([("k8s-app".to_owned(), "kube-dns".to_owned())]));
        let server = PodPeer {
            metadata: ObjectMeta { labels, ..ObjectMeta::default() },
            ip: Some(dns),
            ports: vec![port("dns", "UDP"), port("dns-tcp", "TCP")],
        };
        // No pod has an empty name.
        Peers {
            pods: [(ObjectKey::new("kube-system", ""), Arc::new(server))].into(),
            namespaces: BTreeMap::new(),
        }
    }

    /// Creates the set of a selection.
    pub(super) fn select(&self, selection: Selection) -> PeerSet {
        let namespaces: Vec<&String> = match &selection.scope {
            Scope::Namespace(name) => vec![name],
            Scope::Matching(selector) => self
                .namespaces
                .iter()
                .filter(|(_, labels)| selector.matches(labels))
                .map(|(name, _)| name)
                .collect(),
        };
        let mut members = Vec::new();
        for name in namespaces {
            let labels = self.namespaces.get(name);
            members.extend(self.pods_in(name).flat_map(|pod| selection.members(name, labels, pod)));
        }
        let mut set = PeerSet { selection, members: BTreeMap::new(), touched: BTreeMap::new() };
        set.replace(Vec::new(), members);
        set
    }

    /// Adds, updates or removes a pod, here and in `sets`.
    pub(super) fn set_pod(&mut self, key: ObjectKey, new: Option<Arc<PodPeer>>, sets: &mut [&mut PeerSet]) {
        let new = new.filter(|pod| pod.ip.is_some());
        let old = match &new {
            Some(pod) => self.pods.insert(key.clone(), pod.clone()),
            None => self.pods.remove(&key),
        };
        let [before, after] =
            [&old, &new].map(|pod| pod.as_ref().map(|pod| (pod.ip, pod.labels(), &pod.ports)));
        if before == after {
            return;
        }
        let labels = self.namespaces.get(&key.namespace);
        for set in sets {
            let [old, new] = [&old, &new].map(|pod| {
                pod.as_ref().map(|pod| set.selection.members(&key.namespace, labels, pod)).unwrap_or_default()
            });
            set.replace(old, new);
        }
    }

    /// Adds, relabels or removes a namespace, here and in `sets`.
    pub(super) fn set_namespace(&mut self, name: &str, new: Option<Labels>, sets: &mut [&mut PeerSet]) {
        let old = match &new {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels.clone()),
            None => self.namespaces.remove(name),
        };
        for set in sets {
            let Scope::Matching(selector) = &set.selection.scope else { continue };
            let [was_selected, is_selected] =
                [&old, &new].map(|labels| labels.as_ref().is_some_and(|labels| selector.matches(labels)));
            if was_selected != is_selected {
                for pod in self.pods_in(name) {
                    let [old, new] =
                        [&old, &new].map(|labels| set.selection.members(name, labels.as_ref(), pod));
                    set.replace(old, new);
                }
            }
        }
    }

    fn pods_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Arc<PodPeer>> {
        let from = self.pods.range(ObjectKey::new(namespace, "")..);
        from.take_while(move |(key, _)| key.namespace == namespace).map(|(_, pod)| pod)
    }
}
