//! Finds Xebec's additions in the source code and in `--help`, and compares them with the tables.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use e2e::Kubectl;
use e2e::binary::xebec;

use super::tables::{ADDITIONS, COMMANDS, ENDPOINTS, OTHER_SERVERS, class, code_spans, rows, section};

/// What the API server and the kubelet share with upstream's. Anything else needs a row. Routes are listed by their
/// first segment.
const UPSTREAM_ROUTES: &str =
    "api apis debug flagz healthz livez metrics openapi openid readyz statusz version .well-known";
const UPSTREAM_KUBELET_ROUTES: &str =
    "attach configz containerLogs exec healthz logs metrics pods portForward runningpods stats";
const UPSTREAM_PARAMETERS: &str = "allowWatchBookmarks command container continue dryRun error fieldManager \
    fieldSelector fieldValidation follow force gracePeriodSeconds includeObject input labelSelector limit limitBytes \
    orphanDependents output port ports pretty previous propagationPolicy query resourceVersion resourceVersionMatch \
    sendInitialEvents sinceSeconds sinceTime stream tailLines timeout timeoutSeconds timestamps tty verbose watch";

/// Returns the Rust code at or below `paths`, without directories of tests.
fn sources(paths: &[&str]) -> Result<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pending: Vec<_> = paths.iter().map(|path| root.join(path)).collect();
    let mut code = String::new();
    while let Some(path) = pending.pop() {
        if path.extension().is_some_and(|extension| extension == "rs") {
            code += &fs::read_to_string(&path)?;
        } else if path.is_dir() && !path.ends_with("tests") {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(code)
}

/// Returns the text between each `start` and the next of `ends`. Finding none means that the search is out of date.
fn after<'a>(code: &'a str, start: &str, ends: &[char]) -> Result<BTreeSet<&'a str>> {
    let found = code.split(start).skip(1).filter_map(|rest| rest.split(ends).next());
    let found: BTreeSet<&str> = found.filter(|name| !name.is_empty()).collect();
    ensure!(!found.is_empty(), "the code no longer contains {start}");
    Ok(found)
}

pub(super) fn endpoints() -> Result<()> {
    let (mut paths, mut mentioned) = (BTreeSet::new(), BTreeSet::new());
    for heading in [ENDPOINTS, ADDITIONS, OTHER_SERVERS] {
        mentioned.extend(code_spans(section(heading)?));
        paths.extend(rows(heading)?.iter().filter_map(|row| row.names[0].split(' ').nth(1)));
    }
    let below =
        |prefix: &str| paths.iter().filter_map(|path| path.strip_prefix(prefix)).collect::<BTreeSet<_>>();

    let product = sources(&["agents", "apiserver", "cli"])?;
    let store = sources(&["raftstore/store-etcd/src/router.rs"])?;
    for (served, listed) in [
        (after(&product, "\"/xebec/v", &['"', '?'])?, below("/xebec/v")),
        (after(&store, "xebec/", &['"'])?, below("/v3/xebec/")),
    ] {
        let different: Vec<_> = served.symmetric_difference(&listed).collect();
        ensure!(different.is_empty(), "only one of the code and SECURITY.md has the endpoints {different:?}");
    }

    let servers =
        sources(&["apiserver/apiserver/src", "apiserver/endpoints/src", "agents/kubelet/src/server"])?;
    let kubelet = sources(&["agents/kubelet/src/server/routes.rs"])?;
    for (code, start, upstream) in [
        (&servers, ".route(\"/", UPSTREAM_ROUTES),
        (&kubelet, "  [\"", UPSTREAM_KUBELET_ROUTES),
        (&servers, "query.get(\"", UPSTREAM_PARAMETERS),
        (&servers, "query.all(\"", UPSTREAM_PARAMETERS),
        (&servers, "query.flag(\"", UPSTREAM_PARAMETERS),
        (&servers, "query.number(\"", UPSTREAM_PARAMETERS),
    ] {
        for name in after(code, start, &['"', '/'])? {
            let is_upstream = upstream.split(' ').any(|known| known == name);
            let is_listed = mentioned.contains(name) || !below(&format!("/{name}")).is_empty();
            ensure!(is_upstream || is_listed, "SECURITY.md lacks the route or parameter {name}");
        }
    }
    // Ending at a brace skips the format strings that generate IDs.
    for name in after(&servers, "\"xebec-", &['"', '{'])? {
        let header = format!("xebec-{name}");
        ensure!(mentioned.contains(header.as_str()), "SECURITY.md lacks the header {header}");
    }
    Ok(())
}

/// Returns the commands that a help text of `xebec` or kubectl lists.
fn listed_commands(help: &str, is_top_level: bool) -> Vec<String> {
    let mut names = Vec::new();
    for (heading, lines) in help.split("\n\n").filter_map(|section| section.split_once(":\n")) {
        if heading == "Commands" || (is_top_level && !["Options", "Examples"].contains(&heading)) {
            names.extend(lines.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned));
        }
    }
    names.retain(|name| name != "help");
    names
}

pub(super) fn commands() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let upstream = listed_commands(&Kubectl::new("1.36", &dir.path().join("none"))?.ok(&["--help"])?, true);
    let mut pending = listed_commands(&xebec(&["-h"])?.ok()?, true);
    // Unlike kubectl's, Xebec's `diff` also compares earlier versions.
    pending.retain(|name| name == "diff" || !upstream.contains(name));
    let mut existing = BTreeSet::new();
    while let Some(command) = pending.pop() {
        let args: Vec<&str> = command.split(' ').chain(["-h"]).collect();
        let children = listed_commands(&xebec(&args)?.ok()?, false);
        pending.extend(children.iter().map(|child| format!("{command} {child}")));
        if children.is_empty() {
            existing.insert(command);
        }
    }

    let endpoints = rows(ENDPOINTS)?;
    for row in rows(COMMANDS)? {
        for name in &row.names {
            ensure!(existing.remove(*name), "SECURITY.md lists `xebec {name}`, which does not exist");
        }
        for request in code_spans(row.permission).into_iter().filter(|span| span.contains(" /")) {
            let agrees = |audit| row.audit.starts_with("of ") || class(row.audit) == class(audit);
            ensure!(
                endpoints.iter().any(|endpoint| endpoint.names[0] == request && agrees(endpoint.audit)),
                "{row:?} disagrees with the table of endpoints"
            );
        }
    }
    ensure!(existing.is_empty(), "SECURITY.md lacks the commands {existing:?}");
    Ok(())
}
