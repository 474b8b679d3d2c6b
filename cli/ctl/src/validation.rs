//! Checks manifests against the built-in schemas, and finds the lines of the fields that a server has rejected.

use apimachinery::json::{items, text};
use apimachinery::schema::IssueKind;
use apimachinery::{GroupVersionKind, Schema, SchemaNode};
use kinds::Catalog;
use serde_json::Value;

use crate::manifest::Manifest;

/// Returns the schema of an object of a built-in kind.
pub(crate) fn builtin_schema<'a>(catalog: &'a Catalog, object: &Value) -> Option<Schema<'a>> {
    let api_version = text(&object["apiVersion"]);
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    Some(catalog.by_kind(&GroupVersionKind::new(group, version, text(&object["kind"])))?.schema())
}

/// Returns one line for each duplicate field, and with a schema for each unknown field and wrong type.
pub(crate) fn problems(manifest: &Manifest, schema: Option<Schema<'_>>) -> Vec<String> {
    let source = &manifest.source;
    let duplicates =
        manifest.duplicates().map(|(path, line)| format!("{source}:{line}: duplicate field {path:?}"));
    let mut problems: Vec<String> = duplicates.collect();
    if let Some(schema) = schema {
        for issue in schema.unknown_fields(&manifest.object) {
            let hint = closest_field(schema, &issue.path).map(|name| format!("; did you mean {name:?}?"));
            problems.push(format!("{}: {issue}{}", manifest.locate(&issue.path), hint.unwrap_or_default()));
        }
        for issue in schema.check_types(&manifest.object) {
            let path = &issue.path;
            let problem = match &issue.kind {
                IssueKind::WrongType { found, wanted, .. } => {
                    format!("{path}: expected {wanted}, found {found}")
                }
                _ => issue.to_string(),
            };
            problems.push(format!("{}: {problem}", manifest.locate(path)));
        }
    }
    problems
}

/// Returns what `apply` would find wrong with the manifests in `input` without asking a server, as `SOURCE:LINE: …`.
pub fn lint_manifests(source: &str, input: &str) -> Vec<String> {
    let catalog = Catalog::builtin();
    let check = |manifest: &Manifest| problems(manifest, builtin_schema(&catalog, &manifest.object));
    match crate::manifest::parse(source, input) {
        Ok(manifests) if manifests.is_empty() => vec![format!("{source}:1: the file has no objects")],
        Ok(manifests) => manifests.iter().flat_map(check).collect(),
        Err(error) => vec![format!("{error:#}")],
    }
}

/// Returns the declared field that an unknown one most resembles.
fn closest_field<'a>(schema: Schema<'a>, path: &str) -> Option<&'a str> {
    let mut names: Vec<&str> = path.split('.').filter_map(|step| step.split('[').next()).collect();
    let unknown = names.pop()?;
    let parent = if names.is_empty() { schema } else { schema.get_path(&names.join("."))? };
    let SchemaNode::Object(object) = parent.item().unwrap_or(parent).node() else { return None };
    let declared: Vec<&str> = object.fields.iter().map(|field| field.name.as_ref()).collect();
    similar::get_close_matches(unknown, &declared, 1, 0.7).pop()
}

/// Returns one line for each field that `status` names as invalid or unknown.
pub(crate) fn rejected_fields(manifest: &Manifest, status: &Value) -> Vec<String> {
    let causes = items(&status["details"]["causes"]).iter().filter(|_| status["reason"] == "Invalid");
    let invalid =
        causes.filter(|cause| !matches!(text(&cause["field"]), "" | "<nil>" | "patch")).map(|cause| {
            let field = text(&cause["field"]);
            format!("{}: {field}: {}", manifest.locate(field), text(&cause["message"]))
        });
    // Only the message lists unknown fields. That of a patch quotes the whole object first.
    let strict = text(&status["message"]).rsplit_once("strict decoding error: ").map_or("", |(_, list)| list);
    let unknown = strict.split("unknown field \"").skip(1).filter_map(|rest| rest.split('"').next());
    invalid
        .chain(unknown.map(|field| format!("{}: unknown field {field:?}", manifest.locate(field))))
        .collect()
}
