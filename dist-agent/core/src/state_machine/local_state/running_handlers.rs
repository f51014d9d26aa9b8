//! Tracks the handlers that are running on this node. Each handler occupies a thread, and all Raft groups of the node
//! share these threads. One module (agent type) must not occupy all threads. So while a module has too many slow
//! handlers running, the node starts no further handlers of that module.

use std::time::Duration;

use checked_locks::Mutex;

/// A handler counts as slow once it has run for longer than this.
const SLOW: Duration = Duration::from_secs(1);
/// When a module has this many slow handlers, the node starts no further handlers of that module.
const MAX_SLOW: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct RunningHandlers {
    handlers: Mutex<Vec<Running>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Running {
    module: &'static str,
    since: Duration,
}

/// A guard for a running handler. The handler counts as running until the guard is dropped.
pub(crate) struct RunningGuard<'a> {
    handlers: &'a RunningHandlers,
    running: Running,
}

/// Returns the start of the message for a handler that cannot start because its module has too many slow handlers.
pub(crate) fn refusal(module: &str) -> String {
    format!(
        "{MAX_SLOW} handlers of module {module:?} have each run for more than {SLOW:?} on this node, so no \
         further handler of the module starts until one of them returns. If they never return,"
    )
}

impl RunningHandlers {
    /// Records that a handler of the module starts now. Returns `None` if the module has too many slow handlers.
    pub(crate) fn begin(&self, module: &'static str, now: Duration) -> Option<RunningGuard<'_>> {
        let running = Running { module, since: now };
        let mut handlers = self.handlers.lock();
        let is_slow = |other: &&Running| other.module == running.module && now.saturating_sub(other.since) > SLOW;
        if handlers.iter().filter(is_slow).count() >= MAX_SLOW {
            return None;
        }
        handlers.push(running);
        drop(handlers);
        Some(RunningGuard { handlers: self, running })
    }
}

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        let mut handlers = self.handlers.handlers.lock();
        if let Some(at) = handlers.iter().rposition(|running| *running == self.running) {
            handlers.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_with_eight_slow_handlers_cannot_start_another() {
        let (handlers, second) = (RunningHandlers::default(), Duration::from_secs(1));
        let mut slow: Vec<_> = (0..MAX_SLOW).map(|_| handlers.begin("a", second).unwrap()).collect();
        assert!(handlers.begin("a", 2 * second).is_some(), "no handler is slow yet");
        assert!(handlers.begin("a", 3 * second).is_none() && handlers.begin("b", 3 * second).is_some());
        slow.pop();
        assert!(handlers.begin("a", 3 * second).is_some());
        drop(slow);
        assert!(handlers.handlers.lock().is_empty());
    }
}
