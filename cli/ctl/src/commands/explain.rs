//! `xebec explain`: documents the fields of a kind, from the server's OpenAPI v3 schemas.

use anyhow::{Context, Result};
use apimachinery::json::{fields, go_text, items, strings, text};
use clap::Args;
use serde_json::{Value, json};

use crate::discovery::{Discovery, Resource};
use crate::kubeconfig::ConnectionArgs;
use crate::session::Session;
use crate::terminal;

/// The width of descriptions, without their indentation.
const WIDTH: usize = 76;
/// How many values of an enumeration a list of fields shows.
const VALUES_SHOWN: usize = 4;
/// More than any real schema has between a field and its type, which ends a cycle of references.
const WRAPPERS_MAX: usize = 16;

/// Show the documentation of a kind or of one of its fields.
#[derive(Args, Clone, Debug)]
pub struct Explain {
    /// A type with an optional field, such as pods.spec.containers.
    #[arg(value_name = "TYPE[.FIELD...]")]
    path: String,
    /// List the names of all nested fields.
    #[arg(short = 'R', long)]
    recursive: bool,
    /// With --recursive, the number of levels to list; 0 for all.
    #[arg(long, default_value_t = 0, requires = "recursive")]
    max_depth: usize,
    /// Group and version of the type, such as apps/v1.
    #[arg(long)]
    api_version: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// An OpenAPI document.
struct Document(Value);

impl Document {
    /// Returns a schema and those that it wraps: references, and the items of lists and maps.
    fn layers<'a>(&'a self, schema: &'a Value) -> impl Iterator<Item = &'a Value> {
        let inner = |schema: &&'a Value| match text(&schema["$ref"]).strip_prefix('#') {
            Some(pointer) => self.0.pointer(pointer),
            None if schema["properties"].is_object() => None,
            None => [&schema["items"], &schema["additionalProperties"], &schema["allOf"][0]]
                .into_iter()
                .find(|it| it.is_object()),
        };
        std::iter::successors(Some(schema), inner).take(WRAPPERS_MAX)
    }

    fn innermost<'a>(&'a self, schema: &'a Value) -> &'a Value {
        self.layers(schema).last().unwrap_or(schema)
    }

    fn type_name(&self, schema: &Value) -> String {
        if let Some(item) = schema.get("items") {
            return format!("[]{}", self.type_name(item));
        }
        if schema["additionalProperties"].is_object() {
            return format!("map[string]{}", self.type_name(&schema["additionalProperties"]));
        }
        if let ([only], None) = (items(&schema["allOf"]), schema.get("properties")) {
            return self.type_name(only);
        }
        match text(&self.innermost(schema)["type"]) {
            "" | "object" => {
                text(&schema["$ref"]).rsplit_once('.').map_or("Object", |(_, name)| name).to_owned()
            }
            scalar => scalar.to_owned(),
        }
    }
}

impl Explain {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let (resource, path) = self.resolve(&session.discovery)?;
        let prefix = if resource.group.is_empty() { "api" } else { "apis" };
        let document =
            Document(session.api.get(&format!("/openapi/v3/{prefix}/{}", resource.api_version())).await?);
        let kind = json!({"group": resource.group, "version": resource.version, "kind": resource.kind});
        let mut schemas = fields(&document.0["components"]["schemas"]).map(|(_, schema)| schema);
        let schema = schemas.find(|schema| items(&schema["x-kubernetes-group-version-kind"]).contains(&kind));
        let mut schema =
            schema.with_context(|| format!("the server publishes no schema for {}", resource.kind))?;
        if !resource.group.is_empty() {
            terminal::line(format_args!("GROUP:      {}", resource.group))?;
        }
        terminal::line(format_args!("KIND:       {}\nVERSION:    {}\n", resource.kind, resource.version))?;
        for name in &path {
            let field = document.innermost(schema)["properties"].get(name);
            schema = field.with_context(|| format!("field {name:?} does not exist"))?;
        }
        let mut page = String::new();
        if let Some(name) = path.last() {
            page += &format!("FIELD: {name} <{}>\n", document.type_name(schema));
            if schema["enum"].is_array() {
                page += &format!("ENUM:\n    {}", values(schema).join("\n    "));
            }
            page += "\n\n";
        }
        let descriptions = document.layers(schema).filter_map(|layer| layer["description"].as_str());
        let description: String = descriptions.flat_map(|text| [text, "\n"]).collect();
        page += &format!(
            "DESCRIPTION:\n{}\n",
            paragraph(if description.is_empty() { "<empty>" } else { &description })
        );
        let listed = self.list_fields(&document, schema, &mut Vec::new());
        if !listed.is_empty() {
            page += &format!("FIELDS:\n{listed}");
        }
        terminal::line(page)
    }

    /// Splits the argument into a type, which may have a group, and the names of fields.
    fn resolve<'a>(&'a self, discovery: &'a Discovery) -> Result<(&'a Resource, Vec<&'a str>)> {
        let mut words: Vec<&str> = self.path.trim_end_matches('.').split('.').collect();
        let length = (1..=words.len()).rfind(|length| discovery.find(&words[..*length].join(".")).is_ok());
        let path = words.split_off(length.unwrap_or(1));
        let preferred = discovery.find(&words.join("."))?;
        let Some(version) = &self.api_version else { return Ok((preferred, path)) };
        let resource =
            discovery.all().iter().find(|it| it.plural == preferred.plural && it.api_version() == *version);
        let missing = || format!("couldn't find resource for \"{version}, Resource={}\"", preferred.plural);
        Ok((resource.with_context(missing)?, path))
    }

    /// `ancestors` are the schemas being listed, which a recursive type refers to again.
    fn list_fields<'a>(
        &self,
        document: &'a Document,
        schema: &'a Value,
        ancestors: &mut Vec<&'a Value>,
    ) -> String {
        let schema = document.innermost(schema);
        let mut listed = String::new();
        if ancestors.iter().any(|ancestor| std::ptr::eq(*ancestor, schema)) {
            return listed;
        }
        ancestors.push(schema);
        let margin = "  ".repeat(ancestors.len());
        for (name, field) in fields(&schema["properties"]) {
            let required = if strings(&schema["required"]).any(|it| it == name) { " -required-" } else { "" };
            listed += &format!("{margin}{name}\t<{}>{required}\n", document.type_name(field));
            let mut values = values(field);
            if values.len() > VALUES_SHOWN {
                values.truncate(VALUES_SHOWN);
                values.push("....".to_owned());
            }
            if !values.is_empty() {
                listed += &format!("{margin}enum: {}\n", values.join(", "));
            }
            if !self.recursive {
                listed += &format!(
                    "{}\n\n",
                    paragraph(field["description"].as_str().unwrap_or("<no description>"))
                );
            } else if ancestors.len() != self.max_depth {
                listed += &self.list_fields(document, field, ancestors);
            }
        }
        ancestors.pop();
        listed
    }
}

fn values(schema: &Value) -> Vec<String> {
    items(&schema["enum"])
        .iter()
        .map(|value| if value == "" { value.to_string() } else { go_text(value) })
        .collect()
}

/// Wraps and indents a text.
fn paragraph(text: &str) -> String {
    let mut lines = Vec::new();
    for mut rest in text.split('\n') {
        let mut line = String::new();
        while !rest.is_empty() {
            let word = rest.split_whitespace().next().unwrap_or_default();
            let (spaced, after) = rest.split_at(rest.len() - rest.trim_start().len() + word.len());
            if line.chars().count() + spaced.chars().count() > WIDTH && !line.is_empty() {
                lines.push(line);
                line = word.to_owned();
            } else {
                line += spaced;
            }
            rest = after;
        }
        lines.push(line);
    }
    format!("    {}", lines.join("\n    "))
}
