//! Reads the caches for an attempt, and writes its allocations.
//!
//! An allocation takes two writes, the finalizer and then the status. Each is conditional on the claim's version and is
//! awaited in the cache. A write that has failed may still take effect, so its devices stay taken until the claim has
//! another version. Removing the finalizer brings that about.
//!
//! The claim is entered in the [`journal`] before its status is written, so that the next scheduler waits for it too.

use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use client::kube::{self, Client, ResourceExt};
use client::resource_claims::{self as claims, FINALIZER};
use client::{Informer, ObjectKey};
use component_base::Backoff;
use component_base::env;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::error::DeviceError;
use super::filter::{PodDevices, Readiness, readiness};
use super::inventory::Inventory;
use super::journal;
use crate::event_handlers::{LeaderState, Sources};
use crate::snapshot::NodeView;

const SETTLE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

#[derive(Clone)]
pub(crate) struct DeviceCaches {
    pods: Informer<Pod>,
    claims: Informer<ResourceClaim>,
    classes: Informer<DeviceClass>,
    slices: Informer<ResourceSlice>,
    rules: Informer<DeviceTaintRule>,
}

impl DeviceCaches {
    pub(crate) fn new(sources: &mut Sources, pods: Informer<Pod>) -> DeviceCaches {
        DeviceCaches {
            pods,
            claims: sources.watch(LeaderState::devices_changed),
            classes: sources.watch(LeaderState::devices_changed),
            slices: sources.watch(LeaderState::devices_changed),
            rules: sources.watch(LeaderState::devices_changed),
        }
    }

    /// Returns whether the cache, which has had this version of a claim, has no later one.
    fn is_current(&self, claim: &ResourceClaim) -> bool {
        let cached = self.claims.get(&ObjectKey::of(claim));
        cached.is_some_and(|cached| cached.metadata.resource_version == claim.metadata.resource_version)
    }
}

/// A version of a claim on which an allocation may still take effect.
struct Unsettled {
    claim: Arc<ResourceClaim>,
    /// `None` if an earlier scheduler may have sent one.
    allocation: Option<AllocationResult>,
}

/// Why the claims of a pod were not reserved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReserveError {
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("{}", match .0.as_ref() { kube::Error::Api(status) => status.message.clone(), other => other.to_string() })]
    Api(Box<kube::Error>),
}

impl From<kube::Error> for ReserveError {
    fn from(error: kube::Error) -> ReserveError {
        ReserveError::Api(Box::new(error))
    }
}

/// The writer of allocations while this master holds the leader lease.
pub(crate) struct DeviceBinder {
    caches: DeviceCaches,
    client: Client,
    /// Whether the claims in the previous scheduler's journal have been added to `unsettled`.
    has_read_journal: bool,
    /// At most one for each claim.
    unsettled: Vec<Unsettled>,
    settling: JoinSet<()>,
}

impl DeviceBinder {
    pub(crate) fn new(caches: DeviceCaches, client: Client) -> DeviceBinder {
        DeviceBinder {
            caches,
            client,
            has_read_journal: false,
            unsettled: Vec::new(),
            settling: JoinSet::new(),
        }
    }

    /// Cancels the allocations that the previous scheduler may have sent.
    async fn read_journal(&mut self) -> Result<(), kube::Error> {
        let uids = journal::read(&self.client).await?;
        let mut halfway = self.caches.claims.list();
        halfway.retain(|claim| claim.metadata.uid.as_ref().is_some_and(|uid| uids.contains(uid)));
        halfway.retain(|claim| claims::is_protected(claim) && claims::allocation(claim).is_none());
        self.unsettled
            .extend(halfway.iter().map(|claim| Unsettled { claim: claim.clone(), allocation: None }));
        self.settle(halfway);
        self.has_read_journal = true;
        Ok(())
    }

    /// Removes the finalizers of unallocated claims in the background, unless the claims change otherwise.
    fn settle(&mut self, mut pending: Vec<Arc<ResourceClaim>>) {
        while self.settling.try_join_next().is_some() {}
        let (caches, client) = (self.caches.clone(), self.client.clone());
        self.settling.spawn(async move {
            let mut backoff = SETTLE_BACKOFF;
            while !pending.is_empty() {
                for claim in &pending {
                    if let Err(error) = patch_metadata(&client, claim, claims::unprotect_patch(claim)).await {
                        tracing::warn!(claim = claim.name_any(), %error, "failed to cancel an allocation");
                    }
                }
                tokio::time::sleep(backoff.next_delay()).await;
                pending.retain(|claim| caches.is_current(claim));
            }
        });
    }

    /// Takes the snapshot for an attempt.
    pub(crate) async fn view_for(&mut self, pod: &Arc<Pod>) -> Result<PodDevices, ReserveError> {
        if !self.has_read_journal {
            self.read_journal().await?;
        }
        // This comes before the claims are listed, so an allocation that is dropped here is found there.
        self.unsettled.retain(|write| self.caches.is_current(&write.claim));
        let namespace = pod.namespace().unwrap_or_default();
        let own = claims::claims_of(pod).map_err(DeviceError::from)?;
        let inventory = || {
            let mut in_flight = Vec::new();
            for Unsettled { claim, allocation } in &self.unsettled {
                let key = ObjectKey::of(claim.as_ref());
                let is_own = key.namespace == namespace && own.iter().any(|own| own.name == key.name);
                match allocation {
                    Some(allocation) if !is_own => in_flight.extend(claims::results(allocation)),
                    _ => return Err(DeviceError::Unsettled(key.to_string())),
                }
            }
            let all = self.caches.claims.list();
            let allocated = all.iter().flat_map(|claim| claims::devices(claim)).chain(in_flight);
            Ok(Inventory::new(&self.caches.slices.list(), self.caches.rules.list(), allocated))
        };
        let find_claim = |name: &str| self.caches.claims.get(&ObjectKey::new(&namespace, name));
        Ok(PodDevices::new(pod.clone(), find_claim, self.caches.classes.list(), inventory, env::now())?)
    }

    /// Allocates the claims of a pod for a feasible node, and reserves them.
    pub(crate) async fn reserve(
        &mut self,
        pod: &Pod,
        devices: &PodDevices,
        node: &NodeView,
    ) -> Result<Readiness, ReserveError> {
        let assignment = devices.assignment(node)?;
        // The pod names the claim before that exists, so that quota charges its devices only once.
        if assignment.extended.as_ref() != claims::extended_status(pod) {
            let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
            let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"extendedResourceClaimStatus": assignment.extended}});
            let written =
                api.patch_status(&pod.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
            observed(&self.caches.pods, Arc::new(written)).await;
        }
        for claim in devices.allocated.iter().filter(|claim| !claims::is_reserved_for(claim, pod)) {
            self.patch_status(claim, claims::reserve_patch(claim, pod)).await?;
        }
        let mut all = devices.allocated.clone();
        for (claim, allocation) in assignment.allocations.iter().cloned() {
            all.push(self.allocate(pod, claim, allocation).await?);
        }
        Ok(all.iter().map(|claim| readiness(claim, env::now())).max().unwrap_or(Readiness::Ready))
    }

    async fn allocate(
        &mut self,
        pod: &Pod,
        mut claim: Arc<ResourceClaim>,
        mut allocation: AllocationResult,
    ) -> Result<Arc<ResourceClaim>, kube::Error> {
        if claim.metadata.uid.is_none() {
            claim = Arc::new(api(&self.client, &claim).create(&PostParams::default(), &claim).await?);
        }
        let in_flight = self.unsettled.iter().map(|write| &write.claim).chain([&claim]);
        let uids: Vec<String> = in_flight.filter_map(|claim| claim.uid()).collect();
        journal::write(&self.client, &uids).await?;
        if !claims::is_protected(&claim) {
            let finalizers = [claim.finalizers(), &[FINALIZER.to_owned()]].concat();
            let patch =
                json!({"metadata": {"resourceVersion": claim.resource_version(), "finalizers": finalizers}});
            claim = Arc::new(patch_metadata(&self.client, &claim, patch).await?);
        }
        let claim = observed(&self.caches.claims, claim).await;
        allocation.allocation_timestamp = Some(Time(env::now()));
        let results = allocation.devices.iter_mut().flat_map(|devices| devices.results.iter_mut().flatten());
        for share in results.filter(|result| result.consumed_capacity.is_some()) {
            share.share_id = Some(
                uuid::Builder::from_random_bytes(env::rng().u128(..).to_le_bytes()).into_uuid().to_string(),
            );
        }
        let mut patch = claims::reserve_patch(&claim, pod);
        patch["status"]["allocation"] = json!(allocation);
        self.unsettled.push(Unsettled { claim: claim.clone(), allocation: Some(allocation) });
        self.patch_status(&claim, patch).await.inspect_err(|_| self.settle(vec![claim]))
    }

    /// Gives up a claim that makes a pod unschedulable, so that the next attempt can choose again.
    pub(crate) async fn release_obstacle(&self, devices: &PodDevices) -> Result<(), kube::Error> {
        let Some(claim) = devices.obstacle() else { return Ok(()) };
        if claims::allocation(claim).is_some() {
            self.patch_status(claim, claims::deallocate_patch(claim)).await?;
        }
        if devices.extended_claim.as_ref().is_some_and(|extended| Arc::ptr_eq(extended, claim)) {
            api(&self.client, claim).delete(&claim.name_any(), &DeleteParams::default()).await?;
        }
        Ok(())
    }

    async fn patch_status(
        &self,
        claim: &ResourceClaim,
        patch: Value,
    ) -> Result<Arc<ResourceClaim>, kube::Error> {
        let api = api(&self.client, claim);
        let written =
            api.patch_status(&claim.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(observed(&self.caches.claims, Arc::new(written)).await)
    }
}

fn api(client: &Client, claim: &ResourceClaim) -> Api<ResourceClaim> {
    Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default())
}

async fn patch_metadata(
    client: &Client,
    claim: &ResourceClaim,
    patch: Value,
) -> Result<ResourceClaim, kube::Error> {
    api(client, claim).patch(&claim.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await
}

/// Returns an object once the cache has it, or a later version.
async fn observed<K: Kind>(cache: &Informer<K>, object: Arc<K>) -> Arc<K> {
    let written = object.resource_version().and_then(|version| version.parse().ok()).unwrap_or(0);
    cache.wait_for_version(written).await;
    object
}
