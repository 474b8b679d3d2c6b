//! Content negotiation for requests and responses. The upstream counterpart is
//! `k8s.io/apiserver/pkg/endpoints/handlers/negotiation`.

use apimachinery::{ApiError, protobuf};
use http::HeaderMap;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, USER_AGENT};

use crate::request::query::Query;

/// Media types supported for responses.
pub(crate) const SERVED: [&str; 2] = ["application/json", "application/yaml"];

/// Media types supported for request bodies. Protobuf is accepted only for built-in kinds.
pub(crate) const READ: [&str; 3] = ["application/json", "application/yaml", protobuf::MEDIA_TYPE];

/// A text serialization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// JSON.
    Json,
    /// YAML.
    Yaml,
}

/// The serialization of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyEncoding {
    /// JSON or YAML.
    Text(Encoding),
    /// The Kubernetes protobuf encoding of built-in kinds.
    Protobuf,
}

/// The representation of objects in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum View {
    /// Full objects.
    Full,
    /// A `Table`.
    Table,
    /// `PartialObjectMetadata`.
    Metadata,
}

/// The negotiated format of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Format {
    /// Serialization.
    pub(crate) encoding: Encoding,
    /// Object representation.
    pub(crate) view: View,
    /// The `apiVersion` of a Table or of PartialObjectMetadata.
    pub(crate) meta_version: &'static str,
}

impl Format {
    /// Plain JSON.
    pub(crate) const JSON: Format =
        Format { encoding: Encoding::Json, view: View::Full, meta_version: "meta.k8s.io/v1" };
}

/// One media range of an `Accept` header.
struct MediaRange<'a> {
    media_type: &'a str,
    parameters: Vec<(&'a str, &'a str)>,
}

impl<'a> MediaRange<'a> {
    fn parse(text: &'a str) -> MediaRange<'a> {
        let mut parts = text.split(';');
        let media_type = parts.next().unwrap_or_default().trim();
        let parameters = parts
            .filter_map(|parameter| parameter.trim().split_once('='))
            .map(|(key, value)| (key.trim(), value.trim().trim_matches('"')))
            .collect();
        MediaRange { media_type, parameters }
    }

    fn get(&self, key: &str) -> &'a str {
        self.parameters.iter().find(|(k, _)| *k == key).map_or("", |(_, value)| value)
    }

    fn encoding(&self) -> Option<Encoding> {
        match self.media_type {
            "application/json" | "*/*" => Some(Encoding::Json),
            "application/yaml" => Some(Encoding::Yaml),
            _ => None,
        }
    }
}

/// Returns the media ranges of `Accept`, sorted by descending `q` and then by position.
fn media_ranges(headers: &HeaderMap) -> Vec<String> {
    let mut media_ranges: Vec<(f32, String)> = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|text| text.trim().to_owned())
        .filter(|text| !text.is_empty())
        .map(|text| (MediaRange::parse(&text).get("q").parse().unwrap_or(1.0), text))
        .collect();
    media_ranges.sort_by(|a, b| b.0.total_cmp(&a.0));
    media_ranges.into_iter().map(|(_, text)| text).collect()
}

/// Returns whether to pretty-print the response, based on the `pretty` parameter or an interactive user
/// agent.
pub(crate) fn wants_pretty(headers: &HeaderMap, query: &str) -> bool {
    let query = Query::parse(query);
    if query.get("pretty").is_some_and(|text| !text.is_empty()) {
        return query.flag("pretty");
    }
    let agent = headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    ["curl", "Wget", "Mozilla/5.0"].iter().any(|program| agent.starts_with(program))
}

/// Negotiates the format of a response that contains objects.
pub(crate) fn negotiate(headers: &HeaderMap) -> Result<Format, ApiError> {
    negotiate_among(headers, |_| true)
}

/// Negotiates a response format among the views accepted by `can_show`.
pub(crate) fn negotiate_among(
    headers: &HeaderMap,
    can_show: impl Fn(View) -> bool,
) -> Result<Format, ApiError> {
    let media_ranges = media_ranges(headers);
    if media_ranges.is_empty() {
        return Ok(Format::JSON);
    }
    for text in &media_ranges {
        let range = MediaRange::parse(text);
        let Some(encoding) = range.encoding() else { continue };
        let view = match (range.get("as"), range.get("g"), range.get("v")) {
            ("", _, _) => View::Full,
            ("Table", "meta.k8s.io", "v1" | "v1beta1") => View::Table,
            ("PartialObjectMetadata" | "PartialObjectMetadataList", "meta.k8s.io", "v1" | "v1beta1") => {
                View::Metadata
            }
            _ => continue,
        };
        if can_show(view) {
            let is_beta = view != View::Full && range.get("v") == "v1beta1";
            let meta_version = if is_beta { "meta.k8s.io/v1beta1" } else { Format::JSON.meta_version };
            return Ok(Format { encoding, view, meta_version });
        }
    }
    Err(ApiError::not_acceptable(&SERVED))
}

/// Rejects a request that prefers the metadata of a list for one object, or the reverse.
pub(crate) fn check_metadata_kind(headers: &HeaderMap, is_list: bool) -> Result<(), ApiError> {
    let (wrong, found) = if is_list {
        ("PartialObjectMetadata", "a list")
    } else {
        ("PartialObjectMetadataList", "not a list")
    };
    if media_ranges(headers).first().is_none_or(|text| MediaRange::parse(text).get("as") != wrong) {
        return Ok(());
    }
    let mut error = ApiError::not_acceptable(&SERVED);
    error.message = format!("you requested {wrong}, but the requested object is {found}");
    Err(error)
}

/// Returns the requested view if the client prefers protobuf to every text format.
pub(crate) fn protobuf_view(headers: &HeaderMap) -> Option<View> {
    for text in &media_ranges(headers) {
        let range = MediaRange::parse(text);
        match (range.media_type, range.get("as"), range.get("g"), range.get("v")) {
            (protobuf::MEDIA_TYPE, "", _, _) => return Some(View::Full),
            (
                protobuf::MEDIA_TYPE,
                "PartialObjectMetadata" | "PartialObjectMetadataList",
                "meta.k8s.io",
                "v1",
            ) => {
                return Some(View::Metadata);
            }
            _ if range.encoding().is_some() => break,
            _ => {}
        }
    }
    None
}

/// Returns whether the client prefers aggregated discovery.
pub(crate) fn wants_aggregated_discovery(headers: &HeaderMap) -> bool {
    media_ranges(headers)
        .iter()
        .map(|text| MediaRange::parse(text))
        .find(|range| range.encoding().is_some())
        .is_some_and(|range| {
            range.get("as") == "APIGroupDiscoveryList"
                && range.get("g") == "apidiscovery.k8s.io"
                && range.get("v") == "v2"
        })
}

/// Negotiates the format of `/statusz` or `/flagz`: an encoding and `apiVersion` of `kind`, or `None` for text.
pub(crate) fn zpage_format(headers: &HeaderMap, kind: &str) -> Result<Option<(Encoding, String)>, ApiError> {
    let media_ranges = media_ranges(headers);
    for range in media_ranges.iter().map(|text| MediaRange::parse(text)) {
        match (range.encoding(), range.get("as") == kind, range.get("g"), range.get("v")) {
            (Some(encoding), true, group @ "config.k8s.io", version @ ("v1alpha1" | "v1beta1")) => {
                return Ok(Some((encoding, format!("{group}/{version}"))));
            }
            _ if matches!(range.media_type, "text/plain" | "text/*" | "*/*") => return Ok(None),
            _ => {}
        }
    }
    if media_ranges.is_empty() { Ok(None) } else { Err(ApiError::not_acceptable(&["text/plain"])) }
}

/// Returns whether the client accepts gzip.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(MediaRange::parse)
        .any(|range| range.media_type == "gzip" && range.get("q").parse().unwrap_or(1.0_f32) > 0.0)
}

/// Returns the serialization of a create or update body from its `Content-Type`.
pub(crate) fn body_encoding(headers: &HeaderMap) -> Result<BodyEncoding, ApiError> {
    match content_type(headers).as_str() {
        "" | "application/json" | "*/*" => Ok(BodyEncoding::Text(Encoding::Json)),
        "application/yaml" | "application/x-yaml" | "text/yaml" => Ok(BodyEncoding::Text(Encoding::Yaml)),
        protobuf::MEDIA_TYPE => Ok(BodyEncoding::Protobuf),
        _ => Err(ApiError::unsupported_media_type(&READ)),
    }
}

/// Returns the lower-cased `Content-Type` without parameters.
pub(crate) fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn check(accept: &'static str, expect: Option<Format>) {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(accept));
        assert_eq!(negotiate(&headers).ok(), expect, "{accept}");
    }

    #[test]
    fn first_supported_format_is_chosen() {
        let table = Format { view: View::Table, ..Format::JSON };
        check("application/json;as=Table;v=v1;g=meta.k8s.io,application/json", Some(table));
        let beta = Format { meta_version: "meta.k8s.io/v1beta1", ..table };
        check("application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json", Some(beta));
        check("application/json;as=Table;v=v2;g=meta.k8s.io,application/json", Some(Format::JSON));
        check("application/vnd.kubernetes.protobuf,application/json", Some(Format::JSON));
        check("application/vnd.kubernetes.protobuf", None);
        check("application/yaml", Some(Format { encoding: Encoding::Yaml, ..Format::JSON }));
        check("application/yaml;q=0.1, */*", Some(Format::JSON));
        check(
            "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            Some(Format { view: View::Metadata, ..Format::JSON }),
        );
    }

    #[test]
    fn unsupported_view_is_skipped() {
        let check = |accept: &'static str, expect: Option<Format>| {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            let format = negotiate_among(&headers, |view| view != View::Table);
            assert_eq!(format.map_err(|error| error.code), expect.ok_or(406), "{accept}");
        };
        check("application/json;as=Table;v=v1;g=meta.k8s.io", None);
        check("application/json;as=Table;v=v1;g=meta.k8s.io,application/json", Some(Format::JSON));
    }
}
