//! What an owner leaves behind is deleted, or let go, as its deletion asked.
//!
//! # Deliberately absent
//! Owners and dependents of custom kinds: a reference to one keeps the dependent alive.
//!
//! Reading order: [`graph`], then the controller.

pub mod graph;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::{
    admissionregistration::v1 as admission, apps::v1 as apps, autoscaling::v2 as autoscaling,
    batch::v1 as batch, certificates::v1 as certificates, coordination::v1 as coordination, core::v1 as core,
    discovery::v1 as discovery, flowcontrol::v1 as flowcontrol, networking::v1 as networking,
    node::v1 as node, policy::v1 as policy, rbac::v1 as rbac, resource::v1 as resource,
    scheduling::v1 as scheduling, storage::v1 as storage,
};
use client::k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use client::k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use client::kube::Resource;
use client::{Informer, Informers, ObjectKey, Workqueue};
use jiff::Timestamp;

use crate::action::{Action, ActionError, Answer};
use crate::reconcile::{Cached, Controller, Planned};
use graph::{Graph, KindFacts, Node};

/// How long the server's word that an owner exists holds while no cache shows it.
const ALIVE_FOR: Duration = Duration::from_secs(30);
/// At most so many such words are remembered; beyond it the owners are asked for again.
const ALIVE_MAX: usize = 4096;

/// How soon an owner is looked at again that the caches have to catch up with: quiet ones say once a second how far
/// they are.
const CATCH_UP: Duration = Duration::from_millis(50);

/// Owners that the server has although no cache shows them, by UID, and when it said so.
type Alive = Arc<Mutex<BTreeMap<String, Timestamp>>>;

type Watch = Box<dyn Fn(&Arc<Mutex<Graph>>, &Alive, &Arc<Workqueue<ObjectKey>>) + Send + Sync>;

/// See the module. Keys are UIDs.
pub struct GarbageCollector {
    graph: Arc<Mutex<Graph>>,
    caches: Vec<Cached>,
    watches: Vec<Watch>,
    alive: Alive,
}

impl GarbageCollector {
    /// Over the shared caches. Kinds that no other controller reads are cached by their metadata only.
    ///
    /// Every kind that can be deleted is here, but for events, which own nothing: an object of another kind would wait
    /// for ever for somebody to see to its dependents.
    pub fn new(informers: &Informers) -> GarbageCollector {
        let mut collector = GarbageCollector {
            graph: Arc::default(),
            caches: Vec::new(),
            watches: Vec::new(),
            alive: Alive::default(),
        };
        collector.add(&informers.of::<core::Pod>(), true);
        collector.add(&informers.of::<core::Service>(), true);
        collector.add(&informers.of::<core::Endpoints>(), true);
        collector.add(&informers.of::<core::ServiceAccount>(), true);
        collector.add(&informers.of::<core::Namespace>(), false);
        collector.add(&informers.of::<core::Node>(), false);
        collector.add(&informers.of::<apps::ReplicaSet>(), true);
        collector.add(&informers.of::<apps::Deployment>(), true);
        collector.add(&informers.of::<discovery::EndpointSlice>(), true);
        collector.add(&informers.of::<coordination::Lease>(), true);
        collector.add_metadata::<core::ConfigMap>(informers, true);
        collector.add_metadata::<core::Secret>(informers, true);
        collector.add(&informers.of::<core::PersistentVolumeClaim>(), true);
        collector.add(&informers.of::<core::PersistentVolume>(), false);
        collector.add(&informers.of::<core::ReplicationController>(), true);
        collector.add(&informers.of::<core::ResourceQuota>(), true);
        collector.add_metadata::<core::LimitRange>(informers, true);
        collector.add_metadata::<core::PodTemplate>(informers, true);
        collector.add(&informers.of::<apps::ControllerRevision>(), true);
        collector.add(&informers.of::<apps::DaemonSet>(), true);
        collector.add(&informers.of::<apps::StatefulSet>(), true);
        collector.add(&informers.of::<batch::Job>(), true);
        collector.add(&informers.of::<batch::CronJob>(), true);
        collector.add(&informers.of::<autoscaling::HorizontalPodAutoscaler>(), true);
        collector.add(&informers.of::<policy::PodDisruptionBudget>(), true);
        collector.add_metadata::<networking::Ingress>(informers, true);
        collector.add_metadata::<networking::NetworkPolicy>(informers, true);
        collector.add_metadata::<networking::IngressClass>(informers, false);
        collector.add_metadata::<rbac::Role>(informers, true);
        collector.add_metadata::<rbac::RoleBinding>(informers, true);
        collector.add(&informers.of::<rbac::ClusterRole>(), false);
        collector.add_metadata::<rbac::ClusterRoleBinding>(informers, false);
        collector.add(&informers.of::<certificates::CertificateSigningRequest>(), false);
        collector.add(&informers.of::<storage::CSIDriver>(), false);
        collector.add(&informers.of::<storage::StorageClass>(), false);
        collector.add(&informers.of::<storage::VolumeAttachment>(), false);
        collector.add_metadata::<storage::CSINode>(informers, false);
        collector.add_metadata::<storage::CSIStorageCapacity>(informers, true);
        collector.add_metadata::<storage::VolumeAttributesClass>(informers, false);
        collector.add_metadata::<resource::DeviceClass>(informers, false);
        collector.add_metadata::<resource::ResourceClaim>(informers, true);
        collector.add_metadata::<resource::ResourceClaimTemplate>(informers, true);
        collector.add_metadata::<resource::ResourceSlice>(informers, false);
        collector.add_metadata::<networking::IPAddress>(informers, false);
        collector.add_metadata::<networking::ServiceCIDR>(informers, false);
        collector.add_metadata::<scheduling::PriorityClass>(informers, false);
        collector.add_metadata::<node::RuntimeClass>(informers, false);
        collector.add_metadata::<flowcontrol::FlowSchema>(informers, false);
        collector.add_metadata::<flowcontrol::PriorityLevelConfiguration>(informers, false);
        collector.add_metadata::<admission::MutatingAdmissionPolicy>(informers, false);
        collector.add_metadata::<admission::MutatingAdmissionPolicyBinding>(informers, false);
        collector.add_metadata::<admission::MutatingWebhookConfiguration>(informers, false);
        collector.add_metadata::<admission::ValidatingAdmissionPolicy>(informers, false);
        collector.add_metadata::<admission::ValidatingAdmissionPolicyBinding>(informers, false);
        collector.add_metadata::<admission::ValidatingWebhookConfiguration>(informers, false);
        collector.add_metadata::<CustomResourceDefinition>(informers, false);
        collector.add_metadata::<APIService>(informers, false);
        collector
    }

    fn add_metadata<K: Resource<DynamicType = ()>>(&mut self, informers: &Informers, is_namespaced: bool) {
        self.add_kind(KindFacts::of::<K>(is_namespaced), &informers.metadata::<K>());
    }

    fn add<K: Kind>(&mut self, informer: &Informer<K>, is_namespaced: bool) {
        self.add_kind(KindFacts::of::<K>(is_namespaced), informer);
    }

    fn add_kind<K: Kind>(&mut self, facts: KindFacts, informer: &Informer<K>) {
        self.caches.push(Cached::named(facts.plural.clone(), informer));
        let kind = lock(&self.graph).add_kind(facts);
        let informer = informer.clone();
        self.watches.push(Box::new(move |graph, alive, queue| {
            let (graph, alive, queue) = (graph.clone(), alive.clone(), queue.clone());
            informer.on_change(move |change| {
                let mut graph = lock(&graph);
                let mut look = Vec::new();
                let uid_of = |object: &Arc<K>| object.meta().uid.clone().unwrap_or_default();
                let old = change.old.as_ref().map(uid_of);
                let new = change.new.as_ref().map(uid_of);
                // The name may stand for another object meanwhile.
                if let Some(old) = old.filter(|old| Some(old) != new.as_ref()) {
                    lock(&alive).remove(&old);
                    look.extend(graph.remove(&old));
                }
                if let Some(new) = &change.new {
                    look.extend(graph.put(Node::new(kind, new.meta())));
                }
                drop(graph);
                look.into_iter().for_each(|uid| queue.add(ObjectKey::new("", uid)));
            });
        }));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Graph and notes are whole between any two statements that may panic.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "garbage-collector-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        self.caches.clone()
    }

    fn watch(&self, queue: &Arc<Workqueue<ObjectKey>>) {
        self.watches.iter().for_each(|watch| watch(&self.graph, &self.alive, queue));
    }

    fn keys(&self) -> Vec<ObjectKey> {
        lock(&self.graph).unsettled().into_iter().map(|uid| ObjectKey::new("", uid)).collect()
    }

    fn take_over(&self) {
        lock(&self.alive).clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned {
        let reached = self.caches.iter().map(Cached::synced_version).min().unwrap_or(0);
        if lock(&self.graph).is_ahead(&key.name, reached) {
            return Planned { actions: Vec::new(), again_after: Some(CATCH_UP) };
        }
        let alive = {
            let mut alive = lock(&self.alive);
            alive.retain(|_, seen| now.duration_since(*seen).unsigned_abs() < ALIVE_FOR);
            alive.clone()
        };
        let relied_on_word = Cell::new(false);
        let is_known_alive = |uid: &str| {
            let known = alive.contains_key(uid);
            relied_on_word.set(relied_on_word.get() || known);
            known
        };
        let actions = lock(&self.graph).plan(&key.name, &is_known_alive);
        let again_after = relied_on_word.get().then_some(ALIVE_FOR);
        Planned { actions, again_after }
    }

    fn answered(
        &self,
        _: &ObjectKey,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        if let (Action::VerifyAbsent { uid, .. }, Err(ActionError::Present { .. })) = (action, answer) {
            let mut alive = lock(&self.alive);
            if alive.len() >= ALIVE_MAX {
                alive.clear();
            }
            alive.insert(uid.clone(), Timestamp::now());
        }
        None
    }
}
