//! Kubernetes' URL library.

use std::collections::BTreeMap;
use std::rc::Rc;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::meter::{Meter, Outcome, STEP, failure};
use crate::value::url::Url;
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
