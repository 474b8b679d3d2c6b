//! Validation rules for `metadata.name`, the counterpart of upstream's `ValidateNameFunc`.

use apimachinery::names;

/// The syntax of `metadata.name` for a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// A DNS-1123 subdomain.
    Subdomain,
    /// A DNS-1123 label.
    Label,
    /// Any single URL path segment.
    PathSegment,
    /// An IP address in canonical form.
    IpAddress,
    /// A name derived from the spec, such as `<plural>.<group>`, and validated by the kind's strategy.
    FromSpec,
}

impl NameRule {
    /// Returns the validation messages for a name, or for a `generateName` if `prefix` is set.
    pub fn check(self, name: &str, prefix: bool) -> Vec<String> {
        let masked;
        let name = if prefix && matches!(self, Self::Subdomain | Self::Label) {
            masked = names::mask_trailing_dash(name);
            &masked
        } else {
            name
        };
        match self {
            Self::Subdomain => names::dns1123_subdomain(name),
            Self::Label => names::dns1123_label(name),
            Self::PathSegment if prefix => names::path_segment_prefix(name),
            Self::PathSegment | Self::FromSpec => names::path_segment_name(name),
            Self::IpAddress => match name.parse::<std::net::IpAddr>() {
                Ok(ip) if ip.to_string() == name => Vec::new(),
                Ok(ip) => vec![format!("must be in canonical form ({:?})", ip.to_string())],
                Err(_) => {
                    vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()]
                }
            },
        }
    }
}
