//! Builds the entry for a change. Each replica does this by comparing the agent's cell before and after the change, so
//! the log only needs to carry the [`Reason`].

use raft_kv::{HistoryEntry, Next, RowWrite, Rows, fingerprint};
use rafted_value::{Context, LogTime, encode_to_vec};

use crate::stored::history::{
    Before, Cause, Details, Encoded, Entry, MAX_MESSAGE_BYTES, Reason, RowChange, SentEffect, TimerChange,
};
use crate::stored::message::AgentCell;
use crate::stored::named_timers::{MAX_READ_TIMERS, NamedTimers, TIMERS, read_timer};
use crate::stored::patch;
use crate::stored::sender::Sender;
use crate::stored::timers::{Schedule, tick_begins};

/// An entry shows only the size of a larger row or effect.
const MAX_ITEM_BYTES: usize = 2 << 10;

/// An entry shows at most this many rows.
const MAX_SHOWN_ROWS: usize = 20;

/// About one in this many entries has the whole state, so that no reader needs many patches.
const ENTRIES_PER_WHOLE_STATE: u64 = 64;

/// Returns the encoded entry, or `None` if nothing has changed.
pub(crate) fn entry(
    context: &Context<'_>,
    key: &str,
    (current, next): (Option<&AgentCell>, &Next<AgentCell>),
    (mut reason, reply): (Reason, Option<&[u8]>),
) -> Option<HistoryEntry> {
    let next = match next {
        Next::Keep => return None,
        Next::Set(next) => Some(next),
        Next::Remove => None,
    };
    let incarnation = next.or(current)?.activation.incarnation;
    let current = current.filter(|cell| cell.activation.incarnation == incarnation);
    let [before, after] = [current, next].map(|cell| cell.filter(|cell| cell.state.is_some()));
    let effects = if reason.cause == Cause::Restore { Vec::new() } else { new_effects(current, next) };
    let end_of_feed = |cell: Option<&AgentCell>| Some(cell?.feed()?.newest.end());
    // A stream has many messages per second, whose entries would displace the real changes.
    let has_told = next.is_some() && !reason.is_stream() && end_of_feed(current) != end_of_feed(next);
    if is_same(before, after) && effects.is_empty() && !has_told && !matches!(reason.cause, Cause::Rewind(_)) {
        return None;
    }
    let mut details = Details { effects, ..Details::default() };
    details.add_rows(context, key, (before, after), &mut reason);
    details.add_timeout(context, (before, after), reason.cause);
    let reply = reason.command.as_ref().zip(reply).filter(|_| reason.cause == Cause::Command);
    let reply = reply.map(|(command, reply)| Encoded::new(command.version, reply, MAX_MESSAGE_BYTES));
    let details = (details != Details::default()).then(|| Box::new(details));
    let is_named = before.iter().chain(&after).all(|cell| cell.name != 0);
    let before = before.map(|before| Before::new(context, before, after));
    Some(encoded(&Entry { incarnation, reason, reply, before, details }, is_named))
}

/// Returns the first entry of an agent that has forgotten, unless it has ended. Of the reason, only the sender remains.
pub(crate) fn entry_of_forgetting(
    context: &Context<'_>,
    next: &Next<AgentCell>,
    reason: Reason,
) -> Option<HistoryEntry> {
    let Next::Set(cell @ AgentCell { state: Some(_), .. }) = next else { return None };
    let reason = Reason { sender: reason.sender.map(|sender| Sender::apart(sender).0), ..Cause::Forget.into() };
    let (incarnation, before) = (cell.activation.incarnation, Some(Before::new(context, cell, Some(cell))));
    Some(encoded(&Entry { incarnation, reason, reply: None, before, details: None }, cell.name != 0))
}

fn encoded(entry: &Entry, is_named: bool) -> HistoryEntry {
    // A panic makes the command fail, so the history never misses a change.
    let bytes = encode_to_vec(entry).expect("the change is below 2 GiB");
    HistoryEntry { weight: if is_named { bytes.len() as u32 } else { 0 }, bytes }
}

/// Replicas may encode an unnamed state differently, so it always counts as changed.
fn is_same(before: Option<&AgentCell>, after: Option<&AgentCell>) -> bool {
    let (Some(before), Some(after)) = (before, after) else { return before.is_none() && after.is_none() };
    before.name != 0
        && after.name != 0
        && (before.version, before.schedule, &before.state) == (after.version, after.schedule, &after.state)
        && before.rows == after.rows
}

fn new_effects(before: Option<&AgentCell>, after: Option<&AgentCell>) -> Vec<SentEffect> {
    let [before, after] = [before, after].map(|cell| cell?.outbox.as_deref());
    let kinds = after.into_iter().flat_map(|outbox| outbox.added_since(before)).map(|effect| &effect.kind);
    Vec::from_iter(kinds.map(|kind| SentEffect {
        target: kind.target(),
        is_for_sink: kind.command().is_none(),
        content: Encoded::new(kind.command().map_or(0, |(version, _)| version), kind.payload(), MAX_ITEM_BYTES),
    }))
}

impl Before {
    fn new(context: &Context<'_>, cell: &AgentCell, after: Option<&AgentCell>) -> Self {
        let (&AgentCell { version, form, tick_millis, schedule, .. }, rows) = (cell, cell.rows.clone());
        let state = cell.state.as_deref().unwrap_or_default();
        let is_whole = fingerprint(&context.table_seed().to_le_bytes()).is_multiple_of(ENTRIES_PER_WHOLE_STATE);
        let base = after.filter(|after| after.name != 0 && !is_whole).and_then(|after| after.state.as_deref());
        let (state, is_patch) = base
            .and_then(|base| patch::make(base, state))
            .map_or_else(|| (state.to_vec(), false), |patch| (patch, true));
        Self { version, form, tick_millis, schedule, state, is_patch, rows }
    }
}

/// The agent before and after a change; `None` if it does not exist.
type Sides<'a> = (Option<&'a AgentCell>, Option<&'a AgentCell>);

impl Details {
    fn add_rows(&mut self, context: &Context<'_>, key: &str, (before, after): Sides<'_>, reason: &mut Reason) {
        let (no_rows, now) = (Rows::default(), context.log_time());
        let [old, new] = [before, after].map(|cell| cell.map_or(&no_rows, |cell| &cell.rows));
        if old == new {
            return;
        }
        for (name, ..) in old.collections().chain(new.collections()).filter(|(name, ..)| *name != TIMERS) {
            let counts = (name.to_owned(), count(old, name), count(new, name));
            if counts.1 != counts.2 && !self.collections.contains(&counts) {
                self.collections.push(counts);
            }
        }
        let Some(after) = after else {
            // A tick fires only the earliest timers, so the list includes all that have fired.
            for (name, due) in NamedTimers::new(old.open(context, key, TIMERS)).after(None).take(MAX_READ_TIMERS) {
                self.fired.extend((reason.cause == Cause::Timer && due <= now).then(|| name.clone()));
                self.timers.push(TimerChange { name, before: Some(due), after: None });
            }
            return;
        };
        // A restore or a rewind replaces all rows, so its writes say nothing about single rows.
        let is_shown = matches!(reason.cause, Cause::Command | Cause::Timer);
        let shown = |value: Option<&[u8]>| value.map(|value| Encoded::new(after.version, value, MAX_ITEM_BYTES));
        self.undo = new.undo(old, context, key, |write| match write.collection {
            _ if !is_shown => {}
            TIMERS => self.add_timer(&write, now, reason),
            _ if self.rows.len() == MAX_SHOWN_ROWS => self.more_rows += 1,
            collection => self.rows.push(RowChange {
                collection: collection.to_owned(),
                key: write.key.to_vec(),
                before: shown(write.before.as_deref()),
                after: shown(write.after),
            }),
        });
    }

    fn add_timer(&mut self, write: &RowWrite<'_>, now: LogTime, reason: &mut Reason) {
        let [before, after] = [write.before.as_deref(), write.after].map(|value| read_timer(write.key, value?));
        let Some((name, _)) = before.as_ref().or(after.as_ref()) else { return };
        let [before, after] = [&before, &after].map(|found| found.as_ref().map(|(_, timer)| timer));
        if let Some(due) = before.filter(|timer| reason.cause == Cause::Timer && timer.due <= now)
            && !after.is_some_and(|after| after.is_retry_of(due))
        {
            self.fired.push(name.clone());
            let call = &due.command;
            reason.command.get_or_insert_with(|| Encoded::new(call.version, &call.bytes, MAX_MESSAGE_BYTES));
        }
        let [before, after] = [before, after].map(|timer| timer.map(|timer| timer.due));
        self.timers.push(TimerChange { name: name.clone(), before, after });
    }

    /// Adds the timeout of an agent without named timers.
    fn add_timeout(&mut self, context: &Context<'_>, (before, after): Sides<'_>, cause: Cause) {
        let own = [before, after].map(|cell| cell.filter(|cell| count(&cell.rows, TIMERS) == 0));
        let [old, new] = own.map(|cell| match cell?.schedule {
            Schedule::Timeout { due } => Some(tick_begins(due, cell?.tick_interval())),
            _ => None,
        });
        if old == new {
            return;
        }
        self.timers.push(TimerChange { name: String::new(), before: old, after: new });
        let is_retry = before.zip(after).is_some_and(|(before, after)| {
            (before.name, before.retried(before.moment(context))) == (after.name, after.schedule)
        });
        self.fired.extend((cause == Cause::Timer && !(is_retry && self.effects.is_empty())).then(String::new));
    }
}

/// Returns the number of rows in a collection.
pub(super) fn count(rows: &Rows, collection: &str) -> u64 {
    rows.collections().find(|(name, ..)| *name == collection).map_or(0, |(_, count, _)| count)
}
