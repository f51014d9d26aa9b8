//! The names and texts that earlier releases have fixed.

#[cfg(feature = "quic")]
mod methods;

use crate::error::NotHappened;
use crate::recovery::SurvivorState;
use crate::{IdleState, RequestId, ValueHarness};

/// The earlier name of [`SurvivorState`].
#[deprecated(note = "renamed to `recovery::SurvivorState`")]
pub type Found = SurvivorState;
/// The earlier name of [`IdleState`].
#[deprecated(note = "renamed to `IdleState`")]
pub type Rest = IdleState;
/// The earlier name of [`RequestId`].
#[deprecated(note = "renamed to `RequestId`")]
pub type OpenCommand = RequestId;
/// The earlier name of [`ValueHarness`].
#[deprecated(note = "renamed to `ValueHarness`")]
pub type Rehearsal<V> = ValueHarness<V>;
// This is not a type alias, because the variants of an enum cannot be imported through one.
pub use crate::testing::value_harness::HarnessOutcome as Rehearsed;

impl NotHappened {
    /// If the reason of a `Decision::Elsewhere` begins with this text, clients return the refusal without retries. It
    /// is a text, and not a variant, so that earlier releases can read the refusal.
    #[doc(hidden)]
    pub const HELD: &'static str = "held upgrade: ";

    /// Whether the leader refuses the command until an operator ends the hold of an upgrade.
    #[doc(hidden)]
    pub fn is_held(&self) -> bool {
        matches!(self, Self::Stopped { reason, .. } if reason.starts_with(Self::HELD))
    }
}
