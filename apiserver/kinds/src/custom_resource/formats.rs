//! String formats. The upstream counterpart is `k8s.io/kube-openapi/pkg/validation/strfmt`.

use std::net::{IpAddr, Ipv6Addr};

use apimachinery::names;
use base64::Engine as _;
use cel::{Budget, Pattern};

/// Returns whether `text` has the format. As upstream, an unknown format accepts everything.
pub(super) fn matches(format: &str, text: &str, budget: &mut Budget) -> bool {
    let source = match format.replace('-', "").as_str() {
        "byte" => return base64::engine::general_purpose::STANDARD.decode(text).is_ok(),
        "date" => return is_date(text),
        "datetime" => {
            let time = r"^([01]\d|2[0-3]):[0-5]\d:[0-5]\d(.\d+)?([zZ]|[+-]\d\d:\d\d)$";
            let parts = text.split_once(['T', 't']);
            return parts.is_some_and(|(date, rest)| {
                is_date(date) && Pattern::is_match(time, rest, budget) == Ok(true)
            });
        }
        "ipv4" => return text.contains('.') && text.parse::<IpAddr>().is_ok(),
        "ipv6" => return text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => return text.parse::<ipnet::IpNet>().is_ok(),
        "k8sshortname" => return names::dns1123_label(text).is_empty(),
        "k8slongname" => return names::dns1123_subdomain(text).is_empty(),
        "hostname" => {
            let is_label = |label: &str| {
                (1..=63).contains(&label.len())
                    && !label.starts_with('-')
                    && !label.ends_with('-')
                    && label.chars().all(|c| c.is_alphanumeric() || c == '-')
            };
            return text.len() <= 255 && text.split('.').all(is_label);
        }
        "uri" => r"^(/|[A-Za-z][A-Za-z0-9+.-]*:)[^\x00-\x1f\x7f]*$",
        "email" => r"^([^<>]*<[^@\s<>]+@[^@\s<>]+>|[^@\s<>]+@[^@\s<>]+)$",
        "duration" => r"^[+-]?0$|\d\s*(ns|us|µs|ms|[smhdw]|nano|micro|milli)",
        "mac" => r"^[[:xdigit:]]{2}([:-][[:xdigit:]]{2}){5,19}$|^[[:xdigit:]]{4}(\.[[:xdigit:]]{4}){2,9}$",
        "uuid" => r"^[[:xdigit:]]{8}(-?[[:xdigit:]]{4}){3}-?[[:xdigit:]]{12}$",
        "uuid3" => r"^[[:xdigit:]]{8}-?[[:xdigit:]]{4}-?3[[:xdigit:]]{3}-?[[:xdigit:]]{4}-?[[:xdigit:]]{12}$",
        "uuid4" => {
            r"^[[:xdigit:]]{8}-?[[:xdigit:]]{4}-?4[[:xdigit:]]{3}-?[89abAB][[:xdigit:]]{3}-?[[:xdigit:]]{12}$"
        }
        "uuid5" => {
            r"^[[:xdigit:]]{8}-?[[:xdigit:]]{4}-?5[[:xdigit:]]{3}-?[89abAB][[:xdigit:]]{3}-?[[:xdigit:]]{12}$"
        }
        "bsonobjectid" => r"^[[:xdigit:]]{24}$",
        "hexcolor" => r"^#?([[:xdigit:]]{3}){1,2}$",
        "ssn" => r"^\d{3}[- ]?\d{2}[- ]?\d{4}$",
        _ => return true,
    };
    Pattern::is_match(source, text, budget) == Ok(true)
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok()
}
