//! Decodes the values that kube-apiserver stores. It keeps some kinds in beta versions that Xebec does not serve,
//! which are converted here. The upstream counterparts are the storage codec and the generated conversions.

use apimachinery::protobuf::ProtobufError;
use apimachinery::{GroupVersionKind, object};
use ipnet::Ipv4Net;
use serde_json::{Map, Value, json};

/// The storage versions of Kubernetes 1.29 to 1.37 that encode every field of their group's `v1` in the same way.
const SAME_AS_V1: [&str; 8] = [
    "admissionregistration.k8s.io/v1beta1",
    "apiregistration.k8s.io/v1beta1",
    "certificates.k8s.io/v1beta1",
    "flowcontrol.apiserver.k8s.io/v1beta3",
    "networking.k8s.io/v1beta1",
    "resource.k8s.io/v1beta2",
    "storage.k8s.io/v1beta1",
    "storagemigration.k8s.io/v1beta1",
];

/// The reason for which a stored value is not imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum ImportError {
    #[error("the value is neither JSON nor protobuf")]
    UnknownEncoding,
    #[error("the value is not a Kubernetes object")]
    NotAnObject,
    #[error("the object has no spec")]
    NoSpec,
    #[error(
        "{kind} is stored as {api_version}, which is not supported; rewrite it with a newer kube-apiserver"
    )]
    UnsupportedVersion { kind: String, api_version: String },
    #[error(transparent)]
    Protobuf(#[from] ProtobufError),
    #[error(transparent)]
    Conversion(#[from] kinds::ConversionError),
}

/// Decodes a JSON or protobuf value into an object with `apiVersion` and `kind`.
pub(super) fn decode(value: &[u8]) -> Result<Value, ImportError> {
    let mut object = match value.starts_with(b"k8s\0") {
        true => decode_protobuf(value)?,
        false => serde_json::from_slice(value).map_err(|_| ImportError::UnknownEncoding)?,
    };
    if object::name(&object).is_empty() || object::api_version(&object).is_empty() {
        return Err(ImportError::NotAnObject);
    }
    if let Some(v1) = same_as(object::api_version(&object)) {
        object["apiVersion"] = json!(v1);
    } else if object["apiVersion"] == "apiextensions.k8s.io/v1beta1" {
        object["apiVersion"] = json!("apiextensions.k8s.io/v1");
        upgrade_definition(object["spec"].as_object_mut().ok_or(ImportError::NoSpec)?);
    }
    Ok(object)
}

fn same_as(api_version: &str) -> Option<String> {
    let (group, _) = api_version.split_once('/').filter(|_| SAME_AS_V1.contains(&api_version))?;
    Some(format!("{group}/v1"))
}

fn decode_protobuf(value: &[u8]) -> Result<Value, ImportError> {
    let decode = |value: &[u8]| kinds::protobuf::messages().decode(value, &GroupVersionKind::new("", "", ""));
    let decoded = match decode(value) {
        // Ingress is the one message in these versions that changed.
        Err(ProtobufError::NotRegistered { kind, api_version }) if kind != "Ingress" => {
            let v1 = same_as(&api_version).ok_or(ImportError::UnsupportedVersion { kind, api_version })?;
            // The last occurrence of a field wins, so this replaces the `apiVersion` of the envelope.
            let length = v1.len() as u8;
            decode(&[value, &[0x0a, length + 2, 0x0a, length], v1.as_bytes()].concat())
        }
        decoded => decoded,
    };
    Ok(decoded?)
}

/// Returns the IPv4 CIDR of a `RangeAllocation`. That kind is not in the API, so the message table lacks it; its
/// only string is the CIDR, which follows the tag of field 2 and its length.
pub(super) fn allocator_range(value: &[u8]) -> Option<String> {
    if let Ok(object) = serde_json::from_slice::<Value>(value) {
        return object["range"].as_str().map(str::to_owned);
    }
    value.windows(2).enumerate().filter(|(_, head)| head[0] == 0x12).find_map(|(at, head)| {
        let text = std::str::from_utf8(value.get(at + 2..at + 2 + usize::from(head[1]))?).ok()?;
        text.parse::<Ipv4Net>().ok().map(|cidr| cidr.to_string())
    })
}

/// Converts the spec of a CRD from `v1beta1`, which holds once what all versions have in common.
fn upgrade_definition(spec: &mut Map<String, Value>) {
    spec.remove("version");
    let common = [
        ("validation", "schema"),
        ("subresources", "subresources"),
        ("additionalPrinterColumns", "additionalPrinterColumns"),
        ("selectableFields", "selectableFields"),
    ];
    let common: Vec<_> = common.into_iter().filter_map(|(old, new)| Some((new, spec.remove(old)?))).collect();
    let versions = spec.get_mut("versions").and_then(Value::as_array_mut).into_iter().flatten();
    for version in versions.filter_map(Value::as_object_mut) {
        version.extend(common.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        let columns = version.get_mut("additionalPrinterColumns").and_then(Value::as_array_mut);
        for column in columns.into_iter().flatten().filter_map(Value::as_object_mut) {
            let path = column.remove("JSONPath").unwrap_or_default();
            column.insert("jsonPath".to_owned(), path);
        }
    }
    spec.entry("preserveUnknownFields").or_insert(json!(true));
    let Some(conversion) = spec.get_mut("conversion").and_then(Value::as_object_mut) else { return };
    let webhook =
        [("webhookClientConfig", "clientConfig"), ("conversionReviewVersions", "conversionReviewVersions")];
    let webhook: Map<_, _> = webhook
        .into_iter()
        .filter_map(|(old, new)| Some((new.to_owned(), conversion.remove(old)?)))
        .collect();
    if !webhook.is_empty() {
        conversion.insert("webhook".to_owned(), webhook.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_cidr_is_read_from_the_allocator_of_an_older_release() {
        let value =
            b"k8s\0\x0a\x15\x0a\x02v1\x12\x0fRangeAllocation\x12\x12\x0a\x00\x12\x0c10.43.0.0/16\x1a\x00";
        assert_eq!(allocator_range(value).as_deref(), Some("10.43.0.0/16"));
        assert_eq!(allocator_range(&value[..value.len() - 4]), None);
    }
}
