//! The schema table, made from k8s-openapi's types and `facts/schema.txt`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};

use apimachinery::GroupVersionKind;
use apimachinery::schema::{
    Field, Format, ListSchema, ListType, MapSchema, ObjectSchema, OwnedSchema, PatchStrategy, ScalarSchema,
    ScalarType, SchemaId, SchemaNode, SchemaTable,
};
use k8s_openapi as k8s;
use schemars::{JsonSchema, SchemaGenerator, generate::SchemaSettings};
use serde_json::Value;

/// A Rust type that is the body of a resource.
#[derive(Clone, Copy)]
pub(crate) struct TypeRow {
    pub(crate) group: &'static str,
    pub(crate) version: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) generate: fn(&mut SchemaGenerator) -> schemars::Schema,
}

pub(crate) const fn row<T: JsonSchema + k8s::Resource>() -> TypeRow {
    TypeRow {
        group: T::GROUP,
        version: T::VERSION,
        kind: T::KIND,
        generate: SchemaGenerator::subschema_for::<T>,
    }
}

/// Bodies of subresources.
pub(crate) const BODIES: &[TypeRow] = &[
    row::<k8s::api::autoscaling::v1::Scale>(),
    row::<k8s::api::authentication::v1::TokenRequest>(),
    row::<k8s::api::policy::v1::Eviction>(),
    DELETE_OPTIONS,
];

pub(crate) const DELETE_OPTIONS: TypeRow = TypeRow {
    group: "meta.k8s.io",
    version: "v1",
    kind: "DeleteOptions",
    generate: SchemaGenerator::subschema_for::<k8s::apimachinery::pkg::apis::meta::v1::DeleteOptions>,
};

/// Types whose values may be any JSON, whatever their schemas say.
const ANY: &[&str] = &[
    "io.k8s.apimachinery.pkg.runtime.RawExtension",
    "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrArray",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrBool",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrStringArray",
];
pub(crate) const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";
pub(crate) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const MICRO_TIME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime";

/// The schemas of a set of Rust types, in one shared table.
pub(crate) fn generate<'a>(
    types: impl Iterator<Item = &'a TypeRow>,
) -> HashMap<GroupVersionKind, OwnedSchema> {
    let mut generator = SchemaSettings::openapi3().into_generator();
    let roots: Vec<_> = types.map(|row| (row.gvk(), row.define(&mut generator))).collect();
    let mut table = SchemaTable::new();
    let ids = add_definitions(&mut table, generator);
    table.shrink_to_fit();
    let table = Arc::new(table);
    roots.into_iter().map(|(gvk, name)| (gvk, OwnedSchema::new(table.clone(), ids[&name]))).collect()
}

/// Adds the schemas of `apiVersion`, `kind` and `metadata` to `table` and returns these three fields.
///
/// The root object of a schema passed to [`KindBuilder::schema`](crate::KindBuilder::schema) must include them.
pub fn add_standard_fields(table: &mut SchemaTable) -> Vec<Field> {
    let mut generator = SchemaSettings::openapi3().into_generator();
    generator.subschema_for::<k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta>();
    let metadata = add_definitions(table, generator)[OBJECT_META];
    let string = table.add(scalar(ScalarType::String, Format::None));
    vec![Field::new("apiVersion", string), Field::new("kind", string), Field::new("metadata", metadata)]
}

/// Returns a schema that checks the standard fields and preserves all others.
pub(crate) fn schemaless() -> OwnedSchema {
    static SCHEMALESS: LazyLock<OwnedSchema> = LazyLock::new(|| {
        let mut table = SchemaTable::new();
        let fields = add_standard_fields(&mut table).into();
        let additional = Some(table.add(SchemaNode::Any));
        let root =
            table.add(SchemaNode::Object(ObjectSchema { fields, additional, ..ObjectSchema::default() }));
        OwnedSchema::new(Arc::new(table), root)
    });
    SCHEMALESS.clone()
}

/// Adds every definition of `generator` to `table` and returns the IDs by definition name.
fn add_definitions(table: &mut SchemaTable, mut generator: SchemaGenerator) -> BTreeMap<String, SchemaId> {
    let definitions = generator.take_definitions(false);
    let facts = Facts::read();
    let ids = definitions.keys().map(|name| (name.clone(), table.reserve())).collect();
    let mut reader = Reader { table, ids, facts: &facts };
    for (name, definition) in &definitions {
        let node = reader.definition(name, definition);
        let id = reader.ids[name];
        reader.table.set(id, node);
    }
    for (name, fields) in &facts.types {
        reader.mark_atomic_fields(name, fields);
    }
    reader.ids
}

impl TypeRow {
    pub(crate) fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(self.group, self.version, self.kind)
    }

    /// Adds the type to `generator` and returns the name of its definition.
    pub(crate) fn define(&self, generator: &mut SchemaGenerator) -> String {
        let reference = (self.generate)(generator);
        let name = reference.get("$ref").and_then(Value::as_str).map(definition_name);
        name.expect("invariant: resources are defined by reference").to_owned()
    }
}

/// The source of a kind's OpenAPI definition.
#[derive(Clone)]
pub(crate) enum OpenApiSource {
    /// A k8s-openapi type. Its descriptions are read only while a document is generated.
    Builtin(TypeRow),
    /// An OpenAPI v3 schema and a hash of its content.
    Custom { schema: Arc<Value>, hash: u64 },
}

/// The name at the end of a reference.
pub(crate) fn definition_name(reference: &str) -> &str {
    reference.rsplit('/').next().unwrap_or(reference)
}

/// What the types lack, by type and field; the type itself is the field `.`.
pub(crate) struct Facts {
    pub(crate) types: HashMap<&'static str, HashMap<&'static str, FieldFacts>>,
}

/// What a type lacks about one field.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldFacts {
    pub(crate) list_set: bool,
    pub(crate) list_keys: Vec<&'static str>,
    pub(crate) list_atomic: bool,
    pub(crate) map_atomic: bool,
    pub(crate) merge: Option<&'static str>,
    pub(crate) retain_keys: bool,
    pub(crate) default: Option<Value>,
}

impl Facts {
    pub(crate) fn read() -> Self {
        let mut types: HashMap<_, HashMap<_, _>> = HashMap::new();
        let mut name = "";
        for line in include_str!("../facts/schema.txt").lines().filter(|line| !line.starts_with('#')) {
            match line.strip_prefix("  ") {
                Some(fact) => {
                    let (field, words) = fact.split_once(' ').expect("invariant: a field and its facts");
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
                None => facts.retain_keys |= word == "retainKeys",
                Some(("list", "set")) => facts.list_set = true,
                Some(("list", "atomic")) => facts.list_atomic = true,
                Some(("list", keys)) => {
                    facts.list_keys = keys.trim_start_matches("map:").split(',').collect();
                }
                Some(("map", kind)) => facts.map_atomic = kind == "atomic",
                Some(("merge", key)) => facts.merge = Some(key),
                Some(("default", json)) => facts.default = serde_json::from_str(json).ok(),
                Some(_) => {}
            }
        }
        facts
    }
}

struct Reader<'a> {
    table: &'a mut SchemaTable,
    ids: BTreeMap<String, SchemaId>,
    facts: &'a Facts,
}

impl Reader<'_> {
    fn definition(&mut self, name: &str, schema: &Value) -> SchemaNode {
        match name {
            _ if ANY.contains(&name) => SchemaNode::Any,
            QUANTITY => SchemaNode::Quantity,
            MICRO_TIME => scalar(ScalarType::String, Format::MicroTime),
            _ => self.node(name, schema, None),
        }
    }

    fn reference(&mut self, name: &str, schema: &Value, facts: Option<&FieldFacts>) -> SchemaId {
        match reference_of(schema) {
            Some(target) => self.ids[target],
            None => {
                let node = self.node(name, schema, facts);
                self.table.add(node)
            }
        }
    }

    fn node(&mut self, name: &str, schema: &Value, facts: Option<&FieldFacts>) -> SchemaNode {
        if schema.get("x-kubernetes-int-or-string").is_some() {
            return SchemaNode::IntOrString;
        }
        let format = match schema.get("format").and_then(Value::as_str) {
            Some("int32") => Format::Int32,
            Some("int64") => Format::Int64,
            Some("double") => Format::Double,
            Some("byte") => Format::Byte,
            Some("date-time") => Format::DateTime,
            _ => Format::None,
        };
        match schema.get("type").and_then(Value::as_str) {
            Some("string") => scalar(ScalarType::String, format),
            Some("integer") => scalar(ScalarType::Integer, format),
            Some("number") => scalar(ScalarType::Number, format),
            Some("boolean") => scalar(ScalarType::Boolean, format),
            Some("array") => self.list(name, &schema["items"], facts),
            Some("object") if schema.get("additionalProperties").is_some_and(Value::is_object) => {
                let value = self.reference(name, &schema["additionalProperties"], None);
                SchemaNode::Map(MapSchema { value, atomic: facts.is_some_and(|facts| facts.map_atomic) })
            }
            Some("object") => self.object(name, schema),
            _ => SchemaNode::Any,
        }
    }

    fn list(&mut self, name: &str, items: &Value, facts: Option<&FieldFacts>) -> SchemaNode {
        let mut list = ListSchema::atomic(self.reference(name, items, None));
        if let Some(facts) = facts {
            if facts.list_set {
                list.list_type = ListType::Set;
            } else if !facts.list_keys.is_empty() {
                list.list_type = ListType::Map(facts.list_keys.iter().map(|key| (*key).into()).collect());
            }
            if let Some(key) = facts.merge {
                list.patch_strategy = PatchStrategy::Merge;
                list.patch_merge_key = key.into();
            }
        }
        SchemaNode::List(list)
    }

    fn object(&mut self, name: &str, schema: &Value) -> SchemaNode {
        let required: Vec<&str> =
            schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let known = self.facts;
        let mut fields = Vec::new();
        for (field, value) in schema["properties"].as_object().into_iter().flatten() {
            let facts = known.of(name, field);
            let mut row = Field::new(field, self.reference(name, value, facts));
            // The types of k8s-openapi say that metadata is required; the API does not.
            row.required = field != "metadata" && required.contains(&field.as_str());
            row.default = facts.and_then(|facts| facts.default.clone()).map(Box::new);
            fields.push(row);
        }
        SchemaNode::Object(ObjectSchema {
            name: name.rsplit('.').next().unwrap_or(name).into(),
            fields: fields.into(),
            additional: None,
            atomic: known.of(name, ".").is_some_and(|facts| facts.map_atomic),
            embedded: false,
        })
    }

    /// A field can say that its value is atomic where the type of the value does not: then it gets a node
    /// of its own.
    fn mark_atomic_fields(&mut self, name: &str, facts: &HashMap<&str, FieldFacts>) {
        let Some(id) = self.ids.get(name).copied() else { return };
        let SchemaNode::Object(mut object) = self.table.node(id).clone() else { return };
        let mut changed = false;
        for field in &mut object.fields {
            let atomic = facts.get(field.name.as_ref()).is_some_and(|facts| facts.map_atomic);
            if let SchemaNode::Object(value) = self.table.node(field.schema)
                && atomic
                && !value.atomic
            {
                let copy = SchemaNode::Object(ObjectSchema { atomic: true, ..value.clone() });
                field.schema = self.table.add(copy);
                changed = true;
            }
        }
        if changed {
            self.table.set(id, SchemaNode::Object(object));
        }
    }
}

fn scalar(scalar_type: ScalarType, format: Format) -> SchemaNode {
    SchemaNode::Scalar(ScalarSchema::new(scalar_type).with_format(format))
}

/// The definition that a schema refers to; a description beside the reference wraps it in `allOf`.
fn reference_of(schema: &Value) -> Option<&str> {
    let direct = schema.get("$ref");
    let wrapped = || schema.get("allOf")?.get(0)?.get("$ref");
    direct.or_else(wrapped).and_then(Value::as_str).map(definition_name)
}
