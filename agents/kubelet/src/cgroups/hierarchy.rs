//! The names of the pod, QoS and node-level cgroups under either driver. The upstream counterpart is `CgroupName` in
//! `pkg/kubelet/cm`.

use crate::config::{CgroupDriver, KubeletConfig};

/// The QoS classes that have a cgroup. Guaranteed pods are directly below the root.
pub(crate) const QOS_CGROUPS: [&str; 2] = ["burstable", "besteffort"];

/// The cgroups of one node's pods. Paths are absolute within the cgroup mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hierarchy {
    /// The name of the root, such as `kubepods`.
    name: String,
    pub(crate) driver: CgroupDriver,
}

impl Hierarchy {
    pub(crate) fn new(root: &str, driver: CgroupDriver) -> Hierarchy {
        Hierarchy { name: root.trim_matches('/').to_owned(), driver }
    }

    pub(crate) fn of(config: &KubeletConfig) -> Hierarchy {
        Hierarchy::new(&config.cgroup_root, config.cgroup_driver)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn root(&self) -> String {
        self.path(&[])
    }

    /// Returns the path of a cgroup below the root: `/kubepods/burstable`, or
    /// `/kubepods.slice/kubepods-burstable.slice`.
    pub(crate) fn path(&self, below: &[&str]) -> String {
        let (mut path, mut prefix) = (String::new(), String::new());
        for part in [self.name.as_str()].iter().chain(below) {
            match self.driver {
                CgroupDriver::Cgroupfs => path += &format!("/{part}"),
                CgroupDriver::Systemd => {
                    // In the name of a slice, a dash separates the ancestors.
                    prefix += &part.replace('-', "_");
                    path += &format!("/{prefix}.slice");
                    prefix.push('-');
                }
            }
        }
        path
    }

    /// Returns the path of the cgroup of a pod in the QoS class `qos`.
    pub(crate) fn pod(&self, qos: &str, uid: &str) -> String {
        let pod = format!("pod{uid}");
        match qos {
            "Guaranteed" => self.path(&[&pod]),
            "Burstable" => self.path(&["burstable", &pod]),
            _ => self.path(&["besteffort", &pod]),
        }
    }

    /// Returns the paths that the cgroup of a pod of any QoS class would have.
    pub(crate) fn pod_in_any_class(&self, uid: &str) -> [String; 3] {
        ["Guaranteed", "Burstable", "BestEffort"].map(|qos| self.pod(qos, uid))
    }

    /// Returns the UID in the last component of a pod's path, or `None` for any other cgroup.
    pub(crate) fn pod_uid(&self, component: &str) -> Option<String> {
        match self.driver {
            CgroupDriver::Cgroupfs => component.strip_prefix("pod").map(str::to_owned),
            CgroupDriver::Systemd => {
                let (_, last) = component.strip_suffix(".slice")?.rsplit_once('-')?;
                Some(last.strip_prefix("pod")?.replace('_', "-"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_those_of_upstream_and_yield_the_uid() {
        for (driver, expected) in [
            (CgroupDriver::Cgroupfs, "/kubepods/burstable/poda-b"),
            (
                CgroupDriver::Systemd,
                "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice",
            ),
        ] {
            let hierarchy = Hierarchy::new("/kubepods", driver);
            assert_eq!(hierarchy.pod("Burstable", "a-b"), expected);
            let uids: Vec<_> = expected.split('/').filter_map(|part| hierarchy.pod_uid(part)).collect();
            assert_eq!(uids, ["a-b"]);
        }
    }
}
