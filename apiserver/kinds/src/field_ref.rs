//! A value together with its path, and the checks that many rules share.

use apimachinery::selector::LabelSelector;
use apimachinery::{FieldError, FieldErrors, Path, names};
use serde_json::Value;

use crate::json::{at, is_zero, same};

/// A value and where it is.
#[derive(Clone)]
pub struct FieldRef<'a> {
    /// The value; null if the field is absent.
    pub value: &'a Value,
    /// The path that validation errors report.
    pub path: Path,
}

impl<'a> FieldRef<'a> {
    pub(crate) fn root(value: &'a Value) -> Self {
        Self { value, path: Path::root() }
    }

    /// A field, which may be absent.
    pub(crate) fn get(&self, name: &str) -> FieldRef<'a> {
        FieldRef { value: at(self.value, &[name]), path: self.path.child(name) }
    }

    /// A field of a field.
    pub(crate) fn get2(&self, first: &str, second: &str) -> FieldRef<'a> {
        self.get(first).get(second)
    }

    /// The same value where upstream's errors name another path.
    pub(crate) fn blamed_on(&self, path: Path) -> FieldRef<'a> {
        FieldRef { value: self.value, path }
    }

    /// Whether the status of this object says that a condition holds.
    pub(crate) fn has_condition(&self, name: &str) -> bool {
        self.get2("status", "conditions")
            .items()
            .iter()
            .any(|condition| condition.get("type").text() == name && condition.get("status").text() == "True")
    }

    pub(crate) fn items(&self) -> Vec<FieldRef<'a>> {
        let items = self.value.as_array().map_or(&[][..], Vec::as_slice);
        let place = |(index, value)| FieldRef { value, path: self.path.index(index) };
        items.iter().enumerate().map(place).collect()
    }

    /// The entries of a map, in the order of their keys.
    pub(crate) fn entries(&self) -> Vec<(&'a str, FieldRef<'a>)> {
        let entries = self.value.as_object().into_iter().flatten();
        entries.map(|(key, value)| (key.as_str(), FieldRef { value, path: self.path.key(key) })).collect()
    }

    pub(crate) fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub(crate) fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    pub(crate) fn truth(&self) -> bool {
        self.value.as_bool().unwrap_or(false)
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.value.is_null()
    }

    /// Absent, or what Go calls zero.
    pub(crate) fn is_zero(&self) -> bool {
        is_zero(self.value)
    }

    pub(crate) fn len(&self) -> usize {
        match self.value {
            Value::Array(items) => items.len(),
            Value::Object(fields) => fields.len(),
            Value::String(text) => text.len(),
            _ => 0,
        }
    }

    pub(crate) fn invalid(&self, errors: &mut FieldErrors, detail: &str) {
        errors.push(FieldError::invalid(&self.path, self.value.clone(), detail));
    }

    pub(crate) fn forbidden(&self, errors: &mut FieldErrors, detail: &str) {
        errors.push(FieldError::forbidden(&self.path, detail));
    }

    pub(crate) fn missing(&self, errors: &mut FieldErrors, detail: &str) {
        errors.push(FieldError::required(&self.path, detail));
    }

    /// Must be there and not be empty. Answers whether it is.
    pub(crate) fn require(&self, errors: &mut FieldErrors) -> bool {
        if self.is_zero() {
            self.missing(errors, "");
        }
        !self.is_zero()
    }

    /// If there, must be a legal name of some sort.
    pub(crate) fn named(&self, errors: &mut FieldErrors, rule: fn(&str) -> Vec<String>) {
        if !self.is_zero() {
            errors.push_invalid(&self.path, self.text(), rule(self.text()));
        }
    }

    /// Must be there, and a legal name of some sort.
    pub(crate) fn require_named(&self, errors: &mut FieldErrors, rule: fn(&str) -> Vec<String>) {
        if self.require(errors) {
            self.named(errors, rule);
        }
    }

    /// Must be one of these words.
    pub(crate) fn one_of(&self, errors: &mut FieldErrors, words: &[&str]) {
        if !self.is_zero() && !words.contains(&self.text()) {
            errors.push(FieldError::not_supported(&self.path, self.value.clone(), words));
        }
    }

    /// Must be there and one of these words.
    pub(crate) fn require_one_of(&self, errors: &mut FieldErrors, words: &[&str]) {
        if self.require(errors) {
            self.one_of(errors, words);
        }
    }

    /// If there, must not be below zero.
    pub(crate) fn not_negative(&self, errors: &mut FieldErrors) {
        if self.int().is_some_and(|number| number < 0) {
            self.invalid(errors, "must be greater than or equal to 0");
        }
    }

    /// Must be a port number.
    pub(crate) fn port_number(&self, errors: &mut FieldErrors) {
        for message in names::port_number(self.int().unwrap_or(0)) {
            errors.push(FieldError::invalid(&self.path, self.int().unwrap_or(0), message));
        }
    }

    /// Must be a port number or the name of a port.
    pub(crate) fn port(&self, errors: &mut FieldErrors) {
        match self.value {
            Value::String(name) => errors.push_invalid(&self.path, name, names::port_name(name)),
            _ => self.port_number(errors),
        }
    }

    /// Must be an integer that is not negative, or a percentage.
    pub(crate) fn amount_or_percent(&self, errors: &mut FieldErrors) {
        match self.value {
            Value::String(text) => {
                let digits = text.strip_suffix('%').unwrap_or_default();
                if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
                    let detail = "a valid percent string must be a numeric string followed by an ending '%' \
                                  (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";
                    self.invalid(errors, detail);
                }
            }
            _ => self.not_negative(errors),
        }
    }

    /// Must not be more than 100%.
    pub(crate) fn at_most_all(&self, errors: &mut FieldErrors) {
        if self.percent().is_some_and(|percent| percent > 100) {
            self.invalid(errors, "must not be greater than 100%");
        }
    }

    /// The number before the percent sign.
    pub(crate) fn percent(&self) -> Option<i64> {
        self.text().strip_suffix('%')?.parse().ok()
    }

    /// Every key and value must be those of a label.
    pub(crate) fn labels(&self, errors: &mut FieldErrors) {
        for (key, value) in self.entries() {
            errors.push_invalid(&self.path, key, names::qualified_name(key));
            errors.push_invalid(&self.path, value.text(), names::label_value(value.text()));
        }
    }

    /// Must be a label selector.
    pub(crate) fn selector(&self, errors: &mut FieldErrors) -> Option<LabelSelector> {
        self.get("matchLabels").labels(errors);
        for item in self.get("matchExpressions").items() {
            let (operator, values) = (item.get("operator"), item.get("values"));
            match operator.text() {
                "In" | "NotIn" if values.len() == 0 => {
                    values.missing(errors, "must be specified when `operator` is 'In' or 'NotIn'")
                }
                "Exists" | "DoesNotExist" if values.len() > 0 => values
                    .forbidden(errors, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'"),
                "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
                _ => operator.invalid(errors, "not a valid selector operator"),
            }
            let key = item.get("key");
            errors.push_invalid(&key.path, key.text(), names::qualified_name(key.text()));
            for value in values.items() {
                errors.push_invalid(&value.path, value.text(), names::label_value(value.text()));
            }
        }
        LabelSelector::from_value((!self.is_absent()).then_some(self.value)).ok()
    }

    /// Must be an IP address in the form in which it is printed.
    pub(crate) fn ip(&self, errors: &mut FieldErrors) -> Option<std::net::IpAddr> {
        let ip = self.text().parse::<std::net::IpAddr>();
        match ip {
            Ok(ip) => Some(ip),
            Err(_) => {
                self.invalid(errors, "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)");
                None
            }
        }
    }

    /// Must be what it was.
    pub(crate) fn unchanged(&self, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        if !same(self.value, old.value) {
            errors.push(FieldError::immutable(&self.path, self.value.clone()));
        }
    }
}
