//! `xebec get`: lists, shows and watches objects, now or at an earlier point in time.

use std::cmp::Ordering;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use apimachinery::json::{go_text, items, text};
use apimachinery::quantity::Quantity;
use clap::Args;
use rest::{JSON, with_query};
use serde_json::{Value, json};

use crate::error::found;
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::{self, PointInTime};
use crate::printers::Printer;
use crate::printers::table::{Columns, TableWriter};
use crate::printers::template::Template;
use crate::selection::{Selection, Target};
use crate::session::Session;
use crate::{feed, terminal};

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// List, show or watch objects, now or at an earlier point in time.
#[derive(Args, Clone, Debug)]
pub struct Get {
    #[command(flatten)]
    selection: Selection,
    /// Output format: wide, json, yaml, name, jsonpath=TEMPLATE or custom-columns=HEADER:PATH,...
    #[arg(short, long, default_value = "table", hide_default_value = true)]
    output: String,
    /// After listing, print each change.
    #[arg(short, long)]
    watch: bool,
    /// Print each change without listing first.
    #[arg(long)]
    watch_only: bool,
    /// With --watch, also print the type of each event.
    #[arg(long)]
    output_watch_events: bool,
    /// Show the state at a revision, an RFC 3339 timestamp, or a duration ago (e.g. 5m).
    #[arg(long, value_parser = point_in_time::parse_flag, conflicts_with_all = ["watch", "watch_only"])]
    at: Option<PointInTime>,
    /// Sort by a JSONPath, such as .metadata.creationTimestamp.
    #[arg(long, value_name = "PATH")]
    sort_by: Option<String>,
    /// Labels to show as columns.
    #[arg(short = 'L', long, value_delimiter = ',', value_name = "KEY")]
    label_columns: Vec<String>,
    /// Show all labels in the last column.
    #[arg(long)]
    show_labels: bool,
    /// Prefix each name with its type.
    #[arg(long)]
    show_kind: bool,
    /// Omit the table's header.
    #[arg(long)]
    no_headers: bool,
    /// Succeed without output if an object does not exist.
    #[arg(long)]
    ignore_not_found: bool,
    /// Include managedFields in the output.
    #[arg(long)]
    show_managed_fields: bool,
    /// Show a subresource, such as status or scale, of the named objects.
    #[arg(long)]
    subresource: Option<String>,
    /// Number of objects to request at a time; 0 for all [default: 500].
    #[arg(long)]
    chunk_size: Option<u64>,
    /// Print the response to a GET of this URL path.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["arguments", "output", "watch", "selector", "at"])]
    raw: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The response for one target.
struct Fetched {
    /// The objects, or the rows of a Table.
    entries: Vec<Value>,
    column_definitions: Value,
    revision: String,
}

impl Get {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        if let Some(path) = &self.raw {
            let mut lines =
                self.connection.kubeconfig.client()?.stream(path, "application/json, */*").await?;
            while let Some(line) = lines.next().await? {
                terminal::write_value(line)?;
            }
            return Ok(ExitCode::SUCCESS);
        }
        let mut printer = (!self.is_table()).then(|| Printer::new(&self.output)).transpose()?;
        if let Some(printer) = &mut printer {
            ensure!(!self.show_labels, "--show-labels option cannot be used with {} printer", self.output);
            (printer.shows_managed_fields, printer.has_headers) =
                (self.show_managed_fields, !self.no_headers);
        }
        let is_watch = self.watch || self.watch_only;
        ensure!(
            is_watch || !self.output_watch_events,
            "--output-watch-events option can only be used with --watch or --watch-only"
        );
        let mut session = Session::open(&self.connection).await?;
        if let Some(size) = self.chunk_size {
            session.api.page_size = size;
        }
        let targets = self.selection.targets(&session, true)?;
        match (printer, &targets[..]) {
            (printer, [target]) if is_watch => self.follow(&session, target, printer).await?,
            _ if is_watch => bail!("you may only specify a single resource type"),
            (None, _) => self.print_tables(&session, &targets).await?,
            (Some(printer), _) => self.print_objects(&session, &targets, printer).await?,
        }
        Ok(session.exit_code())
    }

    fn is_table(&self) -> bool {
        matches!(self.output.as_str(), "" | "table" | "wide")
    }

    fn accept(&self) -> &'static str {
        if self.is_table() { TABLE } else { JSON }
    }

    /// Returns `None` if the object does not exist and that is to be ignored.
    async fn fetch(&self, session: &Session, target: &Target) -> Result<Option<Fetched>> {
        let mut path = self.selection.path(target);
        if let Some(subresource) = &self.subresource {
            ensure!(
                !target.name.is_empty() && !self.watch,
                "--subresource needs an object name, and no --watch"
            );
            path += &format!("/{subresource}");
        }
        let included = if self.sort_by.is_some() && self.is_table() { "Object" } else { "" };
        let path = with_query(&path, &[("includeObject", included)]);
        let response = match self.at {
            None if target.name.is_empty() => session.api.list(&path, self.accept(), "").await,
            None => session.api.get_as(&path, self.accept()).await,
            Some(at) if target.name.is_empty() => {
                session.api.list(&path, self.accept(), &feed::revision_at(&session.api, at).await?).await
            }
            Some(at) => {
                // Other servers would ignore the parameter.
                ensure!(
                    session.server_version.contains("+xebec"),
                    "the server keeps no history; it is not Xebec"
                );
                session.api.get_as(&with_query(&path, &[("asOf", &at.to_string())]), self.accept()).await
            }
        };
        let response = if self.ignore_not_found { found(response)? } else { Some(response?) };
        Ok(response.map(|response| self.unpack(target, response, target.name.is_empty())))
    }

    fn unpack(&self, target: &Target, mut response: Value, is_list: bool) -> Fetched {
        let revision = text(&response["metadata"]["resourceVersion"]).to_owned();
        if response["kind"] == "Table" && self.is_table() {
            let entries = items(&response["rows"]).to_vec();
            return Fetched { entries, column_definitions: response["columnDefinitions"].take(), revision };
        }
        let mut entries = if is_list { target.resource.items(response) } else { vec![response] };
        if self.is_table() {
            // An extension API server need not serve Tables.
            entries =
                entries.iter().map(|it| json!({"cells": [it["metadata"]["name"]], "object": it})).collect();
        }
        Fetched { entries, column_definitions: json!([{"name": "Name", "format": "name"}]), revision }
    }

    fn sort(&self, entries: &mut Vec<Value>) -> Result<()> {
        let Some(path) = &self.sort_by else { return Ok(()) };
        let template = Template::relaxed(path)?;
        let key = |entry: &Value| {
            let found = template.matches(if self.is_table() { &entry["object"] } else { entry });
            found.ok().and_then(|found| found.first().map(|key| (*key).clone())).unwrap_or_default()
        };
        let mut keyed: Vec<(Value, Value)> = entries.drain(..).map(|entry| (key(&entry), entry)).collect();
        let is_found = keyed.len() < 2 || keyed.iter().any(|(key, _)| !key.is_null());
        ensure!(is_found, "couldn't find any field with path {path:?} in the list of objects");
        keyed.sort_by(|(a, _), (b, _)| compare(a, b));
        entries.extend(keyed.into_iter().map(|(_, entry)| entry));
        Ok(())
    }

    fn columns(&self, target: &Target, definitions: Value, has_kind: bool) -> Columns {
        let name_prefix =
            if has_kind || self.show_kind { target.resource.label() + "/" } else { String::new() };
        Columns {
            definitions,
            is_wide: self.output == "wide",
            has_namespace: self.selection.all_namespaces && target.resource.namespaced,
            name_prefix,
            label_columns: self.label_columns.clone(),
            has_labels: self.show_labels,
        }
    }

    async fn print_tables(&self, session: &Session, targets: &[Target]) -> Result<()> {
        let mut tables: Vec<(&Target, Fetched)> = Vec::new();
        for target in targets {
            match (session.check(self.fetch(session, target).await).flatten(), tables.last_mut()) {
                (Some(more), Some((last, table))) if last.resource == target.resource => {
                    table.entries.extend(more.entries)
                }
                (fetched, _) => tables.extend(fetched.map(|fetched| (target, fetched))),
            }
        }
        let has_kind = tables.len() > 1;
        tables.retain(|(_, table)| !table.entries.is_empty());
        if tables.is_empty() && !self.ignore_not_found && !session.has_failed() {
            let is_namespaced = targets.iter().all(|target| !target.namespace.is_empty());
            let scope =
                if is_namespaced { format!(" in {} namespace.", session.namespace) } else { String::new() };
            terminal::notice(&format!("No resources found{scope}"));
        }
        for (at, (target, mut fetched)) in tables.into_iter().enumerate() {
            self.sort(&mut fetched.entries)?;
            let (columns, mut table) =
                (self.columns(target, fetched.column_definitions, has_kind), TableWriter::default());
            if !self.no_headers {
                terminal::write(if at > 0 { "\n" } else { "" })?;
                table.header(columns.header());
            }
            fetched.entries.iter().for_each(|row| table.row(columns.cells(row)));
            terminal::write(table.take())?;
        }
        Ok(())
    }

    async fn print_objects(&self, session: &Session, targets: &[Target], mut printer: Printer) -> Result<()> {
        let mut objects = Vec::new();
        for target in targets {
            let fetched = session.check(self.fetch(session, target).await).flatten();
            objects.extend(fetched.into_iter().flat_map(|it| it.entries));
        }
        if objects.is_empty() && self.ignore_not_found {
            return Ok(());
        }
        self.sort(&mut objects)?;
        printer.print_all(objects, matches!(targets, [target] if !target.name.is_empty()))
    }

    async fn follow(&self, session: &Session, target: &Target, mut printer: Option<Printer>) -> Result<()> {
        let Some(mut first) = self.fetch(session, target).await? else { return Ok(()) };
        let mut path = self.selection.path(target);
        if !target.name.is_empty() {
            // The object's own resourceVersion may have been compacted.
            path = target.watch_path();
            first = self.unpack(target, session.api.list(&path, self.accept(), "").await?, true);
        }
        self.sort(&mut first.entries)?;
        let (columns, mut table) =
            (self.columns(target, first.column_definitions, false), TableWriter::default());
        let mut needs_header = !self.no_headers;
        let mut print = |event: &str, entries: Vec<Value>| {
            for entry in entries {
                let event_cell =
                    |cell: &str| self.output_watch_events.then(|| format!("{cell:8}")).into_iter();
                match &mut printer {
                    Some(printer) if self.output_watch_events => {
                        printer.print(json!({"type": event, "object": entry}))?
                    }
                    Some(printer) => printer.print(entry)?,
                    None => {
                        if std::mem::take(&mut needs_header) {
                            table.header(event_cell("EVENT").chain(columns.header()));
                        }
                        table.row(event_cell(event).chain(columns.cells(&entry)));
                    }
                }
            }
            terminal::write(table.take()).map(|()| false)
        };
        if !self.watch_only {
            print("ADDED", first.entries)?;
        }
        let changed =
            |event: &str, object: &Value| print(event, self.unpack(target, object.clone(), false).entries);
        session.api.follow(&path, self.accept(), &first.revision, changed).await
    }
}

/// Orders missing values first, then numbers and quantities by size, then text with its numbers by size.
fn compare(a: &Value, b: &Value) -> Ordering {
    let key = |value: &Value| {
        let text = go_text(value);
        let quantity = Quantity::parse(&text).ok();
        let runs = text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        let padded = runs.map(|run| match String::from_utf8_lossy(run) {
            digits if run[0].is_ascii_digit() => format!("{digits:0>20}"),
            other => other.into_owned(),
        });
        (!value.is_null(), quantity.is_none(), quantity, padded.collect::<String>())
    };
    key(a).cmp(&key(b))
}
