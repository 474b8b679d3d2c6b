//! `xebec delete`: deletes objects and waits until they are gone.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use apimachinery::json::{items, text};
use clap::{ArgAction, Args, ValueEnum};
use http::Method;
use rest::JSON;
use serde_json::{Value, json};

use super::dry_run::DryRun;
use crate::error::{found, status};
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::{parse_duration, time_limit};
use crate::selection::{POLL, Selection, Target};
use crate::session::Session;
use crate::terminal::{self, Progress};

/// Delete objects by name, selector or file, and wait until they are gone.
#[derive(Args, Clone, Debug)]
pub struct Delete {
    #[command(flatten)]
    selection: Selection,
    /// Delete all objects of the given types in the namespace.
    #[arg(long, conflicts_with_all = ["selector", "field_selector"])]
    all: bool,
    /// What happens to dependents, such as the pods of a ReplicaSet.
    #[arg(long, value_enum, default_value = "background", require_equals = true, num_args = 0..=1, default_missing_value = "background")]
    cascade: Cascade,
    /// Seconds that a pod is given to terminate; negative for its own default.
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    /// Remove the objects at once, without waiting for their processes to stop.
    #[arg(long)]
    force: bool,
    /// The same as --grace-period=1.
    #[arg(long, conflicts_with = "grace_period")]
    now: bool,
    /// Succeed if an object does not exist.
    #[arg(long, require_equals = true, num_args = 0..=1, default_missing_value = "true")]
    ignore_not_found: Option<bool>,
    /// Wait until the objects are gone.
    #[arg(long, action = ArgAction::Set, default_value_t = true, require_equals = true, num_args = 0..=1, default_missing_value = "true")]
    wait: bool,
    /// Time to wait; 0 means no limit.
    #[arg(long, value_parser = parse_duration, default_value = "0")]
    timeout: Duration,
    /// Only show the result; with `server`, the request passes admission first.
    #[arg(long, value_enum, default_value = "none", require_equals = true, num_args = 0..=1, default_missing_value = "client")]
    dry_run: DryRun,
    /// Output format.
    #[arg(short, long, value_parser = ["name", "json"])]
    output: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Cascade {
    #[value(alias = "true")]
    Background,
    Foreground,
    #[value(alias = "false")]
    Orphan,
}

impl Delete {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let grace_period = match (if self.now { 1 } else { self.grace_period }, self.force) {
            (1.., true) => {
                anyhow::bail!("--force and --grace-period greater than 0 cannot be specified together")
            }
            (_, true) => Some(0),
            (seconds, false) => (seconds >= 0).then_some(seconds.max(1)),
        };
        if self.force {
            terminal::warn(
                "Immediate deletion does not wait for confirmation that the running resource has been terminated. The \
                 resource may continue to run on the cluster indefinitely.",
            );
        }
        let session = Session::open(&self.connection).await?;
        let targets = self.selection.targets(&session, self.all)?;
        let has_names = targets.iter().any(|target| !target.name.is_empty());
        ensure!(!(self.all && has_names), "name cannot be provided when a selector is specified");
        if session.is_namespace_explicit && targets.iter().any(|target| !target.resource.namespaced) {
            terminal::warn("deleting cluster-scoped resources, not scoped to the provided namespace");
        }
        let targets = self.selection.expand(&session, targets).await;
        if targets.is_empty() && !session.has_failed() && self.output.is_none() {
            terminal::line("No resources found")?;
        }
        let options = json!({
            "propagationPolicy": format!("{:?}", self.cascade),
            "gracePeriodSeconds": grace_period,
            "dryRun": (self.dry_run == DryRun::Server).then_some(["All"]),
        });
        let mut deleted = Vec::new();
        for target in &targets {
            let response = match self.dry_run {
                DryRun::Client => session.api.get(&target.path()).await,
                _ => session.api.write(Method::DELETE, &target.path(), JSON, &options).await,
            };
            let response = if self.ignore_not_found.unwrap_or(!has_names) {
                found(response)
            } else {
                response.map(Some)
            };
            let response = match &target.source {
                Some(file) => response.with_context(|| format!("error when deleting {file:?}")),
                None => response,
            };
            if let Some(response) = session.check(response).flatten() {
                self.announce(target)?;
                let part = if response["kind"] == "Status" { "details" } else { "metadata" };
                deleted.push((target, response[part]["uid"].clone()));
            }
        }
        if self.wait && self.dry_run == DryRun::None && !session.has_failed() {
            let (started, progress) = (tokio::time::Instant::now(), Progress);
            for (target, uid) in &deleted {
                let limit = time_limit(self.timeout);
                let gone = wait_until_gone(&session, target, uid, &progress);
                tokio::time::timeout(limit.saturating_sub(started.elapsed()), gone)
                    .await
                    .ok()
                    .with_context(|| {
                        format!(
                            "timed out waiting for the condition on {}/{}",
                            target.resource.plural, target.name
                        )
                    })??;
            }
        }
        Ok(session.exit_code())
    }

    fn announce(&self, target: &Target) -> Result<()> {
        let Target { resource, namespace, name, .. } = target;
        let verb = if self.force { "force deleted" } else { "deleted" };
        terminal::line(match self.output.as_deref() {
            Some("name") => target.title(),
            Some(_) => {
                json!({"apiVersion": resource.api_version(), "kind": resource.kind, "namespace": namespace, "name": name})
                    .to_string()
            }
            None => announcement(target, verb) + self.dry_run.suffix(),
        })
    }
}

/// Returns a line such as `pod "web" deleted from shop namespace`.
pub(super) fn announcement(Target { resource, namespace, name, .. }: &Target, verb: &str) -> String {
    let scope = if resource.namespaced { format!(" from {namespace} namespace") } else { String::new() };
    format!("{} {name:?} {verb}{scope}", resource.label())
}

/// Deletes an object and its dependents, and waits until it is gone. Returns whether it existed.
pub(super) async fn delete_and_wait(
    session: &Session,
    target: &Target,
    grace_period: Option<u32>,
) -> Result<bool> {
    let Some(object) = found(session.api.get(&target.path()).await)? else { return Ok(false) };
    let options = json!({"propagationPolicy": "Background", "gracePeriodSeconds": grace_period});
    found(session.api.write(Method::DELETE, &target.path(), JSON, &options).await)?;
    wait_until_gone(session, target, &object["metadata"]["uid"], &Progress).await?;
    Ok(true)
}

/// Waits until the object is absent or has been replaced by another of the same name.
pub(super) async fn wait_until_gone(
    session: &Session,
    target: &Target,
    uid: &Value,
    progress: &Progress,
) -> Result<()> {
    let mut backoff = POLL;
    loop {
        let object = match session.api.get(&target.path()).await {
            // A user may be allowed to delete an object but not to read it.
            Err(error) if matches!(status(&error)["code"].as_u64(), Some(403..=405)) => return Ok(()),
            object => object?,
        };
        if !uid.is_null() && object["metadata"]["uid"] != *uid {
            return Ok(());
        }
        let finalizers: Vec<&str> = items(&object["metadata"]["finalizers"]).iter().map(text).collect();
        progress.show(&format!("waiting for {} to go away {}", target.title(), finalizers.join(" ")));
        backoff.wait().await;
    }
}
