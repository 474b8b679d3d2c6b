//! Validation of custom resources against their OpenAPI schema, with ratcheting (KEP-4008): a value that an
//! update leaves unchanged is not checked again. The upstream counterparts are
//! `k8s.io/apiextensions-apiserver/pkg/apiserver/validation` and `k8s.io/kube-openapi/pkg/validation`.
//!
//! Junctors, enums and patterns can cost the size of the schema times that of the object. Unlike upstream, which
//! relies on preemption, a run is therefore charged to a budget, in CEL's units of cost.

use std::cmp::Ordering;
use std::collections::HashSet;

use apimachinery::field_error::LazyPath;
use apimachinery::status::quote;
use apimachinery::{FieldError, FieldErrors, GroupVersion, Path, interrupt, names, weight};
use cel::{Budget, Pattern};
use serde_json::{Number, Value};

use super::formats;
use super::structural::Structural;
use crate::field_ref::FieldRef;
use crate::json::{Fields, list, text};
use crate::schema::object_meta_schema;

/// The budget for one object, or for all defaults of one CRD: a few seconds at worst.
pub(crate) const COST_MAX: u64 = 5_000_000;
/// The bytes that are compared or copied for one unit of cost.
const BYTES_PER_COST: usize = 256;

/// One validation run.
pub(crate) struct Validator<'a> {
    pub(crate) budget: &'a mut Budget,
    pub(crate) errors: &'a mut FieldErrors,
}

/// Returns a field path, or upstream's rendering of the root.
pub(super) fn shown(path: &LazyPath<'_>) -> Path {
    if matches!(path, LazyPath::Root) { Path::new("<nil>") } else { path.path() }
}

impl Validator<'_> {
    /// Validates the value at `path`.
    pub(crate) fn run(self, schema: Structural<'_>, value: &Value, old: Option<&Value>, path: &LazyPath<'_>) {
        let mut found = FieldErrors::new();
        Validator { budget: self.budget, errors: &mut found }.check(schema, value, old, path);
        if self.budget.remaining() > 0 {
            self.errors.extend(found.iter().cloned());
            return;
        }
        // What was found is incomplete, and may be due to a check that was cut short.
        if let Err(interrupted) = interrupt::check() {
            return self.errors.push(FieldError::forbidden(&shown(path), interrupted.to_string()));
        }
        let detail = "schema validation ran out of cost budget; make the object smaller, or use fewer allOf, anyOf, \
                      oneOf and enum entries and simpler patterns in the schema";
        self.errors.push(FieldError::forbidden(&shown(path), detail));
    }

    /// Charges for `steps` lookups and `bytes` of text. Returns whether the run may continue.
    fn charge(&mut self, steps: usize, bytes: usize) -> bool {
        self.budget.charge((steps + bytes / BYTES_PER_COST) as u64).is_ok() && !self.errors.is_full()
    }

    fn check(&mut self, schema: Structural<'_>, value: &Value, old: Option<&Value>, path: &LazyPath<'_>) {
        if !self.charge(1, 0) || old == Some(value) || (value.is_null() && schema.is_nullable()) {
            return;
        }
        let wanted = if schema.is_int_or_string() { "integer,string" } else { schema.type_name() };
        let found = type_of(value);
        let fits = |wanted: &str| wanted == found || (wanted, found) == ("number", "integer");
        if !wanted.is_empty() && !wanted.split(',').any(fits) {
            self.wrong_type(path, wanted, found);
            return;
        }
        self.check_junctors(schema, value, path);
        match value {
            Value::String(text) => self.check_string(schema, text, path),
            Value::Number(number) => self.check_number(schema, number, path),
            Value::Array(items) => self.check_list(schema, items, old, path),
            Value::Object(fields) => self.check_object(schema, fields, old, path),
            Value::Null | Value::Bool(_) => {}
        }
        if schema.is_embedded_resource() && value.is_object() {
            let resource = FieldRef::root(value).with_path(path.path());
            self.charge(8, 64 * resource.path.as_str().len());
            check_embedded_resource(&resource, self.errors);
        }
        let allowed = list(schema.0, &["enum"]);
        if allowed.is_empty() || !self.charge(0, allowed.iter().map(weight::of).sum::<usize>() / 4) {
            return;
        }
        let equals =
            |other: &Value| other == value || (other.is_number() && other.as_f64() == value.as_f64());
        if !allowed.iter().any(equals) {
            let texts: Vec<String> = allowed
                .iter()
                .map(|item| item.as_str().map_or_else(|| item.to_string(), str::to_owned))
                .collect();
            let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
            self.errors.push(FieldError::not_supported(&shown(path), value.clone(), &texts));
        }
    }

    fn invalid(&mut self, path: &LazyPath<'_>, value: impl Into<Value>, rule: std::fmt::Arguments<'_>) {
        self.errors.push(FieldError::invalid(&shown(path), value, format!("{} in body {rule}", path.path())));
    }

    fn wrong_type(&mut self, path: &LazyPath<'_>, wanted: &str, found: &str) {
        let detail = format!("{} in body must be of type {wanted}: {}", path.path(), quote(found));
        self.errors.push(FieldError::type_invalid(&shown(path), found, detail));
    }

    /// Returns the errors of a value under one alternative of a junctor.
    fn branch(&mut self, schema: &Value, value: &Value, path: &LazyPath<'_>) -> FieldErrors {
        let mut errors = FieldErrors::new();
        Validator { budget: self.budget, errors: &mut errors }.check(Structural(schema), value, None, path);
        for error in errors.iter() {
            let quoted = error.value.as_ref().map_or(0, weight::of);
            self.charge(2, 8 * (error.field.len() + error.detail.len()) + quoted);
        }
        errors
    }

    fn fail_junctor(&mut self, path: &LazyPath<'_>, rule: &str, causes: &FieldErrors) {
        let detail = format!("{} {rule}", quote(path.path().as_str()));
        self.errors.push(FieldError::invalid(&shown(&LazyPath::Root), "", detail));
        self.errors.extend(causes.iter().cloned());
    }

    fn check_junctors(&mut self, schema: Structural<'_>, value: &Value, path: &LazyPath<'_>) {
        for junctor in ["anyOf", "oneOf", "allOf"] {
            let branches = list(schema.0, &[junctor]);
            let (mut valid, mut causes) = (0, FieldErrors::new());
            for branch in branches {
                let errors = self.branch(branch, value, path);
                if self.budget.remaining() == 0 {
                    return;
                } else if errors.is_empty() {
                    valid += 1;
                } else if junctor == "allOf" {
                    causes.extend(errors.iter().cloned());
                } else if causes.is_empty() || errors.len() < causes.len() {
                    // Only the errors of the closest alternative are shown.
                    causes = errors;
                }
            }
            let one = "must validate one and only one schema (oneOf).";
            let rule = match (junctor, valid) {
                _ if branches.is_empty() => continue,
                ("anyOf", 0) => "must validate at least one schema (anyOf)".to_owned(),
                ("oneOf", 0) => format!("{one} Found none valid"),
                ("oneOf", 2..) => {
                    causes = FieldErrors::new();
                    format!("{one} Found {valid} valid alternatives")
                }
                ("allOf", 0) => "must validate all the schemas (allOf). None validated".to_owned(),
                ("allOf", _) if !causes.is_empty() => "must validate all the schemas (allOf)".to_owned(),
                _ => continue,
            };
            self.fail_junctor(path, &rule, &causes);
        }
        if schema.0.get("not").is_some_and(|branch| self.branch(branch, value, path).is_empty()) {
            self.fail_junctor(path, "must not validate the schema (not)", &FieldErrors::new());
        }
    }

    fn check_string(&mut self, schema: Structural<'_>, value: &str, path: &LazyPath<'_>) {
        let (pattern, format) = (text(schema.0, &["pattern"]), text(schema.0, &["format"]));
        // Parsing a format takes longer than counting characters.
        let scanned = value.len() * if format.is_empty() { 1 } else { 16 };
        if !self.charge(0, scanned + 16 * format.len()) {
            return;
        }
        if let Some(max) = limit(schema, "maxLength").filter(|max| value.chars().count() > *max) {
            self.errors.push(FieldError::too_long(&shown(path), max));
        } else if let Some(min) = limit(schema, "minLength").filter(|min| value.chars().count() < *min) {
            self.invalid(path, value, format_args!("should be at least {min} chars long"));
        } else if !pattern.is_empty() && Pattern::is_match(pattern, value, self.budget) != Ok(true) {
            self.invalid(path, value, format_args!("should match '{pattern}'"));
        }
        if !format.is_empty() && !formats::matches(format, value, self.budget) {
            self.wrong_type(path, format, value);
        }
    }

    fn check_number(&mut self, schema: Structural<'_>, number: &Number, path: &LazyPath<'_>) {
        let value = number.as_f64().unwrap_or_default();
        for (keyword, exclusive, beyond, relation) in [
            ("minimum", "exclusiveMinimum", Ordering::Less, "greater than"),
            ("maximum", "exclusiveMaximum", Ordering::Greater, "less than"),
        ] {
            let Some(bound) = schema.0[keyword].as_f64() else { continue };
            let is_exclusive = schema.0[exclusive] == true;
            if value.partial_cmp(&bound) == Some(beyond) || (is_exclusive && value == bound) {
                let or_equal = if is_exclusive { "" } else { " or equal to" };
                self.invalid(path, number.clone(), format_args!("should be {relation}{or_equal} {bound}"));
            }
        }
        if let Some(factor) = schema.0["multipleOf"].as_f64() {
            let quotient = value / factor;
            let tolerance = 4.0 * f64::EPSILON * quotient.abs();
            if factor <= 0.0 || (quotient - quotient.round()).abs() > tolerance {
                self.invalid(path, number.clone(), format_args!("should be a multiple of {factor}"));
            }
        }
        if schema.type_name() == "integer"
            && schema.0["format"] == "int32"
            && !(f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&value)
        {
            let detail =
                format!("Checked value must be of type integer with format int32 in {}", path.path());
            self.errors.push(FieldError::invalid(&shown(&LazyPath::Root), "", detail));
        }
    }

    fn check_size(&mut self, schema: Structural<'_>, size: usize, keywords: [&str; 3], path: &LazyPath<'_>) {
        let [min, max, unit] = keywords;
        if let Some(min) = limit(schema, min).filter(|min| size < *min) {
            self.invalid(path, size, format_args!("should have at least {min} {unit}"));
        }
        if let Some(max) = limit(schema, max).filter(|max| size > *max) {
            self.errors.push(FieldError::too_many(&shown(path), size, max));
        }
    }

    fn check_list(
        &mut self,
        schema: Structural<'_>,
        items: &[Value],
        old: Option<&Value>,
        path: &LazyPath<'_>,
    ) {
        if let Some(item_schema) = schema.items() {
            for (index, (item, old)) in schema.correlate(items, old).enumerate() {
                if self.budget.remaining() == 0 || self.errors.is_full() {
                    return;
                }
                self.check(item_schema, item, old, &LazyPath::Item(path, index));
            }
        }
        self.check_size(schema, items.len(), ["minItems", "maxItems", "items"], path);
        let mut seen = HashSet::new();
        for (index, item) in items.iter().enumerate() {
            let key = match schema.list_type() {
                _ if self.errors.is_full() => return,
                "set" => item.clone(),
                "map" => schema.item_key(item),
                _ => return,
            };
            if let Some(key) = seen.replace(key) {
                self.errors.push(FieldError::duplicate(&path.path().index(index), key));
            }
        }
    }

    fn check_object(
        &mut self,
        schema: Structural<'_>,
        fields: &Fields,
        old: Option<&Value>,
        path: &LazyPath<'_>,
    ) {
        self.check_size(schema, fields.len(), ["minProperties", "maxProperties", "properties"], path);
        for (name, value) in fields {
            if !self.charge(1, name.len()) {
                return;
            }
            if let Some(field) = schema.field(name) {
                self.check(field, value, old.and_then(|old| old.get(name)), &LazyPath::Field(path, name));
            } else if schema.0["additionalProperties"] == false {
                let detail = format!("{}.{name} in body is a forbidden property", path.path());
                self.errors.push(FieldError::invalid(&shown(path), name.as_str(), detail));
            }
        }
        for name in list(schema.0, &["required"]).iter().filter_map(Value::as_str) {
            if !self.charge(1, name.len()) {
                return;
            }
            if !fields.contains_key(name) {
                self.errors.push(FieldError::required(&path.path().child(name), ""));
            }
        }
    }
}

fn limit(schema: Structural<'_>, keyword: &str) -> Option<usize> {
    schema.0[keyword].as_u64()?.try_into().ok()
}

fn type_of(value: &Value) -> &'static str {
    // Integers beyond this magnitude have no exact floating-point form.
    const EXACT_MAX: f64 = (1u64 << 53) as f64;
    let is_whole = |number: f64| number.fract() == 0.0 && number.abs() < EXACT_MAX;
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() || number.as_f64().is_some_and(is_whole) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn check_embedded_resource(resource: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (api_version, kind) = (resource.get("apiVersion"), resource.get("kind"));
    for field in [&api_version, &kind] {
        match field.value.as_str() {
            None if field.is_absent() => field.required(errors, ""),
            None => field.invalid(errors, "must be a string"),
            Some("") => field.invalid(errors, "must not be empty"),
            Some(_) => {}
        }
    }
    if let Err(error) = GroupVersion::parse(api_version.text()) {
        api_version.invalid(errors, &error.to_string());
    }
    let reasons = names::dns1035_label(&kind.text().to_lowercase());
    if !kind.text().is_empty() && !reasons.is_empty() {
        kind.invalid(
            errors,
            &format!("may have mixed case, but should otherwise match: {}", reasons.join(",")),
        );
    }
    let metadata = resource.get("metadata");
    if let Some(issue) = object_meta_schema().check_types(metadata.value).first() {
        metadata.invalid(errors, &issue.to_string());
        return;
    }
    metadata.get("name").check_name(errors, names::path_segment_name);
    metadata.get("labels").labels(errors);
}
