//! Endpoints, and ranges of addresses.

use std::net::IpAddr;

use apimachinery::{FieldErrors, names};

use crate::field_ref::FieldRef;

const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

pub(super) fn endpoints(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    for subset in object.get("subsets").items() {
        let (ready, others) = (subset.get("addresses"), subset.get("notReadyAddresses"));
        if ready.len() == 0 && others.len() == 0 {
            subset.missing(errors, "must specify `addresses` or `notReadyAddresses`");
        }
        for address in ready.items().iter().chain(&others.items()) {
            let ip = address.get("ip");
            if let Some(found) = ip.ip(errors) {
                reachable(&ip, found, errors);
            }
            address.get("hostname").named(errors, names::dns1123_label);
            address.get("nodeName").named(errors, names::dns1123_subdomain);
        }
        let ports = subset.get("ports");
        for port in ports.items() {
            let name = port.get("name");
            if name.is_zero() && ports.len() > 1 {
                name.missing(errors, "");
            }
            name.named(errors, names::dns1123_label);
            port.get("port").port_number(errors);
            port.get("protocol").require_one_of(errors, PROTOCOLS);
            port.get("appProtocol").named(errors, names::qualified_name);
        }
    }
}

/// An endpoint is no address that means something else on every machine.
pub(super) fn reachable(place: &FieldRef<'_>, ip: IpAddr, errors: &mut FieldErrors) {
    let (is_link_local, is_multicast) = match ip {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.octets().starts_with(&[224, 0, 0])),
        IpAddr::V6(ip) => (ip.is_unicast_link_local(), ip.segments()[0] & 0xff0f == 0xff02),
    };
    if ip.is_unspecified() {
        place.invalid(errors, &format!("may not be unspecified ({ip})"));
    } else if ip.is_loopback() {
        place.invalid(errors, "may not be in the loopback range (127.0.0.0/8, ::1/128)");
    } else if is_link_local {
        place.invalid(errors, "may not be in the link-local range (169.254.0.0/16, fe80::/10)");
    } else if is_multicast {
        place.invalid(errors, "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)");
    }
}

pub(super) fn ip_address(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let parent = spec.get("parentRef");
    if parent.is_absent() {
        parent.missing(errors, "");
        return;
    }
    parent.get("group").named(errors, names::dns1123_subdomain);
    parent.get("namespace").named(errors, names::path_segment_name);
    for name in ["resource", "name"] {
        parent.get(name).require_named(errors, names::path_segment_name);
    }
}

pub(super) fn service_cidr(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let cidrs = spec.get("cidrs");
    match cidrs.len() {
        0 => cidrs.missing(errors, "at least one CIDR required"),
        1 | 2 => {}
        _ => cidrs.invalid(errors, "may only hold up to 2 values"),
    }
    let parsed: Vec<(IpAddr, u8)> =
        cidrs.items().iter().filter_map(|cidr| network(cidr, None, errors)).collect();
    if let [(first, _), (second, _)] = parsed[..]
        && first.is_ipv4() == second.is_ipv4()
    {
        let detail =
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        cidrs.invalid(errors, detail);
    }
}

/// Whom a NetworkPolicy means by addresses.
pub(super) fn ip_block(block: &FieldRef<'_>, old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let cidr = block.get("cidr");
    if !cidr.require(errors) {
        return;
    }
    let Some((ip, bits)) = network(&cidr, old, errors) else { return };
    for except in block.get("except").items() {
        let Some((inner, inner_bits)) = network(&except, old, errors) else { continue };
        if inner_bits <= bits || masked(inner, bits) != masked(ip, bits) {
            except.invalid(errors, "must be a strict subset of `cidr`");
        }
    }
}

/// The address and the length of the prefix of a range, if it is one. Earlier releases took more: a text that the
/// object had before, anywhere in `old`, stays.
pub(super) fn network(
    cidr: &FieldRef<'_>,
    old: Option<&FieldRef<'_>>,
    errors: &mut FieldErrors,
) -> Option<(IpAddr, u8)> {
    let parsed = cidr.text().split_once('/').and_then(|(ip, bits)| {
        let (ip, bits) = (ip.parse::<IpAddr>().ok()?, bits.parse::<u8>().ok()?);
        (bits <= if ip.is_ipv4() { 32 } else { 128 }).then_some((ip, bits))
    });
    let problem = match parsed {
        None => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
        Some((ip, bits)) if masked(ip, bits) != ip => "must not have bits set beyond the prefix length",
        Some(_) => return parsed,
    };
    if old.is_none_or(|old| !old.value.to_string().contains(&cidr.value.to_string())) {
        cidr.invalid(errors, problem);
    }
    parsed
}

fn masked(ip: IpAddr, bits: u8) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(bits)).unwrap_or(0);
            IpAddr::V4((u32::from(ip) & mask).into())
        }
        IpAddr::V6(ip) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
            IpAddr::V6((u128::from(ip) & mask).into())
        }
    }
}

/// A range grows from one family to two; otherwise it stays.
pub(super) fn service_cidr_changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (now, before) = (new.get2("spec", "cidrs"), old.get2("spec", "cidrs"));
    if now.len() != before.len() && (before.len(), now.len()) != (1, 2) {
        now.unchanged(&before, errors);
        return;
    }
    for (now, before) in now.items().iter().zip(before.items()) {
        now.unchanged(&before, errors);
    }
}
