//! The parser of `facts/schema.txt`, which holds the OpenAPI extensions and defaults that k8s-openapi omits.

use std::collections::HashMap;

use serde_json::Value;

/// The contents of `facts/schema.txt`, by type and field. The field `.` denotes the type itself.
pub(crate) struct Facts {
    pub(crate) types: HashMap<&'static str, HashMap<&'static str, FieldFacts>>,
}

/// The Kubernetes OpenAPI extensions and the default of one field.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldFacts {
    pub(crate) list_set: bool,
    pub(crate) list_keys: Vec<&'static str>,
    pub(crate) list_atomic: bool,
    pub(crate) map_atomic: bool,

    pub(crate) map_granular: bool,
    pub(crate) merge: Option<&'static str>,
    pub(crate) retain_keys: bool,
    pub(crate) replace: bool,
    pub(crate) default: Option<Value>,
    /// The allowed values of the field or its items, as JSON.
    pub(crate) allowed: Option<&'static str>,
    /// Of a type: its unions as JSON, its required fields, and the fields whose default is their zero value.
    pub(crate) unions: Option<&'static str>,
    pub(crate) required: Vec<&'static str>,
    pub(crate) zero: Vec<&'static str>,
}

impl Facts {
    pub(crate) fn read() -> Self {
        let mut types: HashMap<_, HashMap<_, _>> = HashMap::new();
        let mut name = "";
        for line in include_str!("../../facts/schema.txt").lines().filter(|line| !line.starts_with('#')) {
            match line.strip_prefix("  ") {
                Some(fact) => {
                    let (field, words) =
                        fact.split_once(' ').expect("invariant: facts/schema.txt is well-formed");
                    types.entry(name).or_default().insert(field, FieldFacts::read(words));
                }
                None => name = line,
            }
        }
        Self { types }
    }

    pub(crate) fn of(&self, type_name: &str, field: &str) -> Option<&FieldFacts> {
        self.types.get(type_name)?.get(field)
    }
}

impl FieldFacts {
    fn read(words: &'static str) -> Self {
        let mut facts = Self::default();
        for word in words.split(' ') {
            match word.split_once('=') {
                None if word == "replace" => facts.replace = true,
                None => facts.retain_keys |= word == "retainKeys",
                Some(("list", "set")) => facts.list_set = true,
                Some(("list", "atomic")) => facts.list_atomic = true,
                Some(("list", keys)) => {
                    facts.list_keys = keys.trim_start_matches("map:").split(',').collect();
                }
                Some(("map", "granular")) => facts.map_granular = true,
                Some(("map", kind)) => facts.map_atomic = kind == "atomic",
                Some(("merge", key)) => facts.merge = Some(key),
                Some(("default", json)) => facts.default = serde_json::from_str(json).ok(),
                Some(("enum", json)) => facts.allowed = Some(json),
                Some(("unions", json)) => facts.unions = Some(json),
                Some(("required", names)) => facts.required = names.split(',').collect(),
                Some(("zero", names)) => facts.zero = names.split(',').collect(),
                Some(_) => {}
            }
        }
        facts
    }
}
