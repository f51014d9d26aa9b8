//! The base of a table in a salvage. A read leaves out the rows that may be damaged, and records that it did so.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use checked_locks::Mutex;

use crate::storage::engine::{self, Remains, Row};
use crate::value::table::{Base, END};

pub(crate) struct SalvagedBase {
    files: Box<dyn Remains>,
    /// The first key of each incomplete read. An empty key stands for a row with invalid content.
    pub(crate) incomplete: Mutex<Vec<Vec<u8>>>,
}

impl SalvagedBase {
    pub(crate) fn open(dir: &Path, damage: &mut Vec<String>) -> io::Result<Self> {
        Ok(Self { files: engine::remains(dir, damage)?, incomplete: Mutex::default() })
    }

    /// The tree's number of flushes, unless its head row is damaged.
    pub(crate) fn flushes(&self) -> Option<u64> {
        Some(u64::from_le_bytes(*self.files.get(END).ok()??.first_chunk()?))
    }
}

impl Base for SalvagedBase {
    fn get(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        self.files.get(key).inspect_err(|_| self.incomplete.lock().push(key.to_vec())).ok()?
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = Row> + '_> {
        let first = start.to_vec();
        let rows = self.files.range(start, end);
        Box::new(rows.filter_map(move |row| row.inspect_err(|_| self.incomplete.lock().push(first.clone())).ok()))
    }

    fn fail(&self, _: &dyn fmt::Display) {
        self.incomplete.lock().push(Vec::new());
    }

    fn omits_damaged_rows(&self) -> bool {
        true
    }
}
