//! Selection of the requests that a webhook or a policy applies to, and their conversion to the version that it
//! asked for. The upstream counterparts are `plugin/webhook/predicates` and `admission.VersionedAttributes`.

use std::sync::Arc;

use admission::{AdmissionRequest, Operation, View};
use apimachinery::json::{items, strings};
use apimachinery::selector::{LabelSelector, SelectorError};
use apimachinery::{ApiError, GroupVersionKind, GroupVersionResource, decode, object};
use kinds::Kind;
use serde_json::{Value, json};

use super::context::AdmissionContext;

/// Returns the name of an operation in rules and reviews.
pub(crate) fn operation_name(operation: Operation) -> &'static str {
    match operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}

/// The rules and selectors of a webhook, or a `MatchResources`.
pub(crate) struct Matcher {
    /// `None` matches every request.
    rules: Option<Vec<Value>>,
    excluded: Vec<Value>,
    is_equivalent: bool,
    namespaces: Result<LabelSelector, SelectorError>,
    objects: Result<LabelSelector, SelectorError>,
}

impl Matcher {
    /// Reads the selectors, `matchPolicy` and `excludeResourceRules` from `source`. If `rules` is `None`, every
    /// resource matches.
    pub(crate) fn new(source: &Value, rules: Option<&Value>) -> Matcher {
        let selector = |field: &str| match source.get(field).filter(|selector| !selector.is_null()) {
            None => Ok(LabelSelector::everything()),
            selector => LabelSelector::from_value(selector),
        };
        Matcher {
            rules: rules.map(|rules| items(rules).to_vec()),
            excluded: items(&source["excludeResourceRules"]).to_vec(),
            is_equivalent: source["matchPolicy"] != "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// Returns the version in which the request matches, or `None` if it does not.
    pub(crate) async fn matches(
        &self,
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
    ) -> Result<Option<Match>, ApiError> {
        if self.find(&self.excluded, context, request).is_some() {
            return Ok(None);
        }
        let found = match &self.rules {
            Some(rules) => self.find(rules, context, request),
            None => Some(Match::exact(request)),
        };
        if found.is_none() {
            return Ok(None);
        }
        let objects = self.objects.as_ref().map_err(ApiError::internal)?;
        // The options of a connection are not an object with labels.
        let labeled = [request.object.as_ref(), request.old_object.as_deref()];
        let mut labeled = labeled.into_iter().flatten().filter(|_| request.operation != Operation::Connect);
        let is_selected = objects.is_everything() || labeled.any(|object| objects.matches_object(object));
        Ok(if is_selected && self.selects_namespace(context, request).await? { found } else { None })
    }

    fn find(
        &self,
        rules: &[Value],
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
    ) -> Option<Match> {
        if rules.iter().any(|rule| rule_matches(rule, request, &request.gvr)) {
            return Some(Match::exact(request));
        }
        let catalog = &context.call.catalog;
        let from = catalog.by_resource(&request.gvr).filter(|_| self.is_equivalent && !rules.is_empty())?;
        let is_equivalent = |kind: &&Arc<Kind>| {
            kind.plural == from.plural
                && kind.storage.group == from.storage.group
                && (request.subresource.is_empty() || kind.subresource(&request.subresource).is_some())
        };
        let equivalents: Vec<_> = catalog.kinds().iter().filter(is_equivalent).collect();
        let to = rules
            .iter()
            .find_map(|rule| equivalents.iter().find(|kind| rule_matches(rule, request, &kind.gvr())))?;
        // The body of a subresource such as `scale` is the same in every version.
        Some(if request.gvk == from.gvk {
            Match { gvr: to.gvr(), gvk: to.gvk.clone(), conversion: Some((Arc::clone(from), Arc::clone(to))) }
        } else {
            Match { gvr: to.gvr(), ..Match::exact(request) }
        })
    }

    async fn selects_namespace(
        &self,
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
    ) -> Result<bool, ApiError> {
        let is_namespace = request.is_resource("", "namespaces");
        if request.namespace.is_empty() && !is_namespace {
            return Ok(true);
        }
        let selector = self.namespaces.as_ref().map_err(ApiError::internal)?;
        if selector.is_everything() {
            return Ok(true);
        }
        if let Some(namespace) = request.object_of("", "namespaces") {
            return Ok(selector.matches_object(namespace));
        }
        let namespace = context.server.lookup.require("namespaces", "", &request.namespace).await?;
        Ok(selector.matches_object(&namespace))
    }
}

fn rule_matches(rule: &Value, request: &AdmissionRequest, gvr: &GroupVersionResource) -> bool {
    let lists = |field: &str, wanted: &str| strings(&rule[field]).any(|item| item == "*" || item == wanted);
    let is_resource = |pattern: &str| {
        let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
        (resource == "*" || resource == gvr.resource)
            && (subresource == "*" || subresource == request.subresource)
    };
    let is_cluster_scoped = request.namespace.is_empty() || request.is_resource("", "namespaces");
    let names = &rule["resourceNames"];
    rule["scope"] != if is_cluster_scoped { "Namespaced" } else { "Cluster" }
        && lists("operations", operation_name(request.operation))
        && lists("apiGroups", &gvr.group)
        && lists("apiVersions", &gvr.version)
        && strings(&rule["resources"]).any(is_resource)
        && (names[0].is_null() || items(names).iter().any(|name| *name == request.name))
}

/// The version of a resource in which a request matched.
pub(crate) struct Match {
    pub(crate) gvr: GroupVersionResource,
    pub(crate) gvk: GroupVersionKind,
    /// The requested kind and the matched one, if they differ.
    conversion: Option<(Arc<Kind>, Arc<Kind>)>,
}

impl Match {
    fn exact(request: &AdmissionRequest) -> Match {
        Match { gvr: request.gvr.clone(), gvk: request.gvk.clone(), conversion: None }
    }

    /// Returns the `admission.k8s.io` AdmissionRequest without a UID, with its objects in the matched version.
    pub(crate) async fn review(&self, request: &AdmissionRequest) -> Result<Value, ApiError> {
        let kind =
            |gvk: &GroupVersionKind| json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind});
        let resource = |gvr: &GroupVersionResource| json!({"group": gvr.group, "version": gvr.version, "resource": gvr.resource});
        let mut review = json!({
            "kind": kind(&self.gvk),
            "resource": resource(&self.gvr),
            "requestKind": kind(&request.gvk),
            "requestResource": resource(&request.gvr),
            "operation": operation_name(request.operation),
            "userInfo": request.user,
            "object": null,
            "oldObject": null,
            "dryRun": request.dry_run,
            "options": request.options,
        });
        for (field, text) in [
            ("subResource", &request.subresource),
            ("requestSubResource", &request.subresource),
            ("name", &request.name),
            ("namespace", &request.namespace),
        ] {
            if !text.is_empty() {
                review[field] = json!(text);
            }
        }
        for (field, object) in
            [("object", request.object.as_ref()), ("oldObject", request.old_object.as_deref())]
        {
            let Some(mut object) = object.cloned() else { continue };
            if let Some((from, to)) = &self.conversion {
                convert(&mut object, from, to).await?;
            }
            review[field] = object;
        }
        Ok(review)
    }

    /// Replaces the object of `request` with `mutated`, after pruning and defaulting it in the matched version.
    /// Returns whether the object has changed.
    pub(crate) async fn accept(
        &self,
        context: &AdmissionContext<'_>,
        request: &mut AdmissionRequest,
        mut mutated: Value,
    ) -> Result<bool, ApiError> {
        if !mutated.is_object() || !(mutated["metadata"].is_object() || mutated["metadata"].is_null()) {
            return Err(ApiError::internal("the mutated object or its metadata is not a JSON object"));
        }
        let catalog = &context.call.catalog;
        if let Some(schema) = catalog.body_schema(&self.gvk) {
            decode::check_and_prune(&mut mutated, &[], schema, decode::FieldValidation::Ignore)
                .map_err(ApiError::internal)?;
        }
        object::set_type_meta(&mut mutated, &self.gvk.group_version().to_string(), &self.gvk.kind);
        if let Some(kind) = catalog.by_kind(&self.gvk) {
            kind.apply_defaults(&mut mutated);
        }
        if let Some((from, to)) = &self.conversion {
            convert(&mut mutated, to, from).await?;
        }
        let changed = request.object.as_ref() != Some(&mutated);
        request.object = Some(mutated);
        Ok(changed)
    }
}

async fn convert(object: &mut Value, from: &Kind, to: &Kind) -> Result<(), ApiError> {
    from.convert_to_storage(std::slice::from_mut(object)).await.map_err(ApiError::internal)?;
    to.convert_from_storage(std::slice::from_mut(object)).await.map_err(ApiError::internal)
}
