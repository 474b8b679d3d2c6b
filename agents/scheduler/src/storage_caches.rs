//! The informers of the storage objects, and the part of them that one scheduling attempt sees.

use std::fmt::{self, Debug, Formatter};

use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use client::k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use client::kube::ResourceExt;
use client::volume_claims::{
    NO_PROVISIONER, SELECTED_NODE, annotation, attachments_on, claim_names, class_of, csi, is_bound,
    volume_name,
};
use client::{Informer, ObjectKey};

use crate::event_handlers::{LeaderState, Sources};
use crate::snapshot::{Attachments, CsiVolume, VolumeView};

#[derive(Clone)]
pub(crate) struct StorageCaches {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    drivers: Informer<CSIDriver>,
    csi_nodes: Informer<CSINode>,
    capacities: Informer<CSIStorageCapacity>,
    attachments: Informer<VolumeAttachment>,
}

impl StorageCaches {
    pub(crate) fn new(sources: &mut Sources) -> StorageCaches {
        StorageCaches {
            claims: sources.watch(LeaderState::storage_changed),
            volumes: sources.watch(LeaderState::volume_changed),
            classes: sources.watch(LeaderState::storage_changed),
            drivers: sources.watch(LeaderState::storage_changed),
            csi_nodes: sources.watch(LeaderState::storage_changed),
            capacities: sources.watch(LeaderState::storage_changed),
            attachments: sources.watch(LeaderState::storage_changed),
        }
    }

    /// Returns the storage objects relevant to `pod`.
    pub(crate) fn view_for(&self, pod: &Pod) -> VolumeView {
        let namespace = pod.namespace().unwrap_or_default();
        let keys = claim_names(pod).into_iter().map(|name| ObjectKey::new(&namespace, name));
        let claims = keys.filter_map(|key| Some((key.clone(), self.claims.get(&key)?)));
        let mut view = VolumeView { claims: claims.collect(), ..VolumeView::default() };
        if !view.claims.is_empty() {
            view.attachments = Some(Box::new(self.clone()));
        }
        if view.claims.values().all(|claim| is_bound(claim)) {
            let bound = view.claims.values().map(|claim| ObjectKey::new("", volume_name(claim)));
            view.volumes = bound.filter_map(|key| self.volumes.get(&key)).collect();
            return view;
        }
        view.volumes = self.volumes.list();
        view.classes = self.classes.list().into_iter().map(|class| (class.name_any(), class)).collect();
        let index = Index {
            name: "class",
            values: |capacity: &CSIStorageCapacity| vec![IndexValue::of(&capacity.storage_class_name)],
        };
        for class in view.claims.values().filter_map(|claim| view.classes.get(class_of(claim))) {
            let (name, driver) =
                (class.name_any(), self.drivers.get(&ObjectKey::new("", &class.provisioner)));
            if driver.is_some_and(|driver| driver.spec.storage_capacity == Some(true)) {
                let mut published = self.capacities.find(&index, None, &[IndexValue::of(&name)]);
                published.retain(|capacity| capacity.storage_class_name == name);
                view.capacities.insert(name, published);
            }
        }
        let is_static = |claim: &PersistentVolumeClaim| {
            !is_bound(claim)
                && view.classes.get(class_of(claim)).is_some_and(|class| class.provisioner == NO_PROVISIONER)
        };
        if view.claims.values().any(|claim| is_static(claim)) {
            for other in self.claims.list() {
                if let Some(node) = annotation(&other, SELECTED_NODE)
                    && is_static(&other)
                    && other.metadata.deletion_timestamp.is_none()
                    && !view.claims.contains_key(&ObjectKey::of(other.as_ref()))
                {
                    view.promised.entry(node.to_owned()).or_default().push(other.clone());
                }
            }
        }
        view
    }

    /// Waits until the cache has a claim that the scheduler has just written.
    pub(crate) async fn wait_for_claim(&self, written: &PersistentVolumeClaim) {
        let version = written.resource_version().and_then(|version| version.parse().ok());
        self.claims.wait_for_version(version.unwrap_or(0)).await;
    }

    fn csi_volume(&self, name: &str) -> Option<CsiVolume> {
        let volume = self.volumes.get(&ObjectKey::new("", name))?;
        csi(&volume).map(|csi| CsiVolume { driver: csi.driver.clone(), id: csi.volume_handle.clone() })
    }
}

impl Attachments for StorageCaches {
    fn limit(&self, node: &str, driver: &str) -> Option<usize> {
        let node = self.csi_nodes.get(&ObjectKey::new("", node))?;
        let entry = node.spec.drivers.iter().find(|entry| entry.name == driver)?;
        entry.allocatable.as_ref()?.count?.try_into().ok()
    }

    fn is_missing(&self, node: &str, driver: &str) -> bool {
        let declared = self.drivers.get(&ObjectKey::new("", driver));
        if declared.is_none_or(|declared| declared.spec.prevent_pod_scheduling_if_missing != Some(true)) {
            return false;
        }
        let node = self.csi_nodes.get(&ObjectKey::new("", node));
        node.is_none_or(|node| node.spec.drivers.iter().all(|entry| entry.name != driver))
    }

    fn volume_of(&self, key: &ObjectKey) -> Option<CsiVolume> {
        let claim = self.claims.get(key)?;
        if !volume_name(&claim).is_empty() {
            return self.csi_volume(volume_name(&claim));
        }
        let class = self.classes.get(&ObjectKey::new("", class_of(&claim)))?;
        Some(CsiVolume { driver: class.provisioner.clone(), id: key.to_string() })
    }

    fn attached(&self, node: &str) -> Vec<CsiVolume> {
        let attachments = attachments_on(&self.attachments, node);
        attachments
            .iter()
            .filter_map(|attachment| {
                self.csi_volume(attachment.spec.source.persistent_volume_name.as_deref()?)
            })
            .collect()
    }
}

impl Debug for StorageCaches {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("StorageCaches").finish_non_exhaustive()
    }
}
