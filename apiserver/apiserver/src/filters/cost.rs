//! Cost filter: charges a resource request for the bytes that it processes, which are those of its body and of
//! the stored object that it names. Lists and watches charge for their objects as they find them.

use apimachinery::ApiError;
use axum::body::Body;
use http::Request;

use crate::flow_control::{Account, Pool, Reservation};
use crate::request::body::{BODY_BYTES_MAX, read_body};
use crate::request::call::ApiCall;
use crate::request::negotiate::Format;
use crate::response::HandlerResult;
use crate::state::ServerState;

/// Estimated memory for each byte that is decoded, including the copies that a write makes.
const MEMORY_PER_BYTE: usize = 128;

/// Reads the body, reserves memory and runs `handler` where it cannot block other requests.
pub(super) async fn charged<F: Future<Output = HandlerResult>>(
    server: &ServerState,
    call: &ApiCall,
    mut request: Request<Body>,
    handler: impl FnOnce(Request<Body>) -> F,
) -> HandlerResult {
    let (info, account) = (&call.info, &call.account);
    if info.is_long_running() {
        return handler(request).await;
    }
    let (body_bytes, _body_memory) =
        if info.is_mutating() { buffer(account, request.body_mut()).await? } else { Default::default() };
    let kind =
        call.catalog.resource(&info.group, &info.version, &info.resource).filter(|_| !info.name.is_empty());
    let stored_bytes = kind.map_or(0, |kind| server.registry.stored_bytes(kind, &info.namespace, &info.name));
    let bytes = body_bytes + stored_bytes;
    let is_copied = !info.is_mutating()
        && info.subresource.is_empty()
        && kind.is_none_or(|kind| kind.reads_as_stored() && call.protobuf_view(kind).is_none())
        && call.format().is_ok_and(|format| format == Format::JSON);
    let decoded_bytes = if is_copied { 0 } else { bytes };
    let _object_memory = account.reserve(Pool::Objects, decoded_bytes * MEMORY_PER_BYTE).await?;
    // Reserved beforehand, because a write that has taken effect must not be rejected with 429.
    account.reserve_response(bytes).await?;
    account.run(decoded_bytes, handler(request)).await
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
