//! Sending new objects, for `create`, `run`, `expose` and `autoscale`.

use anyhow::{Context, Result, anyhow};
use apimachinery::json::{remove_nulls, text};
use clap::Args;
use http::Method;
use resources::zero_values::GoType;
use rest::JSON;
use serde_json::Value;

use super::apply::annotated;
use super::dry_run::{DryRun, WriteArgs};
use super::patch::PatchType;
use crate::discovery::Resource;
use crate::kubeconfig::ConnectionArgs;
use crate::session::Session;

/// The flags of the verbs that create objects.
#[derive(Args, Clone, Debug)]
pub(super) struct Creation {
    /// Record the object in the annotation that `apply` uses.
    #[arg(long)]
    save_config: bool,
    #[command(flatten)]
    pub(super) write: WriteArgs,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
}

impl Creation {
    /// Connects, unless the command only prints what it has generated.
    pub(super) async fn session(&self) -> Result<Option<Session>> {
        if self.write.dry_run == DryRun::Client {
            return Ok(None);
        }
        Session::open(&self.connection).await.map(Some)
    }

    /// Returns `object`, with the annotation of `--save-config` if that is set.
    pub(super) fn recorded(&self, object: Value) -> Value {
        if self.save_config { annotated(&object) } else { object }
    }

    /// Creates an object of a built-in kind, in which `null` and empty values stand for unset fields.
    pub(super) async fn generate(
        &self,
        session: Option<&Session>,
        mut object: Value,
        manager: &str,
    ) -> Result<Value> {
        normalize(&mut object);
        let Some(session) = session else { return Ok(self.recorded(object)) };
        let resource = session.discovery.of(&object);
        let resource =
            resource.with_context(|| format!("the server doesn't have the kind {}", object["kind"]))?;
        self.send(session, resource, object, manager).await
    }

    /// Creates an object, and returns it as it was stored.
    pub(super) async fn send(
        &self,
        session: &Session,
        resource: &Resource,
        object: Value,
        manager: &str,
    ) -> Result<Value> {
        let object = self.recorded(object);
        if self.write.dry_run == DryRun::Client {
            return Ok(object);
        }
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or(&session.namespace);
        session
            .api
            .write(Method::POST, &self.write.path(&resource.path(namespace, ""), manager), JSON, &object)
            .await
    }
}

/// Flags that change a generated object before it is sent.
#[derive(Args, Clone, Debug)]
pub(super) struct OverrideArgs {
    /// Patch to apply to the generated object.
    #[arg(long, value_name = "JSON")]
    overrides: Option<String>,
    /// Type of that patch.
    #[arg(long, value_enum, default_value = "merge")]
    override_type: PatchType,
}

impl OverrideArgs {
    pub(super) fn apply(&self, object: Value) -> Result<Value> {
        let Some(patch) = &self.overrides else { return Ok(object) };
        self.override_type.apply(&object, &serde_json::from_str(patch).context("invalid --overrides")?)
    }
}

/// Gives an object of a built-in kind the form in which kubectl, which decodes it, would print it.
pub(super) fn normalize(object: &mut Value) {
    if let Some(go_type) = GoType::of_kind(text(&object["apiVersion"]), text(&object["kind"])) {
        remove_nulls(object);
        go_type.normalize(object);
    }
}

/// Parses the value of a flag that takes `KEY=VALUE`.
pub(super) fn parse_pair(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(anyhow!("expected KEY=VALUE, found {text:?}")),
    }
}

/// Returns the pairs as a JSON object.
pub(super) fn to_map(pairs: &[(String, String)]) -> Value {
    pairs.iter().cloned().collect()
}

/// Parses a number, or else keeps a name or a percentage.
pub(super) fn int_or_string(text: &str) -> Value {
    text.parse::<i32>().map_or_else(|_| text.into(), Value::from)
}
