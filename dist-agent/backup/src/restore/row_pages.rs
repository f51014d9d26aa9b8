//! Keeps the rows of one large agent in a temporary file. A backup has them before the agent, which knows their types.

use std::io::{self, Read as _, Seek as _, Write as _};

use tempfile::SpooledTempFile;

/// Up to this size, the rows stay in memory.
const MAX_MEMORY_BYTES: usize = 64 << 20;

pub(crate) struct RowPages {
    pub(crate) agent: String,
    pub(crate) stamp: u64,
    file: SpooledTempFile,
    /// The size of each page, or the reason why it was not written.
    sizes: Vec<io::Result<usize>>,
}

impl RowPages {
    pub(crate) fn new(agent: &str, stamp: u64) -> Self {
        Self { agent: agent.to_owned(), stamp, file: SpooledTempFile::new(MAX_MEMORY_BYTES), sizes: Vec::new() }
    }

    pub(crate) fn add(&mut self, page: &[u8]) {
        self.sizes.push(self.file.write_all(page).map(|()| page.len()));
    }

    pub(crate) fn read(self) -> impl Iterator<Item = Result<Vec<u8>, String>> {
        let Self { mut file, sizes, .. } = self;
        let pages = sizes.into_iter().enumerate().map(move |(at, size)| -> io::Result<Vec<u8>> {
            if at == 0 {
                file.rewind()?;
            }
            let mut page = vec![0; size?];
            file.read_exact(&mut page).map(|()| page)
        });
        pages.map(|page| page.map_err(|error| format!("its rows need a temporary file: {error}; set TMPDIR")))
    }
}
