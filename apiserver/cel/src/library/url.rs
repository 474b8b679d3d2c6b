//! Kubernetes' URL library. Like Go's `net/url`, and unlike a WHATWG parser, it does not normalize.

use std::collections::BTreeMap;
use std::rc::Rc;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::meter::{Meter, Outcome, STEP, failure};
use crate::value::{Key, Val};

const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

#[derive(Default, PartialEq)]
pub(crate) struct Url {
    /// The length of the source text.
    pub(crate) len: usize,
    scheme: String,
    host: String,
    path: String,
    query: String,
}

impl Url {
    /// Parses an absolute URL or an absolute path.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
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

    fn hostname_and_port(&self) -> (&str, &str) {
        let (name, port) =
            self.host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((&self.host, ""));
        (name.trim_matches(['[', ']']), port)
    }
}

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    Ok(Some(match (name, args) {
        ("url", [Val::String(text)]) => {
            let invalid = |error| {
                failure(format!(
                    "URL parse error during conversion from string: parse {:?}: {error}",
                    &**text
                ))
            };
            Val::Url(Rc::new(Url::parse(text).map_err(invalid)?))
        }
        ("isURL", [Val::String(text)]) => Val::Bool(Url::parse(text).is_ok()),
        ("getScheme", [Val::Url(url)]) => Val::string(&url.scheme),
        ("getHost", [Val::Url(url)]) => Val::string(&url.host),
        ("getHostname", [Val::Url(url)]) => Val::string(url.hostname_and_port().0),
        ("getPort", [Val::Url(url)]) => Val::string(url.hostname_and_port().1),
        ("getEscapedPath", [Val::Url(url)]) => {
            Val::string(utf8_percent_encode(&url.path, ESCAPED_IN_PATH).to_string())
        }
        ("getQuery", [Val::Url(url)]) => {
            let mut values: BTreeMap<Key, Vec<Val<'a>>> = BTreeMap::new();
            for (key, value) in form_urlencoded::parse(url.query.as_bytes()) {
                meter.work(12 * STEP)?;
                values.entry(Key::String(key.into())).or_default().push(Val::string(value));
            }
            Val::map(
                values
                    .into_iter()
                    .map(|(key, values)| Ok((key, Val::list(values)?)))
                    .collect::<Outcome<_>>()?,
                None,
            )?
        }
        _ => return Ok(None),
    }))
}
