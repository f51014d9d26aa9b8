//! The files of one module in an export. They have all lines of an agent, or none.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use dist_agent_core::selecting::columns::Columns;

use crate::syncing::sync;
use crate::{Error, file_error};

/// The facts that a reader needs about one file.
#[derive(Debug, Default)]
pub struct Content {
    pub lines: u64,
    pub longest_line_bytes: usize,
    /// Types that hold all values in the file.
    pub columns: Columns,
}

pub(super) struct Tables {
    tables: Vec<Table>,
    /// The first write that has failed.
    error: Option<Error>,
}

struct Table {
    name: String,
    path: PathBuf,
    file: BufWriter<File>,
    written: Size,
    /// The size after the last complete agent.
    kept: Size,
    content: Content,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Size {
    lines: u64,
    bytes: u64,
}

impl Tables {
    /// On Unix, only the owner can read the files.
    pub(super) fn create(folder: &Path, tables: impl Iterator<Item = (String, Columns)>) -> Result<Self, Error> {
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options.write(true).create_new(true);
        let create = |(name, columns): (String, Columns)| {
            let path = folder.join(&name);
            let file = BufWriter::new(options.open(&path).map_err(|error| file_error(&path, &error))?);
            let content = Content { columns, ..Content::default() };
            Ok(Table { name, path, file, written: Size::default(), kept: Size::default(), content })
        };
        Ok(Self { tables: tables.map(create).collect::<Result<_, Error>>()?, error: None })
    }

    pub(super) fn add(&mut self, table: usize, line: &str) {
        let Table { path, file, written, content, .. } = &mut self.tables[table];
        if self.error.is_none() {
            self.error = writeln!(file, "{line}").err().map(|error| file_error(path, &error));
            *written = Size { lines: written.lines + 1, bytes: written.bytes + line.len() as u64 + 1 };
            content.longest_line_bytes = content.longest_line_bytes.max(line.len());
            content.columns.widen(line);
        }
    }

    /// Keeps the lines since the last call, or removes them.
    pub(super) fn end_agent(&mut self, is_complete: bool) -> Result<(), Error> {
        self.error.take().map_or(Ok(()), Err)?;
        for table in self.tables.iter_mut().filter(|table| table.written != table.kept) {
            if is_complete {
                table.kept = table.written;
            } else {
                table.cut().map_err(|error| file_error(&table.path, &error))?;
            }
        }
        Ok(())
    }

    /// Returns the name of each file, with its content.
    pub(super) fn finish(self) -> Result<Vec<(String, Content)>, Error> {
        let finish = |Table { name, path, mut file, kept, content, .. }: Table| {
            file.flush().and_then(|()| sync(file.get_ref())).map_err(|error| file_error(&path, &error))?;
            Ok((name, Content { lines: kept.lines, ..content }))
        };
        self.tables.into_iter().map(finish).collect()
    }
}

impl Table {
    fn cut(&mut self) -> io::Result<()> {
        self.written = self.kept;
        self.file.seek(SeekFrom::Start(self.kept.bytes))?;
        self.file.get_ref().set_len(self.kept.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_agent_leaves_no_line() {
        let folder = tempfile::tempdir().unwrap();
        let mut tables = Tables::create(folder.path(), [("a".to_owned(), Columns::default())].into_iter()).unwrap();
        for (line, is_complete) in [("1", true), (&"2".repeat(100_000), false), ("3", true), ("4", false)] {
            tables.add(0, line);
            tables.end_agent(is_complete).unwrap();
        }
        assert_eq!(tables.finish().unwrap()[0].1.lines, 2);
        assert_eq!(std::fs::read_to_string(folder.path().join("a")).unwrap(), "1\n3\n");
    }
}
