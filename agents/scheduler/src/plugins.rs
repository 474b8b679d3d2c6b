//! Filters and scores, the counterparts of upstream's `pkg/scheduler/framework/plugins`.

pub mod inter_pod_affinity;
pub mod node_fit;
pub mod node_volume_limits;
pub mod score;
pub mod topology_spread;
pub mod volume_binding;
