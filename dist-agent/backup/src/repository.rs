//! A repository of backups in a folder or a bucket. Each *point* restores the cluster as it was at one moment.
//!
//! ```text
//!   add:     list -> checkpoint -> points/NAME.begun -> list -> data/CHAIN/NAME/* -> read back
//!                 -> points/NAME.manifest -> points/NAME.done
//!   remove:  see point N -> list -> delete in points/ -> delete in data/
//! ```
//!
//! There are no locks. These rules protect concurrent runs, if a listing shows all objects that were stored before it:
//!
//! 1. Each run writes below a name of its own, so no data is ever replaced.
//! 2. A run builds only on the chain of the newest point. It continues only if that point is still the newest after
//!    `begun` is stored.
//! 3. A removal touches only names before N, and keeps the chains of all kept, unfinished and later points.
//!
//! So if a removal's listing misses a run, that run's second listing shows N or a later point, whose chain is kept.
//! And a delete that arrives late hits only an object that no new point can need.

#[cfg(test)]
mod tests;

mod adding;
mod removal;
mod checking;
mod catalogue;
mod manifest;
mod name;

use std::time::Duration;

use dist_agent_api::time::time_text;

pub use self::adding::{Added, Origin, TakeOver, Wanted, add};
pub use self::catalogue::Catalogue;
pub use self::checking::verify;
pub use self::manifest::{Manifest, Summary, layers};
pub use self::name::{DATA, Name};
pub use self::removal::{Remover, Retention};
use crate::Error;
use crate::store::Store;

const DAY: Duration = Duration::from_secs(86_400);

/// The outer error means that the store has failed. The inner error names a missing or damaged object.
type Checked<T> = Result<Result<T, String>, Error>;

/// The point to restore.
#[derive(Debug, Clone, Copy)]
pub enum Choice<'a> {
    Newest,
    /// The newest point whose moment is at most this time, in ms since 1970.
    Before(u64),
    Named(&'a str),
}

/// Returns the chosen point after all points that it builds on. A damaged point is an error, and is never skipped.
pub fn chain(store: &dyn Store, choice: Choice<'_>) -> Result<Vec<Manifest>, Error> {
    let refused = |damage: String| {
        failed(format!("{damage}; find an intact point with `ctl backups verify`, and choose it with --point"))
    };
    let points = Catalogue::read(store)?.points;
    let time = match choice {
        Choice::Newest => u64::MAX,
        Choice::Before(time) => time,
        Choice::Named(name) => {
            let name = resolve(store, name)?;
            if !points.contains(&name) {
                return Err(no_such_point(store, name));
            }
            return Manifest::read_chain(store, name)?.map_err(refused);
        }
    };
    let (mut damage, mut oldest) = (None, None);
    for name in points.into_iter().rev() {
        match Manifest::read(store, name)? {
            Err(found) => damage = Some(found),
            Ok(manifest) if manifest.summary.moment > time => (damage, oldest) = (None, Some(manifest.summary.moment)),
            // The moment of the damaged point is unknown, so it may be the right one.
            Ok(manifest) if damage.is_some() && manifest.summary.moment < time => break,
            Ok(_) => return Manifest::read_chain(store, name)?.map_err(refused),
        }
    }
    Err(match (damage, oldest) {
        (Some(damage), _) => refused(damage),
        (None, Some(oldest)) => {
            failed(format!("{store} has no point before {}: its oldest is from {}", time_text(time), time_text(oldest)))
        }
        (None, None) => no_points(store),
    })
}

/// Parses the name of a point, or looks up its number. The points of concurrent runs can have the same number.
pub fn resolve(store: &dyn Store, given: &str) -> Result<Name, Error> {
    let Ok(number) = given.parse::<u64>() else {
        return Name::try_from(given.to_owned()).map_err(Error::Input);
    };
    let mut found = Catalogue::read(store)?.points.into_iter().filter(|name| name.number == number);
    match (found.next(), found.next()) {
        (None, _) => Err(no_such_point(store, number)),
        (Some(name), None) => Ok(name),
        (Some(first), Some(second)) => {
            Err(failed(format!("both {first} and {second} have the number {number}: give the whole name")))
        }
    }
}

fn no_such_point(store: &dyn Store, name: impl std::fmt::Display) -> Error {
    failed(format!("{store} has no point {name}: see `ctl backups list`"))
}

pub fn no_points(store: &dyn Store) -> Error {
    failed(format!("{store} has no points: give the same location as for `ctl backups run`"))
}

pub fn failed(reason: impl std::fmt::Display) -> Error {
    Error::Repository(reason.to_string())
}
