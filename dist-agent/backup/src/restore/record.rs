//! The names under which a cluster records its unfinished restores. A name stays the same if the backup is copied to
//! another machine.

use std::time::{Duration, UNIX_EPOCH};

use dist_agent_api::time::{read_time, time_text};

use super::only::Only;
use crate::Error;
use crate::nodes::{Nodes, Reply, Request, unexpected};

/// In the name of a restore, these words precede the moment of its backup.
const OF_MOMENT: &str = "the backup of ";

pub(super) fn name(only: &Only, moment: Option<u64>, bytes: u64) -> String {
    let backup = moment.map_or(format!("a backup of {bytes} bytes"), |time| format!("{OF_MOMENT}{}", time_text(time)));
    part_name(only) + &backup
}

/// Returns the moments of the backups from which an unfinished restore takes this part, the latest restore last.
pub fn unfinished(nodes: &dyn Nodes, only: &Only, timeout: Duration) -> Result<Vec<u64>, Error> {
    let Reply::Texts(names) = nodes.ask(&Request::UnfinishedRestores, timeout)? else { return Err(unexpected()) };
    let prefix = part_name(only) + OF_MOMENT;
    let times = names.iter().filter_map(|name| read_time(name.strip_prefix(&prefix)?, UNIX_EPOCH).ok());
    Ok(times.collect())
}

fn part_name(only: &Only) -> String {
    only.fingerprint().map(|part| format!("a part ({part:016x}) of ")).unwrap_or_default()
}
