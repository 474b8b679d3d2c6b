//! LimitRanger: applies a namespace's LimitRanges, which default container requests and limits and bound the
//! resources of containers, pods and PVCs. The upstream counterpart is `plugin/pkg/admission/limitranger`.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use apimachinery::{ApiError, object};
use async_trait::async_trait;
use resources::json::{JsonPodSpec, items, items_mut, resource_list, text};
use resources::pod::containers_total;
use resources::view::{PodSpecView, RequirementsView};
use resources::{ResourceList, Section};
use serde_json::{Value, json};

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

pub(super) struct LimitRanger;

#[async_trait]
impl Plugin for LimitRanger {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.is_resource("", "pods") || request.is("", "persistentvolumeclaims")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        if request.operation != Operation::Create || !request.is("", "pods") {
            return Ok(());
        }
        let ranges = view.list("", "limitranges", &request.namespace).await?;
        let Some(pod) = request.object.as_mut() else { return Ok(()) };
        let mut set = Vec::new();
        for range in &ranges {
            let defaults: Vec<&Value> =
                items(&range["spec"]["limits"]).iter().filter(|limit| limit["type"] == "Container").collect();
            for (list, container_kind) in [("containers", "container"), ("initContainers", "init container")]
            {
                for container in items_mut(pod, &["spec", list]) {
                    for (kind, field, noun) in
                        [("requests", "defaultRequest", "request"), ("limits", "default", "limit")]
                    {
                        let names = apply_defaults(container, kind, &defaults, field);
                        if !names.is_empty() {
                            let name = text(&container["name"]);
                            set.push(format!("{} {noun} for {container_kind} {name}", names.join(", ")));
                        }
                    }
                }
            }
        }
        if !set.is_empty() {
            let note = format!("LimitRanger plugin set: {}", set.join("; "));
            object::set_annotation(pod, ANNOTATION, &note);
        }
        Ok(())
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let rechecks_pod = request.is_resource("", "pods") && request.subresource == "resize";
        let checks_pod = (request.operation == Operation::Create && request.is("", "pods")) || rechecks_pod;
        let writes_claim = matches!(request.operation, Operation::Create | Operation::Update)
            && request.is("", "persistentvolumeclaims");
        let Some(object) = request.object.as_ref().filter(|_| checks_pod || writes_claim) else {
            return Ok(());
        };
        let spec = JsonPodSpec(&object["spec"]);
        for range in view.list("", "limitranges", &request.namespace).await? {
            let mut problems = Vec::new();
            for limit in items(&range["spec"]["limits"]) {
                match text(&limit["type"]) {
                    "PersistentVolumeClaim" if writes_claim => {
                        let requested = resource_list(&object["spec"]["resources"]["requests"]);
                        Bounds::of(limit).check_claim(&requested, &mut problems);
                    }
                    "Container" if checks_pod => {
                        for container in spec.containers().chain(spec.init_containers()) {
                            let resources = container.resources;
                            let (requests, limits) =
                                (resources.list(Section::Requests), resources.list(Section::Limits));
                            Bounds::of(limit).check(&requests, &limits, &mut problems);
                        }
                    }
                    "Pod" if checks_pod => {
                        let (requests, limits) = (
                            containers_total(&spec, Section::Requests),
                            containers_total(&spec, Section::Limits),
                        );
                        Bounds::of(limit).check(&requests, &limits, &mut problems);
                    }
                    _ => {}
                }
            }
            match &problems[..] {
                [] => {}
                [one] => return Err(request.forbidden(one)),
                many => return Err(request.forbidden(format_args!("[{}]", many.join(", ")))),
            }
        }
        Ok(())
    }
}

/// One entry of a LimitRange's `spec.limits`.
struct Bounds {
    limit_type: String,
    min: ResourceList,
    max: ResourceList,
    ratio: ResourceList,
}

impl Bounds {
    fn of(limit: &Value) -> Self {
        Self {
            limit_type: text(&limit["type"]).to_owned(),
            min: resource_list(&limit["min"]),
            max: resource_list(&limit["max"]),
            ratio: resource_list(&limit["maxLimitRequestRatio"]),
        }
    }

    fn check(&self, requests: &ResourceList, limits: &ResourceList, problems: &mut Vec<String>) {
        self.check_min(requests, limits, problems);
        for (name, max) in &self.max {
            let start = format!("maximum {name} usage per {} is {max}", self.limit_type);
            match (limits.get(name), requests.get(name)) {
                (None, _) => problems.push(format!("{start}.  No limit is specified")),
                (Some(limit), _) if limit > max => problems.push(format!("{start}, but limit is {limit}")),
                (_, Some(requested)) if requested > max => {
                    problems.push(format!("{start}, but request is {requested}"))
                }
                _ => {}
            }
        }
        for (name, ratio) in &self.ratio {
            let start = format!("{name} max limit to request ratio per {} is {ratio}", self.limit_type);
            let some = |amount: Option<&Quantity>| amount.filter(|a| !a.is_zero()).map(|a| a.millis() as f64);
            let Some(requested) = some(requests.get(name)) else {
                problems.push(format!("{start}, but no request is specified or request is 0"));
                continue;
            };
            let Some(limit) = some(limits.get(name)) else {
                problems.push(format!("{start}, but no limit is specified or limit is 0"));
                continue;
            };
            let found = limit / requested;
            if found > ratio.millis() as f64 / 1000.0 {
                problems.push(format!("{start}, but provided ratio is {found:.6}"));
            }
        }
    }

    fn check_claim(&self, requests: &ResourceList, problems: &mut Vec<String>) {
        self.check_min(requests, &ResourceList::new(), problems);
        for (name, max) in &self.max {
            let start = format!("maximum {name} usage per {} is {max}", self.limit_type);
            match requests.get(name) {
                None => problems.push(format!("{start}.  No request is specified")),
                Some(requested) if requested > max => {
                    problems.push(format!("{start}, but request is {requested}"))
                }
                Some(_) => {}
            }
        }
    }

    fn check_min(&self, requests: &ResourceList, limits: &ResourceList, problems: &mut Vec<String>) {
        for (name, min) in &self.min {
            let start = format!("minimum {name} usage per {} is {min}", self.limit_type);
            match (requests.get(name), limits.get(name)) {
                (None, _) => problems.push(format!("{start}.  No request is specified")),
                (Some(requested), _) if requested < min => {
                    problems.push(format!("{start}, but request is {requested}"))
                }
                (_, Some(limit)) if limit < min => problems.push(format!("{start}, but limit is {limit}")),
                _ => {}
            }
        }
    }
}

/// Defaults the container's unset requests or limits. Returns the sorted names of the resources that were
/// set.
fn apply_defaults(container: &mut Value, kind: &str, defaults: &[&Value], field: &str) -> Vec<String> {
    let mut wanted = BTreeMap::new();
    for (name, amount) in defaults.iter().filter_map(|limit| limit[field].as_object()).flatten() {
        if container["resources"][kind][name].is_null() {
            wanted.entry(name.clone()).or_insert_with(|| amount.clone());
        }
    }
    if wanted.is_empty() {
        return Vec::new();
    }
    let resources = &mut container["resources"];
    if !resources[kind].is_object() {
        resources[kind] = json!({});
    }
    for (name, amount) in &wanted {
        resources[kind][name] = amount.clone();
    }
    wanted.into_keys().collect()
}
