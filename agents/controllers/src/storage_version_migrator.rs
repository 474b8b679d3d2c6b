//! Storage version migrator (KEP-4192): sends an empty patch to every object of a resource, which stores it in the
//! current storage version. The upstream counterpart is `pkg/controller/storageversionmigrator`.
//!
//! A CustomResourceDefinition's `status.storedVersions` is then reduced to that version, but only after a whole
//! pass during which the definition has not changed. A new leader starts a new pass.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::discovery::ApiResource;
use client::informer::Metadata;
use client::json::{items, text};
use client::k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use client::k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use client::kube::Resource;
use client::{Informer, Informers, ObjectKey, path_segment};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionError, ActionResult, Response, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::framework::expectations::CacheRef;
use crate::framework::resource_monitors::ResourceMonitors;

/// The objects that are listed and rewritten at a time. A page of the largest objects is 75 MiB.
const PAGE_SIZE: usize = 50;
/// How long a migration waits for its resource to appear in discovery, as upstream.
const DISCOVERY_WAIT: SignedDuration = SignedDuration::from_mins(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

struct StorageVersionMigrator {
    migrations: Informer<StorageVersionMigration>,
    definitions: Informer<Metadata>,
    monitors: Arc<ResourceMonitors>,
    /// One for each running migration.
    passes: Mutex<BTreeMap<ObjectKey, Pass>>,
}

/// Creates the storage version migrator.
pub fn controller(informers: &Informers, monitors: Arc<ResourceMonitors>) -> Runnable {
    let mut builder = Builder::new("storage-version-migrator-controller", informers);
    let definitions = informers.metadata::<CustomResourceDefinition>();
    let migrations = builder.primary::<StorageVersionMigration>();
    let cache =
        CacheRef::dynamic("apiextensions.k8s.io", "customresourcedefinitions", definitions.to_dynamic());
    builder.add_cache(cache);
    builder.build(StorageVersionMigrator { migrations, definitions, monitors, passes: Mutex::default() })
}

/// What must stay the same for a pass to count.
#[derive(Default, PartialEq)]
struct Subject {
    migration_uid: Option<String>,
    api_version: String,
    /// The UID and the generation of the CustomResourceDefinition; `None` for a built-in resource.
    definition: Option<(String, i64)>,
}

/// The progress of one pass over a resource.
#[derive(Default)]
struct Pass {
    subject: Subject,
    stage: Stage,
    /// The resourceVersion of the first list. Later writes are in the storage version already.
    started_at: Option<u64>,
    /// The objects of the last page that remain to be rewritten.
    pending: BTreeSet<ObjectKey>,
    rewritten: usize,
    /// The failure of the last request, if a retry may help.
    transient_error: Option<String>,
}

#[derive(Default)]
enum Stage {
    #[default]
    FirstPage,
    NextPage(String),
    Listed,
    /// Holds the CustomResourceDefinition as it was after the last object.
    DefinitionRead(Value),
    Failed(String),
}

impl Controller for StorageVersionMigrator {
    fn reset(&self) {
        self.passes.lock().clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let mut passes = self.passes.lock();
        let Some(migration) = self.migrations.get(key).filter(|migration| !has_ended(migration)) else {
            passes.remove(key);
            return Plan::default();
        };
        let target = migration.spec.clone().unwrap_or_default().resource;
        let name = format!("{}.{}", target.resource, target.group);
        let name = name.trim_end_matches('.');
        let Some(monitor) = self.monitors.get(name) else {
            let created = migration.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
            if now.duration_since(created) < DISCOVERY_WAIT || !self.monitors.has_completed_a_round() {
                self.monitors.refresh();
                return Plan { actions: Vec::new(), requeue_after: Some(RETRY_INTERVAL) };
            }
            let message = format!(
                "cannot migrate {name:?}: name a resource from `kubectl api-resources --verbs=list,watch,patch`, other than events"
            );
            return Pass::default().report(&migration, "Failed", message, now).into();
        };
        let definition = self.definitions.get(&ObjectKey::new("", name));
        let subject = Subject {
            migration_uid: migration.metadata.uid.clone(),
            api_version: monitor.resource.api_version(),
            definition: definition.and_then(|found| found.meta().uid.clone().zip(found.meta().generation)),
        };
        let pass = passes.entry(key.clone()).or_default();
        if pass.subject != subject {
            *pass = Pass { subject, ..Pass::default() };
        }
        pass.plan(&migration, &monitor.resource, now)
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        self.passes.lock().get_mut(key)?.record(action, result);
        None
    }
}

fn has_ended(migration: &StorageVersionMigration) -> bool {
    let mut conditions = migration.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions
        .any(|condition| matches!(&*condition.type_, "Succeeded" | "Failed") && condition.status == "True")
}

impl Pass {
    fn plan(&mut self, migration: &StorageVersionMigration, resource: &ApiResource, now: Timestamp) -> Plan {
        let progress = format!("The migration is running, {} objects verified migrated", self.rewritten);
        if let Some(error) = self.transient_error.take() {
            let actions =
                self.report(migration, "Running", format!("{progress}; transient error: {error}"), now);
            return Plan { actions, requeue_after: Some(RETRY_INTERVAL) };
        }
        let page = format!("{}?limit={PAGE_SIZE}", resource.collection_path());
        let definition = Target::new(
            "apiextensions.k8s.io/v1",
            "customresourcedefinitions",
            "",
            resource.group_resource(),
        );
        let done = format!("{} objects verified migrated", self.rewritten);
        let actions = match (&self.stage, &self.subject.definition) {
            (Stage::Failed(error), _) => self.report(migration, "Failed", error.clone(), now),
            _ if !self.pending.is_empty() => {
                let patches = self.pending.iter().map(|key| Action::Patch {
                    target: Target::discovered(resource, &key.namespace, &key.name),
                    subresource: "",
                    patch: json!({}),
                });
                [vec![Action::Batch(patches.collect())], self.report(migration, "Running", progress, now)]
                    .concat()
            }
            (Stage::FirstPage, _) => vec![Action::Read { path: page }],
            (Stage::NextPage(token), _) => {
                vec![Action::Read { path: format!("{page}&continue={}", path_segment(token)) }]
            }
            (_, None) => self.report(migration, "Succeeded", done, now),
            (Stage::Listed, Some(_)) => vec![Action::Read { path: definition.path() }],
            (Stage::DefinitionRead(found), Some((uid, generation))) => {
                let is_same =
                    found["metadata"]["uid"] == *uid && found["metadata"]["generation"] == *generation;
                let patch = Action::Patch {
                    target: definition,
                    subresource: "status",
                    patch: stored_versions(found),
                };
                // A conflict needs a new read. A changed definition starts a new pass once the cache has it.
                self.stage = Stage::Listed;
                if !is_same {
                    return Plan { actions: Vec::new(), requeue_after: Some(RETRY_INTERVAL) };
                }
                [vec![patch], self.report(migration, "Succeeded", done, now)].concat()
            }
        };
        Plan { actions, requeue_after: Some(Duration::ZERO) }
    }

    fn record(&mut self, action: &Action, result: ActionResult<'_>) {
        match (action, result) {
            (Action::Read { .. }, Ok(Response::Object(found))) => match self.stage {
                Stage::Listed => self.stage = Stage::DefinitionRead(found.clone()),
                _ => self.add_page(found),
            },
            (Action::Read { .. }, Ok(Response::ReadFailed(error))) => {
                // The continue token may have expired. What has been rewritten is skipped the second time.
                self.stage = Stage::FirstPage;
                self.transient_error = Some(error.clone());
            }
            (Action::Patch { target, subresource: "", .. }, Ok(_)) => {
                self.pending.remove(&ObjectKey::new(&target.namespace, &target.name));
                self.rewritten += 1;
            }
            (Action::Patch { .. }, Err(error @ ActionError::Failed { code, .. })) => match code {
                0 | 429 | 500.. => self.transient_error = Some(error.to_string()),
                _ => self.stage = Stage::Failed(format!("migration encountered unhandled error: {error}")),
            },
            _ => {}
        }
    }

    fn add_page(&mut self, list: &Value) {
        let version = |object: &Value| text(&object["metadata"]["resourceVersion"]).parse::<u64>().ok();
        self.started_at = self.started_at.or(version(list));
        for object in items(&list["items"]) {
            let metadata = &object["metadata"];
            if self.started_at.is_none() || version(object) <= self.started_at {
                self.pending.insert(ObjectKey::new(text(&metadata["namespace"]), text(&metadata["name"])));
            }
        }
        self.stage = match text(&list["metadata"]["continue"]) {
            "" => Stage::Listed,
            token => Stage::NextPage(token.to_owned()),
        };
    }

    /// Returns the update, if any, that makes `state` the migration's only true condition of ours.
    fn report(
        &self,
        migration: &StorageVersionMigration,
        state: &str,
        message: String,
        now: Timestamp,
    ) -> Vec<Action> {
        let mut status = migration.status.clone().unwrap_or_default();
        if status.resource_version.is_none() {
            status.resource_version = self.started_at.map(|version| version.to_string());
        }
        let conditions = status.conditions.get_or_insert_default();
        let mut set = |type_: &str, value: &str, reason: &str, message: &str| {
            let same = conditions.iter().find(|old| old.type_ == type_ && old.status == value);
            let since = same.map_or(Time(now), |old| old.last_transition_time.clone());
            conditions.retain(|old| old.type_ != type_);
            conditions.push(Condition {
                type_: type_.to_owned(),
                status: value.to_owned(),
                reason: reason.to_owned(),
                // A webhook's error can be longer than a condition allows.
                message: format!("{message:.4096}"),
                last_transition_time: since,
                observed_generation: None,
            });
        };
        if state == "Running" {
            set(state, "True", "MigrationRunning", &message);
        } else {
            set("Running", "False", "MigrationCompleted", "Migration completed");
            set(state, "True", &format!("StorageVersionMigration{state}"), &message);
        }
        if migration.status.as_ref() == Some(&status) {
            return Vec::new();
        }
        vec![Action::status(migration, json!(status))]
    }
}

/// Returns the patch that leaves only the storage version in the `status.storedVersions` of a definition.
fn stored_versions(definition: &Value) -> Value {
    let versions = items(&definition["spec"]["versions"]).iter();
    let stored: Vec<_> =
        versions.filter(|version| version["storage"] == true).map(|version| &version["name"]).collect();
    json!({
        "metadata": {"resourceVersion": definition["metadata"]["resourceVersion"]},
        "status": {"storedVersions": stored},
    })
}
