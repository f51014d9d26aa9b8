//! Chooses a point of a repository, and fetches it into a temporary file. So each object is verified before the first
//! write, and neither a failing bucket nor the removal of the point can stop a restore halfway.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use dist_agent_api::time::{read_time, time_text};

use crate::file::{BackupFile, Meter};
use crate::format::Block;
use crate::repository::{self, Choice, Manifest};
use crate::store::{self, Store};
use crate::{Error, file_error, points};

const START_AGAIN: &str = "To restore another point, begin again with empty nodes. Or run `ctl restore --end`, which \
    keeps the data so far, and lets clients write";

/// The flags that select a point.
#[derive(Debug, Clone, Copy, Default)]
pub struct Selection<'a> {
    /// A time, as a user writes it.
    pub before: Option<&'a str>,
    pub point: Option<&'a str>,
}

impl Selection<'_> {
    pub fn is_given(&self) -> bool {
        self.before.is_some() || self.point.is_some()
    }
}

pub fn is_repository(location: &Path) -> bool {
    let text = location.to_string_lossy();
    location.is_dir() || store::is_url(&text) || (!location.exists() && Path::new(text.trim()).is_dir())
}

/// Copies the last point of a chain into a temporary file.
pub fn fetch(store: &dyn Store, chain: &[Manifest], meter: Meter) -> Result<BackupFile, Error> {
    BackupFile::copy(Path::new(&store.to_string()), meter, |take| {
        let mut reader = points::read(store, &repository::layers(chain))?;
        loop {
            let block = reader.next_block()?;
            if block == Block::End {
                return Ok(());
            }
            let bytes = block.to_bytes();
            take(block, &bytes)?;
        }
    })
}

/// Returns the chain of the point to restore. A second point must not continue an unfinished restore, because the
/// cluster would then have agents from two moments. `unfinished` has the moments of such restores, the latest one last.
pub fn choose(store: &dyn Store, wanted: Selection<'_>, unfinished: &[u64]) -> Result<Vec<Manifest>, Error> {
    let Some(&begun) = unfinished.last() else {
        return repository::chain(store, choice(wanted, None, SystemTime::now())?);
    };
    let obstacle = match repository::chain(store, choice(wanted, Some(begun), SystemTime::now())?) {
        Ok(chain) if chain.last().is_some_and(|point| unfinished.contains(&point.summary.moment)) => return Ok(chain),
        Ok(_) if wanted.is_given() => {
            "this command selects another point: to continue, omit --before and --point".into()
        }
        Ok(_) => "this repository has no such point: continue with the file or repository that has it".into(),
        Err(error) => format!("it cannot continue: {error}"),
    };
    let reason = format!("the restore of the backup of {} is unfinished, and {obstacle}", time_text(begun));
    Err(file_error(Path::new(&store.to_string()), &format!("{reason}. {START_AGAIN}")))
}

/// "The newest" and "10m ago" mean later points as time passes, so they stop at the point whose restore has `begun`.
fn choice(wanted: Selection<'_>, begun: Option<u64>, now: SystemTime) -> Result<Choice<'_>, Error> {
    Ok(match (wanted.point, wanted.before) {
        (Some(name), _) => Choice::Named(name),
        (None, None) => begun.map_or(Choice::Newest, Choice::Before),
        (None, Some(given)) => {
            let time = read_time(given, now).map_err(Error::Input)?;
            let is_relative = read_time(given, UNIX_EPOCH) != Ok(time);
            Choice::Before(time.min(begun.filter(|_| is_relative).unwrap_or(u64::MAX)))
        }
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_relative_time_stops_at_the_point_of_an_unfinished_restore() {
        for (before, begun, expected) in [
            (None, Some(5_000), 5_000),
            (Some("1s ago"), None, 9_000),
            (Some("1s ago"), Some(5_000), 5_000),
            (Some("7s ago"), Some(5_000), 3_000),
            (Some("1970-01-01 0:00:09 UTC"), Some(5_000), 9_000),
        ] {
            let wanted = Selection { before, point: None };
            let found = choice(wanted, begun, UNIX_EPOCH + Duration::from_secs(10));
            assert!(matches!(found, Ok(Choice::Before(time)) if time == expected), "{before:?}, {begun:?}");
        }
    }
}
