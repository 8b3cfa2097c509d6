//! [`PagedRead`]: how a server reads each page of a large range, and what the server does if a page fails.

use consensusctl_core::probe;

use crate::{KvError, Pages, RangeRequest, RangeResponse};

/// A range read that a server executes page by page, all at one revision.
#[derive(Clone, Debug)]
pub struct PagedRead {
    /// The request for the next page, and the result so far.
    pub pages: Pages,
    serializable: bool,
    /// Whether the caller has asked for the latest revision rather than a specific one.
    is_current: bool,
    is_local: bool,
}

/// What follows a page that the store has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterPageError {
    /// The read goes on with its next request.
    Retry,
    /// A compaction has removed the revision that the server chose. The caller must repeat the whole read.
    Overtaken,
    /// The read ends with the page's error.
    Fail,
}

impl PagedRead {
    /// Begins to read the range of `request`.
    pub fn new(request: RangeRequest, serializable: bool) -> Self {
        Self::as_of(0, request, serializable)
    }

    /// Begins to read a range for a transaction that was executed at `revision`. `request` may name another revision.
    pub fn as_of(revision: i64, mut request: RangeRequest, serializable: bool) -> Self {
        let is_current = request.revision <= 0;
        if is_current {
            request.revision = revision;
        }
        Self { pages: Pages::new(request), serializable, is_current, is_local: serializable }
    }

    /// Whether the next page may come from the node's current state. Otherwise, the page needs a linearizable read.
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// Handles the response to the current request.
    pub fn on_page(&mut self, page: RangeResponse) {
        self.pages.add(page);
        probe!("a read takes several pages", if self.pages.request().is_some());
        // Once the revision is fixed, any state that has reached it will do.
        self.is_local = true;
    }

    /// Handles the store's refusal of the current request.
    pub fn on_error(&mut self, error: KvError) -> AfterPageError {
        match error {
            KvError::ResultTooLarge | KvError::SlotResultsTooLarge if self.pages.shrink() => {
                probe!("a page is too large");
                AfterPageError::Retry
            }
            KvError::FutureRevision if self.is_local && !self.serializable => {
                probe!("a page meets a state that is older than the first page");
                self.is_local = false;
                AfterPageError::Retry
            }
            // Callers do not expect that error for the current revision.
            KvError::Compacted if self.is_current => {
                probe!(Rare, "a compaction overtakes a read in pages");
                AfterPageError::Overtaken
            }
            _ => AfterPageError::Fail,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AfterPageError::{Fail, Overtaken, Retry};
    use super::*;

    fn read(revision: i64, serializable: bool) -> PagedRead {
        PagedRead::new(RangeRequest { revision, ..RangeRequest::default() }, serializable)
    }

    #[test]
    fn a_linearizable_read_catches_up_once_if_a_later_page_meets_an_older_state() {
        assert_eq!(read(0, true).on_error(KvError::FutureRevision), Fail);
        let mut read = read(0, false);
        read.on_page(RangeResponse::default());
        assert!(read.is_local());
        assert_eq!(read.on_error(KvError::FutureRevision), Retry);
        assert!(!read.is_local());
        assert_eq!(read.on_error(KvError::FutureRevision), Fail);
    }

    #[test]
    fn a_page_shrinks_only_so_often() {
        let mut read = read(0, false);
        assert_eq!(read.on_error(KvError::ResultTooLarge), Retry);
        assert!((0..20).any(|_| read.on_error(KvError::ResultTooLarge) == Fail));
    }

    #[test]
    fn only_a_caller_who_chose_the_revision_hears_of_a_compaction() {
        assert_eq!(read(5, false).on_error(KvError::Compacted), Fail);
        assert_eq!(read(0, false).on_error(KvError::Compacted), Overtaken);
    }
}
