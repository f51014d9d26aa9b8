//! Bounds the memory of all searches that this process runs for its callers.
//!
//! | memory in use | result |
//! |---|---|
//! | above half of the limit | Pages stay small. |
//! | above the limit | Searches are refused, and their callers retry. |
//!
//! No search waits for memory, because all waiting ones could hold a part of it.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dist_agent_api::RefusalReason;

use crate::error::AgentError;
use crate::memory_limit::default_max_memory;

/// Searches get `1 / MEMORY_SHARE` of the node's memory.
const MEMORY_SHARE: u64 = 4;
const MIN_LIMIT_BYTES: usize = 32 << 20;
/// A page ends once its rows have this size.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// Replaces `MAX_PAGE_BYTES` while memory is short.
const SMALL_PAGE_BYTES: usize = 256 << 10;
/// The rows of a page need this multiple of their size, until they are JSON.
const PAGE_COPIES: usize = 3;

/// The memory for searches. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct SearchMemory(Arc<Usage>);

#[derive(Debug, Default)]
struct Usage {
    limit_bytes: OnceLock<usize>,
    used_bytes: AtomicUsize,
}

/// The memory of one search. Dropping it frees that memory for others.
#[derive(Debug)]
pub struct Reservation {
    usage: Arc<Usage>,
    bytes: usize,
}

/// An answer that its client has not read yet.
struct Unsent {
    json: Vec<u8>,
    _memory: Reservation,
}

impl SearchMemory {
    /// Derives the limit from the node's memory. Without this call, it follows from the default of that setting.
    pub(crate) fn limit_by(&self, node_memory_bytes: u64) {
        self.0.limit_bytes.get_or_init(|| limit_of(node_memory_bytes));
    }

    /// Returns an empty reservation.
    pub fn reserve(&self) -> Reservation {
        Reservation { usage: self.0.clone(), bytes: 0 }
    }
}

impl Usage {
    fn limit_bytes(&self) -> usize {
        *self.limit_bytes.get_or_init(|| limit_of(default_max_memory()))
    }
}

fn limit_of(node_memory_bytes: u64) -> usize {
    usize::try_from(node_memory_bytes / MEMORY_SHARE).unwrap_or(usize::MAX).max(MIN_LIMIT_BYTES)
}

impl Reservation {
    /// Fails if the search must not take further memory. A search with over half of all memory always continues.
    /// Otherwise a stream of new ones could keep each large report from ending.
    pub fn check(&self) -> Result<(), AgentError> {
        let limit = self.usage.limit_bytes();
        if self.usage.used_bytes.load(Relaxed) <= limit || self.bytes > limit / 2 {
            return Ok(());
        }
        let reason = format!(
            "the {} MiB that this node has for searches are in use: try again, run fewer reports at a time, or raise \
             --max-memory",
            limit >> 20
        );
        Err(AgentError::refusing(RefusalReason::SearchMemory, reason))
    }

    /// Reserves the memory of a page whose rows have this size. Returns whether the page may get further rows.
    pub fn hold_page(&mut self, bytes: usize) -> bool {
        let used = self.resize(PAGE_COPIES * bytes);
        bytes < if used <= self.usage.limit_bytes() / 2 { MAX_PAGE_BYTES } else { SMALL_PAGE_BYTES }
    }

    /// Reserves the memory of a report. If even all memory would be too little, returns the limit in bytes.
    pub fn hold_report(&mut self, bytes: usize) -> Result<(), usize> {
        self.resize(bytes);
        let limit = self.usage.limit_bytes();
        if bytes <= limit { Ok(()) } else { Err(limit) }
    }

    /// Reserves the memory of an answer, until the result is dropped.
    pub fn hold_answer(mut self, json: Vec<u8>) -> Bytes {
        self.resize(json.capacity());
        Bytes::from_owner(Unsent { json, _memory: self })
    }

    /// Returns the memory that all searches use afterwards.
    fn resize(&mut self, bytes: usize) -> usize {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        self.usage.used_bytes.fetch_add(change, Relaxed).wrapping_add(change)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_shrink_before_searches_are_refused_and_the_largest_report_continues() {
        let memory = SearchMemory::default();
        memory.limit_by(256 << 20);
        let (mut page, mut report) = (memory.reserve(), memory.reserve());
        assert_eq!([MAX_PAGE_BYTES, MAX_PAGE_BYTES - 1].map(|bytes| page.hold_page(bytes)), [false, true]);
        assert_eq!([65 << 20, 64 << 20].map(|bytes| report.hold_report(bytes)), [Err(64 << 20), Ok(())]);
        assert_eq!([SMALL_PAGE_BYTES, 1_000].map(|bytes| page.hold_page(bytes)), [false, true]);
        assert_eq!(page.check().unwrap_err().refusal_reason(), Some(RefusalReason::SearchMemory));
        assert!(report.check().is_ok());
        let answer = report.hold_answer(vec![0; 40 << 20]);
        assert!(page.check().is_ok() && !page.hold_page(SMALL_PAGE_BYTES));
        drop(answer);
        assert!(page.hold_page(SMALL_PAGE_BYTES));
    }
}
