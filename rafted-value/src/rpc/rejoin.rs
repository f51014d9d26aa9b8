//! The report that a replica gets from the other members after its restart, and the report's encoding.

use crate::codec::coded;
use crate::membership::boot_history::Start;
use crate::membership::rollback_check::AcknowledgedEntries;
use crate::status::{Members, ReplicaId};

/// One replica's knowledge about the group, and about the data directory of another replica that has restarted. The
/// restarted replica uses the report to detect whether its directory was restored from an older copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DirectoryReport {
    /// The replica that reports.
    pub(crate) replica: ReplicaId,
    /// The latest *start* that the reporting replica has recorded for the restarted replica's directory. A start
    /// identifies one boot of the directory's node.
    pub(crate) start: Option<Start>,
    /// The members of the group, as the reporting replica knows them.
    pub(crate) members: Members,
    /// The number of entries that the restarted replica has acknowledged to the reporting replica. This is set only if
    /// the reporting replica considers itself the leader.
    pub(crate) acknowledged: Option<AcknowledgedEntries>,
}

coded!(struct DirectoryReport { replica, start, acknowledged, members });
