//! The range that a shard owns, and its part in a move.

pub(super) mod changes;
pub(super) mod forwarding;
pub(super) mod ownership;
pub(super) mod step;
