//! Answers the queries about an agent's history, on its shard.

use raft_kv::{RowBatch, time_of_version};
use rafted_value::{Context, LogTime, decode, encode_to_vec};

use super::entries::Entries;
use crate::stored::history::{Encoded, Entry};
use crate::stored::message::AgentCell;

/// A page shows only the size of a larger state.
const MAX_STATE_BYTES: usize = 256 << 10;

/// An answer ends once entries and states of this size were read. Commands may wait meanwhile.
const READ_BYTES: usize = 1 << 20;

rafted_value::messages! {
    /// Asks about the entries from the id `first` up to, but not including, `end`.
    pub(crate) struct Query {
        pub(crate) incarnation: u64,
        pub(crate) first: u64,
        pub(crate) end: u64,
        /// How many of the newest entries the answer shows.
        pub(crate) limit: u32,
        /// Whether the answer also counts the further entries.
        pub(crate) counts: bool,
    }

    #[derive(Default)]
    pub(crate) struct Answer {
        pub(crate) earliest: Option<LogTime>,
        pub(crate) now: LogTime,
        pub(crate) shown: Vec<Shown>,
        pub(crate) changes: u64,
        pub(crate) effects_sent: u64,
        pub(crate) effects_received: u64,
        /// If entries are left, the `end` for the next query.
        pub(crate) next: Option<u64>,
        /// If all entries are counted, the state before them.
        pub(crate) oldest_state: Option<Encoded>,
    }

    pub(crate) struct Shown {
        pub(crate) id: u64,
        /// The entry without the data that only a rewind needs.
        pub(crate) entry: Entry,
        pub(crate) before: Option<Encoded>,
        pub(crate) after: Option<Encoded>,
    }
}

/// Returns the encoded [`Answer`] to an encoded [`Query`].
pub(crate) fn answer(
    context: &Context<'_>,
    now: LogTime,
    (key, current): (&str, Option<&AgentCell>),
    earliest: Option<LogTime>,
    query: &[u8],
) -> Option<Vec<u8>> {
    let mut query: Query = decode(query).ok()?;
    let mut answer = Answer { earliest, now, ..Answer::default() };
    if let Some(entries) = earliest.and_then(|earliest| Entries::open(context, key, query.incarnation, earliest)) {
        if let Some(id) = entries.forgotten_before() {
            (answer.earliest, query.first) = (Some(time_of_version(id)), query.first.max(id));
        }
        answer.read(&entries, current.filter(|cell| cell.activation.incarnation == query.incarnation), &query);
    }
    encode_to_vec(&answer).ok()
}

impl Answer {
    fn read(&mut self, entries: &Entries<'_>, current: Option<&AgentCell>, query: &Query) {
        let (mut state, mut bytes) = (entries.state_before(query.end, current), 0);
        for (id, mut entry, stored) in entries.newest_first(query.first, query.end) {
            let is_shown = self.shown.len() < query.limit as usize;
            if bytes >= READ_BYTES || !(is_shown || query.counts) {
                self.next = Some(id + 1);
                return;
            }
            bytes += stored.bytes.len();
            self.changes += 1;
            self.effects_sent += entry.details.as_ref().map_or(0, |details| details.effects.len() as u64);
            self.effects_received += u64::from(entry.reason.is_effect || entry.reason.is_from_task());
            if is_shown {
                let after = shown(&state);
                state = entries.undo(state, entry.before.take());
                bytes += state.as_ref().map_or(0, |(_, state)| state.len().min(MAX_STATE_BYTES));
                entry.details.iter_mut().for_each(|details| details.undo = RowBatch::default());
                self.shown.push(Shown { id, entry, before: shown(&state), after });
            }
        }
        if query.counts {
            self.oldest_state = shown(&entries.state_before(query.first, current));
        }
    }
}

fn shown(state: &Option<(u32, Vec<u8>)>) -> Option<Encoded> {
    state.as_ref().map(|(version, state)| Encoded::new(*version, state, MAX_STATE_BYTES))
}
