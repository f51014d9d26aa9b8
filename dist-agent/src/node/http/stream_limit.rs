//! Limits the number of a node's event streams: listeners, watches of agents and of keys, and streams of cluster
//! events.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::error::{ApiError, Code};

/// Streams of cluster events may exceed the limit by this many, so that operators can still see a full node.
const RESERVED_FOR_EVENTS: usize = 64;
/// For how long a refused stream is a health problem.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(60);

pub(super) struct StreamLimit {
    pub(super) max: usize,
    open: Arc<Mutex<OpenStreams>>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OpenStreams {
    pub(super) all: usize,
    pub(super) listeners: usize,
    last_refusal: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    Listener,
    Watch,
    Events,
}

/// The place of one stream. Dropping it frees the place.
pub(super) struct StreamPermit {
    kind: StreamKind,
    open: Arc<Mutex<OpenStreams>>,
}

impl StreamLimit {
    pub(super) fn new(max: usize) -> Self {
        Self { max, open: Arc::default() }
    }

    pub(super) fn open(&self) -> OpenStreams {
        *self.open.lock()
    }

    pub(super) fn has_refused_lately(&self) -> bool {
        self.open().last_refusal.is_some_and(|refused| refused.elapsed() < REFUSAL_SHOWN_FOR)
    }

    pub(super) fn enter(&self, kind: StreamKind) -> Result<StreamPermit, ApiError> {
        let mut open = self.open.lock();
        if open.all >= self.max + if kind == StreamKind::Events { RESERVED_FOR_EVENTS } else { 0 } {
            open.last_refusal = Some(Instant::now());
            let message = format!(
                "this node has reached its limit of {} listeners and other streams: ask another node, or raise \
                 --max-listeners and the limit on open files",
                self.max
            );
            return Err(ApiError::new(Code::OVERLOADED, message));
        }
        open.all += 1;
        open.listeners += usize::from(kind == StreamKind::Listener);
        Ok(StreamPermit { kind, open: self.open.clone() })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.all -= 1;
        open.listeners -= usize::from(self.kind == StreamKind::Listener);
    }
}
