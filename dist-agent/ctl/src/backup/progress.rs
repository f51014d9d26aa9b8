//! Shows the progress of a backup or a restore on standard error: as a bar on a terminal, and otherwise as a line from
//! time to time.

use std::time::{Duration, Instant};

use dist_agent_backup::Counts;
use dist_agent_backup::file::Meter;
use dist_agent_backup::format::Block;
use dist_agent_core::agents::data_limit::Size;
use raft_kv::KeyHash;

use crate::status_line::{StatusLine, bar};

/// How often a line is printed if there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

const BAR_WIDTH: usize = 16;

/// The progress of one pass over the blocks of a backup.
pub(crate) struct Progress {
    what: &'static str,
    line: StatusLine,
    began: Instant,
    bytes: u64,
    /// The size of the file that is read. It is unknown while a backup is written.
    total_bytes: Option<u64>,
    /// The hash of the last key. Keys arrive in this order, so it shows how much of their keyspace is saved.
    hash: u32,
    counts: Counts,
    /// The rows of the large agent that is in progress.
    rows: usize,
}

impl Progress {
    pub(crate) fn new(what: &'static str) -> Self {
        let (line, began, counts) = (StatusLine::new(), Instant::now(), Counts::default());
        Self { what, line, began, bytes: 0, total_bytes: None, hash: 0, counts, rows: 0 }
    }

    /// Shows the passes of a restore.
    pub(crate) const METER: Meter = |what, total_bytes| {
        let mut progress = Self { total_bytes, ..Self::new(what) };
        Box::new(move |block, bytes| progress.add(block, bytes))
    };

    /// Counts a finished block of this size.
    pub(crate) fn add(&mut self, block: &Block, bytes: usize) {
        self.count(block, bytes);
        if self.line.is_due() {
            self.line.draw(&self.bar_text(self.began.elapsed()));
        } else if self.line.takes_plain_line(LINE_INTERVAL) {
            eprintln!("{}", self.line_after(block));
        }
    }

    fn count(&mut self, block: &Block, bytes: usize) {
        self.bytes += bytes as u64;
        self.counts.add(block, None);
        self.rows = if let Block::Rows { rows, .. } = block { self.rows + rows.iter().count() } else { 0 };
        let hash = |key: &str| KeyHash::of(key).0;
        self.hash = match block {
            Block::Keys { keys, .. } | Block::Agents { agents: keys, .. } => {
                keys.last().map_or(self.hash, |last| hash(&last.0))
            }
            Block::ExpiringKeys { keys, .. } => keys.last().map_or(self.hash, |last| hash(&last.0)),
            Block::Rows { agent, .. } => hash(agent),
            Block::Requests { .. } | Block::End => u32::MAX,
            Block::Moment { .. } | Block::Quotas(_) | Block::Keyspace { .. } => 0,
            Block::TypedKeyspace { .. } | Block::TypedKeys { .. } => 0,
        };
    }

    fn bar_text(&self, elapsed: Duration) -> String {
        let (bar, total) = match self.total_bytes {
            Some(total) => (bar(self.bytes, total, BAR_WIDTH), format!(" of {}", Size(total))),
            None => (bar(self.hash.into(), u32::MAX.into(), BAR_WIDTH), String::new()),
        };
        let (items, rate) = (self.counts.items(), self.bytes as f64 / elapsed.as_secs_f64());
        format!("{bar} {} {}{total}, {items} items, {}/s", self.what, Size(self.bytes), Size(rate as u64))
    }

    fn line_after(&self, block: &Block) -> String {
        let line = format!("{} so far: {} ({})", self.what, self.counts.text(), Size(self.bytes));
        let Block::Rows { agent, .. } = block else { return line };
        format!("{line}; now at row {} of {agent:?}", self.rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_counts_the_rows_of_a_large_agent() {
        let one_row = raft_kv::RowBatch(b"\x01\0\x02\0\0\0kv".to_vec());
        let (rows, mut progress) = (Block::Rows { agent: "a".into(), stamp: 1, rows: one_row }, Progress::new("saved"));
        for (block, part) in [(&rows, "row 1 of"), (&rows, "row 2 of"), (&Block::End, "agents"), (&rows, "row 1 of")] {
            progress.count(block, 0);
            assert!(progress.line_after(block).contains(part), "{part}");
        }
    }

    #[test]
    fn the_bar_shows_bytes_items_and_the_rate() {
        let mut progress = Progress { total_bytes: Some(40 << 20), ..Progress::new("restored") };
        progress.count(&Block::Keys { keyspace: "k".into(), keys: vec![Default::default(); 3] }, 10 << 20);
        let text = progress.bar_text(Duration::from_secs(2));
        assert_eq!(text, "[####............] restored 10.0 MiB of 40.0 MiB, 3 items, 5.0 MiB/s");
    }
}
