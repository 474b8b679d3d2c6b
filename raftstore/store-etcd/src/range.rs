//! Ranges: from etcd's form to the store's, and from what the store found to etcd's answer.

use std::sync::Arc;

use bytes::Bytes;
use store_api::{KeyRange, KeyValue, Range, RangeResult, Revision};
use tonic::Status;

use crate::errors;
use crate::facade::number;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::proto::mvccpb;

/// A range as etcd writes it: no end is the one key, a zero byte is no upper bound.
///
/// Example: `("a", "")` is the key `a`; `("a", "\0")` is everything from `a` on; `("\0", "\0")` is
/// every key, the empty one included, which cannot exist.
pub(crate) fn key_range(key: &Bytes, range_end: &Bytes) -> KeyRange {
    match range_end.as_ref() {
        b"" => KeyRange::key(key.clone()),
        b"\0" => KeyRange { start: key.clone(), end: None },
        _ => KeyRange { start: key.clone(), end: Some(range_end.clone()) },
    }
}

pub(crate) fn check(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(errors::status(errors::EMPTY_KEY));
    }
    let valid = SortOrder::try_from(request.sort_order).is_ok();
    if !valid || SortTarget::try_from(request.sort_target).is_err() {
        return Err(errors::status(errors::INVALID_SORT_OPTION));
    }
    Ok(())
}

/// What the store is asked for. A limit is the store's to apply only where nothing is sorted or left
/// out afterwards.
pub(crate) fn to_store(request: &RangeRequest) -> Range {
    let limit = if is_plain(request) { request.limit } else { 0 };
    Range {
        range: key_range(&request.key, &request.range_end),
        revision: u64::try_from(request.revision).ok().filter(|revision| *revision > 0).map(Revision),
        limit: u64::try_from(limit).unwrap_or(0),
        count_only: request.count_only,
    }
}

/// The order in which the answer comes, if not the store's own.
fn order(request: &RangeRequest) -> Option<(SortOrder, SortTarget)> {
    let target = request.sort_target();
    match request.sort_order() {
        // As etcd: a target other than the key wants an order, and ascending keys are as they come.
        SortOrder::None if target != SortTarget::Key => Some((SortOrder::Ascend, target)),
        SortOrder::None => None,
        SortOrder::Ascend if target == SortTarget::Key => None,
        order => Some((order, target)),
    }
}

/// Whether the answer is what the store returns, in its order and with nothing left out.
pub(crate) fn is_plain(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    order(request).is_none() && bounds == [0; 4]
}

/// The answer to a request out of what the store found.
pub(crate) fn respond(
    request: &RangeRequest,
    mut found: RangeResult,
    header: Option<ResponseHeader>,
) -> RangeResponse {
    let mut more = found.more;
    if !is_plain(request) {
        let within = |revision: Revision, min: i64, max: i64| {
            let revision = number(revision.0);
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        found.kvs.retain(|kv| {
            within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
                && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
        });
        if let Some((order, target)) = order(request) {
            sort(&mut found.kvs, order, target);
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        if limit > 0 && found.kvs.len() > limit {
            found.kvs.truncate(limit);
            more = true;
        }
    }
    RangeResponse {
        header,
        kvs: found
            .kvs
            .into_iter()
            .map(|kv| into_key_value(Arc::unwrap_or_clone(kv), !request.keys_only))
            .collect(),
        more,
        count: number(found.count),
    }
}

fn sort(kvs: &mut [Arc<KeyValue>], order: SortOrder, target: SortTarget) {
    let compare = |a: &Arc<KeyValue>, b: &Arc<KeyValue>| match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match order {
        SortOrder::Descend => kvs.sort_by(|a, b| compare(b, a)),
        SortOrder::Ascend | SortOrder::None => kvs.sort_by(compare),
    }
}

/// A key as etcd's API has it. Bytes are shared, not copied.
pub(crate) fn key_value(kv: &KeyValue, with_value: bool) -> mvccpb::KeyValue {
    into_key_value(kv.clone(), with_value)
}

fn into_key_value(kv: KeyValue, with_value: bool) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: number(kv.create_revision.0),
        mod_revision: number(kv.mod_revision.0),
        version: number(kv.version),
        value: if with_value { kv.value } else { Bytes::new() },
        lease: number(kv.lease.0),
    }
}

#[cfg(test)]
mod tests {
    use store_api::StoreLeaseId;

    use super::*;

    fn kv(key: &'static str, created: u64, modified: u64, value: &'static str) -> Arc<KeyValue> {
        Arc::new(KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: Revision(created),
            mod_revision: Revision(modified),
            version: 1,
            lease: StoreLeaseId(0),
        })
    }

    #[track_caller]
    fn check_answer(request: RangeRequest, expected: &[&str], more: bool) {
        let kvs = vec![kv("a", 2, 9, "3"), kv("b", 3, 4, "1"), kv("c", 5, 5, "2")];
        let found = RangeResult { kvs, count: 3, more: false, revision: Revision(9) };
        let answer = respond(&request, found, None);
        let keys: Vec<_> = answer.kvs.iter().map(|kv| kv.key.clone()).collect();
        assert_eq!(keys, expected, "{request:?}");
        assert_eq!((answer.more, answer.count), (more, 3), "{request:?}");
    }

    #[test]
    fn what_the_store_found_is_filtered_then_sorted_then_cut() {
        let sorted = |order: SortOrder, target: SortTarget| RangeRequest {
            sort_order: order.into(),
            sort_target: target.into(),
            ..RangeRequest::default()
        };
        check_answer(sorted(SortOrder::Descend, SortTarget::Key), &["c", "b", "a"], false);
        check_answer(sorted(SortOrder::None, SortTarget::Value), &["b", "c", "a"], false);
        check_answer(RangeRequest { limit: 1, ..sorted(SortOrder::Descend, SortTarget::Mod) }, &["a"], true);
        check_answer(RangeRequest { min_mod_revision: 5, ..RangeRequest::default() }, &["a", "c"], false);
        check_answer(
            RangeRequest { max_create_revision: 3, limit: 1, ..RangeRequest::default() },
            &["a"],
            true,
        );
    }

    #[test]
    fn an_end_says_how_far_a_range_goes() {
        let range = |key: &'static str, end: &'static str| key_range(&key.into(), &end.into());
        assert_eq!(range("a", ""), KeyRange::key("a"));
        assert_eq!(range("a", "\0"), KeyRange { start: "a".into(), end: None });
        assert_eq!(range("a", "b"), KeyRange { start: "a".into(), end: Some("b".into()) });
    }
}
