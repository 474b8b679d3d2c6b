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
//! - Correctness does not depend on in-memory state from an earlier term, with one exception described in
//!   [`garbage_collector`].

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
mod test_support;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use client::Informers;
use client::k8s_openapi::api::apps::v1::ReplicaSet;
use client::k8s_openapi::api::core::v1::ReplicationController;

pub use framework::controller::Runnable;
use framework::resource_monitors::ResourceMonitors;
use framework::workload;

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
pub fn all(informers: &Arc<Informers>, config: ControllersConfig) -> Vec<Runnable> {
    util::lookup::index_pods(&informers.of());
    let monitors = Arc::new(ResourceMonitors::new(informers.clone()));
    vec![
        service_account::controller(informers),
        root_ca_publisher::controller(informers, config.root_ca_pem.clone()),
        trust_bundle_publisher::controller(informers, config.root_ca_pem.clone()),
        service_account_token::controller(informers, config.root_ca_pem),
        namespace::controller(informers),
        workload::controller::<replicaset::Replicas<ReplicaSet>>(informers),
        workload::controller::<replicaset::Replicas<ReplicationController>>(informers),
        workload::controller::<deployment::Deployments>(informers),
        node_ipam::controller(informers, &config.pod_cidr, config.node_mask, &config.service_cidr),
        service_cidrs::controller(informers),
        node_lifecycle::controller(informers, config.node_monitor_grace),
        fenced_pods::controller(informers),
        taint_eviction::controller(informers),
        endpoints::slices::controller(informers),
        endpoints::mirroring::controller(informers),
        endpoints::legacy::controller(informers),
        workload::controller::<daemonset::DaemonSets>(informers),
        workload::controller::<statefulset::StatefulSets>(informers),
        workload::controller::<job::JobReconciler>(informers),
        job::orphan_pods::controller(informers),
        workload::controller::<cronjob::CronJobs>(informers),
        ttl_after_finished::controller(informers),
        disruption::controller(informers),
        disruption_target::controller(informers),
        clusterrole_aggregation::controller(informers),
        resource_quota::controller(informers, monitors.clone()),
        devices::pod_claims::controller(informers),
        devices::claim_release::controller(informers),
        devices::taint_eviction::controller(informers),
        volumes::binder::controller(informers),
        volumes::reclaim::controller(informers),
        volumes::protection::volume_controller(informers),
        volumes::protection::attributes_class_controller(informers),
        volumes::protection::claim_controller(informers),
        volumes::ephemeral::controller(informers),
        volumes::attach_detach::attacher(informers),
        volumes::attach_detach::node_status_controller(informers),
        horizontal_pod_autoscaler::controller(informers, monitors.clone()),
        leader_lease::controller(informers, config.member, config.has_scheduler),
        storage_version_migrator::controller(informers, monitors.clone()),
        garbage_collector::controller(informers, monitors),
        pod_gc::controller(informers),
    ]
}
