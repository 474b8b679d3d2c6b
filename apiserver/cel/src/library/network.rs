//! Kubernetes' IP address and CIDR libraries.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::meter::{Meter, Outcome, failure};
use crate::value::Val;

fn parse_ip(text: &str) -> Outcome<IpAddr> {
    match text.parse::<IpAddr>() {
        Ok(address) if address.to_canonical() != address => {
            Err(failure(format!("IPv4-mapped IPv6 address {text:?} is not allowed")))
        }
        Ok(address) => Ok(address),
        Err(error) => {
            Err(failure(format!("IP Address {text:?} parse error during conversion from string: {error}")))
        }
    }
}

fn parse_cidr(text: &str) -> Outcome<IpNet> {
    let network = text.split_once('/').and_then(|(address, length)| {
        let bits = length.parse::<u8>().ok().filter(|bits| bits.to_string() == length)?;
        IpNet::new(parse_ip(address).ok()?, bits).ok()
    });
    network.ok_or_else(|| {
        failure(format!("network address parse error during conversion from string: {text:?} is not a CIDR"))
    })
}

fn is_link_local(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], _: &mut Meter) -> Outcome<Option<Val<'a>>> {
    Ok(Some(match (name, args) {
        ("ip", [Val::String(text)]) => Val::Ip(parse_ip(text)?),
        ("isIP", [Val::String(text)]) => Val::Bool(parse_ip(text).is_ok()),
        ("ip.isCanonical", [Val::String(text)]) => Val::Bool(parse_ip(text)?.to_string() == **text),
        ("family", [Val::Ip(address)]) => Val::Int(if address.is_ipv4() { 4 } else { 6 }),
        ("isUnspecified", [Val::Ip(address)]) => Val::Bool(address.is_unspecified()),
        ("isLoopback", [Val::Ip(address)]) => Val::Bool(address.is_loopback()),
        ("isLinkLocalUnicast", [Val::Ip(address)]) => Val::Bool(is_link_local(address)),
        ("isLinkLocalMulticast", [Val::Ip(IpAddr::V4(address))]) => {
            Val::Bool(matches!(address.octets(), [224, 0, 0, _]))
        }
        ("isLinkLocalMulticast", [Val::Ip(IpAddr::V6(address))]) => {
            Val::Bool(address.segments()[0] & 0xff0f == 0xff02)
        }
        ("isGlobalUnicast", [Val::Ip(address)]) => {
            let broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
            Val::Bool(
                !(broadcast
                    || address.is_unspecified()
                    || address.is_loopback()
                    || address.is_multicast()
                    || is_link_local(address)),
            )
        }
        ("cidr", [Val::String(text)]) => Val::Cidr(parse_cidr(text)?),
        ("isCIDR", [Val::String(text)]) => Val::Bool(parse_cidr(text).is_ok()),
        ("containsIP", [Val::Cidr(network), Val::Ip(address)]) => Val::Bool(network.contains(address)),
        ("containsIP", [Val::Cidr(network), Val::String(text)]) => {
            Val::Bool(network.contains(&parse_ip(text)?))
        }
        ("containsCIDR", [Val::Cidr(network), Val::Cidr(other)]) => Val::Bool(network.contains(other)),
        ("containsCIDR", [Val::Cidr(network), Val::String(text)]) => {
            Val::Bool(network.contains(&parse_cidr(text)?))
        }
        ("ip", [Val::Cidr(network)]) => Val::Ip(network.addr()),
        ("masked", [Val::Cidr(network)]) => Val::Cidr(network.trunc()),
        ("prefixLength", [Val::Cidr(network)]) => Val::Int(network.prefix_len().into()),
        _ => return Ok(None),
    }))
}
