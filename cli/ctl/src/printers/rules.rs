//! The table of RBAC rules in `describe` and `auth can-i --list`.

use apimachinery::json::strings;
use serde_json::Value;

pub(crate) const HEADER: [&str; 4] = ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"];

/// The verbs that are allowed on one resource, object or URL.
#[derive(Clone, Default)]
struct Row<'a> {
    group: &'a str,
    resource: &'a str,
    name: &'a str,
    url: &'a str,
    verbs: Vec<&'a str>,
}

/// Returns a row for each resource and URL, in kubectl's order.
pub(crate) fn rows(rules: &[Value]) -> Vec<[String; 4]> {
    let mut rows: Vec<Row<'_>> = Vec::new();
    for grant in rules.iter().flat_map(grants) {
        let is_same = |row: &&mut Row<'_>| {
            [row.group, row.resource, row.name] == [grant.group, grant.resource, grant.name]
        };
        match rows.iter_mut().find(is_same) {
            Some(row) if grant.url.is_empty() => {
                if !row.verbs.contains(&grant.verbs[0]) {
                    row.verbs.extend(grant.verbs);
                }
            }
            _ => rows.push(grant),
        }
    }
    rows.sort_by_cached_key(|row| {
        [&row.verbs.join(" "), row.group, row.resource, row.name, row.url].join("]") + "]"
    });
    let cells = |row: &Row<'_>| {
        let (resource, subresource) =
            row.resource.split_at(row.resource.find('/').unwrap_or(row.resource.len()));
        let dot = if row.group.is_empty() { "" } else { "." };
        let resource = format!("{resource}{dot}{}{subresource}", row.group);
        [resource, format!("[{}]", row.url), format!("[{}]", row.name), format!("[{}]", row.verbs.join(" "))]
    };
    rows.iter().map(cells).collect()
}

/// Breaks a rule down into rows with one verb each.
fn grants(rule: &Value) -> Vec<Row<'_>> {
    let mut names: Vec<&str> = strings(&rule["resourceNames"]).collect();
    if names.is_empty() {
        names.push("");
    }
    let mut subjects: Vec<Row<'_>> =
        strings(&rule["nonResourceURLs"]).map(|url| Row { url, ..Row::default() }).collect();
    for group in strings(&rule["apiGroups"]) {
        for resource in strings(&rule["resources"]) {
            subjects.extend(names.iter().map(|name| Row { group, resource, name, ..Row::default() }));
        }
    }
    let mut grants = Vec::new();
    for subject in subjects {
        grants.extend(strings(&rule["verbs"]).map(|verb| Row { verbs: vec![verb], ..subject }));
    }
    grants
}
