//! Divides the free devices of one resource among a pod's containers. These are pure functions.

use std::collections::{BTreeMap, BTreeSet};

use client::k8s_openapi::api::core::v1::Pod;
use client::pod_resources::{Section, container_amounts};
use client::resource_claims::is_from_claim;

use crate::pod::spec::is_sidecar;

/// One container's need of one resource.
pub(super) struct Demand {
    pub(super) container: String,
    pub(super) count: usize,
    /// Whether the container ends before the next one starts, which can then have the same devices.
    is_temporary: bool,
}

/// Returns what a pod's containers need of each resource, in the order in which they start.
pub(super) fn demands(pod: &Pod) -> BTreeMap<String, Vec<Demand>> {
    let mut all: BTreeMap<String, Vec<Demand>> = BTreeMap::new();
    let Some(spec) = &pod.spec else { return all };
    let inits = spec.init_containers.iter().flatten().map(|init| (init, !is_sidecar(init)));
    for (container, is_temporary) in inits.chain(spec.containers.iter().map(|regular| (regular, false))) {
        for (resource, limit) in container_amounts(container, Section::Limits) {
            if let Ok(count @ 1..) = usize::try_from(limit)
                && !is_from_claim(pod, &resource)
            {
                all.entry(resource).or_default().push(Demand {
                    container: container.name.clone(),
                    count,
                    is_temporary,
                });
            }
        }
    }
    all
}

/// The devices that the pod's next container can get.
pub(super) struct Pool {
    pub(super) free: BTreeSet<String>,
    /// Those of earlier init containers. They come first, or the pod would hold more than the scheduler counts.
    pub(super) reusable: BTreeSet<String>,
}

impl Pool {
    pub(super) fn new(free: BTreeSet<String>) -> Pool {
        Pool { free, reusable: BTreeSet::new() }
    }

    /// Returns the number of free devices that a container needs.
    pub(super) fn needed(&self, demand: &Demand) -> usize {
        demand.count.saturating_sub(self.reusable.len())
    }

    /// Takes a container's devices, as far as there are any. Those in `preferred` that are not free are ignored.
    pub(super) fn take(&mut self, demand: &Demand, preferred: &[String]) -> Vec<String> {
        let preferred = preferred.iter().filter(|id| self.free.contains(*id));
        let mut taken = BTreeSet::new();
        for id in self.reusable.iter().chain(preferred).chain(&self.free) {
            if taken.len() == demand.count {
                break;
            }
            taken.insert(id.clone());
        }
        for id in &taken {
            self.free.remove(id);
            if demand.is_temporary {
                self.reusable.insert(id.clone());
            } else {
                self.reusable.remove(id);
            }
        }
        taken.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn devices_of_init_containers_are_reused_but_not_those_of_sidecars() -> serde_json::Result<()> {
        let container = |count: &str| json!({"name": "c", "resources": {"limits": {"a.b/c": count}}});
        let mut sidecar = container("1");
        sidecar["restartPolicy"] = json!("Always");
        let spec = json!({"initContainers": [container("2"), sidecar], "containers": (["2", "0", "1"].map(container))});
        let demands = demands(&serde_json::from_value(json!({"spec": spec}))?);
        let mut pool = Pool::new(["a", "b", "c", "d", "e"].map(String::from).into());
        let preferred = ["unknown", "e", "e"].map(String::from);
        let taken: Vec<_> =
            demands["a.b/c"].iter().map(|demand| pool.take(demand, &preferred).concat()).collect();
        assert_eq!(taken, ["ae", "a", "be", "c"]);
        Ok(())
    }
}
