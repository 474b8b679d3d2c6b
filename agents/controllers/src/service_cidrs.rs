//! Reports whether a ServiceCIDR is ready, and keeps a deleted one while Services depend on it. The upstream counterpart
//! is `pkg/controller/servicecidrs`.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use client::Informers;
use client::k8s_openapi::api::core::v1::Service;
use client::k8s_openapi::api::networking::v1::ServiceCIDR;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::ResourceExt;
use ipnet::Ipv4Net;
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::util::pod::seconds_between;

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The ServiceCIDR with which the API server publishes its configured range.
const DEFAULT: &str = "kubernetes";
/// The time after a deletion within which a Service that was allocated just before it reaches the cache.
const DELETION_GRACE_SECONDS: i64 = 10;
/// Deletions are rare, so they are polled instead of following every Service.
const DELETION_RETRY: Duration = Duration::from_secs(5);

/// Creates the ServiceCIDR controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("service-cidr-controller", informers);
    let cidrs = builder.primary::<ServiceCIDR>();
    let services = builder.cache::<Service>();
    builder.plan_with(move |key, now| {
        let Some(cidr) = cidrs.get(key) else { return Plan::default() };
        plan(&cidr, &cidrs.list(), &services.list(), now)
    })
}

fn plan(cidr: &ServiceCIDR, all: &[Arc<ServiceCIDR>], services: &[Arc<Service>], now: Timestamp) -> Plan {
    let mut finalizers: Vec<&str> = cidr.finalizers().iter().map(String::as_str).collect();
    let is_protected = finalizers.contains(&FINALIZER);
    match &cidr.metadata.deletion_timestamp {
        None if cidr.name_any() == DEFAULT => Plan::default(),
        None if range(cidr).is_none() => {
            report(cidr, "False", "Unsupported", "Only IPv4 ranges are supported", now)
        }
        None if is_protected => report(cidr, "True", "", "Kubernetes Service CIDR is ready", now),
        None => {
            finalizers.push(FINALIZER);
            set_finalizers(cidr, &finalizers)
        }
        Some(_) if !is_protected => Plan::default(),
        Some(Time(since))
            if seconds_between(*since, now) < DELETION_GRACE_SECONDS || is_needed(cidr, all, services) =>
        {
            let message =
                "The range is removed once its Services are deleted, or another ServiceCIDR covers them";
            Plan { requeue_after: Some(DELETION_RETRY), ..report(cidr, "False", "Terminating", message, now) }
        }
        Some(_) => {
            finalizers.retain(|name| *name != FINALIZER);
            set_finalizers(cidr, &finalizers)
        }
    }
}

fn range(cidr: &ServiceCIDR) -> Option<Ipv4Net> {
    cidr.spec.as_ref()?.cidrs.as_ref()?.iter().find_map(|text| text.parse().ok())
}

/// Returns whether a Service has a cluster IP in `deleted` that no remaining range contains.
fn is_needed(deleted: &ServiceCIDR, all: &[Arc<ServiceCIDR>], services: &[Arc<Service>]) -> bool {
    let Some(own) = range(deleted) else { return false };
    let remaining = all.iter().filter(|cidr| cidr.metadata.deletion_timestamp.is_none());
    let remaining: Vec<Ipv4Net> = remaining.filter_map(|cidr| range(cidr)).collect();
    let mut addresses = services
        .iter()
        .filter_map(|service| service.spec.as_ref()?.cluster_ip.as_ref()?.parse::<Ipv4Addr>().ok());
    addresses.any(|address| own.contains(&address) && !remaining.iter().any(|other| other.contains(&address)))
}

fn set_finalizers(cidr: &ServiceCIDR, finalizers: &[&str]) -> Plan {
    vec![Action::patch_version(cidr, "", json!({"metadata": {"finalizers": finalizers}}))].into()
}

/// Sets the `Ready` condition if it differs.
fn report(cidr: &ServiceCIDR, status: &str, reason: &str, message: &str, now: Timestamp) -> Plan {
    let mut conditions = vec![json!({
        "type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": Time(now),
    })];
    for old in cidr.status.iter().flat_map(|status| status.conditions.iter().flatten()) {
        if old.type_ != "Ready" {
            conditions.push(json!(old));
        } else if old.status == status && old.reason == reason {
            return Plan::default();
        }
    }
    vec![Action::status(cidr, json!({"conditions": conditions}))].into()
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn deleted_range_stays_while_a_service_depends_on_it() -> Result<(), Box<dyn std::error::Error>> {
        let metadata =
            json!({"name": "a", "finalizers": [FINALIZER], "deletionTimestamp": "1970-01-01T00:00:00Z"});
        let cidr: ServiceCIDR =
            from_value(json!({"metadata": metadata, "spec": {"cidrs": ["10.0.0.0/24"]}}))?;
        let wider = [Arc::new(from_value(json!({"metadata": {}, "spec": {"cidrs": ["10.0.0.0/16"]}}))?)];
        let services = [Arc::new(from_value(json!({"metadata": {}, "spec": {"clusterIP": "10.0.0.5"}}))?)];
        let later = Timestamp::from_second(DELETION_GRACE_SECONDS)?;
        let release = set_finalizers(&cidr, &[]);
        assert_ne!(plan(&cidr, &[], &[], Timestamp::UNIX_EPOCH), release);
        assert_ne!(plan(&cidr, &[], &services, later), release);
        assert_eq!(plan(&cidr, &[], &[], later), release);
        assert_eq!(plan(&cidr, &wider, &services, later), release);
        Ok(())
    }
}
