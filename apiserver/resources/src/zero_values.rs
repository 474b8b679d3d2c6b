//! Go's zero values: the form that a built-in object takes after a round trip through upstream's Go types.
//!
//! A field that is not a pointer cannot distinguish unset from zero. With `omitempty` both serialize as
//! absent, and without it both serialize as the zero value. Go clients rewrite every object that they update
//! in this way, so the API server stores this form, and objects are compared in it. The upstream counterpart
//! is `encoding/json` applied to `k8s.io/api`.
//!
//! ```
//! use resources::zero_values::GoType;
//! use serde_json::json;
//!
//! let pod_spec = GoType::named("core/v1.PodSpec").expect("a built-in type");
//! let mut spec = json!({"hostNetwork": false, "hostUsers": false, "containers": [{"name": "c"}]});
//! pod_spec.normalize(&mut spec);
//! assert_eq!(spec, json!({"hostUsers": false, "containers": [{"name": "c", "resources": {}}]}));
//! ```
//!
//! `facts/zero_values.txt` lists the kinds (`apiVersion kind type`) and then the types (`:type`). Each field
//! has a name, a rule and, if it contains structs, their type, prefixed with `{}` for a map. The rule is `-`
//! for a pointer, `?` if the zero value is omitted, and otherwise the JSON of the zero value.

use std::collections::HashMap;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use crate::json::is_zero;
use crate::quantity::Quantity;

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    Table::parse(include_str!("../facts/zero_values.txt"))
        .expect("invariant: facts/zero_values.txt is well-formed")
});

/// A struct of upstream's API.
#[derive(Clone, Copy, Debug)]
pub struct GoType(usize);

impl GoType {
    /// Returns the type of a built-in kind.
    pub fn of_kind(api_version: &str, kind: &str) -> Option<Self> {
        TABLE.kinds.get(api_version)?.get(kind).copied()
    }

    /// Returns a type by its package and name, such as `core/v1.PodTemplateSpec`.
    pub fn named(name: &str) -> Option<Self> {
        TABLE.names.get(name).copied()
    }

    /// Removes the zero values that Go omits and adds those that it always serializes. Resource lists are
    /// rounded up to thousandths, as upstream's defaulting does. Idempotent.
    pub fn normalize(self, value: &mut Value) {
        self.rewrite(value, Stage::Stored);
    }

    /// Like [`normalize`](Self::normalize), but keeps the empty lists that only storage turns into nil.
    pub fn normalize_decoded(self, value: &mut Value) {
        self.rewrite(value, Stage::Decoded);
    }

    fn rewrite(self, value: &mut Value, stage: Stage) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.rewrite(item, stage)),
            Value::Object(fields) => TABLE.structs[self.0].normalize(fields, stage),
            _ => {}
        }
    }

    /// Returns whether two values are stored identically.
    pub fn equivalent(self, mut left: Value, mut right: Value) -> bool {
        self.normalize(&mut left);
        self.normalize(&mut right);
        left == right
    }
}

/// How far an object has traveled through upstream's API server.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Decoded,
    Stored,
}

#[derive(Default)]
struct Table {
    kinds: HashMap<&'static str, HashMap<&'static str, GoType>>,
    names: HashMap<&'static str, GoType>,
    structs: Vec<Struct>,
}

#[derive(Default)]
struct Struct {
    /// The fields that are always serialized, and their zero values.
    always_present: Vec<(&'static str, Value)>,
    /// Sorted by name. Pointers to scalars need no rule and are not listed.
    fields: Vec<Field>,
}

struct Field {
    name: &'static str,
    empty: WhenEmpty,
    content: Content,
}

/// The treatment of a value that is `0`, `false` or empty.
#[derive(Clone, Copy)]
enum WhenEmpty {
    Keep,
    Omit,
    /// An empty list or map is stored as nil, which serializes as `null`.
    Nil,
}

#[derive(Clone, Copy)]
enum Content {
    Scalars,
    Quantities,
    /// A struct or a list of structs.
    Structs(GoType),
    StructsByKey(GoType),
}

impl Struct {
    fn normalize(&self, fields: &mut Map<String, Value>, stage: Stage) {
        for (name, zero) in &self.always_present {
            if fields.get(*name).is_none_or(Value::is_null) {
                fields.insert((*name).to_owned(), zero.clone());
            }
        }
        fields.retain(|name, value| {
            let index = self.fields.binary_search_by(|field| field.name.cmp(name.as_str()));
            index.map_or(true, |index| self.fields[index].normalize(value, stage))
        });
    }
}

impl Field {
    /// Normalizes the field's value and returns whether it is serialized.
    fn normalize(&self, value: &mut Value, stage: Stage) -> bool {
        match (self.content, &mut *value) {
            (Content::Structs(of), value) => of.rewrite(value, stage),
            (Content::StructsByKey(of), Value::Object(map)) => {
                map.values_mut().for_each(|value| of.rewrite(value, stage));
            }
            (Content::Quantities, Value::Object(map)) => map.values_mut().for_each(round_up),
            _ => {}
        }
        match self.empty {
            WhenEmpty::Omit => !is_zero(value),
            WhenEmpty::Nil if stage == Stage::Stored && value.as_array().is_some_and(Vec::is_empty) => {
                *value = Value::Null;
                true
            }
            WhenEmpty::Keep | WhenEmpty::Nil => true,
        }
    }
}

fn round_up(value: &mut Value) {
    // In canonical form, only these notations can be finer than a thousandth.
    let may_be_finer = value.as_str().is_some_and(|text| text.contains(['u', 'n', 'e']));
    if may_be_finer && let Some(quantity) = Quantity::from_value(value) {
        *value = Value::String(quantity.rounded_to_millis().to_string());
    }
}

impl Table {
    fn parse(text: &'static str) -> Option<Self> {
        let lines = || text.lines().filter(|line| !line.starts_with('#'));
        let names = lines().filter_map(|line| line.strip_prefix(':')).zip((0..).map(GoType));
        let mut table = Self { names: names.collect(), ..Self::default() };
        for line in lines() {
            let mut columns = line.split_ascii_whitespace();
            if line.starts_with(':') {
                table.structs.push(Struct::default());
            } else if line.starts_with(' ') {
                table.add_field(columns.next()?, columns.next()?, columns.next())?;
            } else {
                let (api_version, kind) = (columns.next()?, columns.next()?);
                let of = *table.names.get(columns.next()?)?;
                table.kinds.entry(api_version).or_default().insert(kind, of);
            }
        }
        table.structs.iter_mut().for_each(|of| of.fields.sort_by_key(|field| field.name));
        Some(table)
    }

    fn add_field(&mut self, name: &'static str, rule: &str, content: Option<&str>) -> Option<()> {
        let content = match content {
            None => Content::Scalars,
            Some("ResourceList") => Content::Quantities,
            Some(of) => match of.strip_prefix("{}") {
                Some(of) => Content::StructsByKey(*self.names.get(of)?),
                None => Content::Structs(*self.names.get(of)?),
            },
        };
        let owner = self.structs.last_mut()?;
        let empty = match rule {
            "-" => WhenEmpty::Keep,
            "?" => WhenEmpty::Omit,
            zero => {
                owner.always_present.push((name, serde_json::from_str(zero).ok()?));
                if zero == "null" { WhenEmpty::Nil } else { WhenEmpty::Keep }
            }
        };
        owner.fields.push(Field { name, empty, content });
        Some(())
    }
}
