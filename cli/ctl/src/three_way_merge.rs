//! The merge of client-side apply. kubectl sends a three-way strategic merge patch; this module computes the
//! same result locally and expresses it as a JSON merge patch, which every kind accepts.

use apimachinery::json::{fields, items};
use apimachinery::schema::PatchStrategy;
use apimachinery::{Schema, SchemaNode};
use serde_json::{Map, Value};

/// The built-in fields with the patch strategy `retainKeys`: unions, which lose the members that a changed
/// manifest does not name.
const UNIONS: [&str; 3] = ["strategy", "volumes", "resourceClaims"];

/// Returns `live` with the fields of `wanted`, and without those that only `last_applied` has. Without a schema,
/// lists are replaced as a whole.
pub(crate) fn merge(last_applied: &Value, wanted: &Value, live: &Value, schema: Option<Schema<'_>>) -> Value {
    merge_value([last_applied, wanted, live], schema, false)
}

fn merge_value([last, wanted, live]: [&Value; 3], schema: Option<Schema<'_>>, is_union: bool) -> Value {
    match (wanted, schema.map(Schema::node)) {
        (Value::Object(named), _) => {
            let mut merged = live.as_object().cloned().unwrap_or_default();
            merged.retain(|name, _| named.contains_key(name) || last.get(name).is_none());
            for (name, value) in named {
                if value.is_null() {
                    merged.remove(name);
                    continue;
                }
                let field = schema.and_then(|schema| schema.field(name));
                let is_union = field.is_some() && UNIONS.contains(&name.as_str());
                merged.insert(name.clone(), merge_value([&last[name], value, &live[name]], field, is_union));
            }
            if is_union && !named.is_empty() {
                merged.retain(|name, _| named.contains_key(name));
            }
            merged.into()
        }
        (Value::Array(named), Some(SchemaNode::List(list)))
            if list.patch_strategy == PatchStrategy::Merge =>
        {
            let key = list.patch_merge_key.as_ref();
            // Items may share a key, as the TCP and UDP ports of one number do. They are paired in order.
            let is_same = |a: &Value, b: &Value| if key.is_empty() { a == b } else { a[key] == b[key] };
            let rank =
                |list: &[Value], at: usize| list[..at].iter().filter(|it| is_same(it, &list[at])).count();
            let find = |list: &[Value], item: &Value, rank: usize| {
                list.iter().enumerate().filter(|(_, it)| is_same(it, item)).nth(rank).map(|(at, _)| at)
            };
            let (last, live) = (items(last), items(live));
            let mut merged: Vec<(Option<usize>, Value)> = Vec::new();
            for (at, item) in named.iter().enumerate() {
                let [in_last, in_live] = [last, live].map(|list| find(list, item, rank(named, at)));
                let last = in_last.map_or(&Value::Null, |at| &last[at]);
                let live = in_live.map_or(&Value::Null, |at| &live[at]);
                merged.push((
                    in_live,
                    merge_value([last, item, live], schema.and_then(Schema::item), is_union),
                ));
            }
            // Items that others have added keep their place.
            for (at, item) in live.iter().enumerate() {
                if [named, last].into_iter().all(|list| find(list, item, rank(live, at)).is_none()) {
                    let next = merged.iter().position(|(was, _)| was.is_some_and(|was| was > at));
                    merged.insert(next.unwrap_or(merged.len()), (Some(at), item.clone()));
                }
            }
            merged.into_iter().map(|(_, item)| item).collect()
        }
        _ => wanted.clone(),
    }
}

/// Returns the JSON merge patch from `before` to `after`.
pub(crate) fn merge_patch(before: &Value, after: &Value) -> Value {
    if !before.is_object() || !after.is_object() {
        return after.clone();
    }
    let removed = fields(before).filter(|(name, _)| after.get(name).is_none());
    let changed = fields(after).filter(|(name, value)| before[name] != **value);
    let changed = changed.map(|(name, value)| (name.clone(), merge_patch(&before[name], value)));
    removed.map(|(name, _)| (name.clone(), Value::Null)).chain(changed).collect::<Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validation::builtin_schema;

    #[test]
    fn dropped_fields_are_removed_and_those_of_others_are_kept() {
        let catalog = kinds::Catalog::builtin();
        let schema = builtin_schema(&catalog, &json!({"apiVersion": "apps/v1", "kind": "Deployment"}));
        let deployment = |strategy: Value, containers: Value| json!({"spec": {"strategy": strategy, "template": {"spec": {"containers": containers}}}});
        let last =
            deployment(Value::Null, json!([{"name": "a", "image": "1", "tty": true}, {"name": "old"}]));
        let wanted = deployment(json!({"type": "Recreate"}), json!([{"name": "a", "image": "2"}]));
        let live = deployment(
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}),
            json!([{"name": "injected"}, {"name": "a", "image": "1", "tty": true, "stdin": true}, {"name": "old"}]),
        );
        let merged = merge(&last, &wanted, &live, schema);
        let containers = json!([{"name": "injected"}, {"name": "a", "image": "2", "stdin": true}]);
        assert_eq!(merged, deployment(json!({"type": "Recreate"}), containers));
        assert_eq!(apimachinery::patch::merge_patch::apply(&live, &merge_patch(&live, &merged)), merged);
        assert_eq!(merge(&wanted, &wanted, &merged, schema), merged);
    }
}
