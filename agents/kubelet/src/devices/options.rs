//! Adds what device plugins ask for to a container's configuration. In a conflict, the pod's own setting wins, and
//! then that of the first resource.

use std::path::Path;

use k8s_cri::v1 as cri;

use super::api::{CdiDevice, ContainerAllocateResponse, DeviceSpec, Mount};
use crate::volumes::host_path::relocate;

/// The plugins' responses for one container.
pub(crate) struct DeviceOptions(pub(super) Vec<ContainerAllocateResponse>);

impl DeviceOptions {
    /// Adds the variables. That comes first, because the command line may refer to them.
    pub(crate) fn extend_environment(&self, environment: &mut Vec<(String, String)>) {
        for (name, value) in self.0.iter().flat_map(|response| &response.envs) {
            if environment.iter().all(|(other, _)| other != name) {
                environment.push((name.clone(), value.clone()));
            }
        }
    }

    /// Adds everything else.
    pub(crate) fn apply(self, config: &mut cri::ContainerConfig, root_dir: &Path) {
        let on_host = |path: String| relocate(path.as_ref(), root_dir).display().to_string();
        for response in self.0 {
            for Mount { container_path, host_path, read_only } in response.mounts {
                if config.mounts.iter().all(|other| other.container_path != container_path) {
                    let host_path = on_host(host_path);
                    config.mounts.push(cri::Mount {
                        container_path,
                        host_path,
                        readonly: read_only,
                        ..Default::default()
                    });
                }
            }
            for DeviceSpec { container_path, host_path, permissions } in response.devices {
                if config.devices.iter().all(|other| other.container_path != container_path) {
                    config.devices.push(cri::Device {
                        container_path,
                        host_path: on_host(host_path),
                        permissions,
                    });
                }
            }
            for CdiDevice { name } in response.cdi_devices {
                if config.cdi_devices.iter().all(|other| other.name != name) {
                    config.cdi_devices.push(cri::CdiDevice { name });
                }
            }
            for (key, value) in response.annotations {
                config.annotations.entry(key).or_insert(value);
            }
        }
    }
}
