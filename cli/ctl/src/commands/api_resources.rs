//! `xebec api-resources` and `xebec api-versions`: list the resource types and the group versions of the server.

use std::collections::BTreeSet;

use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};

use crate::kubeconfig::ConnectionArgs;
use crate::printers::pretty_json;
use crate::printers::table::TableWriter;
use crate::session::Session;
use crate::terminal;

/// List the resource types that the server offers.
#[derive(Args, Clone, Debug)]
pub struct ApiResources {
    /// Only namespaced types, or with =false only cluster-scoped ones.
    #[arg(long, require_equals = true, num_args = 0..=1, default_missing_value = "true")]
    namespaced: Option<bool>,
    /// Only the types of this API group.
    #[arg(long)]
    api_group: Option<String>,
    /// Only the types that support all these verbs.
    #[arg(long, value_delimiter = ',')]
    verbs: Vec<String>,
    /// Only the types in all these categories.
    #[arg(long, value_delimiter = ',')]
    categories: Vec<String>,
    /// Column to sort by [default: the group].
    #[arg(long, value_parser = ["name", "kind"])]
    sort_by: Option<String>,
    /// Omit the table's header.
    #[arg(long)]
    no_headers: bool,
    /// Output format.
    #[arg(short, long, value_parser = ["name", "wide", "json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ApiResources {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let mut resources: Vec<_> = session.discovery.preferred().collect();
        resources.retain(|it| {
            self.namespaced.is_none_or(|namespaced| it.namespaced == namespaced)
                && self.api_group.as_ref().is_none_or(|group| it.group == *group)
                && self.categories.iter().all(|category| it.categories.contains(category))
                && self.verbs.iter().all(|verb| it.allows(verb))
        });
        resources.sort_by_key(|it| match self.sort_by.as_deref() {
            Some("name") => (&it.plural, &it.plural),
            Some(_) => (&it.kind, &it.plural),
            None => (&it.group, &it.plural),
        });
        let resources = resources.into_iter();
        terminal::write(match self.output.as_deref() {
            Some("name") => resources.map(|it| it.qualify(&it.plural) + "\n").collect(),
            Some("json") => {
                let resources = resources.map(|it| {
                    json!({
                        "name": it.plural, "singularName": it.singular, "shortNames": it.short_names, "group": it.group,
                        "version": it.version, "kind": it.kind, "namespaced": it.namespaced, "verbs": it.verbs,
                    })
                });
                pretty_json(
                    &json!({"apiVersion": "v1", "kind": "APIResourceList", "resources": resources.collect::<Value>()}),
                )
            }
            wide => {
                let mut table = TableWriter::default();
                let header =
                    ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"];
                let columns = if wide.is_some() { header.len() } else { header.len() - 2 };
                if !self.no_headers {
                    table.header(&header[..columns]);
                }
                for it in resources {
                    let cells = [
                        it.plural.clone(),
                        it.short_names.join(","),
                        it.api_version(),
                        it.namespaced.to_string(),
                        it.kind.clone(),
                        it.verbs.join(","),
                        it.categories.join(","),
                    ];
                    table.row(&cells[..columns]);
                }
                return terminal::write(table.take());
            }
        })
    }
}

/// List the API groups and versions that the server offers.
#[derive(Args, Clone, Debug)]
pub struct ApiVersions {
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ApiVersions {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let versions: BTreeSet<String> = session.discovery.all().iter().map(|it| it.api_version()).collect();
        versions.iter().try_for_each(terminal::line)
    }
}
