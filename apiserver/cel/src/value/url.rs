//! URLs. Like Go's `net/url`, and unlike a WHATWG parser, this parser does not normalize.

#[derive(Default, PartialEq)]
pub(crate) struct Url {
    /// The length of the source text.
    pub(crate) len: usize,
    pub(crate) scheme: String,
    pub(crate) host: String,
    pub(crate) path: String,
    pub(crate) query: String,
}

impl Url {
    /// Parses an absolute URL or an absolute path.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        if text.contains(|c: char| c.is_ascii_control()) {
            return Err("net/url: invalid control character in URL");
        }
        let rest = text.split('#').next().unwrap_or(text);
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
        let (scheme, rest) =
            rest.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", rest));
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None if rest.starts_with('/') => ("", rest),
            None if scheme.is_empty() => return Err("invalid URI for request"),
            None => ("", ""),
        };
        if !rest
            .split('%')
            .skip(1)
            .all(|after| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
        {
            return Err("invalid URL escape");
        }
        let host = authority.rsplit('@').next().unwrap_or(authority);
        if authority.contains([' ', '\\', '^', '`', '{', '|', '}'])
            || host.starts_with('[') != host.contains(']')
        {
            return Err("invalid character in host name");
        }
        let url = Self {
            len: text.len(),
            scheme: scheme.to_ascii_lowercase(),
            host: host.to_owned(),
            path: path.to_owned(),
            query: query.to_owned(),
        };
        if url.hostname_and_port().1.bytes().all(|byte| byte.is_ascii_digit()) {
            Ok(url)
        } else {
            Err("invalid port after host")
        }
    }

    pub(crate) fn hostname_and_port(&self) -> (&str, &str) {
        let (name, port) =
            self.host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((&self.host, ""));
        (name.trim_matches(['[', ']']), port)
    }
}
