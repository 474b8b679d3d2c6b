//! Keeps which claims are prepared, and for which pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fs, io};

use client::k8s_openapi::api::core::v1::{Container, Pod};
use client::k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use client::kube::{Api, ResourceExt};
use client::resource_claims::{
    ClaimRef, claims_of, devices, entries, extended_status, is_reserved_for, refers_to, resolve,
};
use k8s_cri::v1::CdiDevice;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::api::{Claim, Device};
use super::drivers::Drivers;
use super::error::PrepareError;
use crate::checkpoint::Checkpoint;
use crate::context::NodeContext;
use crate::keyed_mutex::KeyedMutex;
use crate::pod::identity::runtime_uid;
use crate::remote_runtime::RemoteRuntime;

const CHECKPOINT_FILE: &str = "resource-claims.json";

/// A claim that its drivers may have prepared.
#[derive(Clone, Deserialize, Serialize)]
struct Record {
    claim: Claim,
    allocated: Vec<DeviceRequestAllocationResult>,
    /// By UID. The last one stays until the claim is unprepared.
    pods: BTreeSet<String>,
    /// What the drivers have returned, if all have and none has been asked to undo it.
    prepared: Option<Vec<Device>>,
}

impl Record {
    fn drivers(&self) -> BTreeSet<&String> {
        self.allocated.iter().map(|result| &result.driver).collect()
    }
}

/// The contents of [`CHECKPOINT_FILE`].
#[derive(Clone, Default, Deserialize, Serialize)]
struct State {
    boot_id: String,
    /// By [`key`].
    records: BTreeMap<String, Record>,
}

fn key(pod: &Pod, claim: &str) -> String {
    format!("{}/{claim}", pod.metadata.namespace.as_deref().unwrap_or_default())
}

pub(crate) struct ClaimManager {
    node: Arc<NodeContext>,
    pub(crate) drivers: Arc<Drivers>,
    state: Mutex<State>,
    checkpoint: Checkpoint,
    /// A record changes only during its turn, so a slow driver delays only the pods that share the claim.
    turns: KeyedMutex<String>,
}

impl ClaimManager {
    /// Reads what an earlier process has left.
    pub(crate) fn load(node: Arc<NodeContext>, boot_id: &str) -> io::Result<ClaimManager> {
        let checkpoint = Checkpoint::new(node.config.root_dir.join(CHECKPOINT_FILE));
        let mut state: State = checkpoint.load("delete this node's pods that use ResourceClaims");
        for record in state.records.values_mut() {
            // CDI specifications are in `/run`.
            if state.boot_id != boot_id {
                record.prepared = None;
            }
            // A pod that has been deleted meanwhile gets a worker, and so is unprepared, only if it has a directory.
            record.pods.iter().try_for_each(|uid| fs::create_dir_all(node.config.pod_dir(uid)))?;
        }
        state.boot_id = boot_id.to_owned();
        let drivers = Arc::new(Drivers::new(node.clone()));
        Ok(ClaimManager { node, drivers, state: Mutex::new(state), checkpoint, turns: KeyedMutex::new() })
    }

    fn record(&self, key: &str) -> Option<Record> {
        self.state.lock().records.get(key).cloned()
    }

    /// Replaces a record durably, or removes one that has no pods.
    async fn store(&self, key: &str, record: &Record) -> io::Result<()> {
        if record.pods.is_empty() {
            self.state.lock().records.remove(key);
        } else {
            self.state.lock().records.insert(key.to_owned(), record.clone());
        }
        self.checkpoint.save(|| self.state.lock().clone()).await
    }

    /// Returns the keys of the claims that must be unprepared when a pod has stopped for good.
    pub(crate) fn held_by(&self, uid: &str) -> Vec<String> {
        let state = self.state.lock();
        state
            .records
            .iter()
            .filter(|(_, record)| record.pods.contains(uid))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Prepares all claims of a pod, whether or not a container uses them. Doing so again needs no API and no driver.
    pub(crate) async fn prepare(&self, pod: &Pod) -> Result<(), PrepareError> {
        for reference in claims_of(pod)? {
            Box::pin(self.prepare_claim(pod, reference)).await?;
        }
        Ok(())
    }

    async fn prepare_claim(&self, pod: &Pod, reference: ClaimRef<'_>) -> Result<(), PrepareError> {
        let key = key(pod, reference.name);
        let _turn = self.turns.lock(key.clone()).await;
        let mut record = match self.record(&key) {
            Some(record) if record.pods.contains(runtime_uid(pod)) => record,
            known => join(known, pod, reference, &self.fetch(pod, reference.name).await?)?,
        };
        if record.prepared.is_none() {
            // Without a driver nothing is recorded, so the pod can still be deleted.
            let mut drivers = Vec::new();
            for name in record.drivers() {
                drivers.push(self.drivers.connect(name).await?);
            }
            self.store(&key, &record).await?;
            let mut prepared = Vec::new();
            for driver in drivers {
                prepared.extend(driver.prepare(&record.claim).await?);
            }
            record.prepared = Some(prepared);
        }
        Ok(self.store(&key, &record).await?)
    }

    async fn fetch(&self, pod: &Pod, name: &str) -> Result<ResourceClaim, PrepareError> {
        let api = Api::namespaced(self.node.client.clone(), &pod.namespace().unwrap_or_default());
        api.get(name).await.map_err(|error| PrepareError::Fetch(name.to_owned(), Box::new(error)))
    }

    /// Returns the devices of a container that is about to start.
    pub(crate) async fn cdi_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<CdiDevice>, PrepareError> {
        self.prepare(pod).await?;
        let mut all: Vec<CdiDevice> = Vec::new();
        for (claim, request) in uses(pod, container) {
            let prepared = self.record(&key(pod, claim)).and_then(|record| record.prepared);
            for Device { request_names, cdi_device_ids } in prepared.into_iter().flatten() {
                let is_wanted = request_names.is_empty()
                    || request
                        .is_none_or(|request| request_names.iter().any(|name| refers_to(request, name)));
                for name in cdi_device_ids {
                    if is_wanted && all.iter().all(|other| other.name != name) {
                        all.push(CdiDevice { name });
                    }
                }
            }
        }
        if let Some(first) = all.first()
            && RemoteRuntime::of(&*self.node.cri)?.ignores_cdi_devices().await?
        {
            return Err(PrepareError::NoCdi(first.name.clone()));
        }
        Ok(all)
    }

    /// Gives up the claims of a pod whose sandbox has stopped for good, and unprepares those that no other pod has.
    pub(crate) async fn unprepare(&self, uid: &str) -> Result<(), PrepareError> {
        for key in self.held_by(uid) {
            let _turn = self.turns.lock(key.clone()).await;
            let Some(mut record) = self.record(&key) else { continue };
            if record.pods.len() == 1 {
                record.prepared = None;
                self.store(&key, &record).await?;
                for name in record.drivers() {
                    self.drivers.connect(name).await?.unprepare(&record.claim).await?;
                }
            }
            record.pods.remove(uid);
            self.store(&key, &record).await?;
        }
        Ok(())
    }
}

/// Adds a pod to the record of a claim. After a forced deletion, that may still be the record of other devices.
fn join(
    known: Option<Record>,
    pod: &Pod,
    reference: ClaimRef<'_>,
    claim: &ResourceClaim,
) -> Result<Record, PrepareError> {
    reference.check(pod, claim)?;
    let name = claim.name_any();
    if !is_reserved_for(claim, pod) {
        return Err(PrepareError::NotReserved(name));
    }
    let uid = claim.uid().unwrap_or_default();
    let mut record = match known {
        Some(old) if old.claim.uid != uid => return Err(PrepareError::Replaced { name, uid: old.claim.uid }),
        Some(old) if old.allocated != devices(claim) => return Err(PrepareError::Reallocated(name)),
        Some(record) => record,
        None => Record {
            claim: Claim { namespace: claim.namespace().unwrap_or_default(), uid, name },
            allocated: devices(claim).to_vec(),
            pods: BTreeSet::new(),
            prepared: None,
        },
    };
    record.pods.insert(runtime_uid(pod).to_owned());
    Ok(record)
}

/// Returns the names of the claims that a container uses, each with a request if it uses only that.
fn uses<'a>(pod: &'a Pod, container: &'a Container) -> Vec<(&'a str, Option<&'a str>)> {
    let mut all = Vec::new();
    for used in container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()) {
        if let Some(entry) = entries(pod).iter().find(|entry| entry.name == used.name)
            && let Ok(Some(claim)) = resolve(pod, entry)
        {
            all.push((claim.name, used.request.as_deref()));
        }
    }
    if let Some(status) = extended_status(pod) {
        for mapping in status.request_mappings.iter().filter(|it| it.container_name == container.name) {
            all.push((&status.resource_claim_name, Some(&mapping.request_name)));
        }
    }
    all
}
