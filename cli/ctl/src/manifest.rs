//! Reading objects from files, with the line of each field. The upstream counterpart is cli-runtime's
//! `resource.FileVisitor`.

mod download;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use apimachinery::json::text;
use apimachinery::selector::LabelSelector;
use clap::Args;
use granit_parser::{Event, Parser};
use serde_json::Value;

use crate::discovery::{Discovery, Resource};
use crate::session::Session;

/// Flags that name manifest files.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct FileArgs {
    /// File, directory or URL with the objects, or - for standard input; may be repeated.
    #[arg(short, long, value_delimiter = ',')]
    pub(crate) filename: Vec<PathBuf>,
    /// Also read the subdirectories of a directory.
    #[arg(short = 'R', long)]
    recursive: bool,
}

/// An object from a file.
pub(crate) struct Manifest {
    pub(crate) object: Value,
    /// The file name, or `STDIN`.
    pub(crate) source: String,
    /// The path of the object within its document, which is empty unless that is a List.
    prefix: String,
    positions: Rc<Positions>,
}

/// The positions of the fields of one document.
#[derive(Default)]
struct Positions {
    /// The line of each field, by a path such as `.spec.ports.0.name`.
    lines: BTreeMap<String, usize>,
    /// The fields that occur again, with the line of the repetition.
    duplicates: Vec<(String, usize)>,
}

impl FileArgs {
    /// Reads all objects, in order.
    pub(crate) fn read(&self) -> Result<Vec<Manifest>> {
        let mut manifests = Vec::new();
        for path in &self.filename {
            if path == Path::new("-") {
                let input = crate::terminal::read_input().context("failed to read standard input")?;
                manifests.extend(parse("STDIN", &input)?);
                continue;
            }
            if path.starts_with("http:") || path.starts_with("https:") {
                let url = path.to_string_lossy();
                manifests.extend(parse(&url, &download::download(&url)?)?);
                continue;
            }
            ensure!(path.exists(), "the path {path:?} does not exist");
            let files = if path.is_dir() { self.files_in(path)? } else { vec![path.clone()] };
            ensure!(
                !files.is_empty(),
                "error reading [{}]: recognized file extensions are [.json .yaml .yml]",
                path.display()
            );
            for file in files {
                let input =
                    std::fs::read_to_string(&file).with_context(|| format!("failed to read {file:?}"))?;
                manifests.extend(parse(&file.display().to_string(), &input)?);
            }
        }
        Ok(manifests)
    }

    /// Reads the objects that match a label selector. Fails if no file is named.
    pub(crate) fn read_matching(&self, selector: &str) -> Result<Vec<Manifest>> {
        ensure!(!self.filename.is_empty(), "must specify one of -f and -k");
        let selector = LabelSelector::parse(selector).context("invalid --selector")?;
        let mut manifests = self.read()?;
        manifests.retain(|manifest| selector.matches_object(&manifest.object));
        Ok(manifests)
    }

    fn files_in(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let mut entries = entries.with_context(|| format!("failed to read {dir:?}"))?;
        entries.sort_by_key(std::fs::DirEntry::file_name);
        let mut files = Vec::new();
        for entry in entries {
            let path = entry.path();
            // The type is that of a symbolic link itself, so the walk cannot loop.
            if !entry.file_type()?.is_dir() {
                let extension = path.extension().and_then(|extension| extension.to_str());
                files.extend(matches!(extension, Some("json" | "yaml" | "yml")).then_some(path));
            } else if self.recursive {
                files.extend(self.files_in(&path)?);
            }
        }
        Ok(files)
    }
}

/// Parses a stream of YAML documents or of JSON objects, and flattens Lists.
pub(crate) fn parse(source: &str, input: &str) -> Result<Vec<Manifest>> {
    let mut documents = Vec::new();
    let mut stream = serde_json::Deserializer::from_str(input).into_iter::<Value>();
    let (mut start, mut first_line) = (0, 0);
    while let Some(Ok(document)) = stream.next() {
        let json = &input[start..stream.byte_offset()];
        documents.push((document, positions(json, first_line).pop().unwrap_or_default()));
        (start, first_line) = (stream.byte_offset(), first_line + json.matches('\n').count());
    }
    if !input[start..].trim().is_empty() {
        let parsed = apimachinery::yaml::documents(input, usize::MAX);
        let parsed = parsed.map_err(|error| anyhow!("error parsing {source}: {error}"))?;
        documents = parsed.into_iter().zip(positions(input, 0)).collect();
    }
    let mut manifests = Vec::new();
    for (mut document, positions) in documents.into_iter().filter(|(document, _)| !document.is_null()) {
        let positions = Rc::new(positions);
        let is_list = text(&document["kind"]).ends_with("List");
        let objects = match document.get_mut("items").and_then(Value::as_array_mut).filter(|_| is_list) {
            Some(items) => {
                items.drain(..).enumerate().map(|(at, item)| (format!(".items.{at}"), item)).collect()
            }
            None => vec![(String::new(), document)],
        };
        for (prefix, object) in objects {
            let manifest =
                Manifest { object, source: source.to_owned(), prefix, positions: positions.clone() };
            for field in ["apiVersion", "kind"] {
                let is_set = !text(&manifest.object[field]).is_empty();
                ensure!(is_set, "{}: {field} not set", manifest.locate(field));
            }
            let has_metadata = manifest.object["metadata"].is_object();
            ensure!(has_metadata, "{}: metadata not set", manifest.locate("metadata"));
            manifests.push(manifest);
        }
    }
    Ok(manifests)
}

/// Records the positions in each document of `input`, which starts after `lines_before` lines.
fn positions(input: &str, lines_before: usize) -> Vec<Positions> {
    enum Next {
        Key,
        Value(String),
        Item(usize),
    }
    let (mut documents, mut document) = (Vec::new(), Positions::default());
    let mut open: Vec<(String, Next)> = Vec::new();
    for (event, span) in Parser::new_from_str(input).map_while(Result::ok) {
        let line = lines_before + span.start.line();
        let (key, inner) = match event {
            Event::Scalar { value: text, .. } => (text.into_owned(), None),
            Event::Alias { .. } => (String::new(), None),
            Event::MappingStart { .. } => (String::new(), Some(Next::Key)),
            Event::SequenceStart { .. } => (String::new(), Some(Next::Item(0))),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                open.pop();
                continue;
            }
            Event::DocumentEnd { .. } => {
                documents.push(std::mem::take(&mut document));
                continue;
            }
            _ => continue,
        };
        let path = match open.last_mut() {
            None => String::new(),
            Some((parent, next)) => match std::mem::replace(next, Next::Key) {
                Next::Key => {
                    let path = format!("{parent}.{key}");
                    // A dot within a key must not make it look like a nested field.
                    let exact = format!("{parent}\0{key}");
                    if document.lines.insert(exact, line).is_some() && key != "<<" {
                        document.duplicates.push((path.clone(), line));
                    }
                    *next = Next::Value(path.clone());
                    path
                }
                Next::Value(path) => path,
                Next::Item(at) => {
                    *next = Next::Item(at + 1);
                    format!("{parent}.{at}")
                }
            },
        };
        document.lines.entry(path.clone()).or_insert(line);
        open.extend(inner.map(|next| (path, next)));
    }
    documents
}

impl Manifest {
    pub(crate) fn name(&self) -> &str {
        text(&self.object["metadata"]["name"])
    }

    /// Returns `FILE:LINE` for a field such as `spec.ports[0].name`, or for its closest ancestor in the file.
    pub(crate) fn locate(&self, field: &str) -> String {
        let path = format!("{}.{}", self.prefix, field.replace('[', ".").replace(']', ""));
        let mut ancestors = std::iter::successors(Some(path.as_str()), |path| Some(path.rsplit_once('.')?.0));
        match ancestors.find_map(|path| self.positions.lines.get(path)) {
            Some(line) => format!("{}:{line}", self.source),
            None => self.source.clone(),
        }
    }

    /// Returns the path and line of each field that occurs twice.
    pub(crate) fn duplicates(&self) -> impl Iterator<Item = (&str, usize)> {
        let duplicates = self.positions.duplicates.iter();
        duplicates
            .filter_map(|(path, line)| Some((path.strip_prefix(&self.prefix)?.strip_prefix('.')?, *line)))
    }

    /// Finds the object's type and fills in its namespace.
    pub(crate) fn resolve(&mut self, session: &Session, discovery: &Discovery) -> Result<Resource> {
        if self.name().is_empty() {
            let generated = !self.object["metadata"]["generateName"].is_null();
            let hint = if generated { "; generateName is only for `create`" } else { "" };
            bail!("{}: resource name may not be empty{hint}", self.locate("metadata.name"));
        }
        self.resolve_unnamed(session, discovery)
    }

    /// The same as [`Self::resolve`], for an object that the server may name.
    pub(crate) fn resolve_unnamed(&mut self, session: &Session, discovery: &Discovery) -> Result<Resource> {
        let (name, source) = (self.name(), &self.source);
        let namespace = text(&self.object["metadata"]["namespace"]);
        let Some(resource) = discovery.of(&self.object) else {
            bail!(
                "resource mapping not found for name: {name:?} namespace: {namespace:?} from {source:?}: no matches for \
                 kind {} in version {}\nensure CRDs are installed first",
                self.object["kind"],
                self.object["apiVersion"]
            );
        };
        if !resource.namespaced {
            crate::json_pointer::remove(&mut self.object, "/metadata/namespace");
        } else if namespace.is_empty() {
            self.object["metadata"]["namespace"] = session.namespace.as_str().into();
        } else if session.is_namespace_explicit && namespace != session.namespace {
            bail!(
                "the namespace from the provided object {namespace:?} does not match the namespace {:?}. You must pass \
                 '--namespace={namespace}' to perform this operation.",
                session.namespace
            );
        }
        Ok(resource.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_located_in_yaml_streams_lists_and_json() {
        let yaml = "# comment\n---\n---\napiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec:\n  containers:\n  \
                    - name: a\n  - name: b\n    name: c\n---\nkind: List\nitems:\n- apiVersion: v1\n  kind: Pod\n  \
                    metadata:\n    labels: {a.b: c}\n";
        let manifests = parse("f", yaml).expect("valid YAML");
        assert_eq!(manifests[0].locate("spec.containers[1].image"), "f:10");
        assert_eq!(manifests[0].duplicates().collect::<Vec<_>>(), [("spec.containers.1.name", 11)]);
        assert_eq!(manifests[1].locate("metadata.labels[a.b]"), "f:18");
        let json = "{\"apiVersion\": \"v1\", \"kind\": \"Pod\",\n\t\"metadata\": {}}\n".repeat(2);
        assert_eq!(parse("f", &json).expect("valid JSON")[1].locate("metadata.name"), "f:4");
        for wrong in ["a: [", "kind: Pod", "- 1"] {
            assert!(parse("f", wrong).is_err(), "{wrong}");
        }
    }
}
