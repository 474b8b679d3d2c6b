//! Reports in `status.typeChecking` the expressions of a ValidatingAdmissionPolicy that do not fit the schemas of
//! the kinds it matches. The upstream counterpart is `pkg/controller/validatingadmissionpolicystatus`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::json::items;
use apimachinery::schema::{Format, ScalarType, SchemaId};
use apimachinery::{ApiError, Schema, SchemaNode};
use cel::Decl;
use kinds::{Catalog, ExpressionError, Kind, PolicyExpressions};
use registry::{Registry, UpdatePart};
use serde_json::{Map, Value, json};

use super::{VALIDATING_POLICIES, params};
use crate::dynamic_admission::GROUP;
use crate::dynamic_admission::configuration::ConfigurationCache;
use crate::writer::{Writer, is_leader};

const INTERVAL: Duration = Duration::from_millis(500);
/// The number of kinds against which one policy is checked.
const KINDS_MAX: usize = 10;

/// Checks each new generation of a policy while this master holds the leader lease, until the future is dropped.
pub(crate) async fn run(registry: &Registry) {
    let unchecked = ConfigurationCache::new(GROUP, VALIDATING_POLICIES, |policy| {
        (policy["status"]["observedGeneration"].as_i64() < policy["metadata"]["generation"].as_i64())
            .then(|| policy.clone())
    });
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !is_leader(registry) {
            continue;
        }
        for policy in unchecked.current(registry).await.unwrap_or_default() {
            if let Some(policy) = &*policy
                && let Err(error) = report(registry, policy).await
            {
                tracing::debug!(%error, policy = apimachinery::object::name(policy), "failed to update policy status");
            }
        }
    }
}

async fn report(registry: &Registry, policy: &Value) -> Result<(), ApiError> {
    let (catalog, checked) = (registry.catalog().snapshot(), policy.clone());
    let warnings = tokio::task::spawn_blocking(move || warnings(&catalog, &checked))
        .await
        .map_err(ApiError::internal)?;
    let result = if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
    let set = |latest: &mut Value| {
        if latest["spec"] == policy["spec"] {
            latest["status"]["observedGeneration"] = latest["metadata"]["generation"].clone();
            latest["status"]["typeChecking"] = result.clone();
        }
    };
    Writer::new(registry, (GROUP, VALIDATING_POLICIES))?.update(policy, UpdatePart::Status, set).await
}

fn warnings(catalog: &Catalog, policy: &Value) -> Vec<Value> {
    let declare = |kind: &Arc<Kind>| {
        let mut schema = openapi(kind.schema(), &mut Vec::new());
        // A definition declares at most a part of the metadata.
        if let Some(custom) = kind.custom_schema() {
            let declared = custom["properties"].as_object().into_iter().flatten();
            for (name, property) in declared.filter(|(name, _)| *name != "metadata") {
                schema["properties"][name] = property.clone();
            }
        }
        Decl::from_schema(&schema, true).unwrap_or_else(Decl::dynamic)
    };
    let params = params::kind(catalog, &policy["spec"]).ok().flatten().map_or_else(Decl::dynamic, declare);
    // A wildcard names no kind.
    let is_named = |kind: &&Arc<Kind>| {
        items(&policy["spec"]["matchConstraints"]["resourceRules"]).iter().any(|rule| {
            let lists = |field: &str, name: &str| items(&rule[field]).iter().any(|item| item == name);
            lists("apiGroups", &kind.gvk.group)
                && lists("apiVersions", &kind.gvk.version)
                && lists("resources", &kind.plural)
        })
    };
    let mut found: BTreeMap<usize, (String, Vec<String>)> = BTreeMap::new();
    for kind in catalog.kinds().iter().filter(is_named).take(KINDS_MAX) {
        let (expressions, gvk) =
            (PolicyExpressions::compile_typed(policy, &declare(kind), &params), &kind.gvk);
        for (position, expression) in expressions.validation_expressions().enumerate() {
            if let Err(ExpressionError::Compile(error)) = &expression.program {
                let (_, texts) = found
                    .entry(position)
                    .or_insert_with(|| (expression.field.as_str().to_owned(), Vec::new()));
                texts.push(format!("{}/{}, Kind={}: {error}\n", gvk.group, gvk.version, gvk.kind));
            }
        }
    }
    found
        .into_values()
        .map(|(field, texts)| json!({"fieldRef": field, "warning": texts.join("\n")}))
        .collect()
}

/// Returns the types of a schema in OpenAPI form, without references. A type that contains itself is dynamic there.
fn openapi(schema: Schema<'_>, ancestors: &mut Vec<SchemaId>) -> Value {
    let dynamic = json!({"x-kubernetes-int-or-string": true});
    if ancestors.contains(&schema.id()) {
        return dynamic;
    }
    ancestors.push(schema.id());
    let mut nested = |id| openapi(schema.at(id), ancestors);
    let converted = match schema.node() {
        SchemaNode::Object(object) => {
            let properties: Map<_, _> =
                object.fields.iter().map(|field| (field.name.to_string(), nested(field.schema))).collect();
            json!({"type": "object", "properties": properties})
        }
        SchemaNode::Map(map) => json!({"type": "object", "additionalProperties": nested(map.value)}),
        SchemaNode::List(list) => json!({"type": "array", "items": nested(list.item)}),
        SchemaNode::Scalar(scalar) => match (scalar.scalar_type, scalar.format) {
            (ScalarType::String, Format::Byte) => json!({"type": "string", "format": "byte"}),
            (ScalarType::String, Format::DateTime | Format::MicroTime) => {
                json!({"type": "string", "format": "date-time"})
            }
            (ScalarType::String, _) => json!({"type": "string"}),
            (ScalarType::Integer, _) => json!({"type": "integer"}),
            (ScalarType::Number, _) => json!({"type": "number"}),
            (ScalarType::Boolean, _) => json!({"type": "boolean"}),
        },
        _ => dynamic,
    };
    ancestors.pop();
    converted
}
