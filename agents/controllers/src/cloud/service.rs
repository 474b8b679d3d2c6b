//! Service controller: gives each LoadBalancer Service the addresses of its load balancer. The upstream counterpart is
//! `controllers/service`.

use std::sync::Arc;
use std::time::Duration;

use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use client::kube::ResourceExt;
use client::load_balancer::{CONDITION, condition, ingress};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use super::provider::{LoadBalancers, Outcome};
use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::util::condition::set_condition;

const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// Interval at which a pending Service is tried again, since another one may have freed what it needs.
const PENDING_RETRY: Duration = Duration::from_secs(5);

struct ServiceController {
    services: Informer<Service>,
    balancers: Option<Arc<dyn LoadBalancers>>,
}

pub(super) fn controller(informers: &Informers, balancers: Option<Arc<dyn LoadBalancers>>) -> Runnable {
    let mut builder = Builder::new("service-controller", informers);
    let services = builder.cache::<Service>();
    builder.start_with(&services, |services| {
        relevant(services).iter().map(|service| ObjectKey::of(service.as_ref())).collect()
    });
    builder.on_change(&services, move |change, queue| {
        if let Some(service) = change.old.iter().chain(&change.new).find(|service| is_relevant(service)) {
            queue.add(ObjectKey::of(service.as_ref()));
        }
    });
    if let Some(balancers) = &balancers {
        balancers.caches().into_iter().for_each(|cache| builder.add_cache(cache));
        let (queue, services) = (builder.queue(), services.clone());
        balancers.watch(Arc::new(move |key| {
            let affected =
                key.map_or_else(|| relevant(&services), |key| services.get(&key).into_iter().collect());
            for service in affected.iter().filter(|service| is_relevant(service)) {
                queue.add(ObjectKey::of(service.as_ref()));
            }
        }));
    }
    builder.build(ServiceController { services, balancers })
}

impl Controller for ServiceController {
    fn reset(&self) {
        if let Some(balancers) = &self.balancers {
            balancers.reset(&relevant(&self.services));
        }
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        plan(key, self.services.get(key).as_deref(), self.balancers.as_deref(), now)
    }
}

fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

fn has_finalizer(service: &Service) -> bool {
    service.finalizers().iter().any(|name| name == FINALIZER)
}

fn is_relevant(service: &Service) -> bool {
    is_load_balancer(service) || has_finalizer(service) || condition(service).is_some()
}

fn relevant(services: &Informer<Service>) -> Vec<Arc<Service>> {
    let index = Index {
        name: "load-balancer",
        values: |service: &Service| vec![IndexValue::of(is_relevant(service))],
    };
    services.find(&index, None, &[IndexValue::of(true)])
}

pub(super) fn plan(
    key: &ObjectKey,
    service: Option<&Service>,
    balancers: Option<&dyn LoadBalancers>,
    now: Timestamp,
) -> Plan {
    let has_class = service.and_then(|service| service.spec.as_ref()?.load_balancer_class.as_ref()).is_some();
    let is_ours = |service: &Service| {
        condition(service).is_some() || (balancers.is_some() && !has_class && has_finalizer(service))
    };
    // Addresses that another implementation has assigned are left alone.
    let is_wanted = |service: &&Service| {
        is_load_balancer(service)
            && !has_class
            && service.metadata.deletion_timestamp.is_none()
            && (is_ours(service) || ingress(service).is_empty())
    };
    if let Some((service, balancers)) = service.filter(is_wanted).zip(balancers) {
        return ensure(service, balancers, now);
    }
    if let Some(balancers) = balancers {
        balancers.release(key, service);
    }
    // The condition goes last, because it marks the Service as ours.
    match service.filter(|service| is_ours(service)) {
        Some(service) if has_finalizer(service) => vec![set_finalizer(service, false)].into(),
        Some(service) => vec![set_status(service, &[], None)].into(),
        None => Plan::default(),
    }
}

fn ensure(service: &Service, balancers: &dyn LoadBalancers, now: Timestamp) -> Plan {
    if !has_finalizer(service) {
        return vec![set_finalizer(service, true)].into();
    }
    let Outcome { ingress: addresses, reason, message } = balancers.ensure(service);
    let is_pending = addresses.is_empty();
    let (old, status) = (condition(service), if is_pending { "False" } else { "True" });
    let mut own = Vec::from_iter(old.cloned());
    set_condition(&mut own, CONDITION, (status, reason, message.clone()), None, now);
    let mut plan = Plan { actions: Vec::new(), requeue_after: is_pending.then_some(PENDING_RETRY) };
    if old != own.first() || ingress(service) != addresses {
        plan.actions.push(set_status(service, &addresses, own.first()));
        plan.actions.push(match is_pending {
            true => Action::warning(
                service,
                "SyncLoadBalancerFailed",
                format!("Error syncing load balancer: {message}"),
            ),
            false => Action::normal(service, "EnsuredLoadBalancer", "Ensured load balancer".to_owned()),
        });
    }
    plan
}

fn set_finalizer(service: &Service, is_present: bool) -> Action {
    let others = service.finalizers().iter().map(String::as_str).filter(|name| *name != FINALIZER);
    let finalizers: Vec<&str> = others.chain(is_present.then_some(FINALIZER)).collect();
    Action::patch_version(service, "", json!({"metadata": {"finalizers": finalizers}}))
}

fn set_status(service: &Service, addresses: &[LoadBalancerIngress], own: Option<&Condition>) -> Action {
    let all = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let conditions: Vec<&Condition> =
        all.filter(|condition| condition.type_ != CONDITION).chain(own).collect();
    let status = json!({"loadBalancer": {"ingress": addresses}, "conditions": conditions});
    Action::patch_version(service, "status", json!({"status": status}))
}
