//! Priority: resolves a pod's PriorityClass to a priority and a preemption policy, and allows at most one
//! default class. The upstream counterpart is `plugin/pkg/admission/priority`.

use apimachinery::{ApiError, object};
use async_trait::async_trait;
use resources::json::text;
use serde_json::{Value, json};

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const GROUP: &str = "scheduling.k8s.io";
const RESOURCE: &str = "priorityclasses";
const PREEMPT: &str = "PreemptLowerPriority";
const SYSTEM: [(&str, i64, &str); 2] = [
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
];

/// Returns the PriorityClasses that are created in every cluster.
pub fn system_priority_classes() -> Vec<Value> {
    let class = |(name, value, description): &(&str, i64, &str)| {
        json!({
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": name},
            "value": value,
            "description": description,
            "preemptionPolicy": PREEMPT,
        })
    };
    SYSTEM.iter().map(class).collect()
}

pub(super) struct Priority;

#[async_trait]
impl Plugin for Priority {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.is("", "pods") || request.is(GROUP, RESOURCE)
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let Some(pod) = request.object_of("", "pods") else { return Ok(()) };
        let class = text(&pod["spec"]["priorityClassName"]).to_owned();
        if request.operation == Operation::Update {
            // An update may omit the fields that admission set on creation.
            let old = request.old_object.clone();
            let (Some(pod), Some(old)) = (request.object.as_mut(), old) else { return Ok(()) };
            for field in ["priority", "preemptionPolicy"] {
                let kept = &old["spec"][field];
                if pod["spec"][field].is_null()
                    && !kept.is_null()
                    && text(&old["spec"]["priorityClassName"]) == class
                {
                    pod["spec"][field] = kept.clone();
                }
            }
            return Ok(());
        }
        if request.operation != Operation::Create {
            return Ok(());
        }
        let (name, value, policy) = resolve(request, view, &class).await?;
        let spec = &pod["spec"];
        if let Some(given) = spec["priority"].as_i64().filter(|given| *given != value) {
            return Err(request.forbidden(format_args!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller \
             computed {value} from the given PriorityClass name"
        )));
        }
        if let Some(given) = spec["preemptionPolicy"].as_str().filter(|given| *given != policy) {
            return Err(request.forbidden(format_args!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission \
             controller computed {policy} from the given PriorityClass name"
        )));
        }
        let Some(pod) = request.object.as_mut() else { return Ok(()) };
        if !name.is_empty() {
            pod["spec"]["priorityClassName"] = json!(name);
        }
        pod["spec"]["priority"] = json!(value);
        pod["spec"]["preemptionPolicy"] = json!(policy);
        Ok(())
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let Some(class) = request.object_of(GROUP, RESOURCE) else { return Ok(()) };
        if class["globalDefault"] != true {
            return Ok(());
        }
        let classes = view.list(GROUP, RESOURCE, "").await?;
        let other =
            classes.iter().find(|c| c["globalDefault"] == true && object::name(c) != object::name(class));
        match other {
            None => Ok(()),
            Some(other) => Err(request.forbidden(format_args!(
                "PriorityClass {} is already marked as default. Only one default can exist",
                object::name(other)
            ))),
        }
    }
}

/// Returns the name, value and preemption policy of the named class, or of the default class if `name` is
/// empty.
async fn resolve(
    request: &AdmissionRequest,
    view: &dyn View,
    name: &str,
) -> Result<(String, i64, String), ApiError> {
    let class = if name.is_empty() {
        let classes = view.list(GROUP, RESOURCE, "").await?;
        let defaults = classes.into_iter().filter(|class| class["globalDefault"] == true);
        match defaults.min_by_key(|class| class["value"].as_i64()) {
            Some(class) => class,
            None => return Ok((String::new(), 0, PREEMPT.to_owned())),
        }
    } else {
        match view.get(GROUP, RESOURCE, "", name).await? {
            Some(class) => class,
            None => {
                // The system classes can be used before their objects have been created.
                let system = SYSTEM.iter().find(|(known, _, _)| *known == name);
                let Some((_, value, _)) = system else {
                    return Err(
                        request.forbidden(format_args!("no PriorityClass with name {name} was found"))
                    );
                };
                return Ok((name.to_owned(), *value, PREEMPT.to_owned()));
            }
        }
    };
    let policy = class["preemptionPolicy"].as_str().unwrap_or(PREEMPT).to_owned();
    Ok((object::name(&class).to_owned(), class["value"].as_i64().unwrap_or_default(), policy))
}
