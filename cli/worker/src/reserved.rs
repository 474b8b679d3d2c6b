//! The default of `--kube-reserved`. Without a reservation, pods can take the memory of the processes that run them.

const MIB: u64 = 1 << 20;

/// What runs on a node besides its pods.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Worker,
    MasterAndWorker,
}

/// Returns the reservation for a host with `memory_bytes`, in the syntax of the flag.
pub(crate) fn default_reservation(memory_bytes: u64, role: Role) -> String {
    // The worker, containerd and a shim for each pod. Larger nodes run more pods.
    let worker = (memory_bytes / 16).clamp(128 * MIB, 512 * MIB);
    // A master sizes its request budgets from the host's memory too.
    let master = (memory_bytes / 8).clamp(128 * MIB, 4096 * MIB);
    let (cpu_milli, reserved) = match role {
        Role::Worker => (100, worker),
        Role::MasterAndWorker => (250, worker + master),
    };
    format!("cpu={cpu_milli}m,memory={}Mi", reserved.min(memory_bytes / 2) / MIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_grows_with_the_host_and_leaves_half_to_pods() {
        assert_eq!(default_reservation(4096 * MIB, Role::Worker), "cpu=100m,memory=256Mi");
        assert_eq!(default_reservation(4096 * MIB, Role::MasterAndWorker), "cpu=250m,memory=768Mi");
        assert_eq!(default_reservation(400 * MIB, Role::MasterAndWorker), "cpu=250m,memory=200Mi");
        assert_eq!(default_reservation(1 << 40, Role::MasterAndWorker), "cpu=250m,memory=4608Mi");
    }
}
