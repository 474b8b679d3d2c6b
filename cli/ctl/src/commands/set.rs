//! `xebec set`: changes common fields of pods and of the pod templates in workloads.

mod env;

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use apimachinery::json::text;
use clap::{Args, Subcommand};
use serde_json::Value;

use super::creation::parse_pair;
use super::mutation::{Mutation, map_at};
use crate::printers::title;

/// Set the images, environment, resources or service account of workloads.
#[derive(Args, Clone, Debug)]
pub struct Set {
    #[command(subcommand)]
    field: Field,
}

#[derive(Subcommand, Clone, Debug)]
enum Field {
    /// Set images with CONTAINER=IMAGE; the container * stands for all.
    Image(Mutation),
    Env(env::Env),
    Resources(Resources),
    /// Set the service account, which is the last argument.
    #[command(alias = "sa")]
    Serviceaccount(Mutation),
}

/// Set the requests and limits of containers.
#[derive(Args, Clone, Debug)]
struct Resources {
    /// Containers to change; * matches any text.
    #[arg(short, long, default_value = "*")]
    containers: String,
    /// Limits, such as cpu=200m,memory=512Mi.
    #[arg(long, value_delimiter = ',', value_parser = parse_pair, required_unless_present = "requests")]
    limits: Vec<(String, String)>,
    /// Requests, in the same format.
    #[arg(long, value_delimiter = ',', value_parser = parse_pair)]
    requests: Vec<(String, String)>,
    #[command(flatten)]
    mutation: Mutation,
}

impl Set {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        match &self.field {
            Field::Image(mutation) => set_images(mutation).await,
            Field::Env(env) => env.run().await,
            Field::Resources(resources) => {
                set(&resources.mutation, "resource requirements updated", &|object| resources.assign(object))
                    .await
            }
            Field::Serviceaccount(mutation) => {
                let mut mutation = mutation.clone();
                let name = mutation.selection.take_last().context("serviceaccount is required")?;
                let change = |object: &mut Value| {
                    pod_spec(object)?["serviceAccountName"] = name.as_str().into();
                    Ok(())
                };
                set(&mutation, "serviceaccount updated", &change).await
            }
        }
    }
}

/// Runs a change, and reports only the objects that it affects.
async fn set(
    mutation: &Mutation,
    outcome: &'static str,
    change: &dyn Fn(&mut Value) -> Result<()>,
) -> Result<ExitCode> {
    let change = |object: &mut Value| {
        let before = object.clone();
        change(object)?;
        if *object == before {
            return Ok(None);
        }
        super::creation::normalize(object);
        Ok(Some(outcome))
    };
    mutation.run("kubectl-set", &change).await
}

async fn set_images(mutation: &Mutation) -> Result<ExitCode> {
    let (mutation, words) = mutation.split()?;
    ensure!(!words.is_empty(), "at least one image update is required");
    let images = words.iter().map(|word| parse_pair(word)).collect::<Result<Vec<_>>>()?;
    let change = |object: &mut Value| {
        for (name, image) in &images {
            for container in containers(object, name)? {
                container["image"] = image.as_str().into();
            }
        }
        Ok(())
    };
    set(&mutation, "image updated", &change).await
}

impl Resources {
    fn assign(&self, object: &mut Value) -> Result<()> {
        for container in containers(object, &self.containers)? {
            for (section, amounts) in [("limits", &self.limits), ("requests", &self.requests)] {
                for (name, amount) in amounts {
                    map_at(container, &["resources", section])?.insert(name.clone(), amount.as_str().into());
                }
            }
        }
        Ok(())
    }
}

fn pod_spec(object: &mut Value) -> Result<&mut Value> {
    let title = title(object);
    let mut pointers = ["/spec/jobTemplate/spec/template/spec", "/spec/template/spec", "/spec"].into_iter();
    let pointer =
        pointers.find(|pointer| object.pointer(pointer).is_some_and(|spec| spec["containers"].is_array()));
    let spec = pointer.and_then(|pointer| object.pointer_mut(pointer));
    spec.with_context(|| format!("{title} is not a pod and does not have a pod template"))
}

/// Returns the containers and init containers whose names match `pattern`. Fails if there is none.
fn containers<'a>(object: &'a mut Value, pattern: &str) -> Result<Vec<&'a mut Value>> {
    let mut found = Vec::new();
    for (field, list) in map_at(pod_spec(object)?, &[])? {
        if let ("containers" | "initContainers", Value::Array(list)) = (field.as_str(), list) {
            found.extend(list.iter_mut().filter(|it| it.is_object() && matches(pattern, text(&it["name"]))));
        }
    }
    ensure!(!found.is_empty(), "unable to find container named {pattern:?}");
    Ok(found)
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == name };
    let Some(rest) = name.strip_prefix(prefix) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches(pattern, rest))
}
