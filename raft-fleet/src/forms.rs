//! The table of this crate's stored formats. *Forms* is the cluster's format number, which rises when an upgrade is
//! released.

use rafted_value::VersionByForms;

/// The value of the cluster group. All these versions begin with a piece of the same layout.
pub const CLUSTER: VersionByForms = VersionByForms([4, 4, 4, 5, 5, 6, 6]);
pub(crate) const FIRST_RELEASE_VERSION: u32 = CLUSTER.at(1);
/// A second piece has the assignments.
pub(crate) const ASSIGNMENTS_SINCE: u32 = CLUSTER.at(6);

// These versions are the same under all forms.
pub(crate) const NODE_STATE_FILE: u8 = 2;
pub(crate) const RECOVERY_TEXT: u8 = 1;
