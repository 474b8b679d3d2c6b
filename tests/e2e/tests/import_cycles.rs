//! Fails if the files of a crate import each other in a cycle.
//!
//! The sources are read as text. A file imports another if it names it in a path that starts with `crate`, `super`,
//! `self` or one of its own submodules. What a module takes from its ancestors does not count, because it is a part of
//! them. Unit tests do not count either.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

/// The text of each file of a crate, by its module path, such as `crate::storage::data_dir`.
type Sources = BTreeMap<String, String>;
/// The modules that each module imports.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

fn read_sources(dir: &Path, parent: &str, sources: &mut Sources) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        if name == "tests" {
            continue;
        }
        let module = format!("{parent}::{name}");
        if path.is_dir() {
            read_sources(&path, &module, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(module, fs::read_to_string(&path)?);
        }
    }
    Ok(())
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Follows the path or `use` tree at the start of `text` from the module `from`, and adds the absolute path of each
/// item that it names to `paths`. Returns the text after it.
fn expand<'a>(text: &'a str, from: &str, paths: &mut Vec<String>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            // The trimming skips a `*` or an `as NAME`.
            rest = expand(rest, from, paths).trim_start_matches(|next| next != ',' && next != '}');
            rest = rest.trim_start_matches(',').trim_start();
            if rest.is_empty() || rest.starts_with('}') {
                return rest.get(1..).unwrap_or_default();
            }
        }
    }
    let rest = text.trim_start_matches(is_in_name);
    let path = match &text[..text.len() - rest.len()] {
        "crate" => "crate".to_owned(),
        "self" => from.to_owned(),
        "super" => from.rsplit_once("::").unwrap_or_default().0.to_owned(),
        name => format!("{from}::{name}"),
    };
    if let Some(rest) = rest.strip_prefix("::") {
        return expand(rest, &path, paths);
    }
    paths.push(path);
    rest
}

/// Returns the innermost module that has a file and contains the item at `path`.
fn file_of<'a>(mut path: &str, sources: &'a Sources) -> Option<&'a str> {
    loop {
        if let Some((module, _)) = sources.get_key_value(path) {
            return Some(module);
        }
        path = path.rsplit_once("::")?.0;
    }
}

fn imports<'a>(module: &str, sources: &'a Sources) -> BTreeSet<&'a str> {
    let lines = sources[module].lines().take_while(|line| !line.ends_with("mod tests {"));
    let code = lines.filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    let (mut rest, mut paths) = (code.as_str(), Vec::new());
    while let Some(separator) = rest.find("::") {
        let start = rest[..separator].trim_end_matches(is_in_name).len();
        // A path into another crate resolves to `module` itself, and is dropped with the ancestors below.
        rest = expand(&rest[start..], module, &mut paths);
    }
    let mut imported: BTreeSet<&str> = paths.iter().filter_map(|path| file_of(path, sources)).collect();
    imported.retain(|other| *other != module && !module.starts_with(&format!("{other}::")));
    imported
}

/// Searches depth first from `module`, which `trail` leads to, and removes the modules that it visits from `graph`.
fn search<'a>(module: &'a str, trail: &mut Vec<&'a str>, graph: &mut Graph<'a>, cycles: &mut Vec<String>) {
    if let Some(start) = trail.iter().position(|earlier| *earlier == module) {
        cycles.push(format!("{} -> {module}", trail[start..].join(" -> ")).replace("crate::", ""));
        return;
    }
    trail.push(module);
    for next in graph.remove(module).unwrap_or_default() {
        search(next, trail, graph, cycles);
    }
    trail.pop();
}

/// Describes at least one cycle for each group of files that depend on each other.
fn cycles(sources: &Sources) -> Vec<String> {
    let mut graph: Graph = sources.keys().map(|module| (module.as_str(), imports(module, sources))).collect();
    let mut cycles = Vec::new();
    for module in sources.keys() {
        search(module, &mut Vec::new(), &mut graph, &mut cycles);
    }
    cycles
}

#[test]
fn no_crate_has_an_import_cycle() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut crates = vec![root.join("bench")];
    for group in ["agents", "apiserver", "cli", "raftstore", "tests"] {
        for entry in fs::read_dir(root.join(group))? {
            crates.push(entry?.path());
        }
    }
    let mut found = Vec::new();
    for dir in crates.iter().filter(|dir| dir.join("src").is_dir()) {
        let mut sources = Sources::new();
        read_sources(&dir.join("src"), "crate", &mut sources)?;
        for cycle in cycles(&sources) {
            found.push(format!("{}: {cycle}", dir.strip_prefix(&root)?.display()));
        }
    }
    ensure!(
        found.is_empty(),
        "import cycles; move what the files share into a leaf module:\n{}",
        found.join("\n")
    );
    Ok(())
}

#[test]
fn a_cycle_is_found_however_it_is_spelled() {
    let cycles_with = |child: &str| {
        let files = [("a", "use crate::b::B;"), ("b", "pub use child::B;"), ("b::child", child)];
        cycles(&files.map(|(name, text)| (format!("crate::{name}"), text.to_owned())).into())
    };
    for import in [
        "use crate::a::*;",
        "use super::super::a;",
        "use crate::{\n    b::{B as C},\n    a::{self},\n};",
        "fn f() { Vec::<crate::a::A>::new(); }",
    ] {
        assert_eq!(cycles_with(import), ["a -> b -> b::child -> a"], "{import}");
    }
    for harmless in
        ["use super::B;", "use other::a::A;", "/// See [`crate::a`].", "mod tests {\nuse crate::a;\n}"]
    {
        assert!(cycles_with(harmless).is_empty(), "{harmless}");
    }
}
