//! Kubernetes' authorizer library.

use std::rc::Rc;

use apimachinery::names;

use crate::meter::{Outcome, failure};
use crate::value::Val;
use crate::value::authz::{Authorizer, Principal};

fn service_account(namespace: &str, name: &str) -> Outcome<Principal> {
    if !names::dns1123_subdomain(name).is_empty() {
        return Err(failure("Invalid service account name"));
    }
    if !names::dns1123_label(namespace).is_empty() {
        return Err(failure("Invalid service account namespace"));
    }
    let groups = vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
    Ok(Principal {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        groups,
        ..Principal::default()
    })
}

pub(super) fn call<'a>(
    name: &str,
    args: &[Val<'a>],
    host: Option<(&dyn Authorizer, &Principal)>,
) -> Outcome<Option<Val<'a>>> {
    let (mut query, text, rest) = match (name, args) {
        ("allowed", [Val::Decision(decision)]) => return Ok(Some(Val::Bool(decision.allowed))),
        ("errored", [Val::Decision(decision)]) => return Ok(Some(Val::Bool(decision.error.is_some()))),
        ("reason", [Val::Decision(decision)]) => return Ok(Some(Val::string(&decision.reason))),
        ("error", [Val::Decision(decision)]) => {
            return Ok(Some(Val::string(decision.error.as_deref().unwrap_or(""))));
        }
        (_, [Val::Query(query), Val::String(text), rest @ ..]) => ((**query).clone(), text.to_string(), rest),
        _ => return Ok(None),
    };
    query.len += text.len();
    match (name, rest, host) {
        ("path" | "resource", ..) if text.trim().is_empty() => {
            return Err(failure(format!("{name} must not be empty")));
        }
        ("path", ..) => query.check.path = Some(text),
        ("group", ..) => query.check.group = text,
        ("resource", ..) => query.check.resource = text,
        ("subresource", ..) => query.check.subresource = text,
        ("namespace", ..) => query.check.namespace = text,
        ("name", ..) => query.check.name = text,
        ("fieldSelector", ..) => query.check.field_selector = text,
        ("labelSelector", ..) => query.check.label_selector = text,
        ("serviceAccount", [Val::String(account)], _) => {
            query.service_account = Some(service_account(&text, account)?)
        }
        ("check", _, Some((authorizer, user))) => {
            query.check.verb = text;
            let decision = authorizer.authorize(query.service_account.as_ref().unwrap_or(user), &query.check);
            return Ok(Some(Val::Decision(Rc::new(decision))));
        }
        _ => return Ok(None),
    }
    Ok(Some(Val::Query(Rc::new(query))))
}
