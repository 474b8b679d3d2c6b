//! ServiceAccount controller: creates the `default` ServiceAccount in every namespace. The upstream
//! counterpart is `pkg/controller/serviceaccount`.

use client::k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::{Action, Target};
use crate::framework::controller::{Controller, Plan, Queue};
use crate::framework::expectations::CacheRef;

/// The ServiceAccount controller.
pub struct ServiceAccountsController {
    namespaces: Informer<Namespace>,
    accounts: Informer<ServiceAccount>,
}

impl ServiceAccountsController {
    /// Creates the controller on the shared informers.
    pub fn new(informers: &Informers) -> ServiceAccountsController {
        ServiceAccountsController { namespaces: informers.of(), accounts: informers.of() }
    }
}

const DEFAULT_ACCOUNT: &str = "default";

impl Controller for ServiceAccountsController {
    fn name(&self) -> &'static str {
        "serviceaccount-controller"
    }

    fn caches(&self) -> Vec<CacheRef> {
        vec![CacheRef::new(&self.namespaces), CacheRef::new(&self.accounts)]
    }

    fn watch(&self, queue: &Queue) {
        watch_namespaces(&self.namespaces, queue);
        let queue = queue.clone();
        self.accounts.on_change(move |change| {
            if let (None, Some(account)) = (&change.new, &change.old) {
                queue.add(ObjectKey::new("", account.metadata.namespace.clone().unwrap_or_default()));
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces.list().iter().map(|namespace| ObjectKey::of(namespace.as_ref())).collect()
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let account = self.accounts.get(&ObjectKey::new(&key.name, DEFAULT_ACCOUNT));
        plan_account(self.namespaces.get(key).as_deref(), account.as_deref()).into()
    }
}

pub(crate) fn watch_namespaces(namespaces: &Informer<Namespace>, queue: &Queue) {
    let queue = queue.clone();
    namespaces.on_change(move |change| {
        if let Some(namespace) = &change.new {
            queue.add(ObjectKey::of(namespace.as_ref()));
        }
    });
}

pub(crate) fn is_active(namespace: &Namespace) -> bool {
    namespace.metadata.deletion_timestamp.is_none()
        && namespace.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Terminating")
}

/// Creates the `default` ServiceAccount if an active namespace lacks it.
pub fn plan_account(namespace: Option<&Namespace>, account: Option<&ServiceAccount>) -> Vec<Action> {
    let Some(namespace) = namespace.filter(|namespace| is_active(namespace)) else { return Vec::new() };
    if account.is_some() {
        return Vec::new();
    }
    let name = namespace.metadata.name.clone().unwrap_or_default();
    vec![Action::Create {
        target: Target::new("v1", "serviceaccounts", &name, ""),
        object: json!({
            "apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": DEFAULT_ACCOUNT, "namespace": name},
        }),
    }]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(terminating: bool) -> Namespace {
        let mut object = json!({"metadata": {"name": "ns"}});
        if terminating {
            object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(object).expect("valid namespace")
    }

    #[test]
    fn active_namespaces_get_a_default_account() {
        assert_eq!(plan_account(Some(&namespace(false)), None).len(), 1);
        assert_eq!(plan_account(Some(&namespace(true)), None), []);
        assert_eq!(plan_account(Some(&namespace(false)), Some(&ServiceAccount::default())), []);
        assert_eq!(plan_account(None, None), []);
    }
}
