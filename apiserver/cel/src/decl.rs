//! Declared types: what an OpenAPI schema says about the type, the size and the JSON form of a value. The
//! upstream counterpart is `DeclType`.

use std::collections::BTreeMap;
use std::sync::Arc;

use resources::json::strings;
use serde_json::Value;

use crate::MAX_REQUEST_BYTES;
use crate::parser::RESERVED;
use crate::types::{Fields, Type};

/// The most bytes inside the quotes or brackets of a value that fills a request.
const MAX_CONTENT_BYTES: u64 = MAX_REQUEST_BYTES - 2;

/// A type with bounds on its size. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Decl(pub(crate) Arc<Inner>);

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) ty: Type,
    max_size: u64,
    min_serialized_size: u64,
    element: Option<Decl>,
    /// By JSON name.
    properties: BTreeMap<String, Decl>,
    pub(crate) list_type: ListType,
    pub(crate) form: Form,
}

/// How the JSON of a value is read, if its type does not say.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Form {
    Plain,
    /// A map in which every missing key has an empty map.
    Domains,
    /// An object whose one field names the type of the value, such as `{"version": "1.0.0"}`.
    Attribute,
    Quantity,
}

/// The value of `x-kubernetes-list-type`.
#[derive(Debug, PartialEq)]
pub(crate) enum ListType {
    Atomic,
    Set,
    /// With the names of the key fields.
    Map(Vec<String>),
}

impl Inner {
    fn new(ty: Type, max_size: u64, min_serialized_size: u64) -> Self {
        Self {
            ty,
            max_size,
            min_serialized_size,
            element: None,
            properties: BTreeMap::new(),
            list_type: ListType::Atomic,
            form: Form::Plain,
        }
    }

    fn object(properties: BTreeMap<String, Decl>, min_serialized_size: u64) -> Self {
        let mut fields = BTreeMap::new();
        for (name, decl) in &properties {
            // A reserved word is accessible both escaped and as it is.
            let plain = RESERVED.contains(&name.as_str()).then(|| name.clone());
            fields.extend(escape(name).into_iter().chain(plain).map(|field| (field, decl.0.ty.clone())));
        }
        Self { properties, ..Self::new(Type::Object(Arc::new(Fields(fields))), 0, min_serialized_size) }
    }
}

impl Decl {
    /// Declares a value of any type.
    pub fn dynamic() -> Self {
        Self::of(Type::Dyn)
    }

    /// Declares a value of unknown size.
    pub fn of(ty: Type) -> Self {
        Self::sized(ty, u64::MAX, None)
    }

    pub(crate) fn sized(ty: Type, max_size: u64, element: Option<Self>) -> Self {
        Self(Arc::new(Inner { element, ..Inner::new(ty, max_size, 1) }))
    }

    /// Converts a structural OpenAPI v3 schema. Returns `None` if CEL cannot access its values.
    ///
    /// A resource root always has `apiVersion`, `kind`, `metadata.name` and `metadata.generateName`.
    pub fn from_schema(schema: &Value, resource_root: bool) -> Option<Self> {
        let bound = |name: &str| schema[name].as_i64().map(|bound| bound.max(0).unsigned_abs());
        let nested =
            |schema: &Value| Self::from_schema(schema, schema["x-kubernetes-embedded-resource"] == true);
        // `maxLength` counts characters, each of up to four bytes.
        let max_bytes = bound("maxLength").map(|length| length.saturating_mul(4));
        let inner = match (schema["type"].as_str().unwrap_or(""), schema["format"].as_str().unwrap_or("")) {
            _ if schema["x-kubernetes-int-or-string"] == true => {
                Inner::new(Type::Dyn, max_bytes.unwrap_or(MAX_CONTENT_BYTES), 1)
            }
            ("boolean", _) => Inner::new(Type::Bool, 1, 4),
            ("integer", _) => Inner::new(Type::Int, 1, 1),
            ("number", _) => Inner::new(Type::Double, 1, 1),
            ("string", "byte") => Inner::new(Type::Bytes, bound("maxLength").unwrap_or(MAX_CONTENT_BYTES), 2),
            ("string", "duration") => Inner::new(Type::Duration, 32, 3),
            ("string", "date") => Inner::new(Type::Timestamp, 12, 12),
            ("string", "date-time") => Inner::new(Type::Timestamp, 32, 21),
            ("string", _) => {
                let longest = strings(&schema["enum"]).map(|value| value.len() as u64).max();
                Inner::new(Type::String, max_bytes.or(longest).unwrap_or(MAX_CONTENT_BYTES), 2)
            }
            ("array", _) => {
                let item = nested(&schema["items"])?;
                let max = bound("maxItems").unwrap_or(MAX_CONTENT_BYTES / (item.min_serialized_size() + 1));
                let list_type = match schema["x-kubernetes-list-type"].as_str() {
                    Some("set") => ListType::Set,
                    Some("map") => ListType::Map(
                        strings(&schema["x-kubernetes-list-map-keys"]).map(str::to_owned).collect(),
                    ),
                    _ => ListType::Atomic,
                };
                let ty = Type::list(item.0.ty.clone());
                Inner { element: Some(item), list_type, ..Inner::new(ty, max, 2) }
            }
            ("object", _) if schema["additionalProperties"].is_object() => {
                let value = nested(&schema["additionalProperties"])?;
                let max =
                    bound("maxProperties").unwrap_or(MAX_CONTENT_BYTES / (value.min_serialized_size() + 6));
                let ty = Type::map(Type::String, value.0.ty.clone());
                Inner { element: Some(value), ..Inner::new(ty, max, 2) }
            }
            ("object", _) => {
                let declared = schema["properties"].as_object().into_iter().flatten();
                let mut properties: BTreeMap<_, _> =
                    declared.filter_map(|(name, schema)| Some((name.clone(), nested(schema)?))).collect();
                if resource_root {
                    add_type_and_object_meta(&mut properties);
                }
                let required = strings(&schema["required"])
                    .filter(|name| schema["properties"][name]["default"].is_null());
                let sizes = required.filter_map(|name| {
                    Some(name.len() as u64 + 4 + properties.get(name)?.min_serialized_size())
                });
                let min_serialized_size = sizes.fold(2, u64::saturating_add).min(MAX_REQUEST_BYTES);
                Inner::object(properties, min_serialized_size)
            }
            _ => return None,
        };
        Some(Self(Arc::new(inner)))
    }

    /// Returns the declaration of an object's property, by its name in JSON.
    pub fn property(&self, json_name: &str) -> Option<&Self> {
        self.0.properties.get(json_name)
    }

    /// Returns the declaration of a list's items or a map's values.
    pub fn element(&self) -> Option<&Self> {
        self.0.element.as_ref()
    }

    /// Declares an optional value of this type, to be bound with [`Bindings::optional`](crate::Bindings::optional).
    #[must_use]
    pub fn optional(&self) -> Self {
        Self::sized(Type::optional(self.0.ty.clone()), self.max_size(), Some(self.clone()))
    }

    /// Returns the length of the shortest JSON text of a valid value.
    pub fn min_serialized_size(&self) -> u64 {
        self.0.min_serialized_size
    }

    /// Returns the most bytes of a string, or the most elements of a list or a map.
    pub fn max_size(&self) -> u64 {
        self.0.max_size
    }

    /// Declares the `request` variable of admission: an `AdmissionRequest` without its objects.
    pub fn admission_request() -> Self {
        let kind = || object(&["group", "version", "kind"], []);
        let resource = || object(&["group", "version", "resource"], []);
        let list = || Self::of(Type::list(Type::String));
        let extra = Self::of(Type::map(Type::String, Type::list(Type::String)));
        object(
            &["subResource", "requestSubResource", "name", "namespace", "operation"],
            [
                ("kind", kind()),
                ("resource", resource()),
                ("requestKind", kind()),
                ("requestResource", resource()),
                ("userInfo", object(&["username", "uid"], [("groups", list()), ("extra", extra)])),
                ("dryRun", Self::of(Type::Bool)),
                ("options", Self::dynamic()),
            ],
        )
    }

    /// Declares the `device` variable of selectors, with the limits of a ResourceSlice.
    pub(crate) fn device() -> Self {
        let leaf = |ty, form| Self(Arc::new(Inner { form, ..Inner::new(ty, 64, 1) }));
        let map = |value: Self, form| {
            let ty = Type::map(Type::String, value.0.ty.clone());
            Self(Arc::new(Inner { element: Some(value), form, ..Inner::new(ty, 32, 2) }))
        };
        let by_domain = |value| map(map(value, Form::Plain), Form::Domains);
        object(
            &[],
            [
                ("driver", leaf(Type::String, Form::Plain)),
                ("allowMultipleAllocations", Self::of(Type::Bool)),
                ("attributes", by_domain(leaf(Type::Dyn, Form::Attribute))),
                ("capacity", by_domain(leaf(Type::named("kubernetes.Quantity"), Form::Quantity))),
            ],
        )
    }

    /// Declares the `namespaceObject` variable of admission policies.
    pub fn namespace() -> Self {
        let time = || Self::of(Type::Timestamp);
        let map = || Self::of(Type::map(Type::String, Type::String));
        let list = || Self::of(Type::list(Type::String));
        let metadata = object(
            &["name", "generateName", "namespace", "UID", "resourceVersion"],
            [
                ("labels", map()),
                ("annotations", map()),
                ("creationTimestamp", time()),
                ("deletionTimestamp", time()),
                ("deletionGracePeriodSeconds", Self::of(Type::Int)),
                ("generation", Self::of(Type::Int)),
                ("finalizers", list()),
            ],
        );
        let condition = object(&["status", "type", "message", "reason"], [("lastTransitionTime", time())]);
        let conditions = Self::sized(Type::list(condition.0.ty.clone()), u64::MAX, Some(condition));
        let status = object(&["phase"], [("conditions", conditions)]);
        object(
            &[],
            [("metadata", metadata), ("spec", object(&[], [("finalizers", list())])), ("status", status)],
        )
    }
}

/// Declares an object with the given string properties and other properties.
fn object<const N: usize>(strings: &[&str], others: [(&str, Decl); N]) -> Decl {
    let string = Decl(Arc::new(Inner::new(Type::String, MAX_CONTENT_BYTES, 2)));
    let properties = strings.iter().map(|name| (*name, string.clone())).chain(others);
    Decl(Arc::new(Inner::object(properties.map(|(name, decl)| (name.to_owned(), decl)).collect(), 2)))
}

fn add_type_and_object_meta(properties: &mut BTreeMap<String, Decl>) {
    let names = ["name", "generateName"];
    let declared = properties
        .get("metadata")
        .is_some_and(|metadata| names.iter().all(|name| metadata.property(name).is_some()));
    if !(declared && properties.contains_key("kind") && properties.contains_key("apiVersion")) {
        properties
            .extend(object(&["apiVersion", "kind"], [("metadata", object(&names, []))]).0.properties.clone());
    }
}

const ESCAPES: [(&str, &str); 4] =
    [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];

/// Returns the identifier by which CEL accesses a property, or `None` if the property is inaccessible.
pub fn escape(name: &str) -> Option<String> {
    if RESERVED.contains(&name) {
        return Some(format!("__{name}__"));
    }
    let valid = !name.chars().next()?.is_ascii_digit()
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-/".contains(c));
    valid.then(|| ESCAPES.iter().fold(name.to_owned(), |name, (plain, escaped)| name.replace(plain, escaped)))
}

/// Reverses [`escape`].
pub(crate) fn unescape(field: &str) -> String {
    let word = field.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = word.filter(|word| RESERVED.contains(word)) {
        return word.to_owned();
    }
    let (mut name, mut rest) = (String::new(), field);
    while let Some(start) = rest.find("__") {
        name.push_str(&rest[..start]);
        let (plain, escaped) =
            ESCAPES.into_iter().find(|(_, escaped)| rest[start..].starts_with(escaped)).unwrap_or(("_", "_"));
        name.push_str(plain);
        rest = &rest[start + escaped.len()..];
    }
    name + rest
}
