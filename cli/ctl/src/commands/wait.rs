//! `xebec wait`: waits until objects exist, are gone, or have a condition or a value.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::{go_text, items, text};
use clap::Args;
use serde_json::Value;

use super::dry_run::WriteArgs;
use crate::error::found;
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::parse_duration;
use crate::printers::template::Template;
use crate::selection::{POLL, Selection, Target};
use crate::session::Session;

/// Wait until objects exist, are gone, or have a condition or a value.
#[derive(Args, Clone, Debug)]
pub struct Wait {
    #[command(flatten)]
    selection: Selection,
    /// create, delete, condition=TYPE[=STATUS] or jsonpath={PATH}[=VALUE]; may be repeated.
    #[arg(long = "for", value_name = "CONDITION", required = true)]
    conditions: Vec<String>,
    /// Select all objects of the given types in the namespace.
    #[arg(long)]
    all: bool,
    /// Time to wait; 0 checks once, and a negative time means no limit.
    #[arg(long, value_parser = parse_timeout, allow_hyphen_values = true, default_value = "30s")]
    timeout: Duration,
    /// Output format: name, json, yaml or jsonpath=TEMPLATE.
    #[arg(short, long)]
    output: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_timeout(text: &str) -> Result<Duration> {
    match text.strip_prefix('-') {
        Some(negative) => parse_duration(negative).and(Ok(Duration::MAX)),
        None => parse_duration(text),
    }
}

enum Condition<'a> {
    Created,
    Deleted,
    Status { name: &'a str, status: &'a str },
    Field { path: Template, value: Option<&'a str> },
}

impl<'a> Condition<'a> {
    fn parse(text: &'a str) -> Result<Condition<'a>> {
        let (kind, rest) = text.split_once('=').unwrap_or((text, ""));
        Ok(match (kind.to_lowercase().as_str(), rest.is_empty()) {
            ("create", true) => Condition::Created,
            ("delete", true) => Condition::Deleted,
            ("condition", false) => {
                let (name, status) = rest.split_once('=').unwrap_or((rest, "true"));
                Condition::Status { name, status }
            }
            ("jsonpath", false) => {
                // A filter in the path has equals signs of its own.
                let is_outside =
                    |at: &usize| rest[..*at].matches('[').count() == rest[..*at].matches(']').count();
                let end = rest.match_indices('=').map(|(at, _)| at).find(is_outside).unwrap_or(rest.len());
                let value = rest.get(end + 1..).map(|value| value.trim_matches(['\'', '"']));
                ensure!(value != Some(""), "jsonpath wait has to have a value after equal sign");
                Condition::Field { path: Template::relaxed(&rest[..end])?, value }
            }
            _ => bail!("unrecognized condition: {text:?}"),
        })
    }

    /// `object` is `null` if it is absent, and `uid` is that of the object that was selected.
    fn is_met(&self, object: &Value, uid: &Value) -> Result<bool> {
        Ok(match self {
            Condition::Created => !object.is_null(),
            Condition::Deleted => object["metadata"]["uid"] != *uid,
            Condition::Status { name, status } => items(&object["status"]["conditions"]).iter().any(|it| {
                let observed =
                    it["observedGeneration"].as_i64().or(object["status"]["observedGeneration"].as_i64());
                let is_stale = observed.is_some() && observed < object["metadata"]["generation"].as_i64();
                text(&it["type"]).eq_ignore_ascii_case(name)
                    && text(&it["status"]).eq_ignore_ascii_case(status)
                    && !is_stale
            }),
            // An index that is out of bounds may not be so for long.
            Condition::Field { path, value } => {
                match (&path.matches(object).unwrap_or_default()[..], value) {
                    ([], _) => false,
                    (_, None) => true,
                    ([Value::Array(_) | Value::Object(_)], _) => {
                        bail!("jsonpath leads to a nested object or list which is not supported")
                    }
                    ([found], Some(value)) => go_text(found).trim() == value.trim(),
                    _ => bail!("given jsonpath expression matches more than one value"),
                }
            }
        })
    }
}

impl Wait {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let conditions = self.conditions.iter().map(|it| Condition::parse(it)).collect::<Result<Vec<_>>>()?;
        let mut report = WriteArgs::default();
        report.output.clone_from(&self.output);
        let mut outcomes = report.outcomes()?;
        let session = Session::open(&self.connection).await?;
        let started = Instant::now();
        let targets = self.selection.targets(&session, self.all)?;
        if conditions.iter().any(|condition| matches!(condition, Condition::Created)) {
            for target in &targets {
                self.wait_for_any(&session, target, started).await?;
            }
        }
        let awaits_deletion = conditions.iter().any(|condition| matches!(condition, Condition::Deleted));
        let targets = self.selection.expand(&session, targets).await;
        ensure!(
            !targets.is_empty() || awaits_deletion || session.has_failed(),
            "no matching resources found"
        );
        // All objects are read first: a successor with the same name is not the one to wait for.
        let mut objects = Vec::new();
        for target in &targets {
            let object = session.api.get(&target.path()).await;
            let object = if awaits_deletion { found(object) } else { object.map(Some) };
            if let Some(Some(object)) = session.check(object) {
                objects.push((target, object));
            }
        }
        for (target, object) in objects {
            let met = self.wait(&session, target, object, &conditions, started).await;
            outcomes.report(&session, met, "condition met")?;
        }
        Ok(session.exit_code())
    }

    /// Waits until the object exists, or any in the collection.
    async fn wait_for_any(&self, session: &Session, target: &Target, started: Instant) -> Result<()> {
        let path = self.selection.path(target);
        let mut backoff = POLL;
        loop {
            if let Some(response) = found(session.api.get(&path).await)?
                && (!target.name.is_empty() || !items(&response["items"]).is_empty())
            {
                return Ok(());
            }
            ensure!(started.elapsed() < self.timeout, "timed out waiting for the condition");
            backoff.wait().await;
        }
    }

    /// Waits for each condition in turn, and returns the last state in which the object existed.
    async fn wait(
        &self,
        session: &Session,
        target: &Target,
        mut object: Value,
        conditions: &[Condition<'_>],
        started: Instant,
    ) -> Result<Value> {
        let uid = object["metadata"]["uid"].clone();
        let name = format!("{}/{}", target.resource.plural, target.name);
        for condition in conditions {
            if condition.is_met(&object, &uid)? {
                continue;
            }
            ensure!(!self.timeout.is_zero(), "condition not met for {name}");
            let met = target.wait_until(session, |object| condition.is_met(object, &uid));
            let met = tokio::time::timeout(self.timeout.saturating_sub(started.elapsed()), met).await.ok();
            let latest = met.with_context(|| format!("timed out waiting for the condition on {name}"))??;
            if !latest.is_null() {
                object = latest;
            }
        }
        Ok(object)
    }
}
