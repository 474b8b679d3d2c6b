//! Borrowed views of the object fields that the rules read, independent of the object's representation.

use crate::list::ResourceList;
use crate::quantity::Quantity;

/// One of the two maps of a `ResourceRequirements`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// `requests`: the amounts reserved for a container or pod.
    Requests,
    /// `limits`: the amounts that a container or pod may not exceed.
    Limits,
}

/// A `ResourceRequirements`, which may be absent. Malformed quantities are treated as unset.
pub trait RequirementsView: Copy {
    /// Returns all quantities of a section.
    fn list(self, section: Section) -> ResourceList;

    /// Returns one quantity of a section.
    fn get(self, section: Section, name: &str) -> Option<Quantity>;
}

/// A container or init container.
pub struct ContainerView<'a, S: PodSpecView> {
    /// The underlying container.
    pub source: &'a S::Container,
    /// `name`
    pub name: &'a str,
    /// `restartPolicy`; empty if unset.
    pub restart_policy: &'a str,
    /// `resources`
    pub resources: S::Requirements,
}

/// A `PodSpec`.
pub trait PodSpecView: Sized {
    /// The underlying representation of a container.
    type Container: 'static;
    /// The view of the pod's and its containers' `resources`.
    type Requirements: RequirementsView;

    /// Returns `containers`.
    fn containers(&self) -> impl Iterator<Item = ContainerView<'_, Self>>;

    /// Returns `initContainers`, in start order.
    fn init_containers(&self) -> impl Iterator<Item = ContainerView<'_, Self>>;

    /// Returns the pod-level `resources`.
    fn resources(&self) -> Self::Requirements;

    /// Returns `overhead`.
    fn overhead(&self) -> ResourceList;

    /// Returns `activeDeadlineSeconds`.
    fn active_deadline_seconds(&self) -> Option<i64>;

    /// Returns `priorityClassName`; empty if unset.
    fn priority_class_name(&self) -> &str;

    /// Returns whether any pod affinity or anti-affinity term sets `namespaces` or `namespaceSelector`.
    fn has_cross_namespace_affinity(&self) -> bool;
}

/// A Pod.
#[derive(Clone, Copy, Debug)]
pub struct PodView<'a, S> {
    /// `spec`
    pub spec: S,
    /// `status.phase`; empty if unset.
    pub phase: &'a str,
    /// `status.qosClass`; empty if unset.
    pub qos_class: &'a str,
    /// `metadata.deletionTimestamp`, in Unix seconds.
    pub deletion_timestamp: Option<i64>,
    /// `metadata.deletionGracePeriodSeconds`
    pub deletion_grace_period_seconds: Option<i64>,
}

/// A Service.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServiceView<'a> {
    /// `spec.type`; empty if unset.
    pub service_type: &'a str,
    /// `spec.allocateLoadBalancerNodePorts`
    pub allocate_load_balancer_node_ports: Option<bool>,
    /// The number of ports.
    pub ports: usize,
    /// The number of ports with a nonzero `nodePort`.
    pub explicit_node_ports: usize,
}

/// A PersistentVolumeClaim (PVC).
#[derive(Clone, Copy, Debug, Default)]
pub struct ClaimView<'a> {
    /// The storage class, from the beta annotation or else from the spec; empty if unset.
    pub storage_class: &'a str,
    /// `spec.resources.requests.storage`
    pub requested: Option<Quantity>,
    /// `status.allocatedResources.storage`
    pub allocated: Option<Quantity>,
    /// The requested, current and target VolumeAttributesClass names; each is empty if unset.
    pub attributes_classes: [&'a str; 3],
}
