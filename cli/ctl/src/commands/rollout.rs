//! `xebec rollout`: follows and restarts the rollout of a Deployment, DaemonSet or StatefulSet.

use std::ops::ControlFlow::{self, Break, Continue};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgAction, Args, Subcommand};
use http::Method;
use serde_json::{Value, json};

use crate::api::{JSON, MERGE_PATCH, items, text};
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::parse_duration;
use crate::selection::{Selection, Target};
use crate::session::Session;
use crate::terminal;

/// Follow or restart the rollout of a Deployment, DaemonSet or StatefulSet.
#[derive(Args, Clone, Debug)]
pub struct Rollout {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum Action {
    /// Wait until a rollout has finished.
    Status {
        #[command(flatten)]
        selection: Selection,
        /// Keep printing the status until the rollout has finished.
        #[arg(short, long, action = ArgAction::Set, default_value_t = true, require_equals = true, num_args = 0..=1, default_missing_value = "true")]
        watch: bool,
        /// Time to wait; 0 means no limit.
        #[arg(long, value_parser = parse_duration, default_value = "0")]
        timeout: Duration,
        /// Print each status as a line of JSON.
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Replace all pods by a rolling update.
    Restart {
        #[command(flatten)]
        selection: Selection,
    },
}

/// A message, which ends the wait if it is `Break`.
type Status = Result<ControlFlow<String, String>>;

impl Rollout {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let session = Session::open(&self.connection).await?;
        let (Action::Status { selection, .. } | Action::Restart { selection }) = &self.action;
        let targets = selection.expand(&session, selection.targets(&session, true)?).await;
        if targets.is_empty() && !session.has_failed() {
            terminal::notice(None, &format!("No resources found in {} namespace.", session.namespace));
        }
        for target in &targets {
            let status: fn(&Value) -> Status =
                match (target.resource.group.as_str(), target.resource.kind.as_str()) {
                    ("apps", "Deployment") => deployment,
                    ("apps", "DaemonSet") => daemon_set,
                    ("apps", "StatefulSet") => stateful_set,
                    _ => bail!(
                        "{} has no rollout; only Deployments, DaemonSets and StatefulSets do",
                        target.title()
                    ),
                };
            let object = session.api.get(&target.path()).await?;
            match &self.action {
                Action::Restart { .. } => restart(&session, target, &object).await?,
                Action::Status { watch, timeout, output, .. } => {
                    let limit = if timeout.is_zero() { Duration::MAX } else { *timeout };
                    let finished = follow(&session, target, status, *watch, output.is_some());
                    tokio::time::timeout(limit, finished)
                        .await
                        .ok()
                        .context("timed out waiting for the condition")??;
                }
            }
        }
        Ok(session.exit_code())
    }
}

async fn restart(session: &Session, target: &Target, object: &Value) -> Result<()> {
    ensure!(object["spec"]["paused"] != true, "can't restart paused deployment (run rollout resume first)");
    let annotations = json!({"kubectl.kubernetes.io/restartedAt": format!("{:.3}", jiff::Timestamp::now())});
    let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
    session.api.write(Method::PATCH, &target.path(), MERGE_PATCH, &patch).await?;
    terminal::line(format_args!("{} restarted", target.title()))
}

async fn follow(
    session: &Session,
    target: &Target,
    status: fn(&Value) -> Status,
    waits: bool,
    is_json: bool,
) -> Result<()> {
    let mut last = String::new();
    let mut show = |event: &str, object: &Value| {
        ensure!(event != "DELETED" && !object.is_null(), "object has been deleted");
        let status = status(object)?;
        let (Break(message) | Continue(message)) = &status;
        if *message != last {
            let as_json = || json!({"object": target.title(), "done": status.is_break(), "message": message});
            terminal::line(if is_json { crate::printers::json_line(&as_json()) } else { message.clone() })?;
            last.clone_from(message);
        }
        Ok(status.is_break() || !waits)
    };
    let list = session.api.get(&target.watch_path()).await?;
    if show("ADDED", &list["items"][0])? {
        return Ok(());
    }
    session.api.watch(&target.watch_path(), JSON, text(&list["metadata"]["resourceVersion"]), show).await
}

fn counts<const N: usize>(object: &Value, fields: [&str; N]) -> [i64; N] {
    fields.map(|field| object["status"][field].as_i64().unwrap_or(0))
}

fn is_observed(object: &Value) -> bool {
    counts(object, ["observedGeneration"])[0] >= object["metadata"]["generation"].as_i64().unwrap_or(1)
}

fn require_rolling_update(object: &Value) -> Result<()> {
    let is_rolling = object["spec"]["updateStrategy"]["type"] == "RollingUpdate";
    ensure!(is_rolling, "rollout status is only available for RollingUpdate strategy type");
    Ok(())
}

fn deployment(object: &Value) -> Status {
    let (name, wanted) = (&object["metadata"]["name"], object["spec"]["replicas"].as_i64().unwrap_or(0));
    let [all, updated, available] = counts(object, ["replicas", "updatedReplicas", "availableReplicas"]);
    let mut conditions = items(&object["status"]["conditions"]).iter();
    let remaining = if !is_observed(object) {
        return Ok(Continue("Waiting for deployment spec update to be observed...".to_owned()));
    } else if conditions.any(|condition| condition["reason"] == "ProgressDeadlineExceeded") {
        bail!("deployment {name} exceeded its progress deadline");
    } else if updated < wanted {
        format!("{updated} out of {wanted} new replicas have been updated")
    } else if all > updated {
        format!("{} old replicas are pending termination", all - updated)
    } else if available < updated {
        format!("{available} of {updated} updated replicas are available")
    } else {
        return Ok(Break(format!("deployment {name} successfully rolled out")));
    };
    Ok(Continue(format!("Waiting for deployment {name} rollout to finish: {remaining}...")))
}

fn daemon_set(object: &Value) -> Status {
    require_rolling_update(object)?;
    let name = &object["metadata"]["name"];
    let [wanted, updated, available] =
        counts(object, ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"]);
    let remaining = if !is_observed(object) {
        return Ok(Continue("Waiting for daemon set spec update to be observed...".to_owned()));
    } else if updated < wanted {
        format!("{updated} out of {wanted} new pods have been updated")
    } else if available < wanted {
        format!("{available} of {wanted} updated pods are available")
    } else {
        return Ok(Break(format!("daemon set {name} successfully rolled out")));
    };
    Ok(Continue(format!("Waiting for daemon set {name} rollout to finish: {remaining}...")))
}

fn stateful_set(object: &Value) -> Status {
    require_rolling_update(object)?;
    let (spec, status) = (&object["spec"], &object["status"]);
    let wanted = spec["replicas"].as_i64().unwrap_or(0);
    let [ready, updated, current] = counts(object, ["readyReplicas", "updatedReplicas", "currentReplicas"]);
    let revision = text(&status["updateRevision"]);
    let partitioned =
        spec["updateStrategy"]["rollingUpdate"]["partition"].as_i64().map(|first| wanted - first);
    Ok(match partitioned {
        _ if !is_observed(object) => {
            Continue("Waiting for statefulset spec update to be observed...".to_owned())
        }
        _ if ready < wanted => Continue(format!("Waiting for {} pods to be ready...", wanted - ready)),
        Some(wanted) if updated < wanted => Continue(format!(
            "Waiting for partitioned roll out to finish: {updated} out of {wanted} new pods have been updated..."
        )),
        Some(_) => Break(format!("partitioned roll out complete: {updated} new pods have been updated...")),
        None if status["currentRevision"] != revision => Continue(format!(
            "waiting for statefulset rolling update to complete {updated} pods at revision {revision}..."
        )),
        None => {
            Break(format!("statefulset rolling update complete {current} pods at revision {revision}..."))
        }
    })
}
