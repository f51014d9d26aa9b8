//! The texts that the previous release has fixed.

use crate::error::NotHappened;
use crate::forms::Gate;

/// Nodes with forms 6 recognize a hold only by this text.
const _: Gate = Gate::new(7);

impl NotHappened {
    /// If the reason of a `Decision::Elsewhere` begins with this text, clients return the refusal without retries. It
    /// is a text, and not a variant, so that the previous release can read the refusal.
    #[doc(hidden)]
    pub const HELD: &'static str = "held upgrade: ";

    /// Whether the leader refuses the command until an operator ends the hold of an upgrade.
    #[doc(hidden)]
    pub fn is_held(&self) -> bool {
        matches!(self, Self::Stopped { reason, .. } if reason.starts_with(Self::HELD))
    }
}
