//! What a pod asks of a CSI driver, from a PersistentVolume or an inline volume. These are pure functions.

use client::k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeSpec, Pod, SecretReference,
};
use client::k8s_openapi::api::storage::v1::CSIDriverSpec;
use client::kube::ResourceExt;
use client::volume_claims::claim_name;
use sha2::{Digest, Sha256};

use super::api::volume_capability::access_mode::Mode;
use super::api::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use super::api::{Capability, Strings, VolumeCapability};
use super::error::CsiError;
use super::registration::Driver;
use crate::pod::spec::{fs_group, service_account, volumes};

/// A CSI volume of one pod.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Source {
    /// The name of the PersistentVolume, or of the inline volume.
    pub(crate) name: String,
    pub(super) csi: CSIPersistentVolumeSource,
    pub(super) spec: PersistentVolumeSpec,
    /// `None` for an inline volume, which lives as long as its pod and is neither attached nor staged.
    pub(super) claim: Option<PersistentVolumeClaim>,
    pub(crate) read_only: bool,
}

impl Source {
    /// Returns the source of a claim's volume, if that is a CSI volume.
    pub(crate) fn persistent(
        pod: &Pod,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Option<Source> {
        let spec = volume.spec.clone()?;
        let csi = spec.csi.clone()?;
        // The volume is published once, even if the pod names its claim twice.
        let is_only_read =
            volumes(pod).filter(|volume| claim_name(pod, volume) == claim.metadata.name).all(|volume| {
                volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true))
            });
        let read_only = is_only_read || csi.read_only == Some(true);
        Some(Source { name: volume.name_any(), csi, spec, claim: Some(claim.clone()), read_only })
    }

    pub(crate) fn inline(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Source {
        let secret = source.node_publish_secret_ref.as_ref();
        let hash = hex::encode(Sha256::digest(pod.uid().unwrap_or_default() + name));
        let csi = CSIPersistentVolumeSource {
            driver: source.driver.clone(),
            volume_handle: format!("csi-{hash}"),
            fs_type: source.fs_type.clone(),
            volume_attributes: source.volume_attributes.clone(),
            node_publish_secret_ref: secret.map(|secret| SecretReference {
                name: Some(secret.name.clone()),
                namespace: pod.namespace(),
            }),
            ..CSIPersistentVolumeSource::default()
        };
        let read_only = source.read_only == Some(true);
        Source { name: name.to_owned(), csi, spec: PersistentVolumeSpec::default(), claim: None, read_only }
    }

    pub(crate) fn driver(&self) -> &str {
        &self.csi.driver
    }

    pub(crate) fn is_block(&self) -> bool {
        self.spec.volume_mode.as_deref() == Some("Block")
    }

    pub(super) fn access_modes(&self) -> &[String] {
        self.spec.access_modes.as_deref().unwrap_or_default()
    }

    /// Checks that the driver, with the given CSIDriver object, accepts this kind of volume.
    pub(super) fn check_lifecycle(&self, declared: &CSIDriverSpec) -> Result<(), CsiError> {
        let mode = if self.claim.is_some() { "Persistent" } else { "Ephemeral" };
        let persistent = ["Persistent".to_owned()];
        let modes = declared.volume_lifecycle_modes.as_deref().unwrap_or(&persistent);
        if modes.iter().any(|supported| supported == mode) {
            return Ok(());
        }
        Err(CsiError::UnsupportedMode { mode, driver: self.csi.driver.clone(), supported: modes.to_vec() })
    }

    pub(super) fn capability(&self, pod: &Pod, driver: &Driver) -> VolumeCapability {
        let mode = match (
            self.access_modes().first().map(String::as_str),
            driver.has(Capability::SingleNodeMultiWriter),
        ) {
            (Some("ReadOnlyMany"), _) => Mode::MultiNodeReaderOnly,
            (Some("ReadWriteMany"), _) => Mode::MultiNodeMultiWriter,
            (Some("ReadWriteOncePod"), true) => Mode::SingleNodeSingleWriter,
            (_, true) => Mode::SingleNodeMultiWriter,
            (_, false) => Mode::SingleNodeWriter,
        };
        let group = fs_group(pod).filter(|_| driver.has(Capability::VolumeMountGroup));
        let access_type = if self.is_block() {
            AccessType::Block(BlockVolume {})
        } else {
            AccessType::Mount(MountVolume {
                fs_type: self.csi.fs_type.clone().unwrap_or_default(),
                mount_flags: self.spec.mount_options.clone().unwrap_or_default(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            })
        };
        VolumeCapability {
            access_type: Some(access_type),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    /// Returns the `volume_context` of `NodePublishVolume`, without tokens.
    pub(super) fn context(&self, pod: &Pod, declared: &CSIDriverSpec) -> Strings {
        let mut context = self.csi.volume_attributes.clone().unwrap_or_default();
        if declared.pod_info_on_mount == Some(true) {
            let info = [
                ("pod.name", pod.name_any()),
                ("pod.namespace", pod.namespace().unwrap_or_default()),
                ("pod.uid", pod.uid().unwrap_or_default()),
                ("serviceAccount.name", service_account(pod).to_owned()),
                ("ephemeral", self.claim.is_none().to_string()),
            ];
            context.extend(info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value)));
        }
        context
    }

    /// Returns whether the kubelet applies the pod's `fsGroup` to the published files.
    pub(super) fn takes_fs_group(&self, driver: &Driver, declared: &CSIDriverSpec) -> bool {
        let is_single_node =
            self.claim.is_none() || self.access_modes().iter().any(|mode| mode.starts_with("ReadWriteOnce"));
        let is_allowed = match declared.fs_group_policy.as_deref() {
            Some("None") => false,
            Some("File") => true,
            _ => is_single_node && self.csi.fs_type.as_ref().is_some_and(|name| !name.is_empty()),
        };
        is_allowed && !self.read_only && !self.is_block() && !driver.has(Capability::VolumeMountGroup)
    }
}
