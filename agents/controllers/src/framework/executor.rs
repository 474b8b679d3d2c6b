//! Executes planned actions against the API server. All controller writes go through this module.

mod namespace_content;
mod object_count;

use std::time::Duration;

use client::Recorder;
use client::kube::Client;
use futures::future::join_all;
use http::Method;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::action::{Action, ActionError, ActionResult, Response, Target};
use super::request::{self, JSON, RequestError};

/// The maximum number of concurrent requests in a batch.
const BATCH_SIZE_MAX: usize = 32;
/// The time after which an [`Action::PerObject`] with a failure starts no further batch. Behind a webhook that times out, it
/// would otherwise occupy a worker for minutes, and still evict pods after their node's taint has been removed.
const FAILED_PLAN_AGE_MAX: Duration = Duration::from_secs(5);
const MERGE_PATCH: &str = "application/merge-patch+json";

/// A callback for the result of each action. An action that it returns is executed immediately afterwards.
pub type OnResult<'a> = &'a (dyn Fn(&Action, ActionResult<'_>) -> Option<Action> + Send + Sync);

/// The context for executing one plan.
pub struct Executor<'a> {
    /// The fenced API client.
    pub client: &'a Client,
    /// The recorder for events.
    pub recorder: &'a Recorder,
    /// The timestamp for events.
    pub now: Timestamp,
    /// The number of consecutive syncs of this key that have failed.
    pub failures: u32,
    /// The callback for results.
    pub on_result: OnResult<'a>,
}

impl Executor<'_> {
    /// Executes actions in order and stops at the first error.
    pub async fn execute(&self, actions: &[Action]) -> Result<(), ActionError> {
        for action in actions {
            match action {
                Action::Batch(actions) => self.slow_start_batch(actions).await?,
                Action::PerObject(lists) => self.execute_per_object(lists).await?,
                action => self.execute_one(action).await?,
            }
        }
        Ok(())
    }

    async fn execute_per_object(&self, lists: &[Vec<Action>]) -> Result<(), ActionError> {
        let started = Instant::now();
        let batches = lists.chunks(BATCH_SIZE_MAX);
        let count = batches.len();
        let mut outcome = Ok(());
        // Each retry starts one batch later, so that objects whose writes time out do not always come first.
        for batch in batches.cycle().skip(self.failures as usize % count.max(1)).take(count) {
            for result in join_all(batch.iter().map(|list| self.execute_for_object(list))).await {
                // These concern the server, so the other objects would fail too.
                if let Err(ActionError::Fenced | ActionError::Failed { code: 0 | 503 | 504, .. }) = result {
                    return result;
                }
                outcome = outcome.and(result);
            }
            if outcome.is_err() && started.elapsed() > FAILED_PLAN_AGE_MAX {
                break;
            }
        }
        outcome
    }

    async fn execute_for_object(&self, actions: &[Action]) -> Result<(), ActionError> {
        for action in actions {
            match self.execute_one(action).await {
                Err(error @ ActionError::Failed { code: 413, .. })
                    if !matches!(action, Action::Delete { .. }) =>
                {
                    tracing::warn!(%error, "skipping an update; make the object smaller, or delete it");
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn slow_start_batch(&self, mut actions: &[Action]) -> Result<(), ActionError> {
        let mut size = 1;
        while !actions.is_empty() {
            let (batch, rest) = actions.split_at(size.min(actions.len()));
            let results = join_all(batch.iter().map(|action| self.execute_one(action))).await;
            results.into_iter().collect::<Result<(), _>>()?;
            actions = rest;
            size = (size * 2).min(BATCH_SIZE_MAX);
        }
        Ok(())
    }

    async fn execute_one(&self, action: &Action) -> Result<(), ActionError> {
        let result = self.perform(action).await;
        if let Some(follow_up) = (self.on_result)(action, result.as_ref()) {
            self.perform(&follow_up).await?;
        }
        result.map(|_| ())
    }

    async fn perform(&self, action: &Action) -> Result<Response, ActionError> {
        let client = self.client;
        match action {
            Action::Create { target, object } => match self.write(Method::POST, target, "", object).await {
                Err(ActionError::Exists { .. }) => Ok(Response::Empty),
                result => result,
            },
            Action::CreateNew { target, object } => self.write(Method::POST, target, "", object).await,
            Action::Update { target, subresource, object } => {
                self.write(Method::PUT, target, subresource, object).await
            }
            Action::Patch { target, subresource, patch } => {
                self.write(Method::PATCH, target, subresource, patch).await
            }
            Action::Delete { target, uid, resource_version, propagation, grace_seconds } => {
                let options = delete_options(uid, resource_version, propagation, *grace_seconds);
                self.write(Method::DELETE, target, "", &options).await
            }
            Action::VerifyAbsent { target, uid } => self.verify_absent(target, uid).await,
            Action::VerifyUnchanged { target, resource_version } => match self.get(target).await? {
                Response::Object(live) if live["metadata"]["resourceVersion"] == json!(resource_version) => {
                    Ok(Response::Empty)
                }
                _ => Err(ActionError::Conflict { request: format!("GET {}", target.path()) }),
            },
            Action::Read { path } => Ok(match request::get(client, path).await {
                Ok(object) => Response::Object(object),
                Err(error) => Response::ReadFailed(error.to_string()),
            }),
            Action::Get { target } => self.get(target).await,
            Action::Count { resource, namespace } => {
                let count = object_count::count(client, resource, namespace).await;
                Ok(count.map_or_else(|error| Response::ReadFailed(error.to_string()), Response::Count))
            }
            Action::DeleteNamespaceContent { name } => {
                namespace_content::delete_all(client, name).await.map(Response::NamespaceContent)
            }
            Action::Event { regarding, event_type, reason, message } => {
                self.recorder.record(regarding, event_type, reason, message, self.now).await;
                Ok(Response::Empty)
            }
            // These do not nest; `execute` expands them.
            Action::Batch(_) | Action::PerObject(_) => Ok(Response::Empty),
        }
    }

    /// Sends a write. Patching or deleting an object that no longer exists is not an error.
    async fn write(
        &self,
        method: Method,
        target: &Target,
        subresource: &str,
        body: &Value,
    ) -> Result<Response, ActionError> {
        let path =
            if subresource.is_empty() { target.path() } else { format!("{}/{subresource}", target.path()) };
        let content_type = if method == Method::PATCH { MERGE_PATCH } else { JSON };
        let ignores_not_found = method == Method::PATCH || method == Method::DELETE;
        match request::send(self.client, method.clone(), &path, content_type, Some(body)).await {
            Ok(object) => Ok(Response::Object(object)),
            Err(RequestError::Status { code: 404, .. }) if ignores_not_found => Ok(Response::Empty),
            Err(error) => Err(error.into_action_error(format!("{method} {path}"))),
        }
    }

    async fn verify_absent(&self, target: &Target, uid: &str) -> Result<Response, ActionError> {
        match self.get(target).await? {
            Response::Object(object) if uid.is_empty() || object["metadata"]["uid"] == *uid => {
                Err(ActionError::Present { request: format!("GET {}", target.path()) })
            }
            _ => Ok(Response::Empty),
        }
    }

    async fn get(&self, target: &Target) -> Result<Response, ActionError> {
        let path = target.path();
        match request::get(self.client, &path).await {
            Ok(object) => Ok(Response::Object(object)),
            // An unserved resource also yields 404. Only a status that names the object proves its absence.
            Err(RequestError::Status { code: 404, reason, names_object: true, .. })
                if reason == "NotFound" =>
            {
                Ok(Response::Empty)
            }
            Err(error) => Err(error.into_action_error(format!("GET {path}"))),
        }
    }
}

fn delete_options(uid: &str, resource_version: &str, propagation: &str, grace_seconds: Option<i64>) -> Value {
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}});
    if !resource_version.is_empty() {
        options["preconditions"]["resourceVersion"] = json!(resource_version);
    }
    if !propagation.is_empty() {
        options["propagationPolicy"] = json!(propagation);
    }
    if let Some(seconds) = grace_seconds {
        options["gracePeriodSeconds"] = json!(seconds);
    }
    options
}
