//! Maintenance of the API Priority and Fairness objects: the default objects and the `Dangling` condition. The
//! upstream counterparts are `pkg/registry/flowcontrol/ensurer` and the API server's configuration controller.

use std::sync::Arc;

use apimachinery::{ApiError, GroupResource, object, time};
use component_base::Task;
use kinds::flow_control_defaults::{AUTO_UPDATE, flow_schemas, is_mandatory, priority_levels};
use serde_json::{Value, json};
use store_api::{KeyValue, Range};

use super::{context, create_missing};
use crate::admission::NoAdmission;
use crate::follow::{Follower, follow};
use crate::options::DeleteOptions;
use crate::registry::Registry;
use crate::update::{Update, UpdatePart};
use crate::{codec, keys, store_errors};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMAS: &str = "flowschemas";
const LEVELS: &str = "prioritylevelconfigurations";

/// This member's copy of the FlowSchemas and priority levels. Reading it decodes nothing.
#[derive(Debug)]
pub struct Configuration {
    schemas: Vec<Arc<KeyValue>>,
    levels: Vec<Arc<KeyValue>>,
}

impl Configuration {
    /// Follows the objects, and reports failures through `task`.
    pub fn follow(registry: &Registry, task: Task) -> Follower {
        let prefixes =
            [SCHEMAS, LEVELS].map(|resource| keys::resource_prefix(&GroupResource::new(GROUP, resource)));
        follow(registry.store(), prefixes.into(), task)
    }

    /// Reads the local state.
    pub fn read(registry: &Registry) -> Result<Configuration, ApiError> {
        let read = |resource| {
            let range = Range::now(keys::collection_range(&GroupResource::new(GROUP, resource), ""));
            let result = registry.store().range_local(&range);
            result.map(|result| result.kvs).map_err(|error| store_errors::read_error(&error))
        };
        Ok(Configuration { schemas: read(SCHEMAS)?, levels: read(LEVELS)? })
    }

    /// Decodes the FlowSchemas.
    pub fn schemas(&self) -> Vec<Value> {
        decoded(&self.schemas)
    }

    /// Decodes the PriorityLevelConfigurations.
    pub fn levels(&self) -> Vec<Value> {
        decoded(&self.levels)
    }
}

fn decoded(stored: &[Arc<KeyValue>]) -> Vec<Value> {
    stored.iter().filter_map(|kv| codec::decode(&kv.value).ok()).collect()
}

/// Creates the missing default objects, resets those that the API server owns, and deletes those that only
/// another release had.
pub async fn ensure_defaults(registry: &Registry) -> Result<(), ApiError> {
    let stored = Configuration::read(registry)?;
    for (resource, stored, defaults) in
        [(LEVELS, stored.levels(), priority_levels()), (SCHEMAS, stored.schemas(), flow_schemas())]
    {
        for found in &stored {
            let name = object::name(found);
            match defaults.iter().find(|default| object::name(default) == name) {
                Some(default) if reconciled(found, default) != *found => {
                    let change = |current: &Value| Ok(reconciled(current, default));
                    update(registry, resource, name, UpdatePart::Main, &change).await?;
                }
                None if auto_update(found) == Some(true) => delete(registry, resource, found).await?,
                _ => {}
            }
        }
        create_missing(registry, defaults).await?;
    }
    Ok(())
}

fn auto_update(object: &Value) -> Option<bool> {
    match object["metadata"]["annotations"][AUTO_UPDATE].as_str()? {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Returns what a stored default object should be. Without the annotation, an edited object is the user's.
fn reconciled(current: &Value, default: &Value) -> Value {
    let is_owned = is_mandatory(object::name(current))
        || auto_update(current).unwrap_or(current["metadata"]["generation"] == 1);
    let mut wanted = current.clone();
    if auto_update(current) != Some(is_owned) {
        wanted["metadata"]["annotations"][AUTO_UPDATE] = json!(is_owned.to_string());
    }
    // The shares of the exempt level are the administrator's to set, and validation fixes the rest of it.
    if is_owned && current["spec"]["type"] != "Exempt" {
        wanted["spec"] = default["spec"].clone();
    }
    wanted
}

/// Sets the `Dangling` condition of each FlowSchema in `stored`.
pub async fn update_conditions(registry: &Registry, stored: &Configuration) -> Result<(), ApiError> {
    let (levels, now) = (stored.levels(), time::format_time(registry.now().as_second()));
    let change = |current: &Value| Ok(with_condition(current, &levels, &now));
    for schema in stored.schemas() {
        if with_condition(&schema, &levels, &now) != schema {
            update(registry, SCHEMAS, object::name(&schema), UpdatePart::Status, &change).await?;
        }
    }
    Ok(())
}

fn with_condition(schema: &Value, levels: &[Value], now: &str) -> Value {
    let level = schema["spec"]["priorityLevelConfiguration"]["name"].as_str().unwrap_or_default();
    let (status, reason, ending) = if levels.iter().any(|found| object::name(found) == level) {
        ("False", "Found", "and it exists")
    } else {
        ("True", "NotFound", "but there is no such object")
    };
    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?} {ending}");
    let condition = json!({
        "type": "Dangling", "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
    });
    let mut conditions = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
    match conditions.iter_mut().find(|found| found["type"] == "Dangling") {
        Some(found) if ["status", "reason", "message"].iter().all(|key| found[key] == condition[key]) => {}
        Some(found) => *found = condition,
        None => conditions.push(condition),
    }
    let mut schema = schema.clone();
    schema["status"]["conditions"] = Value::Array(conditions);
    schema
}

async fn update(
    registry: &Registry,
    resource: &str,
    name: &str,
    part: UpdatePart,
    change: &(dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync),
) -> Result<(), ApiError> {
    let catalog = registry.catalog().snapshot();
    let Some(kind) = catalog.stored_kind(GROUP, resource) else { return Ok(()) };
    let subresource = if matches!(part, UpdatePart::Status) { "status" } else { "" };
    let update = Update { namespace: "", name, subresource, part, change };
    settled(registry.update(&context(registry, "update"), kind, &update, &NoAdmission).await)
}

async fn delete(registry: &Registry, resource: &str, found: &Value) -> Result<(), ApiError> {
    let catalog = registry.catalog().snapshot();
    let Some(kind) = catalog.stored_kind(GROUP, resource) else { return Ok(()) };
    let options = DeleteOptions { uid: Some(object::uid(found).to_owned()), ..DeleteOptions::default() };
    let context = context(registry, "delete");
    settled(registry.delete(&context, kind, "", object::name(found), &options, &NoAdmission).await)
}

/// Ignores lost races, and imported objects that are invalid here: neither may keep the server
/// from becoming ready.
fn settled<T>(result: Result<T, ApiError>) -> Result<(), ApiError> {
    match result {
        Err(error) if !matches!(error.code, 404 | 409 | 422) => Err(error),
        _ => Ok(()),
    }
}
