//! The built-in controllers, which reconcile the cluster toward the state that its objects specify. The upstream
//! counterpart is kube-controller-manager.
//!
//! [`framework`] holds the shared machinery. Apart from [`util`], every other module is one controller or a group
//! of related ones.
//!
//! # Invariants
//! - A controller plans with a pure function of its caches and the time. One executor performs all writes.
//! - A controller acts only while this master holds the leader lease and the caches it reads have reached the
//!   first revision of that term. Every write carries the term as its fence.
//! - A key is synced again only after the caches reflect its previous writes, so a stale cache never causes
//!   duplicate creations.
//! - Caches are warm on every master, so a new leader starts without relisting.
//! - Correctness does not depend on in-memory state, with one exception described in [`garbage_collector`].

pub mod framework;
pub mod util;

pub mod certificates;
pub mod cloud;
pub mod clusterrole_aggregation;
pub mod cronjob;
pub mod daemonset;
pub mod deployment;
pub mod devices;
pub mod disruption;
pub mod disruption_target;
pub mod endpoints;
pub mod fenced_pods;
pub mod garbage_collector;
pub mod horizontal_pod_autoscaler;
pub mod job;
pub mod kubernetes_service;
pub mod leader_lease;
pub mod namespace;
pub mod node_ipam;
pub mod node_lifecycle;
pub mod pod_gc;
pub mod replicaset;
pub mod resource_quota;
pub mod root_ca_publisher;
pub mod service_account;
pub mod service_account_token;
pub mod service_cidrs;
pub mod statefulset;
pub mod storage_version_migrator;
pub mod taint_eviction;
pub mod trust_bundle_publisher;
pub mod ttl_after_finished;
pub mod volumes;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use client::Informers;

pub use framework::controller::Controller;
use framework::resource_monitors::ResourceMonitors;
pub use framework::runner::{FencedClient, run};

/// The cluster settings that controllers need.
#[derive(Clone, Debug)]
pub struct ControllersConfig {
    /// The PEM certificate of the CA that signed the API server's certificate. It is published as
    /// `kube-root-ca.crt` in every namespace.
    pub root_ca_pem: String,
    /// The cluster CIDR that node pod CIDRs are allocated from, such as `10.244.0.0/16`.
    pub pod_cidr: String,
    /// The prefix length of each node's pod CIDR, such as 24.
    pub node_mask: u8,
    /// The Service CIDR, which node pod CIDRs must not overlap.
    pub service_cidr: String,
    /// The time without a heartbeat after which a node becomes `Unknown`. The default is
    /// [`node_lifecycle::GRACE`].
    pub node_monitor_grace: Duration,
    /// The name of this master, used as the holder identity of the leader election Leases.
    pub member: String,
    /// Whether the masters run the scheduler. Otherwise its Lease is left to a replacement.
    pub has_scheduler: bool,
}

/// Creates the controllers and starts their informers. The caller adds those that need other dependencies:
/// [`certificates`], [`cloud`] and [`kubernetes_service`].
pub fn all(informers: &Arc<Informers>, config: ControllersConfig) -> Vec<Arc<dyn Controller>> {
    let ControllersConfig {
        root_ca_pem,
        pod_cidr,
        node_mask,
        service_cidr,
        node_monitor_grace,
        member,
        has_scheduler,
    } = config;
    util::lookup::index_pods(&informers.of());
    let monitors = Arc::new(ResourceMonitors::new(informers.clone()));
    vec![
        Arc::new(service_account::ServiceAccountsController::new(informers)),
        Arc::new(root_ca_publisher::RootCaController::new(informers, root_ca_pem.clone())),
        Arc::new(trust_bundle_publisher::TrustBundlePublisher::new(informers, root_ca_pem.clone())),
        Arc::new(service_account_token::TokensController::new(informers, root_ca_pem)),
        Arc::new(namespace::NamespaceController::new(informers)),
        Arc::new(replicaset::ReplicaSetController::new(informers)),
        Arc::new(replicaset::ReplicationControllerController::new(informers)),
        Arc::new(deployment::DeploymentController::new(informers)),
        Arc::new(node_ipam::NodeIpamController::new(informers, &pod_cidr, node_mask, &service_cidr)),
        Arc::new(service_cidrs::ServiceCidrController::new(informers)),
        Arc::new(node_lifecycle::NodeLifecycleController::new(informers, node_monitor_grace)),
        Arc::new(fenced_pods::FencedPodsController::new(informers)),
        Arc::new(taint_eviction::TaintEvictionController::new(informers)),
        Arc::new(endpoints::slices::EndpointSliceController::new(informers)),
        Arc::new(endpoints::mirroring::MirroringController::new(informers)),
        Arc::new(endpoints::legacy::EndpointsController::new(informers)),
        Arc::new(daemonset::DaemonSetController::new(informers)),
        Arc::new(statefulset::StatefulSetController::new(informers)),
        Arc::new(job::JobController::new(informers)),
        Arc::new(cronjob::CronJobController::new(informers)),
        Arc::new(ttl_after_finished::TtlAfterFinishedController::new(informers)),
        Arc::new(disruption::DisruptionController::new(informers)),
        Arc::new(disruption_target::StaleDisruptionController::new(informers)),
        Arc::new(clusterrole_aggregation::ClusterRoleAggregationController::new(informers)),
        Arc::new(resource_quota::ResourceQuotaController::new(informers, monitors.clone())),
        Arc::new(devices::pod_claims::PodClaimsController::new(informers)),
        Arc::new(devices::claim_release::ClaimReleaseController::new(informers)),
        Arc::new(devices::taint_eviction::DeviceTaintEvictionController::new(informers)),
        Arc::new(volumes::binder::VolumeBinder::new(informers)),
        Arc::new(volumes::reclaim::VolumeReclaimer::new(informers)),
        Arc::new(volumes::protection::VolumeProtection::new(informers)),
        Arc::new(volumes::protection::AttributesClassProtection::new(informers)),
        Arc::new(volumes::protection::ClaimProtection::new(informers)),
        Arc::new(volumes::ephemeral::EphemeralVolumeController::new(informers)),
        Arc::new(volumes::attach_detach::VolumeAttacher::new(informers)),
        Arc::new(volumes::attach_detach::AttachedVolumes::new(informers)),
        Arc::new(horizontal_pod_autoscaler::HorizontalPodAutoscalerController::new(
            informers,
            monitors.clone(),
        )),
        Arc::new(leader_lease::LeaderLeaseController::new(informers, member, has_scheduler)),
        Arc::new(storage_version_migrator::StorageVersionMigrator::new(informers, monitors.clone())),
        Arc::new(garbage_collector::GarbageCollector::new(monitors)),
        Arc::new(pod_gc::PodGcController::new(informers)),
    ]
}
