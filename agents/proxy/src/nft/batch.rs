//! Encodes ruleset changes as one nftables netlink batch.

use std::time::Duration;

use nftnl::{Batch, Chain, ChainType, FinalizedBatch, Hook as At, MsgType, ProtoFamily, Rule, Table};

use super::expressions;
use super::raw::{Data, NoAck, Set, SetSpec, c_string};
use crate::ruleset::{Action, Change, Element, Frontend, Hook, Map, Member, SetKey, Verdict};

/// The name of the proxy's table.
pub(super) const TABLE: &str = "xebec";
/// Data type IDs as defined by `nft`.
const TYPE_INTEGER: u32 = 4;
const TYPE_ADDRESS: u32 = 7;
const TYPE_FRONTEND: u32 = (7 << 12) | (12 << 6) | 13;
const TYPE_ADDRESS_PAIR: u32 = (7 << 6) | 7;
const TYPE_ENDPOINT: u32 = (7 << 6) | 13;
/// The values of a verdict map, whose size the kernel knows.
const VERDICTS: (u32, u32) = (libc::NFT_DATA_VERDICT, 0);
/// Maximum number of clients in an endpoint's affinity set. Additional clients are load-balanced without
/// affinity.
pub(super) const AFFINITY_CLIENTS_MAX: u32 = 65_535;

/// Returns a batch that recreates the table with `maps` and then applies `changes`.
pub(super) fn rebuild(family: ProtoFamily, table: &str, maps: &[Map], changes: &[Change]) -> FinalizedBatch {
    let mut writer = Writer::new(family, table);
    writer.drop_table();
    writer.batch.add(&NoAck(&writer.table), MsgType::Add);
    for map in maps {
        let spec = writer.map_spec(*map);
        let name = c_string(&map.name());
        let set = Set::new(&writer.table, &SetSpec { name: &name, ..spec });
        writer.batch.add(&set, MsgType::Add);
    }
    writer.all(changes);
    writer.batch.finalize()
}

/// Returns a batch that applies `changes`.
pub(super) fn changes(family: ProtoFamily, table: &str, changes: &[Change]) -> FinalizedBatch {
    let mut writer = Writer::new(family, table);
    writer.all(changes);
    writer.batch.finalize()
}

/// Returns a batch that deletes the table.
pub(super) fn delete(family: ProtoFamily, table: &str) -> FinalizedBatch {
    let mut writer = Writer::new(family, table);
    writer.drop_table();
    writer.batch.finalize()
}

struct Writer {
    table: Table,
    batch: Batch,
    ids: u32,
}

impl Writer {
    fn new(family: ProtoFamily, table: &str) -> Writer {
        Writer { table: Table::new(c_string(table), family), batch: Batch::new(), ids: 0 }
    }

    /// Deletes the table, creating it first because deleting a missing table fails.
    fn drop_table(&mut self) {
        self.batch.add(&NoAck(&self.table), MsgType::Add);
        self.batch.add(&NoAck(&self.table), MsgType::Del);
    }

    fn next_id(&mut self) -> u32 {
        self.ids += 1;
        self.ids
    }

    fn map_spec(&mut self, map: Map) -> SetSpec<'static> {
        let (key_type, key_bytes, values) = match map {
            Map::Services | Map::Refused => (TYPE_FRONTEND, 12, Some(VERDICTS)),
            Map::Balanced | Map::NoEndpoints => (TYPE_FRONTEND, 12, None),
            Map::Endpoints(_) => (TYPE_FRONTEND, 12, Some((TYPE_ENDPOINT, 8))),
            Map::Hairpins => (TYPE_ADDRESS_PAIR, 8, None),
            Map::ClusterIps => (TYPE_ADDRESS, 4, None),
            Map::Ingress | Map::Egress => (TYPE_ADDRESS, 4, Some(VERDICTS)),
        };
        SetSpec {
            name: c"",
            id: self.next_id(),
            flags: if values.is_some() { libc::NFT_SET_MAP as u32 } else { 0 },
            key_type,
            key_bytes,
            host_order: false,
            values,
            timeout: None,
            elements_max: None,
        }
    }

    /// Encodes all changes. Consecutive element changes to the same map share messages.
    fn all(&mut self, changes: &[Change]) {
        let mut rest = changes;
        while let Some(first) = rest.first() {
            let same = |change: &Change| match (first, change) {
                (Change::AddElement(a, _), Change::AddElement(b, _))
                | (Change::DeleteElement(a), Change::DeleteElement(b)) => a.map() == b.map(),
                _ => false,
            };
            let run = rest.iter().take_while(|change| same(change)).count().max(1);
            let (now, later) = rest.split_at(run);
            match first {
                Change::AddElement(element, _) | Change::DeleteElement(element) => {
                    self.elements(element.map(), now);
                }
                _ => self.one(first),
            }
            rest = later;
        }
    }

    fn elements(&mut self, map: Map, changes: &[Change]) {
        let spec = self.map_spec(map);
        let name = c_string(&map.name());
        // ID 0 refers to the map by name, since it may have been created by an earlier batch.
        let mut set = Set::new(&self.table, &SetSpec { name: &name, id: 0, ..spec });
        let mut kind = MsgType::Add;
        for change in changes {
            match change {
                Change::AddElement(element, Verdict::Goto(chain)) => {
                    let chain = c_string(chain);
                    set.push(&key(element), Data::Verdict(libc::NFT_GOTO, Some(&chain)));
                }
                Change::AddElement(element, Verdict::Drop) => {
                    set.push(&key(element), Data::Verdict(libc::NF_DROP, None));
                }
                Change::AddElement(element, Verdict::Dnat(endpoint)) => {
                    let [a, b, c, d] = endpoint.ip().octets();
                    let [high, low] = endpoint.port().to_be_bytes();
                    set.push(&key(element), Data::Bytes(&[a, b, c, d, high, low, 0, 0]));
                }
                Change::AddElement(element, Verdict::Member) => set.push(&key(element), Data::None),
                Change::DeleteElement(element) => {
                    kind = MsgType::Del;
                    set.push(&key(element), Data::None);
                }
                _ => {}
            }
        }
        set.write_elements(&mut self.batch, kind);
    }

    fn members(&mut self, name: &str, members: &[Member], kind: MsgType) {
        // Only the name of the set is sent with its elements.
        let mut set = peer_set(&self.table, name, 0, SetKey::Address);
        for member in members {
            match member {
                Member::Address(address) => set.push(&address.octets(), Data::None),
                Member::Port(frontend) => set.push(&frontend_key(frontend), Data::None),
            }
        }
        set.write_elements(&mut self.batch, kind);
    }

    fn one(&mut self, change: &Change) {
        match change {
            Change::AddSet(name, seconds) => {
                let id = self.next_id();
                let set = affinity_set(&self.table, name, id, Some(*seconds));
                self.batch.add(&set, MsgType::Add);
            }
            Change::DeleteSet(name) => {
                let set = affinity_set(&self.table, name, 0, None);
                self.batch.add(&set, MsgType::Del);
            }
            Change::AddPeerSet(name, key) => {
                let id = self.next_id();
                self.batch.add(&peer_set(&self.table, name, id, *key), MsgType::Add);
            }
            Change::AddMembers(name, members) => self.members(name, members, MsgType::Add),
            Change::DeleteMembers(name, members) => self.members(name, members, MsgType::Del),
            Change::AddChain(name, hook) => {
                let mut chain = Chain::new(c_string(name), &self.table);
                if let Some(hook) = hook {
                    let (at, kind, priority) = position(*hook);
                    chain.set_type(kind);
                    chain.set_hook(at, priority);
                    chain.set_policy(nftnl::Policy::Accept);
                }
                self.batch.add(&NoAck(&chain), MsgType::Add);
            }
            Change::DeleteChain(name) => {
                let chain = Chain::new(c_string(name), &self.table);
                self.batch.add(&NoAck(&chain), MsgType::Del);
            }
            Change::FlushChain(name) => {
                let chain = Chain::new(c_string(name), &self.table);
                self.batch.add(&NoAck(&Rule::new(&chain)), MsgType::Del);
            }
            Change::AddRule(chain, rule) => {
                let set_id = match &rule.action {
                    Action::Random(chains) => self.random_map(chains),
                    _ => 0,
                };
                let chain = Chain::new(c_string(chain), &self.table);
                let mut message = Rule::new(&chain);
                expressions::write(rule, set_id, &mut message);
                self.batch.add(&NoAck(&message), MsgType::Add);
            }
            // Handled in groups by `all`.
            Change::AddElement(..) | Change::DeleteElement(_) => {}
        }
    }

    /// Adds an anonymous map from random numbers to chains and returns its ID. The kernel deletes it with the
    /// rule that uses it.
    fn random_map(&mut self, chains: &[crate::ruleset::ChainName]) -> u32 {
        let id = self.next_id();
        let spec = SetSpec {
            name: expressions::ANONYMOUS_MAP,
            id,
            flags: (libc::NFT_SET_MAP | libc::NFT_SET_ANONYMOUS | libc::NFT_SET_CONSTANT) as u32,
            key_type: TYPE_INTEGER,
            key_bytes: 4,
            host_order: true,
            values: Some(VERDICTS),
            timeout: None,
            elements_max: u32::try_from(chains.len()).ok(),
        };
        let mut set = Set::new(&self.table, &spec);
        self.batch.add(&set, MsgType::Add);
        for (number, chain) in (0_u32..).zip(chains) {
            let chain = c_string(chain);
            set.push(&number.to_ne_bytes(), Data::Verdict(libc::NFT_GOTO, Some(&chain)));
        }
        set.write_elements(&mut self.batch, MsgType::Add);
        id
    }
}

fn peer_set(table: &Table, name: &str, id: u32, key: SetKey) -> Set {
    let (key_type, key_bytes) = match key {
        SetKey::Address => (TYPE_ADDRESS, 4),
        SetKey::Port => (TYPE_FRONTEND, 12),
    };
    let name = c_string(name);
    let spec = SetSpec {
        name: &name,
        id,
        flags: 0,
        key_type,
        key_bytes,
        host_order: false,
        values: None,
        timeout: None,
        elements_max: None,
    };
    Set::new(table, &spec)
}

fn affinity_set(table: &Table, name: &str, id: u32, seconds: Option<u32>) -> Set {
    let name = c_string(name);
    let spec = SetSpec {
        name: &name,
        id,
        flags: (libc::NFT_SET_EVAL | libc::NFT_SET_TIMEOUT) as u32,
        key_type: TYPE_ADDRESS,
        key_bytes: 4,
        host_order: false,
        values: None,
        timeout: seconds.map(|seconds| Duration::from_secs(seconds.into())),
        elements_max: Some(AFFINITY_CLIENTS_MAX),
    };
    Set::new(table, &spec)
}

/// Returns the hook, chain type and priority of a base chain. The output filter runs after DNAT, so it sees
/// only packets that no Service translated.
fn position(hook: Hook) -> (At, ChainType, i32) {
    match hook {
        Hook::NatPrerouting => (At::PreRouting, ChainType::Nat, libc::NF_IP_PRI_NAT_DST),
        Hook::NatOutput => (At::Out, ChainType::Nat, libc::NF_IP_PRI_NAT_DST),
        Hook::NatPostrouting => (At::PostRouting, ChainType::Nat, libc::NF_IP_PRI_NAT_SRC),
        Hook::FilterPostrouting => (At::PostRouting, ChainType::Filter, libc::NF_IP_PRI_NAT_SRC + 1),
        Hook::FilterInput => (At::In, ChainType::Filter, libc::NF_IP_PRI_NAT_DST - 10),
        Hook::FilterForward => (At::Forward, ChainType::Filter, libc::NF_IP_PRI_NAT_DST - 10),
        Hook::FilterOutput => (At::Out, ChainType::Filter, libc::NF_IP_PRI_NAT_DST + 10),
    }
}

fn key(element: &Element) -> Vec<u8> {
    match element {
        Element::Service(frontend)
        | Element::Refused(frontend)
        | Element::Balanced(frontend)
        | Element::Endpoint(_, frontend)
        | Element::NoEndpoints(frontend) => frontend_key(frontend).to_vec(),
        Element::Hairpin(address) => address.octets().repeat(2),
        Element::ClusterIp(address) | Element::Ingress(address) | Element::Egress(address) => {
            address.octets().to_vec()
        }
    }
}

/// Encodes a concatenated key. Each field is padded to a four-byte register.
fn frontend_key(frontend: &Frontend) -> [u8; 12] {
    let [a, b, c, d] = frontend.address.octets();
    let [high, low] = frontend.port.to_be_bytes();
    [a, b, c, d, frontend.protocol.number(), 0, 0, 0, high, low, 0, 0]
}
