//! The table of this crate's stored formats. *Forms* is the cluster's format number, which rises when an upgrade is
//! released. A name with `_SINCE` is a version of one value.

use rafted_value::VersionByForms;

/// An agent as its shard stores it (`AgentCell`).
pub(crate) const CELL: VersionByForms = VersionByForms([3, 3, 4, 5, 6, 7, 8]);
/// Handlers normally run only on the leader. `rules.rs` has the other differences between the versions of [`CELL`].
pub(crate) const LEADER_DECIDES_SINCE: u32 = CELL.at(3);

/// The value of a plain key.
pub(crate) const BLOB: VersionByForms = VersionByForms([1, 1, 2, 3, 3, 3, 3]);
/// Commands treat an expired key as missing.
pub(crate) const HIDES_EXPIRED_SINCE: u32 = BLOB.at(4);

/// The value of the quota group.
pub(crate) const QUOTAS: VersionByForms = VersionByForms([3, 3, 3, 4, 5, 6, 7]);
/// A sender makes its own slots for a quota without a limit. The reports of a node's shards may share a log entry.
pub(crate) const OWN_SLOTS_SINCE: u32 = QUOTAS.at(6);
/// This version lacks `ReportPage`, `partial`, and all sizes and limits in bytes.
pub(crate) const UNPAGED_VERSION: u32 = QUOTAS.at(3);
/// The quota group records unfinished restores.
pub(crate) const RESTORES_SINCE: u32 = QUOTAS.at(5);
/// The quota group records the last backup, and the schedules of backups.
pub(crate) const BACKUPS_SINCE: u32 = QUOTAS.at(5);
/// The quota group records a drill.
pub(crate) const DRILLS_SINCE: u32 = QUOTAS.at(7);
/// The deletion of a quota ends its idempotency keys.
pub(crate) const KEY_SCOPES_SINCE: u32 = QUOTAS.at(7);

#[cfg(test)]
mod tests {
    use raft_kv::{Keyspaces, Shard};
    use rafted_value::{Forms, Value as _};

    use super::*;
    use crate::blob::Blob;

    #[test]
    fn generate_the_table_of_values() {
        const COLUMNS: usize = Forms::NEWEST as usize + 1;
        let row = |name: &str, version: fn(u32) -> u32| -> [String; COLUMNS] {
            std::array::from_fn(|forms| if forms == 0 { name.to_owned() } else { version(forms as u32).to_string() })
        };
        let rows = [
            row("`cluster`: nodes and groups", |forms| raft_fleet::CLUSTER_VERSIONS.at(forms)),
            row("`kv.keyspaces`: keyspaces, and moves between shards", Keyspaces::version_in),
            row("`kv.shard.*`: a shard", |forms| Shard::<Blob>::version_in(forms) >> Shard::<Blob>::INNER_VERSION_BITS),
            row("`kv.shard.agent`: the agents in a shard", |forms| CELL.at(forms)),
            row("`kv.shard.blob`: the keys that are served over HTTP", |forms| BLOB.at(forms)),
            row("`agents.quotas`: quotas, unfinished restores, a drill, and the record of backups", |forms| {
                QUOTAS.at(forms)
            }),
        ];
        let heads: [String; COLUMNS] =
            std::array::from_fn(|forms| if forms == 0 { "value".to_owned() } else { format!("forms {forms}") });
        testkit::generated_table("rafted-value/FORMATS.md", "values", heads.each_ref().map(String::as_str), rows);
    }
}
