//! `ctl load` sends the commands in a file, which has one command per line. This module holds a *chunk*, the part of
//! the file that is in memory, and chooses the lines for each request.
//!
//! Commands for different agents run in parallel, but those for one agent run one after another. So a request should
//! have lines for many agents. A chunk is much larger than a request, so that there are many agents to choose from even
//! if the file is sorted by agent.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use dist_agent_api::bodies::{CommandItem, MAX_BATCH_COMMANDS, MAX_BODY_BYTES};
use dist_agent_core::node_support::text_file::FileError;

use super::lines::{self, Lines};
use super::progress::Progress;

/// A chunk ends when it has reached either of these limits.
const MAX_LINES: usize = 50_000;
const MAX_BYTES: usize = 32 << 20;

/// The maximum number of lines for one agent in a request. It equals the number of idempotency keys (`_CLIENT:SERIAL`)
/// that an agent remembers per client. So if the request is repeated, the agent recognizes each of these lines as a
/// retry.
const MAX_LINES_PER_AGENT: usize = 64;

const BODY_START: &str = r#"{"commands":["#;
const BODY_END: &str = "]}";

const FINISHED: u8 = b'x';
const UNFINISHED: u8 = b'.';

#[derive(Default)]
pub(super) struct Chunk {
    /// The lines that are not empty. A *row* is an index into this list.
    rows: Vec<Row>,
    /// [`FINISHED`] or [`UNFINISHED`] for each row.
    marks: Vec<u8>,
    unfinished: usize,
    unsure: BTreeSet<usize>,
    /// The rows of each agent, in the order of the file. Finished rows are removed when the next request is built.
    agents: VecDeque<VecDeque<usize>>,
}

struct Row {
    line: u64,
    /// The command as an item of a request.
    item: String,
    if_exists: bool,
    has_own_key: bool,
    /// The time until which the row can safely be repeated, in seconds since 1970. Used only while the row is *unsure*,
    /// which means that it may or may not have run.
    safe_until: u64,
}

impl Chunk {
    /// Reads the next chunk. `lines` must be positioned just after the line `progress.finished_through`.
    pub(super) fn read(
        lines: &mut Lines<'_>,
        progress: &Progress,
        quota: &str,
        keep: Duration,
    ) -> Result<Self, FileError> {
        let (mut chunk, mut bytes, mut positions) = (Self::default(), 0, HashMap::new());
        let marks = progress.finished_after.as_bytes();
        while chunk.rows.len() < marks.len() || (chunk.rows.len() < MAX_LINES && bytes < MAX_BYTES) {
            let Some((line, text)) = lines.next_line()? else { break };
            let parsed = lines::parse(&text, quota).map_err(|reason| lines.error(reason))?;
            let has_own_key = parsed.idempotency_key.is_some();
            let item = CommandItem {
                module: parsed.agent.module().to_owned(),
                key: parsed.agent.key().to_owned(),
                command: Some(parsed.command.to_owned()),
                query: None,
                idempotency_key: parsed.idempotency_key.or_else(|| Some(format!("{}:{line}", progress.name))),
                idempotency_keep_ms: keep.as_millis().try_into().ok(),
                // A line's own key must still be usable once the cause of a refusal is corrected. Any other line is
                // then loaded with a new key, so a delayed attempt with this key must not run.
                idempotency_refusals: Some(if has_own_key { "forget" } else { "keep" }.to_owned()),
                if_exists: parsed.if_exists.then_some(true),
            };
            let item = serde_json::to_string(&item).map_err(|error| lines.error(error))?;
            let row = chunk.rows.len();
            bytes += item.len();
            chunk.rows.push(Row {
                line,
                item,
                if_exists: parsed.if_exists,
                has_own_key,
                safe_until: progress.safe_until,
            });
            let is_wanted = progress.repeated.as_ref().is_none_or(|repeated| repeated.contains(line));
            chunk.marks.push(marks.get(row).copied().unwrap_or(if is_wanted { UNFINISHED } else { FINISHED }));
            if chunk.marks[row] == FINISHED {
                continue;
            }
            chunk.unfinished += 1;
            if progress.unsure.binary_search(&line).is_ok() {
                chunk.unsure.insert(row);
            }
            let position = *positions.entry(parsed.agent).or_insert_with(|| {
                chunk.agents.push_back(VecDeque::new());
                chunk.agents.len() - 1
            });
            chunk.agents[position].push_back(row);
        }
        Ok(chunk)
    }

    pub(super) fn copy_to(&self, progress: &mut Progress) {
        progress.unsure = self.unsure.iter().map(|row| self.line(*row)).collect();
        progress.safe_until = self.unsure.iter().map(|row| self.rows[*row].safe_until).min().unwrap_or(0);
        progress.finished_after.clear();
        match self.rows.last() {
            Some(last) if self.is_finished() => progress.finished_through = last.line,
            _ => progress.finished_after.push_str(&String::from_utf8_lossy(&self.marks)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unfinished == 0
    }

    /// Whether the row's agent may be missing.
    pub(super) fn is_conditional(&self, row: usize) -> bool {
        self.rows[row].if_exists
    }

    pub(super) fn has_own_key(&self, row: usize) -> bool {
        self.rows[row].has_own_key
    }

    pub(super) fn line(&self, row: usize) -> u64 {
        self.rows[row].line
    }

    /// Chooses the first unfinished rows of as many agents as possible. Returns these rows, and the request's body.
    pub(super) fn next_request(&mut self) -> (Vec<usize>, String) {
        self.agents.retain_mut(|rows| {
            while rows.front().is_some_and(|row| self.marks[*row] == FINISHED) {
                rows.pop_front();
            }
            !rows.is_empty()
        });
        let per_agent = MAX_BATCH_COMMANDS.div_ceil(self.agents.len().max(1)).min(MAX_LINES_PER_AGENT);
        // A line with its own key forgets a refusal, so its retry could succeed after the agent's later lines. Those
        // lines therefore wait for its outcome.
        let holds_back = |row: &usize| self.rows[*row].has_own_key && self.marks[*row] != FINISHED;
        let candidates = self.agents.iter().flat_map(|rows| {
            let count = rows.iter().take(per_agent).position(holds_back).map_or(per_agent, |at| at + 1);
            rows.iter().take(count)
        });
        let (mut chosen, mut body) = (Vec::new(), BODY_START.to_owned());
        for &row in candidates.filter(|row| self.marks[**row] != FINISHED).take(MAX_BATCH_COMMANDS) {
            let (separator, item) = (if chosen.is_empty() { "" } else { "," }, &self.rows[row].item);
            if body.len() + separator.len() + item.len() + BODY_END.len() > MAX_BODY_BYTES {
                break;
            }
            body.extend([separator, item]);
            chosen.push(row);
        }
        (chosen, body + BODY_END)
    }

    /// Marks a row as unsure. Returns `false` if it was unsure already. A retry never extends the row's `safe_until`.
    pub(super) fn mark_sent(&mut self, row: usize, safe_until: u64) -> bool {
        let is_new = self.unsure.insert(row);
        if is_new || safe_until < self.rows[row].safe_until {
            self.rows[row].safe_until = safe_until;
        }
        is_new
    }

    pub(super) fn mark_unsent(&mut self, row: usize) {
        self.unsure.remove(&row);
    }

    pub(super) fn finish(&mut self, row: usize) {
        self.unsure.remove(&row);
        self.marks[row] = FINISHED;
        self.unfinished -= 1;
    }

    /// Returns the unsure rows that could run twice if they were repeated at the time `now`.
    pub(super) fn forgotten(&self, now: u64) -> Vec<usize> {
        self.unsure.iter().copied().filter(|row| self.rows[*row].safe_until <= now).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::path::Path;

    use super::*;

    /// Reads a chunk from a file that has one line for each pair of an agent's key and a command.
    fn chunk(commands: impl Iterator<Item = (usize, String)>, progress: &Progress) -> Chunk {
        let line = |(key, command)| format!("{{\"module\": \"m\", \"key\": {key}, \"command\": {command}}}\n");
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(commands.map(line).collect::<String>().as_bytes()).unwrap();
        Chunk::read(&mut Lines::new(Path::new("f"), &file).unwrap(), progress, "q", Duration::MAX).unwrap()
    }

    #[test]
    fn a_request_has_the_first_lines_of_many_agents_and_stays_within_the_limits() {
        let new = Progress::default();
        let (rows, _) = chunk((0..2_000).map(|row| (row / 20, "1".to_owned())), &new).next_request();
        assert_eq!(rows, (0..2_000).filter(|row| row % 20 < 10).collect::<Vec<_>>());
        assert_eq!(chunk((0..100).map(|_| (7, "1".to_owned())), &new).next_request().0.len(), MAX_LINES_PER_AGENT);
        let large = (0..3).map(|key| (key, format!("\"{}\"", "x".repeat(400_000))));
        assert_eq!(chunk(large, &new).next_request().0, [0, 1]);
    }

    #[test]
    fn later_lines_of_an_agent_wait_for_the_outcome_of_a_line_that_forgets_refusals() {
        let (plain, own) = ("1", r#"1, "idempotency_key": "withdrawal""#);
        let lines = [(0, plain), (0, own), (0, plain), (1, plain), (1, plain)];
        let mut chunk = chunk(lines.into_iter().map(|(key, line)| (key, line.to_owned())), &Progress::default());
        for _lost_answer in 0..2 {
            let (rows, body) = chunk.next_request();
            assert_eq!((rows, body.matches("forget").count()), (vec![0, 1, 3, 4], 1));
        }
        [0, 1, 3, 4].into_iter().for_each(|row| chunk.finish(row));
        assert_eq!(chunk.next_request().0, [2]);
    }

    #[test]
    fn a_continued_chunk_has_the_same_unfinished_and_unsure_lines() {
        let (mut progress, commands) = (Progress::default(), || (0..6).map(|row| (row % 2, "1".to_owned())));
        let mut first = chunk(commands(), &progress);
        first.finish(0);
        first.finish(3);
        assert!(first.mark_sent(2, 100) && !first.mark_sent(2, 200));
        first.copy_to(&mut progress);
        let mut second = chunk(commands(), &progress);
        assert_eq!(first.next_request().0, [2, 4, 1, 5]);
        assert_eq!(second.next_request().0, [1, 5, 2, 4]);
        assert_eq!((second.forgotten(99), second.forgotten(100)), (vec![], vec![2]));
    }
}
