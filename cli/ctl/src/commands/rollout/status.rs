//! `xebec rollout status`: follows a rollout until it has finished.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::{items, text};
use clap::{ArgAction, Args};
use serde_json::{Value, json};

use crate::annotations::REVISION;
use crate::point_in_time::{parse_duration, time_limit};
use crate::printers::json_line;
use crate::selection::{Selection, Target};
use crate::session::Session;
use crate::terminal;

/// Wait until a rollout has finished.
#[derive(Args, Clone, Debug)]
pub(super) struct Follow {
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Keep printing the status until the rollout has finished.
    #[arg(short, long, action = ArgAction::Set, default_value_t = true, require_equals = true, num_args = 0..=1, default_missing_value = "true")]
    watch: bool,
    /// Time to wait; 0 means no limit.
    #[arg(long, value_parser = parse_duration, default_value = "0")]
    timeout: Duration,
    /// Fail if a Deployment is at another revision than this.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    revision: u64,
    /// Print each status as a line of JSON.
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// A message, which ends the wait if it is `Break`.
type Status = Result<ControlFlow<String, String>>;

impl Follow {
    pub(super) async fn run(&self, session: &Session, target: &Target) -> Result<()> {
        let mut last = String::new();
        let finished = target.wait_until(session, |object| {
            let status = self.status(object)?;
            let (Break(message) | Continue(message)) = &status;
            if *message != last {
                let report = json!({"object": target.title(), "done": status.is_break(), "message": message});
                terminal::line(if self.output.is_some() { json_line(&report) } else { message.clone() })?;
                last.clone_from(message);
            }
            Ok(status.is_break() || !self.watch)
        });
        let finished = tokio::time::timeout(time_limit(self.timeout), finished).await.ok();
        finished.context("timed out waiting for the condition")?.map(drop)
    }

    fn status(&self, object: &Value) -> Status {
        let running = text(&object["metadata"]["annotations"][REVISION]);
        match text(&object["kind"]) {
            "Deployment" if self.revision > 0 && running != self.revision.to_string() => {
                bail!(
                    "desired revision ({}) is different from the running revision ({running})",
                    self.revision
                )
            }
            "Deployment" => deployment(object),
            "DaemonSet" => daemon_set(object),
            "StatefulSet" => stateful_set(object),
            _ => bail!("object has been deleted"),
        }
    }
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
