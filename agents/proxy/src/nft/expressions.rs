//! Translates rules into nftables expressions.

use std::ffi::CStr;
use std::ops::RangeInclusive;

use network::Subnet;
use nftnl::Rule as Message;
use nftnl::nftnl_sys as sys;

use super::raw::{Raw, Value, c_string};
use crate::ruleset::{Action, Map, Match, Protocol, Rule, Side};

/// The name template of anonymous maps; the kernel replaces `%d`.
pub(super) const ANONYMOUS_MAP: &CStr = c"__map%d";

/// The packet mark that requests masquerading (SNAT), the same as kube-proxy's.
const MASQUERADE_MARK: u32 = 0x4000;

const VERDICT: u32 = libc::NFT_REG_VERDICT as u32;
const FIRST: u32 = libc::NFT_REG_1 as u32;
const SECOND: u32 = libc::NFT_REG_2 as u32;
/// The 32-bit registers for the second and third field of a concatenation that starts in [`FIRST`].
const FIRST_PLUS_4: u32 = libc::NFT_REG32_01 as u32;
const FIRST_PLUS_8: u32 = libc::NFT_REG32_02 as u32;

const SOURCE_OFFSET: u32 = 12;
const DESTINATION_OFFSET: u32 = 16;
const PORT_OFFSET: u32 = 2;

const STATE_NEW: u32 = 8;
const STATE_ESTABLISHED_OR_RELATED: u32 = 2 | 4;
const STATUS_SRC_NAT: u32 = 1 << 4;
const STATUS_DST_NAT: u32 = 1 << 5;
const PORT_UNREACHABLE: u8 = 3;
/// `NF_NAT_RANGE_PROTO_RANDOM_FULLY`: randomizes source ports, which makes SNAT port collisions unlikely.
const FULLY_RANDOM: u32 = 1 << 4;
/// `NF_NAT_RANGE_PROTO_SPECIFIED`, without which the kernel ignores a range of ports.
const PORTS_SPECIFIED: u32 = 1 << 1;

/// Appends the expressions of `rule` to `message`. `random_map` is the ID of the rule's anonymous map, if it
/// has one.
pub(super) fn write(rule: &Rule, random_map: u32, message: &mut Message<'_>) {
    for condition in &rule.matches {
        write_match(condition, message);
    }
    write_action(&rule.action, random_map, message);
}

fn write_match(condition: &Match, to: &mut Message<'_>) {
    match condition {
        Match::Source(range) => in_range(SOURCE_OFFSET, *range, true, to),
        Match::SourceNot(range) => in_range(SOURCE_OFFSET, *range, false, to),
        Match::Destination(range) => in_range(DESTINATION_OFFSET, *range, true, to),
        Match::DestinationNot(range) => in_range(DESTINATION_OFFSET, *range, false, to),
        Match::Marked => {
            load_meta(libc::NFT_META_MARK, FIRST, to);
            any_bit(MASQUERADE_MARK, to);
        }
        Match::New => connection_has(libc::NFT_CT_STATE, STATE_NEW, to),
        Match::Dnatted => connection_has(libc::NFT_CT_STATUS, STATUS_DST_NAT, to),
        Match::Snatted => connection_has(libc::NFT_CT_STATUS, STATUS_SRC_NAT, to),
        Match::Established => connection_has(libc::NFT_CT_STATE, STATE_ESTABLISHED_OR_RELATED, to),
        Match::In(set) => {
            load_key(*set, to);
            in_set(&set.name(), to);
        }
        Match::OneIn(count) => {
            load_random(u32::from(*count), to);
            compare(libc::NFT_CMP_EQ, &[0; 4], to);
        }
        Match::InAffinitySet(set) => {
            load_address(Side::Source, to);
            in_set(set, to);
        }
        Match::InPeerSet(side, set) => {
            load_address(*side, to);
            in_set(set, to);
        }
        Match::InPortSet(set) => {
            load_frontend(to);
            in_set(set, to);
        }
        Match::InRange(side, range) => {
            load_address(*side, to);
            between(&range.start().octets(), &range.end().octets(), to);
        }
        Match::Protocol(protocol) => has_protocol(*protocol, to),
        Match::Ports(protocol, ports) | Match::SourcePorts(protocol, ports) => {
            let offset = if matches!(condition, Match::Ports(..)) { PORT_OFFSET } else { 0 };
            has_protocol(*protocol, to);
            load_header(libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset, 2, FIRST, to);
            between(&ports.start().to_be_bytes(), &ports.end().to_be_bytes(), to);
        }
        Match::Icmp => {
            load_meta(libc::NFT_META_L4PROTO, FIRST, to);
            compare(libc::NFT_CMP_EQ, &[libc::IPPROTO_ICMP as u8], to);
        }
        Match::InputInterface(name) => {
            load_meta(libc::NFT_META_IIFNAME, FIRST, to);
            let mut padded = name.as_bytes().to_vec();
            padded.resize(libc::IFNAMSIZ, 0);
            compare(libc::NFT_CMP_EQ, &padded, to);
        }
        Match::Broadcast => packet_type(libc::PACKET_BROADCAST, to),
        Match::Multicast => packet_type(libc::PACKET_MULTICAST, to),
    }
}

fn has_protocol(protocol: Protocol, to: &mut Message<'_>) {
    load_meta(libc::NFT_META_L4PROTO, FIRST, to);
    compare(libc::NFT_CMP_EQ, &[protocol.number()], to);
}

fn packet_type(kind: u8, to: &mut Message<'_>) {
    load_meta(libc::NFT_META_PKTTYPE, FIRST, to);
    compare(libc::NFT_CMP_EQ, &[kind], to);
}

/// Requires the first register to be within two big-endian values.
fn between(first: &[u8], last: &[u8], to: &mut Message<'_>) {
    if first == last {
        compare(libc::NFT_CMP_EQ, first, to);
    } else {
        compare(libc::NFT_CMP_GTE, first, to);
        compare(libc::NFT_CMP_LTE, last, to);
    }
}

fn in_set(set: &str, to: &mut Message<'_>) {
    let set = c_string(set);
    to.add_expr(&Raw {
        name: c"lookup",
        attributes: vec![
            (number(sys::NFTNL_EXPR_LOOKUP_SREG), Value::Number(FIRST)),
            (number(sys::NFTNL_EXPR_LOOKUP_SET), Value::Text(&set)),
        ],
    });
}

fn load_address(side: Side, to: &mut Message<'_>) {
    let offset = match side {
        Side::Source => SOURCE_OFFSET,
        Side::Destination => DESTINATION_OFFSET,
    };
    load_header(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, 4, FIRST, to);
}

/// Loads the concatenation of the destination address, the protocol and the destination port.
fn load_frontend(to: &mut Message<'_>) {
    load_address(Side::Destination, to);
    load_meta(libc::NFT_META_L4PROTO, FIRST_PLUS_4, to);
    load_header(libc::NFT_PAYLOAD_TRANSPORT_HEADER, PORT_OFFSET, 2, FIRST_PLUS_8, to);
}

fn write_action(action: &Action, random_map: u32, to: &mut Message<'_>) {
    match action {
        Action::Jump(chain) => verdict(libc::NFT_JUMP, Some(chain), to),
        Action::Goto(chain) => verdict(libc::NFT_GOTO, Some(chain), to),
        Action::Return => verdict(libc::NFT_RETURN, None, to),
        Action::Accept => verdict(libc::NF_ACCEPT, None, to),
        Action::Drop => verdict(libc::NF_DROP, None, to),
        Action::Reject => to.add_expr(&Raw {
            name: c"reject",
            attributes: vec![
                (number(sys::NFTNL_EXPR_REJECT_TYPE), Value::Number(libc::NFT_REJECT_ICMP_UNREACH as u32)),
                (number(sys::NFTNL_EXPR_REJECT_CODE), Value::Byte(PORT_UNREACHABLE)),
            ],
        }),
        Action::Mark => set_mark(!MASQUERADE_MARK, MASQUERADE_MARK, to),
        Action::Masquerade(ports) => masquerade(ports.as_ref(), to),
        Action::Dnat(address, port) => {
            load_constants(&address.octets(), &port.to_be_bytes(), to);
            dnat_to_registers(SECOND, to);
        }
        Action::DnatToEndpoint(position) => {
            look_up_packet(Map::Endpoints(*position), FIRST, to);
            dnat_to_registers(FIRST_PLUS_4, to);
        }
        Action::Dispatch(map) => look_up_packet(*map, VERDICT, to),
        Action::Random(chains) => {
            load_random(u32::try_from(chains.len()).unwrap_or(u32::MAX), to);
            look_up(ANONYMOUS_MAP, random_map, VERDICT, to);
        }
        Action::UpdateAffinitySet(set) => {
            load_header(libc::NFT_PAYLOAD_NETWORK_HEADER, SOURCE_OFFSET, 4, FIRST, to);
            let set = c_string(set);
            to.add_expr(&Raw {
                name: c"dynset",
                attributes: vec![
                    (number(sys::NFTNL_EXPR_DYNSET_SREG_KEY), Value::Number(FIRST)),
                    (number(sys::NFTNL_EXPR_DYNSET_OP), Value::Number(libc::NFT_DYNSET_OP_UPDATE as u32)),
                    (number(sys::NFTNL_EXPR_DYNSET_SET_NAME), Value::Text(&set)),
                ],
            });
        }
    }
}

/// Converts a libnftnl constant, which may have one of several integer types.
fn number(constant: impl Into<u32>) -> u32 {
    constant.into()
}

fn in_range(offset: u32, range: Subnet, inside: bool, to: &mut Message<'_>) {
    load_header(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, 4, FIRST, to);
    if range.prefix() < 32 {
        let mask = u32::MAX.checked_shl(32 - u32::from(range.prefix())).unwrap_or(0);
        and_xor(&mask.to_be_bytes(), &[0; 4], to);
    }
    compare(if inside { libc::NFT_CMP_EQ } else { libc::NFT_CMP_NEQ }, &range.network().octets(), to);
}

fn any_bit(bit: u32, to: &mut Message<'_>) {
    and_xor(&bit.to_ne_bytes(), &[0; 4], to);
    compare(libc::NFT_CMP_NEQ, &[0; 4], to);
}

fn set_mark(keep: u32, set: u32, to: &mut Message<'_>) {
    load_meta(libc::NFT_META_MARK, FIRST, to);
    and_xor(&keep.to_ne_bytes(), &set.to_ne_bytes(), to);
    to.add_expr(&Raw {
        name: c"meta",
        attributes: vec![
            (number(sys::NFTNL_EXPR_META_KEY), Value::Number(libc::NFT_META_MARK as u32)),
            (number(sys::NFTNL_EXPR_META_SREG), Value::Number(FIRST)),
        ],
    });
}

fn load_header(base: i32, offset: u32, bytes: u32, register: u32, to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"payload",
        attributes: vec![
            (number(sys::NFTNL_EXPR_PAYLOAD_DREG), Value::Number(register)),
            (number(sys::NFTNL_EXPR_PAYLOAD_BASE), Value::Number(base as u32)),
            (number(sys::NFTNL_EXPR_PAYLOAD_OFFSET), Value::Number(offset)),
            (number(sys::NFTNL_EXPR_PAYLOAD_LEN), Value::Number(bytes)),
        ],
    });
}

fn load_random(modulus: u32, to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"numgen",
        attributes: vec![
            (number(sys::NFTNL_EXPR_NG_DREG), Value::Number(FIRST)),
            (number(sys::NFTNL_EXPR_NG_MODULUS), Value::Number(modulus)),
            (number(sys::NFTNL_EXPR_NG_TYPE), Value::Number(libc::NFT_NG_RANDOM as u32)),
        ],
    });
}

fn load_meta(key: i32, register: u32, to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"meta",
        attributes: vec![
            (number(sys::NFTNL_EXPR_META_KEY), Value::Number(key as u32)),
            (number(sys::NFTNL_EXPR_META_DREG), Value::Number(register)),
        ],
    });
}

fn connection_has(key: i32, bits: u32, to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"ct",
        attributes: vec![
            (number(sys::NFTNL_EXPR_CT_KEY), Value::Number(key as u32)),
            (number(sys::NFTNL_EXPR_CT_DREG), Value::Number(FIRST)),
        ],
    });
    any_bit(bits, to);
}

fn and_xor(mask: &[u8; 4], xor: &[u8; 4], to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"bitwise",
        attributes: vec![
            (number(sys::NFTNL_EXPR_BITWISE_SREG), Value::Number(FIRST)),
            (number(sys::NFTNL_EXPR_BITWISE_DREG), Value::Number(FIRST)),
            (number(sys::NFTNL_EXPR_BITWISE_LEN), Value::Number(4)),
            (number(sys::NFTNL_EXPR_BITWISE_MASK), Value::Bytes(mask)),
            (number(sys::NFTNL_EXPR_BITWISE_XOR), Value::Bytes(xor)),
        ],
    });
}

fn compare(operation: i32, with: &[u8], to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"cmp",
        attributes: vec![
            (number(sys::NFTNL_EXPR_CMP_SREG), Value::Number(FIRST)),
            (number(sys::NFTNL_EXPR_CMP_OP), Value::Number(operation as u32)),
            (number(sys::NFTNL_EXPR_CMP_DATA), Value::Bytes(with)),
        ],
    });
}

fn verdict(code: i32, chain: Option<&str>, to: &mut Message<'_>) {
    let chain = chain.map(c_string);
    let mut attributes = vec![
        (number(sys::NFTNL_EXPR_IMM_DREG), Value::Number(VERDICT)),
        (number(sys::NFTNL_EXPR_IMM_VERDICT), Value::Number(code as u32)),
    ];
    if let Some(chain) = &chain {
        attributes.push((number(sys::NFTNL_EXPR_IMM_CHAIN), Value::Text(chain)));
    }
    to.add_expr(&Raw { name: c"immediate", attributes });
}

fn masquerade(ports: Option<&RangeInclusive<u16>>, to: &mut Message<'_>) {
    // Clear the mark, or a tunnel's outer packet would inherit it and be masqueraded too.
    set_mark(!MASQUERADE_MARK, 0, to);
    let flags = if ports.is_some() { FULLY_RANDOM | PORTS_SPECIFIED } else { FULLY_RANDOM };
    let mut attributes = vec![(number(sys::NFTNL_EXPR_MASQ_FLAGS), Value::Number(flags))];
    if let Some(ports) = ports {
        load_constants(&ports.start().to_be_bytes(), &ports.end().to_be_bytes(), to);
        attributes.push((number(sys::NFTNL_EXPR_MASQ_REG_PROTO_MIN), Value::Number(FIRST)));
        attributes.push((number(sys::NFTNL_EXPR_MASQ_REG_PROTO_MAX), Value::Number(SECOND)));
    }
    to.add_expr(&Raw { name: c"masq", attributes });
}

fn load_constants(first: &[u8], second: &[u8], to: &mut Message<'_>) {
    for (register, bytes) in [(FIRST, first), (SECOND, second)] {
        to.add_expr(&Raw {
            name: c"immediate",
            attributes: vec![
                (number(sys::NFTNL_EXPR_IMM_DREG), Value::Number(register)),
                (number(sys::NFTNL_EXPR_IMM_DATA), Value::Bytes(bytes)),
            ],
        });
    }
}

/// DNATs to the address in the first register, and to the port in `port_register`.
fn dnat_to_registers(port_register: u32, to: &mut Message<'_>) {
    to.add_expr(&Raw {
        name: c"nat",
        attributes: vec![
            (number(sys::NFTNL_EXPR_NAT_TYPE), Value::Number(libc::NFT_NAT_DNAT as u32)),
            (number(sys::NFTNL_EXPR_NAT_FAMILY), Value::Number(libc::NFPROTO_IPV4 as u32)),
            (number(sys::NFTNL_EXPR_NAT_REG_ADDR_MIN), Value::Number(FIRST)),
            (number(sys::NFTNL_EXPR_NAT_REG_PROTO_MIN), Value::Number(port_register)),
        ],
    });
}

fn load_key(map: Map, to: &mut Message<'_>) {
    match map {
        Map::Services | Map::Refused | Map::Balanced | Map::Endpoints(_) | Map::NoEndpoints => {
            load_frontend(to)
        }
        Map::Hairpins => {
            load_address(Side::Source, to);
            load_header(libc::NFT_PAYLOAD_NETWORK_HEADER, DESTINATION_OFFSET, 4, FIRST_PLUS_4, to);
        }
        Map::ClusterIps | Map::Ingress => load_address(Side::Destination, to),
        Map::Egress => load_address(Side::Source, to),
    }
}

/// Loads the value that `map` has for the packet into `register`.
fn look_up_packet(map: Map, register: u32, to: &mut Message<'_>) {
    load_key(map, to);
    look_up(&c_string(&map.name()), 0, register, to);
}

fn look_up(map: &CStr, id: u32, register: u32, to: &mut Message<'_>) {
    let mut attributes = vec![
        (number(sys::NFTNL_EXPR_LOOKUP_SREG), Value::Number(FIRST)),
        (number(sys::NFTNL_EXPR_LOOKUP_DREG), Value::Number(register)),
        (number(sys::NFTNL_EXPR_LOOKUP_SET), Value::Text(map)),
    ];
    if id != 0 {
        attributes.push((number(sys::NFTNL_EXPR_LOOKUP_SET_ID), Value::Number(id)));
    }
    to.add_expr(&Raw { name: c"lookup", attributes });
}
