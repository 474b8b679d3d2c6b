//! Point-in-time reads and the change history of an object. This is a Xebec extension with no upstream
//! counterpart.

use std::time::SystemTime;

use apimachinery::ApiError;
use bytes::Bytes;
use jiff::Timestamp;
use kinds::Kind;
use store_api::{KeyHistory, KeyRange, Range, ReadError, Revision, TimeError};

use crate::codec::StoredObject;
use crate::options::ReadAt;
use crate::registry::{READ_TIMEOUT, Registry, key_of, namespace_of};
use crate::store_errors;

/// A point in the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AsOf {
    /// A store revision.
    Revision(Revision),
    /// The last revision written at or before this time.
    Time(Timestamp),
}

impl AsOf {
    /// Parses a revision or an RFC 3339 time.
    pub fn parse(text: &str) -> Result<AsOf, ApiError> {
        if let Ok(revision) = text.parse() {
            return Ok(AsOf::Revision(Revision(revision)));
        }
        text.parse().map(AsOf::Time).map_err(|_| {
            let reason = "must be a revision or a time in RFC 3339, such as 2026-01-02T15:04:05Z";
            ApiError::bad_request(format!("asOf: Invalid value: {text:?}: {reason}"))
        })
    }
}

impl Registry {
    /// Returns an object as it was at `as_of`.
    pub async fn get_as_of(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        as_of: AsOf,
    ) -> Result<StoredObject, ApiError> {
        self.barrier(ReadAt::Newest).await?;
        let revision = match as_of {
            AsOf::Revision(revision) => revision,
            AsOf::Time(time) => {
                self.store.revision_at(SystemTime::from(time)).await.map_err(|error| time_error(&error))?
            }
        };
        let key = Bytes::from(key_of(kind, namespace_of(kind, namespace), name));
        let range = Range { revision: Some(revision), limit: 1, ..Range::now(KeyRange::key(key)) };
        let read = self.store.read(&range, READ_TIMEOUT).await.map_err(|error| match error {
            ReadError::Compacted { requested, compacted } => ApiError::expired(format!(
                "revision {requested} has been compacted: the oldest available revision is {compacted}"
            )),
            error => store_errors::read_error(&error),
        })?;
        match read.kvs.first() {
            Some(kv) => Ok(StoredObject::from_kv(kv)),
            None => Err(ApiError::not_found(&kind.group_resource(), name)),
        }
    }

    /// Returns the latest `limit` uncompacted changes of an object (all of them if `limit` is 0). Fails with
    /// 404 if there are none.
    pub async fn object_history(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        limit: usize,
    ) -> Result<KeyHistory, ApiError> {
        self.barrier(ReadAt::Newest).await?;
        let key = Bytes::from(key_of(kind, namespace_of(kind, namespace), name));
        let history =
            self.store.key_history(&key, limit).map_err(|error| store_errors::read_error(&error))?;
        if history.versions.is_empty() {
            return Err(ApiError::not_found(&kind.group_resource(), name));
        }
        Ok(history)
    }
}

fn time_error(error: &TimeError) -> ApiError {
    match error {
        TimeError::TooOld { .. } => ApiError::expired(error.to_string()),
        TimeError::Stopped(_) => ApiError::service_unavailable(error.to_string()),
    }
}
