//! Records how far the old versions of each module are retired. A node keeps the record in a file, so that it can
//! refuse a program before it opens any data. Nodes copy newer entries from each other (`agents/retiring.rs`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use checked_locks::{Mutex, RwLock, blocking, waits_for_disk};

use crate::agent::floors::Floors;

const FILE: &str = "converted";

/// The entry of one module. Of two entries, the greater one is valid. Times are in ms since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Retirement {
    /// Rises with each change.
    pub(crate) round: u64,
    /// Nothing is written in an earlier version.
    pub(crate) floor: u32,
    /// Since this time, no agent has had data below the floor; 0 if some may still have.
    pub(crate) converted_at: u64,
    /// A program need not read any earlier version.
    pub(crate) oldest: u32,
    /// Before this time, histories may have versions below `oldest`.
    pub(crate) oldest_at: u64,
    /// The replies from before the conversion expire by this time; 0 if they have not been counted.
    pub(crate) replies_until: u64,
}

impl Retirement {
    pub(crate) const NONE: Self =
        Self { round: 0, floor: 1, converted_at: 0, oldest: 1, oldest_at: 0, replies_until: 0 };
}

pub(crate) type Entries = BTreeMap<String, Retirement>;

/// Writes entries for the file, or for a node's attribute.
pub(crate) fn text(entries: &Entries) -> String {
    let each = entries.iter().map(|(module, entry)| {
        let Retirement { round, floor, converted_at, oldest, oldest_at, replies_until } = entry;
        format!("{module}:{round}:{floor}:{converted_at}:{oldest}:{oldest_at}:{replies_until}")
    });
    Vec::from_iter(each).join(",")
}

/// Reads the result of [`text`]. Later releases may append numbers to an entry.
pub(crate) fn parse(text: &str) -> impl Iterator<Item = (String, Retirement)> {
    text.trim().split(',').filter_map(|entry| {
        let (module, numbers) = entry.split_once(':')?;
        let numbers: Vec<u64> = numbers.split(':').map_while(|number| number.parse().ok()).collect();
        let &[round, floor, converted_at, oldest, oldest_at, replies_until] = numbers.first_chunk::<6>()?;
        let (floor, oldest) = (floor.try_into().ok()?, oldest.try_into().ok()?);
        Some((module.to_owned(), Retirement { round, floor, converted_at, oldest, oldest_at, replies_until }))
    })
}

/// Returns the valid entry of each module.
pub(crate) fn newest(all: impl IntoIterator<Item = (String, Retirement)>) -> Entries {
    let mut entries = Entries::new();
    for (module, entry) in all {
        entries.entry(module).and_modify(|known| *known = entry.max(*known)).or_insert(entry);
    }
    entries
}

/// Reads a file. A missing one is empty.
pub(super) fn read_file(path: &Path) -> Result<String, String> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| format!("{}: {error}", path.display())),
    }
}

/// Replaces a file durably.
pub(super) fn write_file(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    blocking();
    let unfinished = directory.join(format!("{name}.new"));
    let mut file = File::create(&unfinished)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&unfinished, directory.join(name))?;
    #[cfg(unix)]
    File::open(directory)?.sync_all()?;
    Ok(())
}

pub(crate) struct Retirements {
    directory: OnceLock<PathBuf>,
    entries: Mutex<Entries>,
    floors: RwLock<Floors>,
    /// Held while the file is written, so only blocking threads may take it.
    writing: Mutex<()>,
}

impl Default for Retirements {
    fn default() -> Self {
        let (directory, entries, floors) = Default::default();
        Self { directory, entries, floors, writing: waits_for_disk(()) }
    }
}

impl Retirements {
    /// Reads the file, and writes nothing.
    pub(crate) fn load(&self, directory: &Path) -> Result<(), String> {
        let stored = read_file(&directory.join(FILE))?;
        self.adopt(newest(parse(&stored))).map_err(|error| error.to_string())?;
        self.directory.get_or_init(|| directory.to_owned());
        Ok(())
    }

    pub(crate) fn entries(&self) -> Entries {
        self.entries.lock().clone()
    }

    pub(crate) fn floors(&self) -> Floors {
        self.floors.read().clone()
    }

    /// Stores those entries that are newer than the known ones. This blocks.
    pub(crate) fn adopt(&self, others: Entries) -> io::Result<()> {
        let _writing = self.writing.lock();
        let all = newest(self.entries().into_iter().chain(others));
        if all == self.entries() {
            return Ok(());
        }
        if let Some(directory) = self.directory.get() {
            write_file(directory, FILE, &text(&all))?;
        }
        let raised = all.iter().filter(|(_, entry)| entry.floor > Retirement::NONE.floor);
        let floors = BTreeMap::from_iter(raised.map(|(module, entry)| (module.clone(), entry.floor)));
        *self.floors.write() = (!floors.is_empty()).then(|| Arc::new(floors));
        *self.entries.lock() = all;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_round_wins_even_with_lower_versions() {
        let known = Retirements::default();
        known.adopt(newest(parse("a:2:3:70:3:70:80,b:1:2:0:1:0:0:9,broken:1"))).unwrap();
        known.adopt(newest(parse("a:4:1:0:1:70:0,b:0:1:0:1:0:0"))).unwrap();
        assert_eq!(text(&known.entries()), "a:4:1:0:1:70:0,b:1:2:0:1:0:0");
        assert_eq!(known.floors(), Some(Arc::new(BTreeMap::from([("b".to_owned(), 2)]))));
    }
}
