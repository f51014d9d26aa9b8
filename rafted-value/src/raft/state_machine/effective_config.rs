//! The settings in effect at one replica. At first, a replica uses the settings that were passed to it at startup. Once
//! it applies a settings change from the group's log, it uses those *agreed* settings instead.

use std::sync::Arc;

use crate::config::GroupConfig;
use crate::sync::Mutex;

/// The settings in effect. The agreed settings are also stored in the replicated state, but a slow command may hold the
/// lock on that state for a long time. This copy is for threads that must not wait for that lock.
pub(super) struct EffectiveConfig {
    started_with: Arc<GroupConfig>,
    now: Mutex<Arc<GroupConfig>>,
}

impl EffectiveConfig {
    /// Starts with `started_with`, which applies until the group agrees on settings.
    pub(super) fn new(started_with: GroupConfig) -> Self {
        let started_with = Arc::new(started_with);
        Self { now: Mutex::new(started_with.clone()), started_with }
    }

    pub(super) fn now(&self) -> Arc<GroupConfig> {
        self.now.lock().clone()
    }

    /// Switches to the agreed settings, or to `started_with` if `agreed` is `None`.
    pub(super) fn set_agreed(&self, agreed: Option<&GroupConfig>) {
        let next = agreed.map_or_else(|| self.started_with.clone(), |agreed| Arc::new(agreed.clone()));
        *self.now.lock() = next;
    }
}
