//! Flips bits in the tables of one node, beside all other faults. No client may notice, and each file must be replaced.

use std::path::{Path, PathBuf};

use raft_fleet::Fleet;
use rafted_value::ReplicaId;
use testkit::Random;
use testkit::faults::Nodes as _;

use crate::cluster::{Cluster, PATIENT};

const MAX_PAUSE_MS: u64 = 4_000;

pub async fn flip_bits(cluster: &Cluster<'_>, node: usize, mut random: Random) {
    let mut flipped = Vec::<PathBuf>::new();
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        let disk = cluster.faults.disk(node);
        let serving = cluster.serving().into_iter().find(|(number, _)| *number == node && !disk.crashed());
        let Some((_, agents)) = serving else { continue };
        let tables = disk.files().into_iter().filter(|(path, _)| !flipped.contains(path));
        let tables = tables.filter_map(|(path, bytes)| Some((owner(agents.fleet()?, &path)?, path, bytes.len())));
        let Some(((replica, group), path, length)) = random.pick(&tables.collect::<Vec<_>>()).cloned() else {
            continue;
        };
        cluster.note(format!("a bit flips in the table of {group} at {}", cluster.world.name(node)));
        // Spare the checksum at the end, which the next flush would replace without reading it.
        disk.flip_bit(&path, random.below(length - size_of::<u32>()) as u64);
        cluster.damaged.borrow_mut().push((replica, group));
        flipped.push(path);
    }
    let is_clean = async || !cluster.faults.disk(node).files().iter().any(|(path, _)| flipped.contains(path));
    PATIENT.until("the damaged tables are replaced", is_clean).await;
}

/// Returns the replica and the group of a table's file, if the group has a majority without that replica.
fn owner(fleet: &Fleet, path: &Path) -> Option<(ReplicaId, String)> {
    let is_table = path.parent()?.ends_with("tables") && path.extension().is_none();
    let (id, _) = path.file_name()?.to_str()?.split_once('-').filter(|_| is_table)?;
    let stored = fleet.store().replica(ReplicaId::new(u64::from_str_radix(id, 16).ok()?)?)?;
    let group = fleet.groups().into_iter().find(|group| group.name == stored.group)?;
    (group.members.len() >= 3).then_some((stored.replica, stored.group))
}
