//! Link rewriting for proxied HTML pages: prefixes absolute paths with the proxy path. The upstream
//! counterpart is `Transport` in `k8s.io/apimachinery/pkg/util/proxy`.

use std::future::ready;
use std::mem::{replace, take};

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderValue, Response};

const LINKS: [&str; 8] = ["action", "background", "cite", "data", "formaction", "href", "poster", "src"];
/// Maximum size of a buffered HTML tag. Longer tags are passed through without waiting for their end.
const TAG_BYTES_MAX: usize = 64 * 1024;
/// Size of the pieces in which a page is rewritten. Many links and a long proxy path can enlarge it a thousandfold.
const PIECE_BYTES: usize = 32 * 1024;

/// Prefixes the `Location` header and the links in an HTML response with `proxy`, a path without a trailing
/// slash. Compressed bodies are left unchanged.
pub(super) fn prefix_links(proxy: String, mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    let location = headers.get(LOCATION).filter(|location| needs_prefix(&proxy, location.as_bytes()));
    let location =
        location.map(|location| HeaderValue::from_bytes(&[proxy.as_bytes(), location.as_bytes()].concat()));
    if let Some(Ok(location)) = location {
        headers.insert(LOCATION, location);
    }
    let is_page = headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
    if !is_page || headers.contains_key(CONTENT_ENCODING) {
        return response;
    }
    headers.remove(CONTENT_LENGTH);
    response.map(|page| {
        let mut buffer = Vec::<u8>::new();
        let chunks = page.into_data_stream().map(Some).chain(stream::once(ready(None)));
        let rewritten = chunks.map(move |chunk| {
            let Some(chunk) = chunk else { return Ok(stream::iter([Ok(take(&mut buffer).into())]).boxed()) };
            buffer.extend_from_slice(&chunk?);
            // Buffer an incomplete tag until the next chunk arrives.
            let last = buffer.iter().rposition(|byte| matches!(byte, b'<' | b'>'));
            let open = last.filter(|at| buffer[*at] == b'<' && buffer.len() - at <= TAG_BYTES_MAX);
            let rest = buffer.split_off(open.unwrap_or(buffer.len()));
            let pieces = rewrite(proxy.clone(), replace(&mut buffer, rest));
            Ok::<_, axum::Error>(stream::iter(pieces.map(Ok::<Bytes, axum::Error>)).boxed())
        });
        Body::from_stream(rewritten.try_flatten())
    })
}

fn needs_prefix(proxy: &str, link: &[u8]) -> bool {
    link.starts_with(b"/") && !link.starts_with(b"//") && !link.starts_with(proxy.as_bytes())
}

fn rewrite(proxy: String, page: Vec<u8>) -> impl Iterator<Item = Bytes> {
    let (mut at, mut in_tag) = (0, false);
    std::iter::from_fn(move || {
        let mut out = Vec::new();
        while out.len() < PIECE_BYTES
            && let Some(&byte) = page.get(at)
        {
            in_tag = byte == b'<' || (in_tag && byte != b'>');
            if in_tag && needs_prefix(&proxy, &page[at..]) && begins_link(&page[..at]) {
                out.extend_from_slice(proxy.as_bytes());
            }
            out.push(byte);
            at += 1;
        }
        if out.is_empty() { None } else { Some(out.into()) }
    })
}

/// Returns whether `before` ends at the start of a URL attribute's value.
fn begins_link(before: &[u8]) -> bool {
    let quoted = before.strip_suffix(b"\"").or_else(|| before.strip_suffix(b"'"));
    let Some(name) = quoted.unwrap_or(before).strip_suffix(b"=") else { return false };
    LINKS.iter().any(|link| {
        let (before, name) = name.split_at(name.len().saturating_sub(link.len()));
        name.eq_ignore_ascii_case(link.as_bytes()) && before.last().is_some_and(u8::is_ascii_whitespace)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_prefix_is_not_repeated_in_memory() {
        let pieces = rewrite("/p".repeat(5000), "<a src=/>".repeat(100).into());
        let sizes: Vec<usize> = pieces.map(|piece| piece.len()).collect();
        assert_eq!(sizes.iter().sum::<usize>(), 100 * 10_009);
        assert!(sizes.iter().all(|size| *size < 2 * PIECE_BYTES));
    }

    #[tokio::test]
    async fn absolute_links_get_the_proxy_prefix() {
        let chunks = ["<a hr", "ef=\"/a\"> src=/b <img SRC='/p/c'><a href=\"//d\"><a href=e>", "<a href=/f"];
        let mut response = Response::new(Body::from_stream(stream::iter(chunks.map(Ok::<_, axum::Error>))));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("/x"));
        let response = prefix_links("/p".to_owned(), response);
        assert_eq!(response.headers()[LOCATION], "/p/x");
        let page = axum::body::to_bytes(response.into_body(), 1000).await.expect("a page");
        assert_eq!(page, "<a href=\"/p/a\"> src=/b <img SRC='/p/c'><a href=\"//d\"><a href=e><a href=/f");
    }
}
