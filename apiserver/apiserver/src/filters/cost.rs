//! Cost filter: charges a resource request for the bytes that it processes, which are those of its body and of
//! the stored object that it names. Lists and watches charge for their objects as they find them.

use apimachinery::ApiError;
use axum::body::Body;
use http::{Request, Response};
use http_body_util::BodyExt;

use crate::flow_control::{Account, Pool, Reservation};
use crate::request::body::{BODY_BYTES_MAX, read_body};
use crate::request::call::ApiCall;
use crate::request::info::RequestInfo;
use crate::request::negotiate::Format;
use crate::response::HandlerResult;
use crate::state::ServerState;

/// Estimated memory for each byte that is decoded, including the copies that a write makes.
const MEMORY_PER_BYTE: usize = 128;
/// Estimated memory of a `deletecollection`, which decodes several objects of unknown size at a time.
const DELETE_COLLECTION_BYTES: usize = 16 * 1024 * 1024;
/// Estimated memory of the list that it returns.
const DELETED_LIST_BYTES: usize = 4 * 1024 * 1024;
/// Estimated memory of an idle watch, and of a stream that has a connection to another server.
const WATCH_BYTES: usize = 10 * 1024;
const PROXIED_BYTES: usize = 128 * 1024;
/// Estimated memory for each byte of the query of a stream, which keeps its selectors in parsed form.
const MEMORY_PER_QUERY_BYTE: usize = 32;

/// Reads the body, reserves memory and runs `handler` where it cannot block other requests.
pub(super) async fn charged<F: Future<Output = HandlerResult>>(
    server: &ServerState,
    call: &ApiCall,
    mut request: Request<Body>,
    handler: impl FnOnce(Request<Body>) -> F,
) -> HandlerResult {
    let (info, account) = (&call.info, &call.account);
    if info.is_long_running() {
        return account.run_metered(0, handler(request)).await;
    }
    let (body_bytes, _body_memory) =
        if info.is_mutating() { buffer(account, request.body_mut()).await? } else { Default::default() };
    let kind = call.catalog.resource(&info.group, &info.version, &info.resource);
    let is_expensive = matches!(info.verb.as_str(), "create" | "update" | "patch")
        && kind.is_some_and(|kind| kind.validation_is_expensive());
    let kind = kind.filter(|_| !info.name.is_empty());
    let stored_bytes = kind.map_or(0, |kind| server.registry.stored_bytes(kind, &info.namespace, &info.name));
    let bytes = body_bytes + stored_bytes;
    let is_copied = !info.is_mutating()
        && info.subresource.is_empty()
        && kind.is_none_or(|kind| kind.reads_as_stored() && call.protobuf_view(kind).is_none())
        && call.format().is_ok_and(|format| format == Format::JSON);
    let decoded_bytes = if is_copied { 0 } else { bytes };
    let (object_bytes, response_bytes) = match info.verb.as_str() {
        "deletecollection" => (DELETE_COLLECTION_BYTES, DELETED_LIST_BYTES),
        _ => (0, bytes),
    };
    account.reserve_objects(decoded_bytes * MEMORY_PER_BYTE + object_bytes).await?;
    // Reserved beforehand, because a write that has taken effect must not be rejected with 429.
    account.reserve_response(response_bytes).await?;
    let result =
        account.run_metered(if is_expensive { usize::MAX } else { decoded_bytes }, handler(request)).await;
    account.release_objects();
    result
}

/// Reserves memory for a long-running request, or fails with 429. This limits the number of a tenant's streams.
pub(super) async fn reserve_stream(
    account: &Account,
    info: &RequestInfo,
    is_aggregated: bool,
    query_bytes: usize,
) -> Result<Reservation, ApiError> {
    let base = if info.verb == "watch" && !is_aggregated { WATCH_BYTES } else { PROXIED_BYTES };
    account.reserve(Pool::Streams, base + query_bytes * MEMORY_PER_QUERY_BYTE).await
}

/// Keeps `memory` reserved until the body of `response` is dropped.
pub(super) fn holding(response: Response<Body>, memory: Reservation) -> Response<Body> {
    // Unlike the other adapters, `map_err` preserves the length of the body.
    let hold = move |error| {
        let _held = &memory;
        error
    };
    response.map(|body| Body::new(body.map_err(hold)))
}

/// Reads `body` into reserved memory and returns its length.
pub(super) async fn buffer(account: &Account, body: &mut Body) -> Result<(usize, Reservation), ApiError> {
    let declared = http_body::Body::size_hint(body).upper().unwrap_or(u64::MAX);
    let reserved = usize::try_from(declared).unwrap_or(usize::MAX).min(BODY_BYTES_MAX);
    let mut memory = account.reserve(Pool::Bodies, reserved).await?;
    let bytes = read_body(std::mem::take(body)).await?;
    let length = bytes.len();
    if length < reserved {
        drop(memory);
        memory = account.reserve(Pool::Bodies, length).await?;
    }
    *body = Body::from(bytes);
    Ok((length, memory))
}
