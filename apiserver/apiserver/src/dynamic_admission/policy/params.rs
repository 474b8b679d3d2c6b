//! The parameter objects of a binding, and the permission that it takes to refer to them.

use std::sync::Arc;

use admission::{AdmissionRequest, View};
use apimachinery::json::text;
use apimachinery::selector::LabelSelector;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path};
use auth::{Attributes, ResourceTarget, Target};
use kinds::{Catalog, Kind};
use serde_json::Value;

use super::{MUTATING_POLICIES, VALIDATING_POLICIES};
use crate::dynamic_admission::GROUP;
use crate::dynamic_admission::context::AdmissionContext;

/// The reason for which the parameters of a policy cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParamError {
    #[error("failed to find resource referenced by paramKind: '{group}/{version}, Kind={kind}'")]
    UnknownKind { group: String, version: String, kind: String },
    #[error("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources")]
    NoNamespace,
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
    #[error(transparent)]
    Read(#[from] ApiError),
}

/// Returns the group and the version of a `paramKind`.
fn group_version(param_kind: &Value) -> (&str, &str) {
    let api_version = text(&param_kind["apiVersion"]);
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Resolves the `paramKind` of a policy, if it has one.
pub(super) fn kind<'c>(catalog: &'c Catalog, spec: &Value) -> Result<Option<&'c Arc<Kind>>, ParamError> {
    let Some(param_kind) = spec.get("paramKind").filter(|kind| !kind.is_null()) else { return Ok(None) };
    let ((group, version), kind) = (group_version(param_kind), text(&param_kind["kind"]));
    let unknown = || ParamError::UnknownKind {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: kind.to_owned(),
    };
    catalog.kind(group, version, kind).map(Some).ok_or_else(unknown)
}

/// Returns the parameters of each evaluation of a binding. Without a kind or a reference, there is one evaluation.
pub(super) async fn collect(
    context: &AdmissionContext<'_>,
    kind: Option<&Arc<Kind>>,
    reference: &Value,
    request: &AdmissionRequest,
) -> Result<Vec<Option<Arc<Value>>>, ParamError> {
    let Some(kind) = kind.filter(|_| !reference.is_null()) else { return Ok(vec![None]) };
    let namespace = match (kind.namespaced(), text(&reference["namespace"])) {
        (true, "") if request.namespace.is_empty() => return Err(ParamError::NoNamespace),
        (true, "") => request.namespace.as_str(),
        (true, namespace) | (false, namespace @ "") => namespace,
        (false, _) => return Err(ParamError::UnexpectedNamespace),
    };
    let found = read(context, kind, namespace, reference).await?;
    if found.is_empty() && reference["parameterNotFoundAction"] == "Deny" {
        return Err(ParamError::NotFound);
    }
    Ok(found.into_iter().map(Some).collect())
}

async fn read(
    context: &AdmissionContext<'_>,
    kind: &Kind,
    namespace: &str,
    reference: &Value,
) -> Result<Vec<Arc<Value>>, ApiError> {
    let (lookup, stored) = (context.server.lookup, kind.storage_resource());
    let mut found: Vec<_> = match text(&reference["name"]) {
        "" => {
            let selector =
                LabelSelector::from_value(reference.get("selector")).map_err(ApiError::internal)?;
            let all = lookup.list(&stored.group, &stored.resource, namespace).await?;
            all.into_iter().filter(|object| selector.matches_object(object)).collect()
        }
        name => lookup.get(&stored.group, &stored.resource, namespace, name).await?.into_iter().collect(),
    };
    if kind.gvk != kind.storage {
        let mut objects: Vec<_> = found.into_iter().map(Arc::unwrap_or_clone).collect();
        kind.convert_from_storage(&mut objects).await.map_err(ApiError::internal)?;
        found = objects.into_iter().map(Arc::new).collect();
    }
    Ok(found)
}

/// Returns whether the requesting user may read objects of the `paramKind` in the spec of a policy.
async fn may_read(
    context: &AdmissionContext<'_>,
    policy: &Value,
    verb: &str,
    namespace: &str,
    name: &str,
) -> bool {
    // What cannot be resolved yet could become any resource.
    let (group, version) =
        if policy["paramKind"].is_null() { ("*", "*") } else { group_version(&policy["paramKind"]) };
    let resource = kind(&context.call.catalog, policy).ok().flatten().map_or("*", |kind| &kind.plural);
    let target = ResourceTarget { group, version, resource, namespace, name, ..ResourceTarget::default() };
    let attributes = Attributes { user: &context.call.user, verb, target: Target::Resource(target) };
    context.server.authorizer.authorize(&attributes, context.call.now).await.allowed()
}

/// Rejects a policy or a binding whose author may not read its parameters, which its messages could reveal.
pub(crate) async fn authorize(
    context: &AdmissionContext<'_>,
    request: &AdmissionRequest,
) -> Result<(), ApiError> {
    let Some(spec) = request.object.as_ref().map(|object| &object["spec"]) else { return Ok(()) };
    let old = request.old_object.as_deref().map_or(&Value::Null, |old| &old["spec"]);
    let field = if spec["paramRef"].is_null() { "paramKind" } else { "paramRef" };
    if spec[field].is_null() || (spec[field] == old[field] && spec["policyName"] == old["policyName"]) {
        return Ok(());
    }
    let (user, reference) = (&request.user.name, &spec[field]);
    let detail = if field == "paramKind" {
        if may_read(context, spec, "get", "*", "*").await {
            return Ok(());
        }
        let (kind, api_version) = (text(&reference["kind"]), text(&reference["apiVersion"]));
        format!(
            "user {user} must have \"get\" permission on all objects of the referenced paramKind (kind={kind}, apiVersion={api_version})"
        )
    } else {
        let policies =
            if spec["validationActions"].is_null() { MUTATING_POLICIES } else { VALIDATING_POLICIES };
        let policy = context
            .server
            .lookup
            .get(GROUP, policies, "", text(&spec["policyName"]))
            .await?
            .unwrap_or_default();
        let name = text(&reference["name"]);
        let verb = if name.is_empty() { "list" } else { "get" };
        if may_read(context, &policy["spec"], verb, text(&reference["namespace"]), name).await {
            return Ok(());
        }
        format!("user {user} does not have \"{verb}\" permission on the object referenced by paramRef")
    };
    let mut errors = FieldErrors::new();
    errors.push(FieldError::forbidden(&Path::new("spec").child(field), detail));
    errors.aggregate(&GroupKind::new(GROUP, &request.gvk.kind), &request.name)
}
