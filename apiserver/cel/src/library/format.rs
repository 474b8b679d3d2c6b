//! Kubernetes' library of named string formats.

use apimachinery::names;
use base64::prelude::{BASE64_STANDARD, Engine};

use crate::meter::{Meter, Outcome};
use crate::value::Val;
use crate::value::time;
use crate::value::url::Url;

/// Returns the violations of a format.
type Validator = fn(&str) -> Vec<String>;

pub(super) const FORMATS: [(&str, Validator); 13] = [
    ("dns1123Label", names::dns1123_label),
    ("dns1123Subdomain", names::dns1123_subdomain),
    ("dns1035Label", names::dns1035_label),
    ("qualifiedName", names::qualified_name),
    ("dns1123LabelPrefix", |text| names::dns1123_label(&names::mask_trailing_dash(text))),
    ("dns1123SubdomainPrefix", |text| names::dns1123_subdomain(&names::mask_trailing_dash(text))),
    ("dns1035LabelPrefix", |text| names::dns1035_label(&names::mask_trailing_dash(text))),
    ("labelValue", names::label_value),
    ("uri", |text| {
        Url::parse(text).err().map(|error| format!("parse {text:?}: {error}")).into_iter().collect()
    }),
    ("uuid", |text| unless(is_uuid(text), "does not match the UUID format")),
    ("byte", |text| unless(BASE64_STANDARD.decode(text).is_ok(), "invalid base64")),
    ("date", |text| unless(time::parse_date(text).is_some(), "invalid date")),
    ("datetime", |text| unless(time::parse_timestamp(text).is_some(), "invalid datetime")),
];

fn unless(valid: bool, message: &str) -> Vec<String> {
    if valid { Vec::new() } else { vec![message.to_owned()] }
}

/// The dashes between the groups are optional.
fn is_uuid(text: &str) -> bool {
    let rest = [8, 4, 4, 4, 12].into_iter().try_fold(text, |rest, length| {
        let (group, rest) =
            rest.strip_prefix('-').filter(|_| length != 8).unwrap_or(rest).split_at_checked(length)?;
        group.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(rest)
    });
    rest == Some("")
}

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], _: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let find = |wanted: &str| FORMATS.into_iter().find(|(name, _)| *name == wanted);
    Ok(match (name, args) {
        ("format.named", [Val::String(wanted)]) => {
            Some(Val::optional(find(wanted).map(|(name, _)| Val::Format(name)))?)
        }
        ("validate", [Val::Format(format), Val::String(text)]) => {
            let violations: Vec<_> =
                find(format).into_iter().flat_map(|(_, validate)| validate(text)).map(Val::string).collect();
            Some(Val::optional((!violations.is_empty()).then(|| Val::list(violations)).transpose()?)?)
        }
        _ => name.strip_prefix("format.").and_then(find).map(|(name, _)| Val::Format(name)),
    })
}
