//! Records all commands that have run, and all answers that were *reported* to clients. The simulated value is a list
//! to which clients append items. The ledger checks each event immediately, so a violation is found in the step that
//! causes it. The events are on the left, and their checks are on the right:
//!
//! ```text
//! an entry runs           its item is the next one in the list, with the same result on all nodes
//!                         a client requested the item, it runs only once, and it was not refused
//! a value is checked      the node's list is the ledger's list as of the node's last applied entry
//! a command is answered   the item is at the reported position, after all items reported before the request
//! a read is answered      the result is a prefix of the list, with all items reported before the request
//! ```
//!
//! The list is the order in which commands took effect. So these checks are enough to verify linearizability (Herlihy
//! and Wing 1990), without searching for an order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::value::{ChainChange, chained};
use crate::sessions::shared_entry::MAX_COMMANDS;

/// The commands and answers of one simulation run.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The commands that ran, keyed by their `Context::index`. The first node that runs a command records the result.
    ran: BTreeMap<u64, Ran>,
    /// The hash of each prefix of the list. `hashes[0]` is the hash of the prefix of length 1.
    hashes: Vec<u64>,
    /// The position of each item in the list, counted from 1.
    places: BTreeMap<u64, u64>,
    /// Clients have requested the items `1..=asked_for`.
    asked_for: u64,
    /// The items whose clients were told that the append did not happen.
    refused: BTreeSet<u64>,
    /// The maximum list length that has been reported to any client, over time. A `(time, length)` pair is added
    /// whenever the maximum grows.
    reported: Vec<(Duration, u64)>,
    /// Maps a replica's last applied index to the settings that the replica had at that index. The settings are
    /// represented by a number: see `settings.rs`.
    settings: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Ran {
    change: ChainChange,
    /// The length of the list after the command.
    length: u64,
    hash: u64,
}

impl Ledger {
    /// Returns the number of the next item that a client requests. The first one is 1.
    pub(crate) fn next_item(&mut self) -> u64 {
        self.asked_for += 1;
        self.asked_for
    }

    /// The maximum list length that has been reported to any client.
    pub(crate) fn reported(&self) -> u64 {
        self.reported.last().map_or(0, |&(_, length)| length)
    }

    /// The maximum list length that had been reported to any client before `at`.
    pub(crate) fn reported_before(&self, at: Duration) -> u64 {
        let before = self.reported.partition_point(|&(reported_at, _)| reported_at < at);
        before.checked_sub(1).map_or(0, |last| self.reported[last].1)
    }

    /// The `Context::index` of the last command that ran.
    pub(crate) fn last_index(&self) -> u64 {
        self.ran.last_key_value().map_or(0, |(&index, _)| index)
    }

    /// Checks an entry that a node has run, and the resulting length and hash of the node's list.
    pub(crate) fn runs(&mut self, index: u64, change: ChainChange, length: u64, hash: u64) -> Result<(), String> {
        let ran = Ran { change, length, hash };
        if let Some(first) = self.ran.get(&index) {
            return if *first == ran {
                Ok(())
            } else {
                Err(format!("{ran:x?} at index {index}, but another node ran {first:x?}"))
            };
        }
        let last = self.last_index();
        if index < last {
            return Err(format!("{change:?} runs at index {index}, which other nodes have skipped to reach {last}"));
        }
        let (before, hash_before) = (self.length(), self.hash(self.length()));
        let expected = match change {
            ChainChange::Append(item) => Ran { change, length: before + 1, hash: chained(hash_before, item) },
            ChainChange::Pad(_) => Ran { change, length: before, hash: hash_before },
        };
        if ran != expected {
            return Err(format!("{ran:x?} at index {index}, but {expected:x?} is next"));
        }
        if let ChainChange::Append(item) = change {
            self.append(item, hash)?;
        }
        self.ran.insert(index, ran);
        Ok(())
    }

    fn append(&mut self, item: u64, hash: u64) -> Result<(), String> {
        let place = self.length() + 1;
        if item == 0 || item > self.asked_for {
            return Err(format!("no client has requested {item}, but it is at position {place}"));
        }
        if self.refused.contains(&item) {
            return Err(format!("{item} is at position {place}, but its client was told it was not appended"));
        }
        if let Some(before) = self.places.insert(item, place) {
            return Err(format!("{item} runs twice: at positions {before} and {place}"));
        }
        self.hashes.push(hash);
        Ok(())
    }

    /// Checks the list of a node that has applied all entries up to `index`.
    pub(crate) fn sees_state(&self, index: u64, length: u64, hash: u64) -> Result<(), String> {
        let expected = self.ran.range(..=index).next_back().map_or((0, 0), |(_, ran)| (ran.length, ran.hash));
        if (length, hash) == expected {
            return Ok(());
        }
        Err(format!("{length} items ({hash:x}) at index {index}, where others have {} ({:x})", expected.0, expected.1))
    }

    /// Checks that the leader with the highest term has every entry that ever ran. `last` is the last index in the
    /// leader's log.
    pub(crate) fn sees_newest_leader(&self, last: Option<u64>) -> Result<(), String> {
        let entry = self.last_index() / MAX_COMMANDS as u64;
        if self.ran.is_empty() || last >= Some(entry) {
            return Ok(());
        }
        Err(format!("the leader's log ends at {last:?}, but entry {entry} has already run"))
    }

    /// Checks the settings of a replica that has applied all entries up to `index`.
    pub(crate) fn sees_settings(&mut self, index: u64, settings: u64) -> Result<(), String> {
        match *self.settings.entry(index).or_insert(settings) {
            first if first == settings => Ok(()),
            first => Err(format!("settings {settings} at index {index}, where others have {first}")),
        }
    }

    /// Checks the acknowledgement of an item. `reported` is the maximum list length that had been reported to any
    /// client before the request.
    pub(crate) fn acknowledges(&mut self, item: u64, place: u64, reported: u64, now: Duration) -> Result<(), String> {
        match self.places.get(&item) {
            Some(&found) if found == place => {}
            found => return Err(format!("{item} is acknowledged at position {place}, but is at {found:?}")),
        }
        if place <= reported {
            return Err(format!(
                "{item} is at position {place}, but {reported} items were reported before its request"
            ));
        }
        self.note_reported(place, now);
        Ok(())
    }

    /// Checks a refusal: an answer which says that an item was not appended and never will be.
    pub(crate) fn refuses(&mut self, item: u64) -> Result<(), String> {
        self.refused.insert(item);
        match self.places.get(&item) {
            Some(place) => Err(format!("{item} is at position {place}, but its client was told it was not appended")),
            None => Ok(()),
        }
    }

    /// Checks the answer to a read. The read must have seen at least `needed` items.
    pub(crate) fn answers(&mut self, length: u64, hash: u64, needed: u64) -> Result<(), String> {
        if length > self.length() || self.hash(length) != hash {
            return Err(format!("a read sees {length} items ({hash:x}), which the list never had"));
        }
        if length < needed {
            return Err(format!("a read sees {length} items, but {needed} were reported before its request"));
        }
        Ok(())
    }

    /// Records that a list length was reported to a client. Later operations must see at least this length. Do not call
    /// this for a read with bounded staleness, because later operations may see a shorter list than that read.
    pub(crate) fn note_reported(&mut self, length: u64, now: Duration) {
        if length > self.reported() {
            self.reported.push((now, length));
        }
    }

    fn length(&self) -> u64 {
        self.hashes.len() as u64
    }

    fn hash(&self, length: u64) -> u64 {
        let last = length.checked_sub(1).and_then(|last| self.hashes.get(last as usize));
        last.copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An event, which the ledger checks when it happens.
    #[derive(Clone, Copy)]
    enum Event {
        Ask,
        Runs(u64, ChainChange),
        /// A node runs an entry. The last field is the resulting length of its list, which may differ from the length
        /// on the first node that ran the entry.
        RunsElsewhere(u64, ChainChange, u64),
        State(u64, u64),
        Acknowledge(u64, u64, u64),
        Refuse(u64),
        /// The length that the read returned, and the minimum length that it was allowed to return.
        Read(u64, u64),
        ReadWithin(u64, u64),
    }

    fn hash_of(length: u64) -> u64 {
        (1..=length).fold(0, chained)
    }

    fn check(events: &[Event]) -> Result<(), String> {
        let mut ledger = Ledger::default();
        let mut length = 0;
        for (at, &event) in (1..).zip(events) {
            let now = Duration::from_millis(10 * at);
            match event {
                Event::Ask => drop(ledger.next_item()),
                Event::Runs(index, change) => {
                    let is_append = matches!(change, ChainChange::Append(_));
                    length += u64::from(is_append);
                    let before = hash_of(length - u64::from(is_append));
                    let hash = if let ChainChange::Append(item) = change { chained(before, item) } else { before };
                    ledger.runs(index, change, length, hash)?;
                }
                Event::RunsElsewhere(index, change, length) => ledger.runs(index, change, length, hash_of(length))?,
                Event::State(index, length) => ledger.sees_state(index, length, hash_of(length))?,
                Event::Acknowledge(item, place, reported) => ledger.acknowledges(item, place, reported, now)?,
                Event::Refuse(item) => ledger.refuses(item)?,
                Event::Read(length, needed) => {
                    ledger.answers(length, hash_of(length), needed)?;
                    ledger.note_reported(length, now);
                }
                Event::ReadWithin(length, age) => {
                    let needed = ledger.reported_before(now.saturating_sub(Duration::from_millis(age)));
                    ledger.answers(length, hash_of(length), needed)?;
                }
            }
        }
        Ok(())
    }

    #[test]
    fn a_violation_is_reported_when_it_happens() {
        use Event::{Acknowledge, Ask, Read, ReadWithin, Refuse, Runs, RunsElsewhere, State};
        let (one, two, pad) = (ChainChange::Append(1), ChainChange::Append(2), ChainChange::Pad(7));
        let table: [(&str, &[Event], Option<&str>); 18] = [
            ("in order", &[Ask, Runs(3, one), Acknowledge(1, 1, 0), Ask, Runs(4, two), Acknowledge(2, 2, 1)], None),
            ("on two nodes", &[Ask, Runs(3, one), RunsElsewhere(3, one, 1), Runs(4, pad)], None),
            ("an item that no client requested", &[Runs(3, one)], Some("no client has requested 1")),
            ("an item runs twice", &[Ask, Runs(3, one), Runs(4, one)], Some("1 runs twice")),
            ("two items at one index", &[Ask, Ask, Runs(3, one), RunsElsewhere(3, two, 1)], Some("node ran")),
            ("a list with a wrong length", &[Ask, RunsElsewhere(3, one, 2)], Some("is next")),
            ("a skipped entry runs", &[Ask, Ask, Runs(4, one), RunsElsewhere(3, two, 1)], Some("have skipped")),
            ("an item runs after its refusal", &[Ask, Refuse(1), Runs(3, one)], Some("was not appended")),
            ("an item is refused after it ran", &[Ask, Runs(3, one), Refuse(1)], Some("was not appended")),
            ("an acknowledged item is missing", &[Ask, Acknowledge(1, 1, 0)], Some("acknowledged at position 1")),
            ("a position that is too early", &[Ask, Runs(3, one), Acknowledge(1, 1, 1)], Some("before its request")),
            ("states that match their indexes", &[Ask, Runs(3, one), State(2, 0), State(3, 1), State(9, 1)], None),
            ("a state that lacks an entry", &[Ask, Runs(3, one), State(3, 0)], Some("where others have 1")),
            ("a read", &[Ask, Runs(3, one), Acknowledge(1, 1, 0), Read(1, 1)], None),
            ("a stale read", &[Ask, Runs(3, one), Acknowledge(1, 1, 0), Read(0, 1)], Some("before its request")),
            ("a state that never existed", &[Ask, Read(1, 0)], Some("list never had")),
            ("at the staleness bound", &[Ask, Runs(3, one), Acknowledge(1, 1, 0), ReadWithin(0, 10)], None),
            ("too stale", &[Ask, Runs(3, one), Acknowledge(1, 1, 0), ReadWithin(0, 9)], Some("before its request")),
        ];
        for (name, events, wrong) in table {
            match (check(events), wrong) {
                (Ok(()), None) => {}
                (Err(error), Some(wrong)) => assert!(error.contains(wrong), "{name}: {error}"),
                (outcome, _) => panic!("{name}: {outcome:?}"),
            }
        }
    }
}
