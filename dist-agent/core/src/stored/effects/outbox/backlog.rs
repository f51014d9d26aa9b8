//! Stores long queues of deliveries in rows, so that a command costs the same however many of them wait.
//!
//! An agent's deliveries to one sink form a *lane*. The lane's *head* consists of ordinary effects in the outbox. Once
//! the head is full, further deliveries go to a *backlog*: one entry of the outbox, which stands for many rows.
//!
//! ```text
//!   new delivery --the head has room, and no backlog follows it--> head --> sink
//!         '--> backlog --the head is empty--------------------------^
//! ```
//!
//! Only the head is sent, claimed and answered. A backlog shares the fate of its outbox: it outlives the agent's state,
//! and no history or rewind covers it. It can also become one dead letter, and keeps its rows then.
//!
//! The rows are no part of a decision. Each replica writes them when it applies a command, so the constants in this
//! file are stored forms. The deliveries of declared timers stay in the outbox, where their timers find them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::ops::Bound::Unbounded;
use std::ops::Range;

use raft_kv::{Rows, fingerprint};
use rafted_value::{Context, LogTime};

use super::{
    ERASED_HOPS, EffectId, HOUR_MILLIS, Outbox, OutboxEpoch, PendingEffect, SERIALS_PER_HOUR, SERIALS_PER_MILLI,
};
use crate::rules::Rules;
use crate::stored::effects::EffectKind;
use crate::stored::effects::dead_letter::{DeadLetter, SAVED_WHILE_WAITING};

/// A head with this many deliveries takes no new ones. Each command copies the head.
pub(crate) const HEAD_ITEMS: usize = 128;
/// An empty head gets up to this many deliveries from its backlog, which is enough for the largest batch.
pub(crate) const REFILLED_ITEMS: usize = 1_000;
/// The maximum size of the payloads in a head with more than one delivery.
const HEAD_BYTES: usize = 256 << 10;

/// A delivery counts toward its sink's limit with its payload, and with this many bytes.
const BYTES_PER_ITEM: u64 = 64;

/// The name of the collection. A row's value is a payload, which may fill the row. So the key has all other data:
///
/// ```text
///   number | log time of the epoch | index of the epoch | serial | hops | ROW_TAG       (each a big-endian u64)
/// ```
const ITEMS: &str = "backlog";
const ROW_TAG: u64 = u64::from_be_bytes(*b"\xFFbacklog");

rafted_value::messages! {
    /// Consecutive deliveries to one sink.
    #[derive(Default)]
    pub struct Backlog {
        pub(crate) sink: String,
        pub(crate) count: u64,
        payload_bytes: u64,
        /// The rows, oldest first. Only a restore creates more than one part.
        parts: Vec<Rows>,
    }
}

impl Eq for Backlog {}

/// The end of a lane.
#[derive(Default)]
struct Tail {
    items: usize,
    bytes: usize,
    /// If the lane ends with a backlog, its position in the outbox.
    backlog: Option<usize>,
}

/// Whether deliveries can go to backlogs. Once they have, that also holds for commands in older formats.
pub(super) fn uses_backlogs(context: &Context<'_>, outbox: Option<&Outbox>) -> bool {
    Rules::of(context).has_backlogs || outbox.is_some_and(|it| it.kinds().any(EffectKind::is_backlog))
}

/// Whether a key in a page of a backup belongs to a backlog. Such a key begins with the id of its collection.
pub(crate) fn is_backlog_row(key: &[u8]) -> bool {
    key.get(size_of::<u64>()..).and_then(read_key).is_some()
}

/// Returns the number of a row, and the id and the hops of its delivery.
fn read_key(key: &[u8]) -> Option<(u64, EffectId, u8)> {
    let words = <[[u8; 8]; 6]>::try_from(key.as_chunks::<8>().0).ok()?;
    let [number, log_time, index, serial, hops, tag] = words.map(u64::from_be_bytes);
    let id = EffectId { epoch: OutboxEpoch { log_time, index }, serial };
    (tag == ROW_TAG).then_some((number, id, u8::try_from(hops).ok()?))
}

/// New rows get their place in the table from the context's seed. So all that one command creates need different seeds.
fn salted<'a>(context: &Context<'a>, salt: u64) -> Context<'a> {
    let seed = fingerprint([context.table_seed(), ROW_TAG, salt].map(u64::to_le_bytes).as_flattened());
    context.table().map_or(*context, |table| context.with_table(table, seed))
}

impl EffectKind {
    /// The number of effects for which this entry of an outbox stands.
    pub fn count(&self) -> u64 {
        if let Self::Backlog(backlog) = self { backlog.count } else { 1 }
    }

    pub fn is_backlog(&self) -> bool {
        matches!(self, Self::Backlog(_))
    }

    pub(crate) fn sink(&self) -> Option<&str> {
        match self {
            Self::Backlog(backlog) => Some(&backlog.sink),
            _ => self.delivery().map(|(sink, _)| sink),
        }
    }

    /// Visits the payload of each delivery that this entry of the agent `key` stands for, until `visit` returns `None`.
    pub(crate) fn visit_payloads(&self, context: &Context<'_>, key: &str, mut visit: impl FnMut(&[u8]) -> Option<()>) {
        match self {
            Self::Backlog(backlog) => backlog.parts.iter().try_for_each(|rows| {
                rows.open(context, key, ITEMS).range(Unbounded, Unbounded).try_for_each(|(_, payload)| visit(&payload))
            }),
            _ => visit(self.payload()),
        };
    }

    /// How much this entry counts toward the limit of its sink.
    pub(crate) fn weight(&self) -> u64 {
        let bytes = if let Self::Backlog(backlog) = self { backlog.payload_bytes } else { self.payload().len() as u64 };
        bytes + self.count() * BYTES_PER_ITEM
    }
}

impl PendingEffect {
    /// Returns the id that the sink gets. `epoch` is that of the outbox.
    pub(crate) fn delivery_id(&self, epoch: OutboxEpoch) -> EffectId {
        self.kind.kept_id().unwrap_or(EffectId { epoch, serial: self.serial })
    }
}

impl EffectId {
    /// Returns when the effect was made, or the beginning of its epoch if its number contains no time.
    pub(crate) fn time(self) -> LogTime {
        let hours = (self.serial / SERIALS_PER_HOUR).checked_sub(1);
        let age = hours.map_or(0, |hours| hours * HOUR_MILLIS + self.serial % SERIALS_PER_HOUR / SERIALS_PER_MILLI);
        LogTime::from_millis(self.epoch.log_time + age)
    }
}

impl Backlog {
    fn new(sink: &str) -> Box<Self> {
        Box::new(Self { sink: sink.to_owned(), ..Self::default() })
    }

    /// Distinguishes this backlog from the agent's other ones, even after a restore.
    pub(crate) fn stamp(&self) -> u64 {
        self.parts.first().map_or(0, Rows::stamp)
    }

    fn count_in(&mut self, delivery: &PendingEffect) {
        self.count += 1;
        self.payload_bytes += delivery.kind.payload().len() as u64;
    }

    /// Removes the deliveries for a new head, and returns their ids, hops and payloads.
    fn take_head(&mut self, context: &Context<'_>, key: &str) -> Vec<(EffectId, u8, Vec<u8>)> {
        let Some(rows) = self.parts.first_mut() else { return Vec::new() };
        let mut items = rows.open(context, key, ITEMS);
        let (mut head, mut bytes, mut next) = (Vec::new(), 0, items.counter() - items.len());
        for (row, payload) in items.range(Unbounded, Unbounded).take(REFILLED_ITEMS) {
            let Some((_, id, hops)) = read_key(&row).filter(|(number, ..)| *number == next) else { break };
            if !head.is_empty() && bytes + payload.len() > HEAD_BYTES {
                break;
            }
            head.push((id, hops, payload.to_vec()));
            (bytes, next) = (bytes + payload.len(), next + 1);
        }
        if head.is_empty() {
            // The replica stops, and discards the result.
            context.table().inspect(|table| table.fail(&format!("delivery {next} of an agent's backlog is missing")));
        } else if next == items.counter() {
            self.parts.remove(0);
        } else {
            items.trim_before(&next.to_be_bytes());
            rows.store(context, ITEMS, items).expect("the collection was opened from these rows");
        }
        self.count -= head.len() as u64;
        self.payload_bytes -= bytes as u64;
        head
    }
}

/// Appends deliveries of the agent `key` to a part of a backlog.
fn append(context: &Context<'_>, (key, epoch): (&str, OutboxEpoch), mut rows: Rows, new: &[PendingEffect]) -> Rows {
    let mut items = rows.open(context, key, ITEMS);
    for effect in new {
        let (number, id) = (items.counter(), effect.delivery_id(epoch));
        let row = [number, id.epoch.log_time, id.epoch.index, id.serial, u64::from(effect.hops), ROW_TAG];
        let row = row.map(u64::to_be_bytes);
        items.put_new(row.as_flattened(), effect.kind.payload()).expect("no effect is larger than a row");
        items.set_counter(number + 1);
    }
    let context = salted(context, new.first().map_or(0, |first| first.serial));
    rows.store(&context, ITEMS, items).expect("the collection was opened from these rows");
    rows
}

impl Outbox {
    /// The number of waiting effects, including those in backlogs.
    pub fn waiting_count(&self) -> u64 {
        self.waiting.iter().map(|effect| effect.kind.count()).sum()
    }

    /// Returns the rows of all backlogs, including those that are dead letters.
    pub(crate) fn backlog_rows(&self) -> Vec<&Rows> {
        let mut all = Vec::new();
        for kind in self.kinds() {
            if let EffectKind::Backlog(backlog) = kind {
                all.extend(&backlog.parts);
            }
        }
        all
    }

    pub(crate) fn backlog_rows_mut(&mut self) -> Vec<&mut Rows> {
        let (waiting, mut all) = (self.waiting.iter_mut().map(|effect| &mut effect.kind), Vec::new());
        for kind in waiting.chain(self.dead.iter_mut().map(|letter| &mut letter.kind)) {
            if let EffectKind::Backlog(backlog) = kind {
                all.extend(&mut backlog.parts);
            }
        }
        all
    }

    /// Completes the change from `before`: moves new deliveries to backlogs, and refills empty heads. Earlier
    /// deliveries stay where they are, because they may be in flight.
    pub(crate) fn store_backlogs(&mut self, context: &Context<'_>, key: &str, before: Option<&Self>) {
        if !self.may_need_backlogs(context) {
            return;
        }
        let end = self.waiting.len();
        for (at, new) in self.divert(end - self.added_since(before).len()..end) {
            if let EffectKind::Backlog(backlog) = &mut self.waiting[at].kind {
                let last = backlog.parts.pop().unwrap_or_default();
                backlog.parts.push(append(context, (key, self.epoch), last, &new));
            }
        }
        self.refill(context, key);
    }

    /// Keeps the leader's predicted outbox small: it only counts the deliveries behind the heads. Those that are new
    /// since `before` stay, because the size of a prediction limits a log entry with many timeouts.
    pub(crate) fn predict_backlogs(&mut self, context: &Context<'_>, before: Option<&Self>) {
        if self.may_need_backlogs(context) {
            self.divert(0..self.waiting.len() - self.added_since(before).len());
        }
    }

    /// Connects the backlogs of a saved outbox with their rows, and turns each lane with a backlog into one dead
    /// letter. Returns `false` if rows are missing. `stored` has the rows of the agent that the restore replaces.
    pub(crate) fn restore_backlogs(&mut self, context: &Context<'_>, key: &str, stored: &[&Rows]) -> bool {
        for rows in self.backlog_rows_mut() {
            // A repeated command finds no staged rows, because the first one has used them.
            let same = stored.iter().copied().find(|stored| stored.stamp() == rows.stamp()).cloned();
            let context = salted(context, rows.stamp());
            let Some(restored) = take(rows).restored(&context, key).or(same) else { return false };
            *rows = restored;
        }
        while let Some(sink) = self.waiting.iter().find(|it| it.kind.is_backlog()).map(|it| it.kind.target()) {
            let lane = Vec::from_iter(self.waiting.extract_if(.., |effect| effect.kind.has_target(&sink)));
            let mut all = Backlog::new(&sink);
            // Restored parts must stay unchanged here, because the shard recognizes staged rows by their stamp.
            for run in lane.chunk_by(|one, next| !one.kind.is_backlog() && !next.kind.is_backlog()) {
                if let EffectKind::Backlog(saved) = &run[0].kind {
                    all.count += saved.count;
                    all.payload_bytes += saved.payload_bytes;
                    all.parts.extend_from_slice(&saved.parts);
                } else {
                    run.iter().for_each(|delivery| all.count_in(delivery));
                    all.parts.push(append(context, (key, self.epoch), Rows::default(), run));
                }
            }
            let first = lane[0].delivery_id(self.epoch).name(key);
            let reason = format!("{SAVED_WHILE_WAITING}; its deliveries keep their idempotency keys, from {first} on");
            self.dead.push(DeadLetter { kind: EffectKind::Backlog(all), reason });
        }
        true
    }

    /// Returns `false`, without allocating, while the agent's sinks keep up.
    fn may_need_backlogs(&self, context: &Context<'_>) -> bool {
        let mut bytes = 0;
        let mut deliveries = self.waiting.iter().filter(|effect| effect.kind.sink().is_some()).enumerate();
        let is_long = deliveries.any(|(earlier, effect)| {
            bytes += effect.kind.payload().len();
            earlier >= HEAD_ITEMS || bytes > HEAD_BYTES || effect.kind.is_backlog()
        });
        is_long && uses_backlogs(context, Some(self))
    }

    /// Removes the deliveries in `range` that belong in backlogs, and counts them there. Returns them, by the position
    /// of their backlog.
    fn divert(&mut self, range: Range<usize>) -> BTreeMap<usize, Vec<PendingEffect>> {
        let (mut tails, mut diverted) = (BTreeMap::<String, Tail>::new(), BTreeMap::<usize, Vec<_>>::new());
        for (at, effect) in take(&mut self.waiting).into_iter().enumerate() {
            let Some(sink) = effect.kind.sink() else {
                self.waiting.push(effect);
                continue;
            };
            let tail = match tails.get_mut(sink) {
                Some(tail) => tail,
                None => tails.entry(sink.to_owned()).or_default(),
            };
            let (bytes, is_backlog) = (tail.bytes + effect.kind.payload().len(), effect.kind.is_backlog());
            let fits = tail.items == 0 || (tail.backlog.is_none() && tail.items < HEAD_ITEMS && bytes <= HEAD_BYTES);
            if fits || is_backlog || !range.contains(&at) || effect.kind.timer().is_some() {
                let takes_rows = is_backlog && effect.hops != ERASED_HOPS;
                *tail = Tail { items: tail.items + 1, bytes, backlog: takes_rows.then_some(self.waiting.len()) };
                self.waiting.push(effect);
                continue;
            }
            let place = *tail.backlog.get_or_insert_with(|| {
                let serial = self.new_serial();
                self.waiting.push(PendingEffect { serial, hops: 1, kind: EffectKind::Backlog(Backlog::new(sink)) });
                self.waiting.len() - 1
            });
            if let EffectKind::Backlog(backlog) = &mut self.waiting[place].kind {
                backlog.count_in(&effect);
            }
            diverted.entry(place).or_default().push(effect);
        }
        diverted
    }

    /// Gives a new head to each lane that begins with a backlog.
    fn refill(&mut self, context: &Context<'_>, key: &str) {
        let mut seen = BTreeSet::new();
        let mut is_first = |at: usize| self.waiting[at].kind.sink().is_some_and(|sink| seen.insert(sink));
        let places = (0..self.waiting.len()).filter(|&at| is_first(at) && self.waiting[at].kind.is_backlog());
        let places = Vec::from_iter(places);
        for at in places.into_iter().rev() {
            let is_erased = self.waiting[at].hops == ERASED_HOPS;
            let EffectKind::Backlog(backlog) = &mut self.waiting[at].kind else { continue };
            let (items, sink) = (backlog.take_head(context, key), backlog.sink.clone());
            let replaced = at..at + usize::from(backlog.parts.is_empty());
            let head = Vec::from_iter(items.into_iter().map(|(id, hops, payload)| {
                let kind = EffectKind::Deliver { sink: sink.clone(), payload };
                let hops = if is_erased { ERASED_HOPS } else { hops };
                match id.epoch == self.epoch && self.held_since().is_none() {
                    true => PendingEffect { serial: id.serial, hops, kind },
                    false => PendingEffect { serial: self.new_serial(), hops, kind: kind.keeping(id) },
                }
            }));
            self.waiting.splice(replaced, head);
        }
    }

    fn new_serial(&mut self) -> u64 {
        self.next_serial += 1;
        self.next_serial - 1
    }
}
