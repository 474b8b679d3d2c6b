//! The objects that a list, or the start of a watch, has yet to send. There is no upstream counterpart.
//!
//! They are normally held from the read that found them. If their tenant has no memory to spare for that, they are
//! dropped and read again page by page at the same revision, so that a slow client holds one page. Such a response
//! fails if the revision is compacted before its end.

use std::collections::VecDeque;
use std::sync::Arc;

use apimachinery::ApiError;
use kinds::Kind;
use registry::{ListOptions, Registry, StoredObject};

/// Stored size of the objects that are encoded at a time. A longer list is streamed.
const CHUNK_BYTES: usize = 128 * 1024;
/// The number of pages of a long list. The store counts the remaining keys for each, so they must be few.
const PAGES: usize = 64;

/// The stored size of some objects.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    count: usize,
    pub(crate) total: usize,
    largest: usize,
}

impl Size {
    pub(crate) fn of(lengths: impl Iterator<Item = usize>) -> Size {
        let mut size = Size::default();
        for length in lengths {
            size =
                Size { count: size.count + 1, total: size.total + length, largest: size.largest.max(length) };
        }
        size
    }

    /// Returns the most bytes that [`Items::paged`] holds.
    pub(crate) fn page(self) -> usize {
        (self.total / PAGES).max(CHUNK_BYTES).max(self.largest)
    }
}

/// A cursor over objects in the order of their keys.
#[derive(Clone)]
pub(crate) struct Items {
    held: VecDeque<StoredObject>,
    /// The source of the objects after `held`, if there are any.
    pages: Option<Box<Pages>>,
    /// The stored size of all objects, including those that have been taken.
    pub(super) total_bytes: usize,
}

#[derive(Clone)]
struct Pages {
    registry: Arc<Registry>,
    kind: Arc<Kind>,
    namespace: String,
    options: ListOptions,
    /// The most objects that are still to be read.
    remaining: u64,
    bytes_max: usize,
}

impl Items {
    pub(crate) fn held(items: Vec<StoredObject>) -> Items {
        let total_bytes = items.iter().map(|item| item.body().len()).sum();
        Items { held: items.into(), pages: None, total_bytes }
    }

    /// Returns the first objects of a list at an exact revision, up to the number in `size`.
    pub(crate) fn paged(
        registry: &Arc<Registry>,
        kind: &Arc<Kind>,
        namespace: &str,
        options: ListOptions,
        size: Size,
    ) -> Items {
        let pages = Pages {
            registry: Arc::clone(registry),
            kind: Arc::clone(kind),
            namespace: namespace.to_owned(),
            options: ListOptions { limit: (size.page() / size.largest.max(1)) as u64, ..options },
            remaining: size.count as u64,
            bytes_max: size.page(),
        };
        Items { held: VecDeque::new(), pages: Some(Box::new(pages)), total_bytes: size.total }
    }

    pub(super) fn is_paged(&self) -> bool {
        self.pages.is_some()
    }

    pub(super) fn is_done(&self) -> bool {
        self.held.is_empty() && self.pages.is_none()
    }

    /// Returns the next object, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<StoredObject>, ApiError> {
        if self.held.is_empty()
            && let Some(mut pages) = self.pages.take()
        {
            self.held = Box::pin(pages.read()).await?.into();
            if pages.remaining > 0 {
                self.pages = Some(pages);
            }
        }
        Ok(self.held.pop_front())
    }

    /// Returns the next objects: at most [`CHUNK_BYTES`], or one larger object.
    pub(super) async fn next_chunk(&mut self) -> Result<Vec<StoredObject>, ApiError> {
        let Some(first) = self.next().await? else { return Ok(Vec::new()) };
        let mut bytes = first.body().len();
        let mut chunk = vec![first];
        while let Some(item) = self.held.front()
            && bytes + item.body().len() <= CHUNK_BYTES
        {
            bytes += item.body().len();
            chunk.extend(self.held.pop_front());
        }
        Ok(chunk)
    }
}

impl Pages {
    /// Reads the next page. The store limits only the number of objects, so that is adapted to their sizes.
    async fn read(&mut self) -> Result<Vec<StoredObject>, ApiError> {
        loop {
            self.options.limit = self.options.limit.min(self.remaining).max(1);
            let page = self.registry.list(&self.kind, &self.namespace, &self.options).await?;
            let count = page.items.len() as u64;
            let bytes: usize = page.items.iter().map(|item| item.body().len()).sum();
            if bytes > self.bytes_max && count > 1 {
                self.options.limit = count / 2;
                continue;
            }
            if bytes <= self.bytes_max / 2 {
                self.options.limit *= 2;
            }
            self.remaining = if page.continue_token.is_some() { self.remaining - count } else { 0 };
            self.options.continue_token = page.continue_token;
            return Ok(page.items);
        }
    }
}
