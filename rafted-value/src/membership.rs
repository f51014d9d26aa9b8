//! The rules of membership: which replicas belong to a group, and whether a restarted member may participate again.
//!
//! This module does no I/O: it only makes decisions from the reports of members. Other code sends the requests and
//! carries out the decisions. The crate `raft-fleet` has such code for the groups that it manages. For all other
//! groups, which are called *standalone*, the code is in `standalone/`. The code in `storage/store/` persists the data
//! that a node needs for these decisions.

pub(crate) mod unsafe_recovery;
pub(crate) mod plan;
pub(crate) mod rollback_check;
pub(crate) mod boot_history;
