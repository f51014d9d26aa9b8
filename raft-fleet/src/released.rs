//! Former names of types. Programs that use them still compile.

use crate::discovery::{FoundSeeds, SeedSearch};
use crate::error::ParsePlanError;
use crate::recovery::UnrecoverableGroup;

// The former names of enums are re-exports instead of type aliases, because a program cannot import a variant, such as
// `raft_fleet::Absence::Dead`, through an alias. The drawback is that the compiler gives no deprecation warning for a
// re-export.
#[doc(hidden)]
pub use crate::recovery::AbsenceReason as Absence;
#[doc(hidden)]
pub use crate::recovery::redundancy::ReplicaProblem as Lack;

/// The former name of [`FoundSeeds`].
#[deprecated(note = "renamed to `discovery::FoundSeeds`")]
pub type Found = FoundSeeds;

/// The former name of [`SeedSearch`].
#[deprecated(note = "renamed to `discovery::SeedSearch`")]
pub type Finding<'a> = SeedSearch<'a>;

/// The former name of [`UnrecoverableGroup`].
#[deprecated(note = "renamed to `disaster_recovery::UnrecoverableGroup`")]
pub type HopelessGroup = UnrecoverableGroup;

/// The former name of [`ParsePlanError`].
#[deprecated(note = "renamed to `disaster_recovery::ParsePlanError`")]
pub type PlanUnreadable = ParsePlanError;
