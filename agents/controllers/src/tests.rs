//! Tests of the controllers that follow API discovery or read past their caches, run on virtual time against a fake API server.

mod convergence;
mod fake_api_server;
mod rejected_writes;
mod stale_caches;

use std::sync::Arc;
use std::time::Duration;

use client::{HeldLease, Informers, QueueGroup};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::framework::resource_monitors::ResourceMonitors;
use crate::framework::runner::run;
use crate::node_lifecycle::GRACE;
use crate::{garbage_collector, namespace, node_lifecycle, resource_quota};
use fake_api_server::{FakeApiServer, Kind};

const NAMESPACE: Kind = ("", "Namespace");
const POD: Kind = ("", "Pod");
const NODE: Kind = ("", "Node");
const LEASE: Kind = ("coordination.k8s.io", "Lease");
const QUOTA: Kind = ("", "ResourceQuota");
const CONFIG_MAP: Kind = ("", "ConfigMap");
const EVENT: Kind = ("", "Event");
const CRD: Kind = ("apiextensions.k8s.io", "CustomResourceDefinition");
const WIDGET: Kind = ("example.com", "Widget");
/// Custom kinds that share their names with built-in ones.
const CUSTOM_POD: Kind = ("other.io", "Pod");
const CUSTOM_EVENT: Kind = ("other.io", "Event");

/// A number of seconds that includes a periodic discovery round.
const REDISCOVERY: u64 = 15;

async fn advance(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Starts the controllers under a leader lease whose term begins at `revision`. They stop when the returned
/// sender is dropped.
async fn start(kinds: &[Kind], revision: u64) -> (FakeApiServer, watch::Sender<Option<HeldLease>>) {
    let server = FakeApiServer::default();
    server.state().kinds.extend([POD, CONFIG_MAP, EVENT].iter().chain(kinds));
    server.create(NAMESPACE, "ns", json!({"spec": {"finalizers": ["kubernetes"]}}));
    let client = server.client();
    let informers = Arc::new(Informers::new(client.clone()));
    let monitors = Arc::new(ResourceMonitors::new(informers.clone()));
    let controllers = vec![
        namespace::controller(&informers),
        resource_quota::controller(&informers, monitors.clone()),
        node_lifecycle::controller(&informers, GRACE),
        garbage_collector::controller(&informers, monitors),
    ];
    let (sender, lease) = watch::channel(Some(HeldLease { term: 1, since_resource_version: revision }));
    tokio::spawn(run(controllers, QueueGroup::default(), Arc::new(move |_| client.clone()), lease));
    advance(1).await;
    (server, sender)
}

fn owned_by((group, kind): Kind, name: &str) -> Value {
    let api_version = if group.is_empty() { "v1".to_owned() } else { format!("{group}/v1") };
    json!({"metadata": {"ownerReferences": [{"apiVersion": api_version, "kind": kind, "name": name, "uid": name}]}})
}

fn orphaning() -> Value {
    json!({"metadata": {"finalizers": ["orphan"]}})
}

fn assert_orphaned(server: &FakeApiServer, kind: Kind, name: &str) {
    let object = server.get(kind, name).expect("dependent must not be deleted");
    assert_eq!(object["metadata"]["ownerReferences"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn only_silent_nodes_are_marked_while_the_cache_of_leases_lags() {
    let (server, _lease) = start(&[], 1).await;
    let nodes = ["healthy", "lost", "without-lease"];
    for node in nodes {
        server.create(NODE, node, json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
    }
    let renew = |node| server.create(LEASE, node, json!({"metadata": {"namespace": "kube-node-lease"}}));
    let ready = |node| server.get(NODE, node).expect("a node")["status"]["conditions"][0]["status"].clone();
    renew("lost");
    advance(1).await;
    server.state().lagging.insert(LEASE);
    for second in (8..200).step_by(8) {
        renew("healthy");
        advance(8).await;
        let silent = if second < GRACE.as_secs() { "True" } else { "Unknown" };
        assert_eq!(nodes.map(ready), ["True", silent, silent], "after {second} s");
    }
    advance(2 * GRACE.as_secs() + 10).await;
    assert_eq!(ready("healthy"), "Unknown", "a node that fails during the lag is noticed too");
}

#[tokio::test(start_paused = true)]
async fn kind_added_at_run_time_is_garbage_collected() {
    let (server, _lease) = start(&[], 1).await;
    server.create(CONFIG_MAP, "dangling", owned_by(WIDGET, "missing"));
    advance(REDISCOVERY).await;
    assert!(server.get(CONFIG_MAP, "dangling").is_some(), "an unknown owner kind must keep its dependents");

    server.state().kinds.insert(WIDGET);
    server.create(WIDGET, "parent", json!({}));
    server.create(WIDGET, "child", owned_by(WIDGET, "parent"));
    advance(REDISCOVERY).await;
    assert_eq!(server.get(CONFIG_MAP, "dangling"), None);
    assert!(server.get(WIDGET, "child").is_some());

    server.delete(WIDGET, "parent");
    advance(1).await;
    assert_eq!(server.get(WIDGET, "child"), None);
}

#[tokio::test(start_paused = true)]
async fn new_crd_is_discovered_before_the_periodic_round() {
    let (server, _lease) = start(&[CRD], 1).await;
    server.state().kinds.insert(WIDGET);
    server.create(CRD, "widgets.example.com", json!({}));
    server.create(WIDGET, "parent", json!({}));
    server.create(CONFIG_MAP, "child", owned_by(WIDGET, "parent"));
    server.create(CONFIG_MAP, "dangling", owned_by(WIDGET, "missing"));
    advance(1).await;
    assert!(server.get(CONFIG_MAP, "child").is_some());
    assert_eq!(server.get(CONFIG_MAP, "dangling"), None);
}

#[tokio::test(start_paused = true)]
async fn informer_stops_when_its_kind_disappears() {
    let (server, _lease) = start(&[WIDGET], 1).await;
    server.create(WIDGET, "parent", json!({}));
    server.create(CONFIG_MAP, "child", owned_by(WIDGET, "parent"));
    assert_eq!(server.open_watches(WIDGET), 1);
    server.state().kinds.remove(&WIDGET);
    advance(REDISCOVERY).await;
    assert_eq!(server.open_watches(WIDGET), 0);
    assert!(server.get(CONFIG_MAP, "child").is_some());
}

#[tokio::test(start_paused = true)]
async fn monitors_share_typed_caches_and_skip_only_built_in_events() {
    let (server, _lease) = start(&[CUSTOM_POD, CUSTOM_EVENT], 1).await;
    assert_eq!([POD, CUSTOM_POD, EVENT, CUSTOM_EVENT].map(|kind| server.open_watches(kind)), [1, 1, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn discovery_failure_keeps_monitors_and_spares_other_groups() {
    let (server, _lease) = start(&[WIDGET], 1).await;
    server.create(WIDGET, "parent", json!({}));
    server.create(CONFIG_MAP, "child", owned_by(WIDGET, "parent"));
    server.state().stale_groups.insert(WIDGET.0);
    server.state().kinds.insert(CUSTOM_POD);
    server.create(CUSTOM_POD, "dangling", owned_by(CONFIG_MAP, "missing"));
    advance(REDISCOVERY).await;
    assert_eq!(server.open_watches(WIDGET), 1);
    assert!(server.get(CONFIG_MAP, "child").is_some());
    assert_eq!(server.get(CUSTOM_POD, "dangling"), None);
}

#[tokio::test(start_paused = true)]
async fn garbage_collector_waits_for_the_lease_revision() {
    let (server, _lease) = start(&[], 3).await;
    server.create(CONFIG_MAP, "dangling", owned_by(POD, "missing"));
    advance(REDISCOVERY).await;
    assert!(server.get(CONFIG_MAP, "dangling").is_some());
    server.create(CONFIG_MAP, "third-revision", json!({}));
    advance(1).await;
    assert_eq!(server.get(CONFIG_MAP, "dangling"), None);
}

#[tokio::test(start_paused = true)]
async fn orphan_deletion_finds_dependents_of_a_kind_not_yet_discovered() {
    let (server, _lease) = start(&[], 1).await;
    server.create(CONFIG_MAP, "parent", orphaning());
    server.state().kinds.insert(WIDGET);
    server.create(WIDGET, "child", owned_by(CONFIG_MAP, "parent"));
    server.delete(CONFIG_MAP, "parent");
    advance(1).await;
    assert_eq!(server.get(CONFIG_MAP, "parent"), None);
    assert_orphaned(&server, WIDGET, "child");
}

#[tokio::test(start_paused = true)]
async fn unsynced_cache_neither_blocks_collection_nor_loses_orphans() {
    let (server, _lease) = start(&[], 1).await;
    server.state().kinds.insert(WIDGET);
    server.state().broken.insert(WIDGET);
    server.create(CONFIG_MAP, "parent", orphaning());
    server.create(WIDGET, "child", owned_by(CONFIG_MAP, "parent"));
    advance(REDISCOVERY).await;

    server.create(CONFIG_MAP, "dangling", owned_by(POD, "missing"));
    server.delete(CONFIG_MAP, "parent");
    advance(1).await;
    assert_eq!(server.get(CONFIG_MAP, "dangling"), None);
    assert!(server.get(CONFIG_MAP, "parent").is_some(), "orphaning must wait for the unsynced cache");
    advance(30).await;
    assert_eq!(server.get(CONFIG_MAP, "parent"), None);

    server.state().broken.clear();
    advance(REDISCOVERY).await;
    assert_orphaned(&server, WIDGET, "child");
}

#[tokio::test(start_paused = true)]
async fn namespace_deletion_covers_new_kinds_and_waits_for_failed_groups() {
    let (server, _lease) = start(&[], 1).await;
    server.state().kinds.extend([WIDGET, CUSTOM_POD]);
    server.state().stale_groups.insert(WIDGET.0);
    server.create(WIDGET, "widget", json!({}));
    server.create(CUSTOM_POD, "pod", json!({}));
    server.delete(NAMESPACE, "ns");
    advance(3).await;
    assert_eq!(server.get(CUSTOM_POD, "pod"), None);
    let namespace = server.get(NAMESPACE, "ns").expect("namespace must not be finalized");
    assert_eq!(namespace["status"]["conditions"][0]["reason"], "DiscoveryFailed");

    server.state().stale_groups.clear();
    advance(3).await;
    assert_eq!((server.get(WIDGET, "widget"), server.get(NAMESPACE, "ns")), (None, None));
}

#[tokio::test(start_paused = true)]
async fn quota_counts_a_kind_added_at_run_time() {
    let (server, _lease) = start(&[], 1).await;
    let hard = json!({"count/pods.other.io": "5", "count/pods": "5", "count/events": "5", "configmaps": "5"});
    let used = |custom_pods: &str| json!({"count/pods.other.io": custom_pods, "count/pods": "0", "count/events": "1", "configmaps": "1"});
    let status = || server.get(QUOTA, "quota").expect("quota exists")["status"]["used"].clone();
    server.create(EVENT, "event", json!({}));
    server.create(CONFIG_MAP, "map", json!({}));
    server.create(QUOTA, "quota", json!({"spec": {"hard": hard}}));
    advance(2).await;
    assert_eq!(status(), used("0"));

    server.state().kinds.insert(CUSTOM_POD);
    server.create(CUSTOM_POD, "a", json!({}));
    server.create(CUSTOM_POD, "b", json!({}));
    advance(REDISCOVERY).await;
    assert_eq!(status(), used("2"));

    server.delete(CUSTOM_POD, "a");
    advance(2).await;
    assert_eq!(status(), used("1"));
}
