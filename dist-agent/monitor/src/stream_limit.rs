//! Limits the number of a node's event streams: listeners, watches of agents and of keys, and streams of cluster
//! events.

use std::sync::Arc;
use std::time::{Duration, Instant};

use checked_locks::Mutex;
use dist_agent_api::RefusalReason;
use dist_agent_core::node_support::http_error::ApiError;

/// Watches always have this many places, even if listeners have reached the limit.
const RESERVED_FOR_WATCHES: usize = 1_088;
/// The same for streams of cluster events, so that operators can still see a full node.
const RESERVED_FOR_EVENTS: usize = 64;
/// For how long a refused stream is a health problem.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(60);

/// The open streams of a node, and their limit.
pub struct StreamLimit {
    pub(crate) max: usize,
    open: Arc<Mutex<OpenStreams>>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OpenStreams {
    pub(crate) listeners: usize,
    watches: usize,
    events: usize,
    last_refusal: Option<Instant>,
}

/// The purpose of a stream.
#[derive(Clone, Copy)]
pub enum StreamKind {
    /// An agent's messages.
    Listener,
    /// The changes of an agent or a key.
    Watch,
    /// The cluster's events.
    Events,
}

/// The place of one stream. Dropping it frees the place.
pub struct StreamPermit {
    kind: StreamKind,
    open: Arc<Mutex<OpenStreams>>,
}

impl OpenStreams {
    pub(crate) fn all(&self) -> usize {
        self.listeners + self.watches + self.events
    }

    /// The number of streams of a kind, and the places that are reserved for them.
    fn of(&mut self, kind: StreamKind) -> (&mut usize, usize) {
        match kind {
            StreamKind::Listener => (&mut self.listeners, 0),
            StreamKind::Watch => (&mut self.watches, RESERVED_FOR_WATCHES),
            StreamKind::Events => (&mut self.events, RESERVED_FOR_EVENTS),
        }
    }
}

impl StreamLimit {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, open: Arc::default() }
    }

    pub(crate) fn open(&self) -> OpenStreams {
        *self.open.lock()
    }

    pub(crate) fn has_refused_lately(&self) -> bool {
        self.open().last_refusal.is_some_and(|refused| refused.elapsed() < REFUSAL_SHOWN_FOR)
    }

    /// Counts a new stream. Fails if the node has no room for it.
    pub fn enter(&self, kind: StreamKind) -> Result<StreamPermit, ApiError> {
        let mut open = self.open.lock();
        let is_full = open.all() >= self.max;
        let (count, reserved) = open.of(kind);
        if is_full && *count >= reserved {
            open.last_refusal = Some(Instant::now());
            let message = format!(
                "this node has reached its limit of {} listeners and other streams: ask another node, or raise \
                 --max-listeners and the limit on open files",
                self.max
            );
            return Err(ApiError::refusing(RefusalReason::Streams, message));
        }
        *count += 1;
        Ok(StreamPermit { kind, open: self.open.clone() })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        *self.open.lock().of(self.kind).0 -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_can_fill_the_node_and_listeners_lock_out_no_other_kind() {
        let fill = |limit: &StreamLimit, kind| std::iter::from_fn(|| limit.enter(kind).ok()).collect::<Vec<_>>();
        let limit = StreamLimit::new(5_000);
        assert!(!limit.has_refused_lately());
        for kind in [StreamKind::Watch, StreamKind::Events] {
            assert_eq!(fill(&limit, kind).len(), 5_000);
        }
        let full = [StreamKind::Listener, StreamKind::Watch, StreamKind::Events].map(|kind| fill(&limit, kind));
        assert_eq!(full.each_ref().map(Vec::len), [5_000, RESERVED_FOR_WATCHES, RESERVED_FOR_EVENTS]);
        drop(full);
        assert!(limit.open().all() == 0 && limit.has_refused_lately());
    }
}
