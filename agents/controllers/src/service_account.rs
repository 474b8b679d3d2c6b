//! ServiceAccount controller: creates the `default` ServiceAccount in every namespace. The upstream
//! counterpart is `pkg/controller/serviceaccount`.

use client::k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use client::{Informers, ObjectKey};
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::Runnable;

/// Creates the ServiceAccount controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("serviceaccount-controller", informers);
    let namespaces = builder.primary::<Namespace>();
    let accounts = builder.cache::<ServiceAccount>();
    builder.on_change(&accounts, move |change, queue| {
        if let (None, Some(account)) = (&change.new, &change.old) {
            queue.add(ObjectKey::new("", account.metadata.namespace.clone().unwrap_or_default()));
        }
    });
    builder.plan_with(move |key, _| {
        let account = accounts.get(&ObjectKey::new(&key.name, DEFAULT_ACCOUNT));
        plan_account(namespaces.get(key).as_deref(), account.as_deref()).into()
    })
}

const DEFAULT_ACCOUNT: &str = "default";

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
    let object = json!({"metadata": {"name": DEFAULT_ACCOUNT, "namespace": name}});
    vec![Action::create::<ServiceAccount>(&name, object)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::namespace;

    #[test]
    fn active_namespaces_get_a_default_account() {
        assert_eq!(plan_account(Some(&namespace(false)), None).len(), 1);
        assert_eq!(plan_account(Some(&namespace(true)), None), []);
        assert_eq!(plan_account(Some(&namespace(false)), Some(&ServiceAccount::default())), []);
        assert_eq!(plan_account(None, None), []);
    }
}
