//! Keeps a pod from forging its source address, with a classic BPF program on the host's end of its veth pair (ADR 38).
//! Kubernetes leaves this to the network plugin. The filter belongs to the link, so it needs no process and no cleanup.

use std::io;
use std::net::Ipv4Addr;

use nix::libc::{self, BPF_ABS, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
use rtnetlink::TcMessageBuilder;
use rtnetlink::packet_core::DefaultNla;
use rtnetlink::packet_route::tc::{TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcOption};

use crate::links::Links;

/// Identifies the filter among those that other programs attach to the link.
const FILTER_HANDLE: u16 = 0xebec;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
/// The verdicts `TC_ACT_UNSPEC`, which continues with the next filter, and `TC_ACT_SHOT`.
const PASS: u32 = u32::MAX;
const DROP: u32 = 2;
/// The kernel removes a frame's VLAN tag before the filter runs. A load from this offset tells whether there was one.
const HAS_VLAN_TAG: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_VLAN_TAG_PRESENT) as u32;

/// Makes the link `port` drop all that it receives, except untagged IPv4 and ARP from the 48-bit address `hardware` and
/// from `address`. An earlier filter is replaced atomically.
pub async fn attach(port: &str, hardware: u64, address: Ipv4Addr) -> io::Result<()> {
    let links = Links::open(None).map_err(io::Error::other)?;
    let index = links.index(port).await.map_err(io::Error::other)?;
    let on_port = TcMessageBuilder::with_dev(index).map_err(io::Error::other)?;

    let qdisc = on_port.clone().parent(TcHandle::INGRESS.into()).handle(u16::MAX, 0);
    let qdisc = qdisc.append_attribute(TcAttribute::Kind("clsact".to_owned())).build();
    match links.handle.qdisc().add(qdisc).execute().await.map_err(|error| refusal("sch_ingress", error)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }

    let program = program(hardware, address);
    let options = vec![
        TcOption::Other(DefaultNla::new(TCA_BPF_OPS_LEN, (program.len() as u16).to_ne_bytes().into())),
        TcOption::Other(DefaultNla::new(TCA_BPF_OPS, program.concat())),
        TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction)),
    ];
    let filter = on_port
        .parent_ingress()
        .handle(0, FILTER_HANDLE)
        .priority(1)
        .protocol(libc::ETH_P_ALL as u16)
        .append_attribute(TcAttribute::Kind("bpf".to_owned()))
        .append_attribute(TcAttribute::Options(options))
        .build();
    links.handle.traffic_filter().replace(filter).execute().await.map_err(|error| refusal("cls_bpf", error))
}

/// Names the kernel module that a request needs, because the kernel may lack it.
fn refusal(module: &str, error: rtnetlink::Error) -> io::Error {
    let rtnetlink::Error::NetlinkError(error) = error else { return io::Error::other(error) };
    io::Error::new(error.to_io().kind(), format!("kernel module {module}: {error}"))
}

/// Returns the instructions of the filter. A load beyond the end of a frame lets it pass. That is harmless, because its
/// Ethernet header has been checked by then, and receivers discard a packet that is too short for a source address.
fn program(hardware: u64, address: Ipv4Addr) -> Vec<Vec<u8>> {
    let (high, low, address) = ((hardware >> 32) as u32, hardware as u32, address.to_bits());
    // Each field is given by its width, its offset in the frame and its required value.
    let ethernet = [(BPF_W, HAS_VLAN_TAG, 0), (BPF_H, 6, high), (BPF_W, 8, low)];
    let ipv4 = [(BPF_H, 12, libc::ETH_P_IP as u32), (BPF_W, 26, address)];
    let arp =
        [(BPF_H, 12, libc::ETH_P_ARP as u32), (BPF_H, 22, high), (BPF_W, 24, low), (BPF_W, 28, address)];
    let mut program = Vec::new();
    for fields in [[&ethernet[..], &ipv4].concat(), [&ethernet[..], &arp].concat()] {
        for (position, (width, offset, value)) in fields.iter().enumerate() {
            let to_next_protocol = 2 * (fields.len() - position) as u8 - 1;
            program.push(instruction(BPF_LD | BPF_ABS | width, *offset, 0));
            program.push(instruction(BPF_JMP | BPF_JEQ, *value, to_next_protocol));
        }
        program.push(instruction(BPF_RET, PASS, 0));
    }
    program.push(instruction(BPF_RET, DROP, 0));
    program
}

/// Encodes a `struct sock_filter`.
fn instruction(code: u32, operand: u32, skip_if_false: u8) -> Vec<u8> {
    [&(code as u16).to_ne_bytes()[..], &[0, skip_if_false], &operand.to_ne_bytes()].concat()
}
