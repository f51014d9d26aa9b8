//! The running state of one node. It is not replicated.

pub(crate) mod new_effects;
pub mod effect_health;
pub(crate) mod evicted_messages;
pub mod failed_timeouts;
pub(crate) mod running_handlers;
pub(crate) mod module_events;
