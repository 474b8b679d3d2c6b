//! Conversion between stored objects and the version that a request uses. A conversion may call a webhook, so
//! it is asynchronous and can fail. The upstream counterpart is the versioning codec in
//! `k8s.io/apimachinery/pkg/runtime/serializer/versioning`.

use std::slice;

use apimachinery::{ApiError, object};
use kinds::Kind;
use serde_json::Value;
use store_api::Revision;

use crate::codec::StoredObject;

/// Decodes a stored object and converts it to the version of `kind`.
pub async fn decode(kind: &Kind, stored: &StoredObject) -> Result<Value, ApiError> {
    let mut value = parse(kind, stored)?;
    from_storage(kind, slice::from_mut(&mut value)).await?;
    Ok(value)
}

/// Like [`decode`], for a batch of objects. Makes at most one call to the converter.
pub async fn decode_all(kind: &Kind, stored: &[StoredObject]) -> Result<Vec<Value>, ApiError> {
    let mut values = stored.iter().map(|stored| parse(kind, stored)).collect::<Result<Vec<_>, _>>()?;
    from_storage(kind, &mut values).await?;
    Ok(values)
}

fn parse(kind: &Kind, stored: &StoredObject) -> Result<Value, ApiError> {
    stored.to_untyped_value().map_err(|error| ApiError::internal(format_args!("{}: {error}", kind.plural)))
}

/// Converts untyped objects from the storage version to the version of `kind`, and sets `apiVersion` and
/// `kind`.
pub(crate) async fn from_storage(kind: &Kind, objects: &mut [Value]) -> Result<(), ApiError> {
    let api_version = kind.storage.group_version().to_string();
    for value in objects.iter_mut() {
        let recorded = kind.definition.as_ref().and(value["apiVersion"].as_str()).map(str::to_owned);
        object::set_type_meta(value, recorded.as_ref().unwrap_or(&api_version), &kind.storage.kind);
    }
    if !kind.reads_as_stored() {
        kind.convert_from_storage(objects).await?;
        objects.iter_mut().for_each(|value| kind.normalize(value));
    }
    Ok(())
}

/// Converts an object from the version of `kind` to the storage version and encodes it.
pub(crate) async fn encode(kind: &Kind, value: &Value, revision: Revision) -> Result<StoredObject, ApiError> {
    if kind.reads_as_stored() {
        return Ok(StoredObject::new(value, revision));
    }
    let mut value = value.clone();
    kind.convert_to_storage(slice::from_mut(&mut value)).await?;
    let stored = StoredObject::new(&value, revision);
    Ok(if kind.definition.is_some() { stored.with_api_version(&value["apiVersion"]) } else { stored })
}
