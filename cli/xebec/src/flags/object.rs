//! The `TYPE NAME` arguments of `xebec get`, `xebec history` and `xebec diff`, and access to the object that
//! they select.

use anyhow::{Result, bail, ensure};
use clap::Args;
use http::StatusCode;
use serde_json::Value;

use crate::clients::api_server::{ApiClient, StatusError};
use crate::flags::kubeconfig::KubeconfigArgs;
use crate::flags::point_in_time::PointInTime;

/// The `Accept` header for a plain JSON object.
pub(crate) const JSON: &str = "application/json";

/// Arguments that select one API object.
#[derive(Args, Clone, Debug)]
pub(crate) struct Object {
    /// Resource type, or TYPE/NAME.
    kind: String,
    /// Object name.
    name: Option<String>,
    /// Namespace of the object [default: the namespace of the kubeconfig context].
    #[arg(short, long)]
    namespace: Option<String>,
    #[command(flatten)]
    kubeconfig: KubeconfigArgs,
}

/// A resolved object and the client to fetch it with.
pub(crate) struct Target {
    pub(crate) client: ApiClient,
    pub(crate) path: String,
    /// The display name, such as `configmaps/a`.
    pub(crate) title: String,
}

impl Object {
    /// Returns the resource type and name from either `TYPE NAME` or `TYPE/NAME`.
    fn parts(&self) -> Result<(&str, &str)> {
        let (kind, name) = match (&self.name, self.kind.split_once('/')) {
            (Some(name), None) => (self.kind.as_str(), name.as_str()),
            (None, Some((kind, name))) => (kind, name),
            (Some(name), Some(_)) => {
                bail!("unexpected argument {name}: {} already names an object", self.kind)
            }
            (None, None) => bail!(
                "an object name is required, as in {} NAME; use `kubectl get {0}` to list objects",
                self.kind
            ),
        };
        ensure!(!name.is_empty() && !name.contains('/'), "invalid object name {name:?}");
        Ok((kind, name))
    }

    /// Resolves the resource type through discovery.
    pub(crate) async fn target(&self) -> Result<Target> {
        let (kind, name) = self.parts()?;
        let client = self.kubeconfig.client()?;
        let resource = client.resource(kind).await?;
        let namespace = self.namespace.as_deref().unwrap_or(&client.namespace);
        let (path, title) = (resource.path(namespace, name), format!("{}/{name}", resource.resource));
        Ok(Target { client, path, title })
    }
}

impl Target {
    pub(crate) async fn get(&self, at: Option<PointInTime>, accept: &'static str) -> Result<Value> {
        let path = match at {
            None => self.path.clone(),
            Some(PointInTime::Revision(revision)) => format!("{}?asOf={revision}", self.path),
            Some(PointInTime::Time(time)) => format!("{}?asOf={time}", self.path),
        };
        self.client.get(&path, accept).await
    }

    /// Fetches the object as YAML. Returns `None` if it did not exist at that point.
    pub(crate) async fn yaml(
        &self,
        at: Option<PointInTime>,
        show_managed_fields: bool,
    ) -> Result<Option<String>> {
        let mut object = match self.get(at, JSON).await {
            Ok(object) => object,
            Err(error) => match error.downcast_ref::<StatusError>() {
                Some(error) if error.code == StatusCode::NOT_FOUND => return Ok(None),
                _ => return Err(error),
            },
        };
        if !show_managed_fields {
            hide_managed_fields(&mut object);
        }
        Ok(Some(yaml_serde::to_string(&object)?))
    }
}

/// Removes `metadata.managedFields`, which kubectl also hides by default.
pub(crate) fn hide_managed_fields(object: &mut Value) {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("managedFields");
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        object: Object,
    }

    #[test]
    fn type_and_name_are_parsed_in_both_forms() {
        let check = |words: &[&str], expected: Result<(&str, &str), &str>| {
            let line = TestCli::parse_from([&["get"], words].concat());
            match (line.object.parts(), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected),
                (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{error}"),
                (found, _) => panic!("{words:?}: {found:?}"),
            }
        };
        check(&["pods", "web"], Ok(("pods", "web")));
        check(&["pods/web"], Ok(("pods", "web")));
        check(&["pods/web", "other"], Err("unexpected argument other"));
        check(&["pods"], Err("use `kubectl get pods` to list"));
        check(&["pods/"], Err("invalid object name"));
    }
}
