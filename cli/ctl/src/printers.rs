//! The `--output` formats. The upstream counterpart is cli-runtime's `printers`.

pub(crate) mod diff;
pub(crate) mod event;
pub(crate) mod rules;
pub(crate) mod table;
pub(crate) mod template;
pub(crate) mod yaml;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::{go_text, items, text};
use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};

use self::table::TableWriter;
use self::template::Template;
use crate::json_pointer::remove;
use crate::terminal;

/// The output of a command that reports something other than API objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "a doc comment would change the help text")]
pub enum Report {
    Table,
    Wide,
    Json,
    Yaml,
}

impl Report {
    /// Prints `value` if the format is JSON or YAML, and returns whether it is.
    pub fn print(self, value: &Value) -> Result<bool> {
        match self {
            Report::Json => terminal::write(pretty_json(value))?,
            Report::Yaml => terminal::write(yaml::to_string(value))?,
            Report::Table | Report::Wide => return Ok(false),
        }
        Ok(true)
    }
}

enum Format {
    Json,
    Yaml,
    Name,
    JsonPath(Template),
    JsonPathAsJson(Template),
    CustomColumns(Vec<(String, Template)>),
}

/// Prints objects in any format that does not need a server-side Table.
pub(crate) struct Printer {
    format: Format,
    pub(crate) shows_managed_fields: bool,
    pub(crate) has_headers: bool,
    table: TableWriter,
    is_first: bool,
}

impl Printer {
    /// Parses the value of `--output`.
    pub(crate) fn new(output: &str) -> Result<Printer> {
        let (name, argument) = output.split_once('=').unwrap_or((output, ""));
        let template = |text: &str| {
            ensure!(!text.is_empty(), "template format specified but no template given");
            Template::parse(text)
        };
        let read_file =
            || std::fs::read_to_string(argument).with_context(|| format!("failed to read {argument:?}"));
        let format = match name {
            "json" => Format::Json,
            "yaml" => Format::Yaml,
            "name" => Format::Name,
            "jsonpath" => Format::JsonPath(template(argument)?),
            "jsonpath-as-json" => Format::JsonPathAsJson(template(argument)?),
            "jsonpath-file" => Format::JsonPath(template(&read_file()?)?),
            "custom-columns" => {
                let column = |column: &str| {
                    let (header, path) = column.split_once(':').with_context(|| {
                        format!(
                            "unexpected custom-columns spec: {column}, expected <header>:<json-path-expr>"
                        )
                    })?;
                    Ok((header.to_owned(), Template::relaxed(path)?))
                };
                Format::CustomColumns(argument.split(',').map(column).collect::<Result<_>>()?)
            }
            "custom-columns-file" => {
                let text = read_file()?;
                let (headers, paths) = text.split_once('\n').unwrap_or((&text, ""));
                let (headers, paths) = (headers.split_whitespace(), paths.split_whitespace());
                ensure!(
                    headers.clone().count() == paths.clone().count(),
                    "{argument} must have a line of headers and a line with a path for each"
                );
                let columns = headers
                    .zip(paths)
                    .map(|(header, path)| Ok((header.to_owned(), Template::relaxed(path)?)));
                Format::CustomColumns(columns.collect::<Result<_>>()?)
            }
            _ => bail!(
                "unable to match a printer suitable for the output format {output:?}, allowed formats are: \
                 custom-columns,custom-columns-file,go-template,go-template-file,json,jsonpath,jsonpath-as-json,\
                 jsonpath-file,kyaml,name,template,templatefile,wide,yaml"
            ),
        };
        let table = TableWriter::default();
        Ok(Printer { format, shows_managed_fields: false, has_headers: true, table, is_first: true })
    }

    /// Prints objects as a List, or the object itself if `is_single`.
    pub(crate) fn print_all(&mut self, mut objects: Vec<Value>, is_single: bool) -> Result<()> {
        if !is_single {
            let metadata = json!({"resourceVersion": ""});
            let list = json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": objects});
            return self.print(list);
        }
        objects.pop().map_or(Ok(()), |object| self.print(object))
    }

    /// Prints an object or a List.
    pub(crate) fn print(&mut self, mut value: Value) -> Result<()> {
        let is_list = text(&value["kind"]).ends_with("List") && value["items"].is_array();
        if !self.shows_managed_fields && matches!(self.format, Format::Json | Format::Yaml) {
            remove(&mut value, "/metadata/managedFields");
            remove(&mut value, "/object/metadata/managedFields");
            for item in
                value.get_mut("items").and_then(Value::as_array_mut).filter(|_| is_list).into_iter().flatten()
            {
                remove(item, "/metadata/managedFields");
            }
        }
        let objects = if is_list { items(&value["items"]) } else { std::slice::from_ref(&value) };
        let is_first = std::mem::take(&mut self.is_first);
        terminal::write(match &self.format {
            Format::Json => pretty_json(&value),
            Format::Yaml => format!("{}{}", if is_first { "" } else { "---\n" }, yaml::folded(&value)),
            Format::Name => objects.iter().map(|object| title(object) + "\n").collect(),
            Format::JsonPath(template) => return terminal::write_value(template.render(&value)?.as_bytes()),
            Format::JsonPathAsJson(template) => {
                pretty_json(&template.matches(&value)?.into_iter().cloned().collect())
            }
            Format::CustomColumns(columns) => {
                if is_first && self.has_headers {
                    self.table.header(columns.iter().map(|(header, _)| header.clone()));
                }
                for object in objects {
                    let cell = |(_, path): &(String, Template)| {
                        let found: Vec<String> = path.matches(object)?.into_iter().map(go_text).collect();
                        Ok(if found.is_empty() { "<none>".to_owned() } else { found.join(",") })
                    };
                    self.table.row(columns.iter().map(cell).collect::<Result<Vec<_>>>()?);
                }
                return terminal::write(self.table.take());
            }
        })
    }
}

/// Returns the display name of an object, such as `deployment.apps/web`.
pub(crate) fn title(object: &Value) -> String {
    let group = text(&object["apiVersion"]).split_once('/').map(|(group, _)| format!(".{group}"));
    let name = object["metadata"]["name"].as_str().unwrap_or(text(&object["name"]));
    format!("{}{}/{name}", text(&object["kind"]).to_lowercase(), group.unwrap_or_default())
}

/// Adds the escapes of Go's encoder to JSON text, and those that `also` selects. It must select only characters that
/// occur within strings.
fn go_escaped(json: &str, also: fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        if also(character) || matches!(character, '<' | '>' | '&' | '\u{2028}' | '\u{2029}') {
            escaped += &format!("\\u{:04x}", character as u32);
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Encodes a value byte for byte as kubectl does.
pub(crate) fn compact_json(value: &Value) -> String {
    go_escaped(&value.to_string(), |_| false)
}

/// Encodes a value as one line of output.
pub(crate) fn json_line(value: &Value) -> String {
    go_escaped(&value.to_string(), terminal::is_unsafe)
}

/// Encodes a value as `kubectl -o json` does, but with all control characters as `\u` escapes.
pub fn pretty_json(value: &Value) -> String {
    indented_json(value, b"    ")
}

/// The same with another indentation.
pub(crate) fn indented_json(value: &Value, indent: &[u8]) -> String {
    let (mut bytes, indented) = (Vec::new(), serde_json::ser::PrettyFormatter::with_indent(indent));
    let written = value.serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, indented));
    written.expect("invariant: a JSON value can be written to memory");
    go_escaped(&String::from_utf8_lossy(&bytes), terminal::is_unsafe) + "\n"
}
