//! Counts the automatic refreshes of each module's indexes. A node keeps the record in a file, and nodes copy newer
//! entries from each other (`agents/indexing/refreshing.rs`). The editions of agents contain the count, so raising it
//! makes them all outdated, and a refresh continues after any crash.
//!
//! ```text
//!   no entry --all nodes have the same code--> settled --a node has other code--> mixed
//!                                               |  ^  ^--all have the same code: count + 1--'
//!                                               '--' a check finds a difference: count + 1
//! ```
//!
//! The count rises only while all nodes have the same code, so they never undo each other's work. A rollback raises it,
//! too, because the other code may have written entries. The first entry raises nothing.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use checked_locks::{Mutex, RwLock, waits_for_disk};

use super::retirements::{read_file, write_file};

const FILE: &str = "refreshed";

/// The entry of one module. Of two entries, the greater one is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation {
    count: u32,
    /// Whether a node has had other code since the count has risen.
    is_mixed: bool,
    /// The hash of the index methods.
    code: u32,
}

impl Generation {
    /// Returns the entry that follows on a node with this `code`. `is_agreed` is whether all nodes have that code.
    pub(crate) fn next(known: Option<Self>, code: u32, is_agreed: bool) -> Option<Self> {
        match known {
            None => is_agreed.then_some(Self { count: 0, is_mixed: false, code }),
            Some(known) if known.is_settled(code) => Some(known),
            Some(known) if is_agreed => Some(Self { code, ..known.raised() }),
            Some(known) => Some(Self { is_mixed: true, ..known }),
        }
    }

    /// Whether only this code has computed entries since the count has risen.
    pub(crate) fn is_settled(self, code: u32) -> bool {
        !self.is_mixed && self.code == code
    }

    pub(crate) fn raised(self) -> Self {
        Self { count: self.count.saturating_add(1), is_mixed: false, ..self }
    }

    /// The id in the editions of this generation. With the code, it differs even if a lost record has made a count
    /// repeat. **It is a stored form.**
    pub(crate) fn mark(self) -> Option<u64> {
        (self.count > 0).then_some((u64::from(self.count) << 32) | u64::from(self.code))
    }
}

/// Reads the result of [`Generations::text`]. Later releases may append numbers to an entry.
pub(crate) fn parse(text: &str) -> impl Iterator<Item = (&str, Generation)> {
    text.trim().split(',').filter_map(|entry| {
        let (module, numbers) = entry.split_once(':')?;
        let numbers: Vec<u32> = numbers.split(':').map_while(|number| number.parse().ok()).collect();
        let &[count, is_mixed, code] = numbers.first_chunk()?;
        Some((module, Generation { count, is_mixed: is_mixed != 0, code }))
    })
}

pub(crate) struct Generations {
    entries: RwLock<BTreeMap<String, Generation>>,
    directory: OnceLock<PathBuf>,
    /// The content of the file. The lock is held while the file is written, so only blocking threads may take it.
    saved: Mutex<String>,
}

impl Default for Generations {
    fn default() -> Self {
        Self { entries: RwLock::default(), directory: OnceLock::new(), saved: waits_for_disk(String::new()) }
    }
}

impl Generations {
    /// Reads the file, and writes nothing.
    pub(crate) fn load(&self, directory: &Path) -> Result<(), String> {
        let text = read_file(&directory.join(FILE))?;
        parse(&text).for_each(|(module, entry)| self.adopt(module, entry));
        *self.saved.lock() = text;
        self.directory.get_or_init(|| directory.to_owned());
        Ok(())
    }

    /// Writes the file if it is outdated. Unlike a retirement, an entry is used even if this fails, as on a full disk.
    pub(crate) fn save(&self) -> io::Result<()> {
        let (mut saved, text) = (self.saved.lock(), self.text());
        if let Some(directory) = self.directory.get().filter(|_| *saved != text) {
            write_file(directory, FILE, &text)?;
            *saved = text;
        }
        Ok(())
    }

    pub(crate) fn get(&self, module: &str) -> Option<Generation> {
        self.entries.read().get(module).copied()
    }

    /// Takes an entry if it is newer than the known one.
    pub(crate) fn adopt(&self, module: &str, entry: Generation) {
        if self.get(module) < Some(entry) {
            let mut entries = self.entries.write();
            entries.entry(module.to_owned()).and_modify(|known| *known = entry.max(*known)).or_insert(entry);
        }
    }

    /// Writes the entries for the file, or for a node's attribute.
    pub(crate) fn text(&self) -> String {
        let entries = self.entries.read();
        let each = entries
            .iter()
            .map(|(module, entry)| format!("{module}:{}:{}:{}", entry.count, u8::from(entry.is_mixed), entry.code));
        Vec::from_iter(each).join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets nodes with these codes exchange their entries many times, and returns the count.
    fn settle(record: &Generations, codes: [u32; 3]) -> Option<u32> {
        for code in codes.repeat(5) {
            let next = Generation::next(record.get("m"), code, codes == [code; 3]);
            next.into_iter().for_each(|next| record.adopt("m", next));
        }
        record.get("m").map(|entry| entry.count)
    }

    #[test]
    fn each_rollout_and_each_rollback_starts_one_refresh_at_its_end() {
        let record = Generations::default();
        assert_eq!([[7, 0, 0], [7, 7, 7]].map(|codes| settle(&record, codes)), [None, Some(0)]);
        assert_eq!(record.get("m").unwrap().mark(), None, "the editions of the previous release stay valid");
        let steps = [[8, 7, 7], [8, 8, 7], [8, 8, 8], [8, 8, 8], [8, 8, 9], [8, 8, 8], [7, 7, 7]];
        assert_eq!(steps.map(|codes| settle(&record, codes).unwrap()), [0, 0, 1, 1, 1, 2, 3]);
    }

    #[test]
    fn the_record_outlives_its_process() {
        let (directory, first, second) = (tempfile::tempdir().unwrap(), Generations::default(), Generations::default());
        first.load(directory.path()).unwrap();
        parse("a:2:1:7,a:2:0:8,b:1:0:9:5,broken:1").for_each(|(module, entry)| first.adopt(module, entry));
        first.save().unwrap();
        second.load(directory.path()).unwrap();
        assert_eq!((second.text().as_str(), second.get("b").unwrap().mark()), ("a:2:1:7,b:1:0:9", Some((1 << 32) | 9)));
    }
}
