//! The cgroups, sandboxes and containers of one machine, and the record of what has really run there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use k8s_cri::v1::{self as cri, ContainerState, PodSandboxState};
use network::Subnet;
use tokio::sync::Notify;

/// The exit code of a process that SIGKILL has ended.
pub(super) const KILLED: i32 = 137;
/// The exit code that containerd reports for a container that was running before a reboot.
const LOST: i32 = 255;

/// The time for which one container ran. Checkers judge by these records, never by the status of a Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerRun {
    /// The name of the host. Two hosts may run as the same node.
    pub(crate) host: String,
    /// The pod's namespace.
    pub(crate) namespace: String,
    /// The pod's name.
    pub(crate) pod: String,
    /// The pod's UID.
    pub(crate) uid: String,
    /// The container's name.
    pub(crate) container: String,
    /// The pod's labels when its sandbox was created, and those that the kubelet adds.
    pub(crate) labels: BTreeMap<String, String>,
    /// The pod's address, or `None` if it uses the host's network.
    pub(crate) ip: Option<IpAddr>,
    /// The mounted paths, relative to the host's directory.
    pub(crate) volumes: Vec<String>,
    /// When the container started, in the world's time.
    pub(crate) started: Duration,
    /// When it ended, or `None` if it still runs.
    pub(crate) ended: Option<Duration>,
    /// Whether it ended because the permit of its fenced pod did.
    pub(crate) was_killed_by_fence: bool,
}

/// The cgroup of a pod.
#[derive(Default)]
pub(super) struct PodCgroup {
    /// Whether the fence forbids new processes.
    pub(super) is_sealed: bool,
    /// The names of the pod's containers that exit by themselves.
    pub(super) completing: BTreeSet<String>,
}

pub(super) struct Sandbox {
    pub(super) pod_uid: String,
    pub(super) listed: cri::PodSandbox,
    /// The address stays allocated until the kubelet stops the sandbox, even if its processes have died.
    pub(super) ip: Option<Ipv4Addr>,
}

pub(super) struct Container {
    pub(super) sandbox: String,
    pub(super) status: cri::ContainerStatus,
    /// The index of its record in [`Containers::runs`], while it runs.
    pub(super) run: Option<usize>,
    /// The world's time at which it exits with code 0, unless it is killed before.
    pub(super) exits_at: Option<Duration>,
    /// Whether it uses its whole grace period, as a process without a handler for SIGTERM does.
    pub(super) ignores_sigterm: bool,
}

/// What the runtime and the kernel know about pods.
#[derive(Default)]
pub(super) struct Containers {
    /// By pod UID.
    pub(super) cgroups: BTreeMap<String, PodCgroup>,
    pub(super) sandboxes: BTreeMap<String, Sandbox>,
    pub(super) by_id: BTreeMap<String, Container>,
    pub(super) images: BTreeSet<String>,
    pub(super) runs: Vec<ContainerRun>,
    /// The UID of the pod of each sandbox that was ever created.
    pub(super) sandbox_history: Vec<String>,
    pub(super) pod_cidr: Option<Subnet>,
    /// Notified when a container is killed, or the time of its exit is decided.
    pub(super) changed: Arc<Notify>,
    /// The offset in the pod CIDR of the address that was allocated last.
    last_offset: u32,
    now: Duration,
}

impl Containers {
    /// Moves to the world's time `now`, and ends the containers that have exited by then. No process has to run for
    /// that, so containers also exit while the worker is down.
    pub(super) fn advance(&mut self, now: Duration) {
        self.now = now;
        for container in self.by_id.values_mut() {
            if let Some(at) = container.exits_at
                && at <= now
            {
                container.end(&mut self.runs, at, 0);
            }
        }
    }

    /// Makes a running container exit after `delay`, unless its exit is decided already.
    pub(super) fn exit_after(&mut self, id: &str, delay: Duration) {
        if let Some(container) = self.by_id.get_mut(id)
            && container.run.is_some()
        {
            container.exits_at.get_or_insert(self.now + delay);
            self.changed.notify_one();
        }
    }

    /// Returns the time until the next container exits by itself.
    pub(super) fn next_exit(&self) -> Option<Duration> {
        let at = self.by_id.values().filter_map(|container| container.exits_at).min()?;
        Some(at.saturating_sub(self.now))
    }

    pub(super) fn is_running(&self, id: &str) -> bool {
        self.by_id.get(id).is_some_and(|container| container.run.is_some())
    }

    pub(super) fn is_sealed(&self, pod_uid: &str) -> bool {
        self.cgroups.get(pod_uid).is_some_and(|cgroup| cgroup.is_sealed)
    }

    /// Returns whether a pod has a process. A container runs only while its sandbox does.
    pub(super) fn has_processes(&self, pod_uid: &str) -> bool {
        self.sandboxes.values().any(|sandbox| sandbox.pod_uid == pod_uid && sandbox.is_ready())
    }

    pub(super) fn kill_container(&mut self, id: &str) {
        if let Some(container) = self.by_id.get_mut(id) {
            container.end(&mut self.runs, self.now, KILLED);
            self.changed.notify_one();
        }
    }

    /// Ends the processes of a fenced pod that has no permit.
    pub(super) fn enforce_fence(&mut self, pod_uid: &str) {
        for run in self.runs.iter_mut().filter(|run| run.uid == pod_uid && run.ended.is_none()) {
            run.was_killed_by_fence = true;
        }
        self.kill_sandboxes(KILLED, |sandbox| sandbox.pod_uid == pod_uid);
    }

    /// Ends the selected sandboxes, and their containers with `exit_code`.
    pub(super) fn kill_sandboxes(&mut self, exit_code: i32, is_selected: impl Fn(&Sandbox) -> bool) {
        for (id, sandbox) in &mut self.sandboxes {
            if !sandbox.is_ready() || !is_selected(sandbox) {
                continue;
            }
            sandbox.listed.set_state(PodSandboxState::SandboxNotready);
            for container in self.by_id.values_mut().filter(|container| container.sandbox == *id) {
                container.end(&mut self.runs, self.now, exit_code);
            }
            self.changed.notify_one();
        }
    }

    /// Ends all processes. As with containerd, images, allocated addresses and the lists of sandboxes and containers
    /// survive on the disk.
    pub(super) fn power_off(&mut self) {
        self.kill_sandboxes(LOST, |_| true);
        self.cgroups.clear();
    }

    /// Sets the range of new pod addresses. Like the kubelet's network job, this stops the sandboxes outside it.
    pub(super) fn set_pod_cidr(&mut self, cidr: Subnet) {
        self.pod_cidr = Some(cidr);
        self.kill_sandboxes(KILLED, |sandbox| sandbox.ip.is_some_and(|ip| !cidr.contains(ip)));
    }

    /// Returns the first free address after the one that was allocated last, as the `host-local` plugin does.
    pub(super) fn allocate_ip(&mut self) -> Option<Ipv4Addr> {
        let cidr = self.pod_cidr?;
        // The first two addresses are the network's and the gateway's, and the last one is for broadcasts.
        let end = u32::from(cidr.last()) - u32::from(cidr.network());
        for offset in (self.last_offset.max(1) + 1..end).chain(2..end) {
            let ip = cidr.nth(offset);
            if self.sandboxes.values().all(|sandbox| sandbox.ip != ip) {
                self.last_offset = offset;
                return ip;
            }
        }
        None
    }
}

impl Sandbox {
    pub(super) fn is_ready(&self) -> bool {
        self.listed.state() == PodSandboxState::SandboxReady
    }
}

impl Container {
    /// Ends the container if it runs. The runtime fills in `finished_at` when it first reports the exit.
    fn end(&mut self, runs: &mut [ContainerRun], at: Duration, exit_code: i32) {
        let Some(run) = self.run.take() else { return };
        runs[run].ended = Some(at);
        self.exits_at = None;
        self.status.set_state(ContainerState::ContainerExited);
        self.status.exit_code = exit_code;
        let reason = match exit_code {
            0 => "Completed",
            LOST => "Unknown",
            _ => "Error",
        };
        self.status.reason = reason.to_owned();
    }
}
