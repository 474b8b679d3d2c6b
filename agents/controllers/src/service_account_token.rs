//! Token controller: populates Secrets of type `kubernetes.io/service-account-token` and deletes them with
//! their ServiceAccount. The upstream counterpart is `TokensController` in `pkg/controller/serviceaccount`.
//!
//! The API server issues a token bound to the Secret, which is valid for as long as the Secret contains it.

use std::collections::BTreeMap;

use client::k8s_openapi::ByteString;
use client::k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::{Action, ActionResult, Response, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::framework::expectations::CacheRef;
use crate::util::annotation;

const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// The maximum token lifetime. Requesting it marks the token as a legacy Secret token.
const TOKEN_SECONDS: i64 = 1 << 32;

struct TokensController {
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    root_ca_pem: String,
}

/// Creates a controller that writes `root_ca_pem` to each Secret's `ca.crt`.
pub fn controller(informers: &Informers, root_ca_pem: String) -> Runnable {
    let mut builder = Builder::new("serviceaccount-token-controller", informers);
    let secrets = informers.selected::<Secret>("type=kubernetes.io/service-account-token");
    builder.add_cache(CacheRef::new(&secrets));
    let accounts = builder.cache::<ServiceAccount>();
    builder.start_with(&secrets, Informer::keys);
    builder.enqueue_changed(&secrets);
    let cached_secrets = secrets.clone();
    builder.on_change(&accounts, move |change, queue| {
        let (None, Some(deleted)) = (&change.new, &change.old) else { return };
        let namespace = deleted.metadata.namespace.clone().unwrap_or_default();
        for secret in cached_secrets.list_in(&namespace) {
            if annotation(secret.as_ref(), ACCOUNT_NAME) == deleted.metadata.name.as_deref() {
                queue.add(ObjectKey::of(secret.as_ref()));
            }
        }
    });
    builder.build(TokensController { secrets, accounts, root_ca_pem })
}

impl Controller for TokensController {
    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let Some(secret) = self.secrets.get(key) else { return Plan::default() };
        let name = annotation(secret.as_ref(), ACCOUNT_NAME).unwrap_or_default();
        let account = self.accounts.get(&ObjectKey::new(&key.namespace, name));
        plan(&secret, account.as_deref(), &self.root_ca_pem).into()
    }

    /// Stores a newly issued token in the Secret.
    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        let (Action::CreateNew { .. }, Ok(Response::Object(request))) = (action, result) else { return None };
        let token = request["status"]["token"].as_str()?;
        let secret = self.secrets.get(key)?;
        let name = annotation(secret.as_ref(), ACCOUNT_NAME)?;
        let account = self.accounts.get(&ObjectKey::new(&key.namespace, name))?;
        Some(populate(&secret, &account, &self.root_ca_pem, Some(token)))
    }
}

/// Deletes a Secret whose ServiceAccount is gone, requests a missing token, or repairs the other keys.
pub fn plan(secret: &Secret, account: Option<&ServiceAccount>, root_ca_pem: &str) -> Vec<Action> {
    if secret.metadata.deletion_timestamp.is_some() {
        return Vec::new();
    }
    let namespace = secret.metadata.namespace.as_deref().unwrap_or_default();
    let name = annotation(secret, ACCOUNT_NAME).unwrap_or_default();
    let uid = annotation(secret, ACCOUNT_UID).unwrap_or_default();
    let has_expected_uid =
        |account: &&ServiceAccount| uid.is_empty() || account.metadata.uid.as_deref() == Some(uid);
    let Some(account) = account.filter(has_expected_uid) else {
        // The cache may not yet have a ServiceAccount that was created together with the Secret.
        let target = Target::new("v1", "serviceaccounts", namespace, name);
        return vec![Action::VerifyAbsent { target, uid: uid.to_owned() }, Action::delete(secret, "")];
    };
    if data_value(secret, "token").is_empty() {
        return vec![Action::CreateNew {
            target: Target::new("v1", format!("serviceaccounts/{name}/token"), namespace, ""),
            object: json!({
                "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
                "spec": {
                    "expirationSeconds": TOKEN_SECONDS,
                    "boundObjectRef": {
                        "apiVersion": "v1", "kind": "Secret",
                        "name": secret.metadata.name, "uid": secret.metadata.uid,
                    },
                },
            }),
        }];
    }
    if data_value(secret, "ca.crt") == root_ca_pem.as_bytes() && !data_value(secret, "namespace").is_empty() {
        return Vec::new();
    }
    vec![populate(secret, account, root_ca_pem, None)]
}

fn data_value<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[], |ByteString(bytes)| bytes)
}

/// Returns an update that populates the Secret's data and UID annotation.
fn populate(secret: &Secret, account: &ServiceAccount, root_ca_pem: &str, token: Option<&str>) -> Action {
    let mut full = secret.clone();
    let data: &mut BTreeMap<String, ByteString> = full.data.get_or_insert_default();
    let bytes = |text: &str| ByteString(text.as_bytes().to_vec());
    data.insert("ca.crt".to_owned(), bytes(root_ca_pem));
    data.insert("namespace".to_owned(), bytes(secret.metadata.namespace.as_deref().unwrap_or_default()));
    if let Some(token) = token {
        data.insert("token".to_owned(), bytes(token));
    }
    let uid = account.metadata.uid.clone().unwrap_or_default();
    full.metadata.annotations.get_or_insert_default().insert(ACCOUNT_UID.to_owned(), uid);
    Action::Update { target: Target::of(secret), subresource: "", object: json!(full) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    fn secret(uid: Option<&str>, data: &[(&str, &str)]) -> Secret {
        let mut annotations = json!({ACCOUNT_NAME: "bot"});
        if let Some(uid) = uid {
            annotations[ACCOUNT_UID] = json!(uid);
        }
        let data: BTreeMap<&str, ByteString> =
            data.iter().map(|(key, value)| (*key, ByteString(value.as_bytes().to_vec()))).collect();
        typed(json!({
            "metadata": {"name": "s", "namespace": "ns", "uid": "secret", "annotations": annotations},
            "type": "kubernetes.io/service-account-token", "data": data,
        }))
    }

    fn check(secret: &Secret, account: Option<&str>, expected: &str) {
        let account =
            account.map(|uid| typed::<ServiceAccount>(json!({"metadata": {"name": "bot", "uid": uid}})));
        let outcome = match &plan(secret, account.as_ref(), "PEM")[..] {
            [] => "nothing".to_owned(),
            [Action::CreateNew { target, .. }] => target.path(),
            [Action::VerifyAbsent { .. }, Action::Delete { .. }] => "deleted".to_owned(),
            [Action::Update { object, .. }] => {
                let repaired: Secret = typed(object.clone());
                assert_eq!(annotation(&repaired, ACCOUNT_UID), Some("1"));
                assert_eq!(plan(&repaired, account.as_ref(), "PEM"), []);
                "repaired".to_owned()
            }
            other => panic!("unexpected action: {other:?}"),
        };
        assert_eq!(outcome, expected);
    }

    #[test]
    fn token_secret_is_populated_or_deleted() {
        let full = [("token", "t"), ("ca.crt", "PEM"), ("namespace", "ns")];
        let token_path = "/api/v1/namespaces/ns/serviceaccounts/bot/token";
        check(&secret(None, &[]), Some("1"), token_path);
        check(&secret(None, &full[..1]), Some("1"), "repaired");
        check(&secret(Some("1"), &full), Some("1"), "nothing");
        check(&secret(Some("1"), &full), None, "deleted");
        check(&secret(Some("1"), &full), Some("2"), "deleted");
    }
}
