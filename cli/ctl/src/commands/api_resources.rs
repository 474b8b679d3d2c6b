//! `xebec api-resources`: lists the resource types of the server.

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
    /// Output format.
    #[arg(short, long, value_parser = ["name", "json"])]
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
                && self.verbs.iter().all(|verb| it.allows(verb))
        });
        resources.sort_by_key(|it| (&it.group, &it.plural));
        let resources = resources.into_iter();
        terminal::write(match self.output.as_deref() {
            Some("name") => resources.map(|it| it.qualify(&it.plural) + "\n").collect(),
            Some(_) => {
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
            None => {
                let mut table = TableWriter::default();
                table.header(["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND"]);
                for it in resources {
                    table.row([
                        &it.plural,
                        &it.short_names.join(","),
                        &it.api_version(),
                        &it.namespaced.to_string(),
                        &it.kind,
                    ]);
                }
                return terminal::write(table.take());
            }
        })
    }
}
