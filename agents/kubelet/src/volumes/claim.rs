//! Resolves a PersistentVolumeClaim to the storage behind it. These are pure functions, with the
//! messages of upstream's volume manager.

use std::path::PathBuf;

use client::k8s_openapi::api::core::v1::{
    HostPathVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod, Volume,
};
use client::kube::ResourceExt;
use client::volume_claims::{LOCAL_PATH, PROVISIONED_BY, is_owned_by_pod};

use crate::pod::spec::all_containers;
use crate::volumes::csi::source::Source;
use crate::volumes::disk::Local;
use crate::volumes::error::ClaimError;
use crate::volumes::host_path::DIR_MODE;
use crate::volumes::nfs::Export;

/// Upstream's plugin for `local` volumes.
pub(crate) const LOCAL_PLUGIN: &str = "kubernetes.io/local-volume";
/// Upstream's plugin for `hostPath` volumes.
pub(crate) const HOST_PATH_PLUGIN: &str = "kubernetes.io/host-path";
/// PV annotation: a group that the containers of its pods join.
const GROUP: &str = "pv.beta.kubernetes.io/gid";

/// The storage that backs a claim on this node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Backing {
    /// A hostPath, and the mode to use if its directory is created.
    HostPath(HostPathVolumeSource, u32),
    /// An existing directory, or a disk to mount.
    Local(Local),
    /// A raw block device.
    Device(PathBuf),
    /// A volume of a CSI driver.
    Csi(Box<Source>),
    /// An export of an NFS server.
    Nfs(Export),
}

impl Backing {
    /// Returns the name of upstream's volume plugin.
    pub(crate) fn plugin(&self) -> String {
        match self {
            Backing::HostPath(..) => HOST_PATH_PLUGIN.to_owned(),
            Backing::Local(_) | Backing::Device(_) => LOCAL_PLUGIN.to_owned(),
            Backing::Csi(source) => format!("kubernetes.io/csi:{}", source.driver()),
            Backing::Nfs(_) => "kubernetes.io/nfs".to_owned(),
        }
    }
}

/// Returns whether a PersistentVolume belongs to the default class, whose directories nodes create.
pub(crate) fn is_provisioned(volume: &PersistentVolume) -> bool {
    volume.annotations().get(PROVISIONED_BY).is_some_and(|provisioner| provisioner == LOCAL_PATH)
}

/// Returns the group that gives access to a PersistentVolume's files, if it names one.
pub(crate) fn group(volume: &PersistentVolume) -> Option<u32> {
    volume.annotations().get(GROUP)?.parse().ok()
}

/// Checks that the containers use the pod's volume `name` as what its claim provides: a device or a file system.
pub(crate) fn check_mode(claim: &PersistentVolumeClaim, pod: &Pod, name: &str) -> Result<(), ClaimError> {
    let is_block = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block");
    for container in pod.spec.iter().flat_map(all_containers) {
        if is_block && container.volume_mounts.iter().flatten().any(|mount| mount.name == name) {
            return Err(ClaimError::MountedDevice(name.to_owned()));
        }
        if !is_block && container.volume_devices.iter().flatten().any(|device| device.name == name) {
            return Err(ClaimError::PassedFileSystem(name.to_owned()));
        }
    }
    Ok(())
}

/// Returns the name of the PersistentVolume that a claim is bound to, if the pod may use it.
pub(crate) fn bound_to(
    claim: &PersistentVolumeClaim,
    pod: &Pod,
    volume: &Volume,
) -> Result<String, ClaimError> {
    let meta = &claim.metadata;
    if volume.ephemeral.is_some() && !is_owned_by_pod(claim, pod) {
        let claim = format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any());
        return Err(ClaimError::NotOwned { claim, pod: pod.name_any() });
    }
    // A pod must not start using a claim that is being deleted.
    if meta.deletion_timestamp.is_some() {
        return Err(ClaimError::Terminating);
    }
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Bound") {
        return Err(ClaimError::NotBound);
    }
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone());
    name.filter(|name| !name.is_empty()).ok_or(ClaimError::NoVolumeName)
}

/// Returns the storage behind a PersistentVolume, after checking that it is bound to `claim`.
pub(crate) fn backing(
    pod: &Pod,
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Result<Backing, ClaimError> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let missing = |field| ClaimError::MissingField { field, volume: name.to_owned() };
    let spec = volume.spec.as_ref().ok_or_else(|| missing("pv.Spec"))?;
    let holder = spec.claim_ref.as_ref().ok_or_else(|| missing("pv.Spec.ClaimRef"))?;
    if holder.uid != claim.metadata.uid {
        let [expected, found] = [&claim.metadata.uid, &holder.uid].map(|uid| uid.clone().unwrap_or_default());
        return Err(ClaimError::OtherClaim { volume: name.to_owned(), expected, found });
    }
    if let Some(source) = Source::persistent(pod, claim, volume) {
        return Ok(Backing::Csi(Box::new(source)));
    }
    let path = spec.local.as_ref().map(|local| &local.path);
    let path = path.or(spec.host_path.as_ref().map(|host| &host.path));
    if spec.volume_mode.as_deref() == Some("Block") {
        let path = path.ok_or_else(|| ClaimError::NoBlockPlugin(name.to_owned()))?;
        return Ok(Backing::Device(PathBuf::from(path)));
    }
    if let Some(source) = &spec.host_path {
        // A provisioned directory is world-writable because the claim does not specify a user.
        Ok(Backing::HostPath(source.clone(), if is_provisioned(volume) { 0o777 } else { DIR_MODE }))
    } else if let Some(source) = &spec.local {
        Ok(Backing::Local(Local {
            path: PathBuf::from(&source.path),
            fs_type: source.fs_type.as_deref().filter(|name| !name.is_empty()).unwrap_or("ext4").to_owned(),
            options: spec.mount_options.clone().unwrap_or_default(),
        }))
    } else if let Some(source) = &spec.nfs {
        Ok(Backing::Nfs(Export {
            source: source.clone(),
            options: spec.mount_options.clone().unwrap_or_default(),
        }))
    } else {
        Err(ClaimError::NoPlugin(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use client::volume_claims::claim_name;
    use serde_json::{Value, json};

    use super::*;

    fn claim(changes: Value) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": { "name": "c", "namespace": "ns", "uid": "u-claim" },
            "spec": { "volumeName": "v" }, "status": { "phase": "Bound" },
        });
        for (key, value) in changes.as_object().cloned().unwrap_or_default() {
            claim[key] = value;
        }
        serde_json::from_value(claim).expect("valid claim")
    }

    fn volume(spec: Value) -> PersistentVolume {
        let mut volume = json!({
            "metadata": { "name": "v" }, "spec": { "claimRef": { "uid": "u-claim" } },
        });
        for (key, value) in spec.as_object().cloned().unwrap_or_default() {
            volume["spec"][key] = value;
        }
        serde_json::from_value(volume).expect("valid volume")
    }

    #[test]
    fn claim_must_be_bound_and_usable_by_the_pod() {
        let pod: Pod = serde_json::from_value(json!({ "metadata": { "name": "p", "uid": "u-pod" } }))
            .expect("valid pod");
        let plain: Volume =
            serde_json::from_value(json!({ "name": "d", "persistentVolumeClaim": { "claimName": "c" } }))
                .expect("valid volume");
        let own: Volume =
            serde_json::from_value(json!({ "name": "d", "ephemeral": {} })).expect("valid volume");
        assert_eq!(claim_name(&pod, &plain).as_deref(), Some("c"));
        assert_eq!(claim_name(&pod, &own).as_deref(), Some("p-d"));
        assert_eq!(bound_to(&claim(json!({})), &pod, &plain).expect("bound"), "v");
        let rejected = |changes: Value, volume: &Volume| {
            bound_to(&claim(changes), &pod, volume).expect_err("claim is rejected").to_string()
        };
        assert_eq!(rejected(json!({ "status": { "phase": "Pending" } }), &plain), "PVC is not bound");
        let terminating = json!({ "name": "c", "deletionTimestamp": "2026-01-01T00:00:00Z" });
        assert_eq!(rejected(json!({ "metadata": terminating }), &plain), "PVC is being deleted");
        assert!(rejected(json!({}), &own).contains("pod is not owner"));
        let owner =
            json!({ "apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u-pod", "controller": true });
        let owned = claim(json!({ "metadata": { "name": "p-d", "ownerReferences": [owner] } }));
        assert_eq!(bound_to(&owned, &pod, &own).expect("bound"), "v");
    }

    #[test]
    fn volume_of_another_claim_or_unsupported_type_is_rejected() {
        let backing = |volume: &_, claim: &_| {
            backing(&Pod::default(), volume, claim).map_err(|error| error.to_string())
        };
        let local = volume(json!({ "local": { "path": "/data/v" } }));
        let expected = Local { path: "/data/v".into(), fs_type: "ext4".to_owned(), options: Vec::new() };
        assert_eq!(backing(&local, &claim(json!({}))), Ok(Backing::Local(expected)));
        let host = volume(json!({ "hostPath": { "path": "/data/v", "type": "DirectoryOrCreate" } }));
        assert!(matches!(backing(&host, &claim(json!({}))), Ok(Backing::HostPath(_, 0o755))));
        let mut provisioned = host;
        provisioned.metadata.annotations = Some([(PROVISIONED_BY.to_owned(), LOCAL_PATH.to_owned())].into());
        assert!(matches!(backing(&provisioned, &claim(json!({}))), Ok(Backing::HostPath(_, 0o777))));
        let block = volume(json!({ "local": { "path": "/dev/sdb" }, "volumeMode": "Block" }));
        assert_eq!(backing(&block, &claim(json!({}))), Ok(Backing::Device("/dev/sdb".into())));
        let other = claim(json!({ "metadata": { "uid": "u-other" } }));
        assert!(backing(&local, &other).is_err());
        assert!(backing(&volume(json!({ "fc": { "lun": 0 } })), &claim(json!({}))).is_err());
    }
}
