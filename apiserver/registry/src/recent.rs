//! The revisions that ordinary clients list and watch from. Older ones need the verb `history` (ADR 3). Upstream has
//! no counterpart, because it compacts everything older.
//!
//! A revision is recent if either its timestamp or this server's monotonic clock says so. A wall clock that runs ahead
//! therefore cannot expire a revision that this server has just returned.

pub(crate) mod window;

use std::time::SystemTime;

use apimachinery::ApiError;
use store_api::{KeyRange, Revision, TimeError, WatchItem, WatchRequest};
use tokio::time::Instant;

use self::window::{STEP, WINDOW};
use crate::continue_token::ContinueToken;
use crate::options::{ListOptions, ReadAt};
use crate::registry::{READ_TIMEOUT, Registry};

/// Adds the remedy to upstream's error for a compacted revision, after which clients list again.
pub(crate) fn needs_history(mut error: ApiError) -> ApiError {
    let minutes = WINDOW.as_secs() / 60;
    error.message += &format!(" (Revisions older than {minutes} minutes need the verb \"history\".)");
    error
}

impl Registry {
    /// Returns the first recent revision if `revision` is older than that. Every list and watch of a client calls
    /// this, with `None` if it starts at the current revision.
    pub async fn recent_start_after(&self, revision: Option<Revision>) -> Result<Option<Revision>, ApiError> {
        let current = self.store.revision();
        let seen = self.recent.lock().sample(Instant::now(), current);
        let Some(revision) = revision.filter(|revision| *revision < seen) else { return Ok(None) };
        let start = self.recent_start_by_timestamps().await?.min(seen);
        Ok((revision < start).then_some(start))
    }

    async fn recent_start_by_timestamps(&self) -> Result<Revision, ApiError> {
        let resolved = self.recent.lock().resolved;
        if let Some((at, start)) = resolved
            && at.elapsed() < STEP
        {
            return Ok(start);
        }
        let start = match self.store.revision_at(SystemTime::from(self.now()) - WINDOW).await {
            Ok(start) => start,
            Err(TimeError::TooOld { .. }) => Revision(0),
            Err(error @ TimeError::Stopped(_)) => {
                return Err(ApiError::service_unavailable(error.to_string()));
            }
        };
        self.recent.lock().resolved = Some((Instant::now(), start));
        Ok(start)
    }

    /// Returns the error for a user without the verb `history`, if a list is of an old revision. Continue tokens are
    /// not signed, so their revision counts too.
    pub async fn old_list_error(&self, options: &ListOptions) -> Result<Option<ApiError>, ApiError> {
        let token = options.continue_token.as_deref().map(ContinueToken::decode).transpose()?;
        let exact = if let ReadAt::Exact(revision) = options.at { Some(revision) } else { None };
        let pinned = token.as_ref().and_then(|token| token.revision).or(exact);
        if self.recent_start_after(pinned).await?.is_none() {
            return Ok(None);
        }
        Ok(Some(match token {
            Some(token) => token.expired(),
            None => needs_history(ApiError::expired_list()),
        }))
    }

    /// Returns whether `range` is known to have no events after `since` and up to `until`.
    pub(crate) async fn is_unchanged(&self, range: KeyRange, since: Revision, until: Revision) -> bool {
        let Ok(mut watch) = self.store.watch(WatchRequest { range, start: Some(since.next()) }) else {
            return false;
        };
        let search = async {
            loop {
                match watch.next().await {
                    Ok(WatchItem::Events { revision, .. }) => return revision > until,
                    Ok(WatchItem::Progress(revision)) if revision >= until => return true,
                    Ok(WatchItem::Progress(_)) => {}
                    Err(_) => return false,
                }
            }
        };
        tokio::time::timeout(READ_TIMEOUT, search).await.unwrap_or(false)
    }
}
