//! The table of this crate's stored formats. *Forms* is the cluster's format number, which rises when an upgrade is
//! released.

use rafted_value::VersionByForms;

/// The value of the cluster group. All these versions begin with a piece of the same layout.
pub(crate) const CLUSTER: VersionByForms = VersionByForms([4, 4, 4, 5, 5, 6]);
pub(crate) const FIRST_RELEASE_VERSION: u32 = CLUSTER.at(1);

/// Nodes publish their minimum number of replicas only from these forms on. Older programs ignore that number, so they
/// would choose other founders for a group when they apply the same command.
pub(crate) const MIN_REPLICAS_FORMS: u32 = 4;

/// A program that reads these forms understands the request `AskPurge`.
pub(crate) const PURGE_FORMS: u32 = 4;

/// A program that reads these forms understands the request `AskVerified`.
pub(crate) const VERIFY_FORMS: u32 = 5;

/// From these forms on, an initial value may refer to an import, and nodes send `AskImport` and `CancelImport`.
pub(crate) const IMPORT_FORMS: u32 = 5;

/// From these forms on, the cluster stores where groups are placed, and balances them.
pub const BALANCING_FORMS: u32 = 6;
pub(crate) const ASSIGNMENTS_SINCE: u32 = CLUSTER.at(BALANCING_FORMS);

// These versions are the same under all forms.
pub(crate) const NODE_STATE_FILE: u8 = 2;
pub(crate) const RECOVERY_TEXT: u8 = 1;
