//! An agent's outbox: the effects that are waiting to be carried out. An *effect* is a handler's request to send a
//! command to another agent, or data to an external system. The outbox is stored with the agent's state. The command
//! `Settle` removes finished effects from it.
//!
//! ```text
//!   a command or timeout ran --> waiting --carried out, and `Settle` is committed---> removed
//!                                   \------ failed permanently -------------------> dead letter
//!                                   ^------ sent again, with a new serial number ------'
//! ```
//!
//! Because the outbox is part of the stored agent, a command and its effects are committed together. The leader of the
//! shard carries out the waiting effects (`delivery.rs`).

pub mod backlog;

use std::borrow::Cow;
use std::ops::Range;

use raft_kv::{Position, fingerprint};
use rafted_value::{Context, LogTime};

use self::backlog::uses_backlogs;
use crate::rules::Rules;
use crate::stored::effects::dead_letter::{self, DeadLetter, GIVEN_UP, SAVED_WHILE_WAITING};
use crate::stored::effects::{EffectKind, VersionedCommand};

/// While an agent has this many waiting effects, commands that add more are refused. Once backlogs are in use,
/// deliveries count neither here nor toward [`MAX_EFFECT_BYTES`].
pub(crate) const MAX_EFFECTS: usize = 1_024;
/// The maximum number of effects of one command or timeout.
pub(crate) const MAX_NEW_EFFECTS: usize = 10_000;
/// Replaces [`MAX_EFFECTS`] for a command whose refusal is final, such as an effect or a sink's answer. The agent's own
/// effects may be waiting for such a command, so it must have room even after the largest ordinary command.
pub(crate) const MAX_EFFECTS_FOR_FOLLOW_UPS: usize = MAX_EFFECTS + MAX_NEW_EFFECTS;
/// The maximum number of waiting effects, including the new ones, before forms 4.
pub const FORMER_MAX_EFFECTS: usize = 256;
/// The maximum total size of an agent's waiting effects.
pub const MAX_EFFECT_BYTES: usize = 1 << 20;
/// Replaces [`MAX_EFFECT_BYTES`] for a command from an agent, whose room may be waiting for that command.
const MAX_BYTES_FOR_FOLLOW_UPS: usize = 2 * MAX_EFFECT_BYTES;

/// The maximum length of a chain of effects, in which each effect causes the next one. Without this limit, two agents
/// could send each other commands forever.
pub(crate) const MAX_HOPS: u8 = 32;
/// The `hops` of a delivery or a backlog whose agent has erased itself. All other effects have at least 1.
const ERASED_HOPS: u8 = 0;
/// The maximum number of dead letters before forms 3.
const FORMER_MAX_DEAD: usize = 16;
/// The serial number of an effect also stores when the effect was made: in the n-th hour of an epoch, the numbers are
/// above `n * SERIALS_PER_HOUR`. An effect with a number below this constant is from before forms 4.
const SERIALS_PER_HOUR: u64 = 10_000_000_000;
/// Within an hour, the numbers rise by at least this much per millisecond, which is more effects than an agent can
/// make. A recovery from a lost majority may roll an outbox back. Its new effects then still get higher numbers than
/// the lost ones, so no target takes them for duplicates.
const SERIALS_PER_MILLI: u64 = 2_500;
const HOUR_MILLIS: u64 = 3_600_000;
/// Marks an outbox as *held*: its effects wait until a restore from a backup ends (`restoring.rs`). A held outbox has
/// this value in `OutboxEpoch::index`. That field normally contains the index of a command, which is never this high.
const HELD_INDEX: u64 = u64::MAX;
/// In a held outbox, the effects from the backup have serial numbers up to this value. Newer effects have higher ones.
/// If the backup has more effects, the remaining ones share this number until the hold ends.
const LAST_SAVED_SERIAL: u64 = 256;
rafted_value::messages! {
    /// The effects of an agent. An agent without effects has no outbox, which saves memory for idle agents.
    pub struct Outbox {
        /// Effects get rising serial numbers. A new *epoch* begins whenever this numbering restarts. The
        /// agent's id, the epoch and the serial number together identify an effect uniquely.
        pub epoch: OutboxEpoch,
        next_serial: u64,
        pub waiting: Vec<PendingEffect>,
        pub dead: Vec<DeadLetter>,
    }

    /// Identifies the command at which an outbox started numbering its effects.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub struct OutboxEpoch { pub(crate) log_time: u64, pub(crate) index: u64 }

    /// Identifies one of an agent's effects.
    #[derive(Copy, Eq)]
    pub struct EffectId { pub epoch: OutboxEpoch, pub serial: u64 }

    /// An effect that waits to be carried out.
    #[derive(Eq)]
    pub struct PendingEffect {
        pub serial: u64,
        /// The length of the chain of effects that led to this one.
        pub(crate) hops: u8,
        pub kind: EffectKind,
    }

    /// The result of turning failed effects into dead letters.
    #[derive(Default, Eq)]
    pub struct Buried {
        /// The number of new letters, including routine refusals.
        pub letters: u64,
        /// The number of new letters that are routine refusals.
        pub(crate) routine: u64,
        /// The number of routine refusals that were dropped to make room.
        pub(crate) dropped: u64,
        /// The effects that still wait, because their letters have no room.
        pub(crate) without_room: Vec<u64>,
    }
}

/// The error when new effects would exceed [`MAX_EFFECTS`] or [`MAX_EFFECT_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OutboxFull;

impl OutboxEpoch {
    fn of(context: &Context<'_>) -> Self {
        Self { log_time: context.log_time().as_millis(), index: context.index() }
    }

    /// Returns a name that is unique for this epoch of the agent `sender`.
    pub(crate) fn name(self, sender: &str) -> String {
        let text = format!("{sender} {} {}", self.log_time, self.index);
        // Combine two 64-bit fingerprints, so that a collision is practically impossible.
        let (first, second) = (fingerprint(text.as_bytes()), fingerprint(format!("effects of {text}").as_bytes()));
        format!("{first:016x}{second:016x}")
    }
}

impl EffectId {
    /// Returns the id that sinks and operators see.
    pub fn name(self, sender: &str) -> String {
        format!("{}:{}", self.epoch.name(sender), self.serial)
    }

    /// Returns the position by which a target detects duplicates, or `None` for an effect from before
    /// forms 4.
    pub(crate) fn position(self) -> Option<Position> {
        let Self { epoch: OutboxEpoch { log_time, index }, serial } = self;
        let hours = (serial / SERIALS_PER_HOUR).checked_sub(1)?;
        Some(Position { epoch: [log_time, index], serial, since: LogTime::from_millis(log_time + hours * HOUR_MILLIS) })
    }
}

/// Returns an error if the effects of one handler would not even fit into an empty outbox.
pub(crate) fn check_size(context: &Context<'_>, effects: &[EffectKind]) -> Result<(), String> {
    // A leader takes the atomic calls out of each outcome that may have them.
    if effects.iter().any(EffectKind::is_atomic) {
        return Err("only a command or a named timer that runs on the leader can make atomic calls: make the call in \
                    such a method, or finish the upgrade"
            .to_owned());
    }
    let (count, bytes) = (effects.len(), effects.iter().map(EffectKind::bytes).sum::<usize>());
    let (most, until) = match Rules::of(context).is_lossless {
        true => (MAX_NEW_EFFECTS, ""),
        false => (FORMER_MAX_EFFECTS, " until the upgrade is released"),
    };
    if count > most {
        return Err(format!(
            "the handler returned {count} effects, and at most {most} are allowed{until}: send the rest from a timeout"
        ));
    }
    if bytes > MAX_EFFECT_BYTES {
        return Err(format!(
            "the handler's effects have {bytes} bytes, and at most {MAX_EFFECT_BYTES} are allowed: send less, and let \
             the receiver query the rest"
        ));
    }
    Ok(())
}

/// Returns an error if an effect is at the end of too long a chain.
pub(crate) fn check_hops(hops: u8) -> Result<(), String> {
    if hops > MAX_HOPS { Err(format!("it is at the end of a chain of more than {MAX_HOPS} effects")) } else { Ok(()) }
}

impl Outbox {
    /// Returns a copy of the outbox `before` with `effects` added, or `None` if there is no outbox and nothing to add.
    /// `hops` is the length of the chain of effects that led to the new effects. Fewer than `most` effects may wait.
    pub(crate) fn with_up_to(
        most: usize,
        before: Option<&Self>,
        context: &Context<'_>,
        effects: Vec<EffectKind>,
        hops: u8,
    ) -> Result<Option<Box<Self>>, OutboxFull> {
        if effects.is_empty() {
            return Ok(before.cloned().map(Box::new));
        }
        let new = || Self { epoch: OutboxEpoch::of(context), next_serial: 1, waiting: Vec::new(), dead: Vec::new() };
        let mut outbox = before.cloned().unwrap_or_else(new);
        // A command that finishes earlier work may be a follow-up. It must not wait for the room of other follow-ups.
        let is_new_work = most == MAX_EFFECTS;
        let has_backlogs = uses_backlogs(context, before);
        let is_limited = |kind: &EffectKind| !(has_backlogs && kind.sink().is_some());
        let limited = outbox.waiting.iter().filter(|effect| is_limited(&effect.kind));
        let waited = limited.filter(|effect| is_new_work || !effect.kind.is_follow_up()).count();
        let adds = |follow_up| effects.iter().any(|kind| is_limited(kind) && kind.is_follow_up() == follow_up);
        let (adds_ordinary, adds_follow_up) = (adds(false), adds(true));
        outbox.append(context, effects, hops);
        let has_room = match outbox.is_lossless(context) {
            true => waited < most,
            false => outbox.waiting.len() <= FORMER_MAX_EFFECTS,
        };
        let follow_ups = outbox.waiting.iter().filter(|effect| effect.kind.is_follow_up());
        let reserved: usize = follow_ups.map(|effect| effect.kind.bytes()).sum();
        let max_bytes =
            if hops <= 1 || !outbox.is_lossless(context) { MAX_EFFECT_BYTES } else { MAX_BYTES_FOR_FOLLOW_UPS };
        let is_full = (adds_ordinary && (!has_room || outbox.usage(context).1 - reserved > max_bytes))
            || ((adds_follow_up || is_new_work) && reserved > MAX_EFFECT_BYTES);
        if is_full { Err(OutboxFull) } else { Ok(Some(Box::new(outbox))) }
    }

    /// Returns how many bytes of effects a timeout can certainly add, apart from those that `sink_room.rs` limits.
    pub(crate) fn room(&self, context: &Context<'_>) -> usize {
        let (count, bytes) = self.usage(context);
        if count < MAX_EFFECTS { MAX_EFFECT_BYTES.saturating_sub(bytes) } else { 0 }
    }

    /// Returns the number and the size of the waiting effects that count toward the limits of the outbox.
    fn usage(&self, context: &Context<'_>) -> (usize, usize) {
        let has_backlogs = uses_backlogs(context, Some(self));
        let limited = self.waiting.iter().filter(|effect| !(has_backlogs && effect.kind.sink().is_some()));
        limited.fold((0, 0), |(count, bytes), effect| (count + 1, bytes + effect.kind.bytes()))
    }

    /// Replaces a waiting effect of the agent `sender` with its `or_else`, which needs no further room.
    ///
    /// `completed` is the `or_else` with its reason. It is ignored if it has no room, because waiting for room could
    /// deadlock. It is also ignored if a conversion has meanwhile replaced its version.
    pub(crate) fn with_or_else(
        &self,
        context: &Context<'_>,
        sender: &str,
        effect: EffectId,
        completed: Option<VersionedCommand>,
    ) -> Option<Box<Self>> {
        let at =
            self.waiting.iter().position(|waiting| (self.epoch, waiting.serial) == (effect.epoch, effect.serial))?;
        let (command, mut next) = (self.waiting[at].kind.follow_ups().or_else.clone()?, Box::new(self.clone()));
        let follow_ups = self.waiting.iter().filter(|waiting| waiting.kind.is_follow_up());
        let room = MAX_EFFECT_BYTES.saturating_sub(follow_ups.map(|waiting| waiting.kind.bytes()).sum());
        let instance = self.waiting[at].kind.instance();
        let completed = completed.filter(|new| new.version >= command.version && new.bytes.len() <= room);
        let command = completed.unwrap_or(command);
        next.append(context, vec![EffectKind::follow_up(sender, command, None).bound_to(instance)], 1);
        next.waiting.remove(at);
        Some(next)
    }

    /// Whether the rules of forms 4 apply. Once they do, they also apply to commands from older programs.
    pub(crate) fn is_lossless(&self, context: &Context<'_>) -> bool {
        Rules::of(context).is_lossless || self.was_lossless()
    }

    /// Adds waiting effects, without checking the limits.
    fn append(&mut self, context: &Context<'_>, effects: Vec<EffectKind>, hops: u8) {
        let is_lossless = self.is_lossless(context);
        // If no effects are waiting, restart the serial numbers in a new epoch. A delayed `Settle` for the previous
        // effects may still arrive. It names the old epoch, so it cannot remove new effects that have the same serial
        // numbers.
        if self.waiting.is_empty() && self.held_since().is_none() && !effects.is_empty() {
            (self.epoch, self.next_serial) = (OutboxEpoch::of(context), 1);
        }
        if is_lossless {
            let age = context.log_time().as_millis().saturating_sub(self.epoch.log_time);
            let passed = (age / HOUR_MILLIS + 1) * SERIALS_PER_HOUR + age % HOUR_MILLIS * SERIALS_PER_MILLI;
            self.next_serial = self.next_serial.max(passed + 1);
        }
        // The end of a hold renumbers the effects, but a backup may have saved them before.
        let keeps_ids = self.held_since().is_some() && Rules::of(context).keeps_delivery_ids;
        for kind in effects {
            // Under the lossless rules, such an effect waits, and fails in its turn like any other effect.
            if !is_lossless && let Err(reason) = check_hops(hops) {
                self.force_letter(context, DeadLetter { kind, reason });
                continue;
            }
            let hops = if kind.is_follow_up() { 1 } else { hops };
            let kind =
                if keeps_ids { kind.keeping(EffectId { epoch: self.epoch, serial: self.next_serial }) } else { kind };
            self.waiting.push(PendingEffect { serial: self.next_serial, hops, kind });
            self.next_serial += 1;
        }
    }

    /// Removes the effects in `done`, and turns the effects in `dead` into dead letters. Both lists identify effects by
    /// serial number. The returned outbox is `None` if it is empty.
    pub(crate) fn settled(
        &self,
        context: &Context<'_>,
        done: &[u64],
        dead: Vec<(u64, String)>,
    ) -> (Option<Box<Self>>, Buried) {
        let (mut left, mut buried) = (self.clone(), Buried::default());
        for (serial, reason) in dead {
            let Some(at) = left.waiting.iter().position(|waiting| waiting.serial == serial) else { continue };
            let letter = DeadLetter { kind: left.waiting[at].kind.clone(), reason };
            buried.routine += u64::from(letter.is_routine());
            if !self.is_lossless(context) {
                left.force_letter(context, letter);
            } else if let Some(dropped) = dead_letter::add(&mut left.dead, letter) {
                buried.dropped += dropped;
            } else {
                buried.without_room.push(serial);
                continue;
            }
            left.waiting.remove(at);
            buried.letters += 1;
        }
        let mut done = done.to_vec();
        done.sort_unstable();
        left.waiting.retain(|waiting| done.binary_search(&waiting.serial).is_err());
        (left.unless_empty(), buried)
    }

    /// Marks the waiting deliveries as those of an erased agent. The mark outlasts the creation of the next agent.
    pub(crate) fn mark_erased(&mut self) {
        let deliveries = self.waiting.iter_mut().filter(|effect| effect.kind.sink().is_some());
        deliveries.for_each(|effect| effect.hops = ERASED_HOPS);
    }

    pub(crate) fn is_erased(&self, serial: u64) -> bool {
        self.waiting.iter().any(|effect| (effect.serial, effect.hops) == (serial, ERASED_HOPS))
    }

    /// Makes these waiting deliveries keep their ids when they are sent again as dead letters.
    pub(crate) fn keeping_ids(&self, serials: &[u64]) -> Cow<'_, Self> {
        let mut next = Cow::Borrowed(self);
        for (at, effect) in self.waiting.iter().enumerate().filter(|(_, effect)| serials.contains(&effect.serial)) {
            next.to_mut().waiting[at].kind.keep_id(EffectId { epoch: self.epoch, serial: effect.serial });
        }
        next
    }

    /// Lets the deliveries that their sinks have rejected get new ids, even if a timer has made them. A service may
    /// remember its rejection under the id.
    pub(crate) fn drop_derived_ids(&mut self, is_rejected: impl Fn(u64) -> bool) {
        for effect in
            self.waiting.iter_mut().filter(|effect| effect.kind.has_derived_id() && is_rejected(effect.serial))
        {
            effect.kind = effect.kind.as_made();
        }
    }

    /// Turns the waiting effect with the [name](EffectId::name) `id` into a dead letter. Returns `None` if there is no
    /// such effect.
    pub(crate) fn given_up(
        &self,
        context: &Context<'_>,
        (sender, id): (&str, &str),
        keeps_id: bool,
    ) -> Option<(Option<Box<Self>>, Buried)> {
        let effect = EffectId { epoch: self.epoch, serial: id.split_once(':')?.1.parse().ok()? };
        let is_found = self.has_effects_to_send() && self.waits(effect) && effect.name(sender) == id;
        let outbox = is_found.then(|| self.keeping_ids(keeps_id.then_some(effect.serial).as_slice()))?;
        Some(outbox.settled(context, &[], vec![(effect.serial, GIVEN_UP.to_owned())]))
    }

    /// Returns the number of letters that can be sent again now. Under the lossless rules, all letters can. Otherwise,
    /// an agent whose effects wait for room among the letters could only be freed by dropping letters.
    pub(crate) fn sendable_letters(&self, context: &Context<'_>) -> usize {
        if self.is_lossless(context) {
            return self.dead.len();
        }
        let mut bytes = self.waiting_bytes();
        let fits = |letter: &&DeadLetter| {
            bytes += letter.kind.bytes();
            bytes <= MAX_EFFECT_BYTES
        };
        self.dead.iter().take(FORMER_MAX_EFFECTS.saturating_sub(self.waiting.len())).take_while(fits).count()
    }

    /// Removes these letters. With `send`, they become waiting effects. Returns `None` if the outbox is then empty.
    pub(crate) fn without_letters(
        &self,
        context: &Context<'_>,
        letters: Range<usize>,
        send: bool,
    ) -> Option<Box<Self>> {
        let mut left = self.clone();
        let removed = left.dead.drain(letters).map(DeadLetter::into_effect).collect();
        if send {
            left.append(context, removed, 1);
        }
        left.unless_empty()
    }

    /// Returns the letters that stay until an operator removes them.
    pub(crate) fn kept_letters(&self) -> impl Iterator<Item = &DeadLetter> {
        self.dead.iter().filter(|letter| !letter.is_routine())
    }

    /// Whether the outbox must be kept without a time limit.
    pub(crate) fn must_stay(&self, context: &Context<'_>) -> bool {
        !self.waiting.is_empty() || (self.is_lossless(context) && self.kept_letters().next().is_some())
    }

    /// Whether the outbox has routine refusals, and nothing else.
    pub(crate) fn has_only_refusals(&self) -> bool {
        self.was_lossless() && self.waiting.is_empty() && !self.dead.is_empty() && self.kept_letters().next().is_none()
    }

    /// Whether this effect still waits to be carried out.
    pub(crate) fn waits(&self, effect: EffectId) -> bool {
        self.epoch == effect.epoch && self.waiting.iter().any(|waiting| waiting.serial == effect.serial)
    }

    /// Returns the waiting effects that are new since `before`, an earlier state of the outbox.
    pub(crate) fn added_since(&self, before: Option<&Self>) -> &[PendingEffect] {
        let first = before.filter(|before| before.epoch == self.epoch).map_or(0, |before| before.next_serial);
        &self.waiting[self.waiting.partition_point(|waiting| waiting.serial < first)..]
    }

    fn unless_empty(self) -> Option<Box<Self>> {
        (!self.waiting.is_empty() || !self.dead.is_empty() || self.held_since().is_some()).then(|| Box::new(self))
    }

    /// Turns the deliveries of the saved agent `sender` into dead letters that keep their ids. If a sink has received
    /// a delivery since the backup, it can then recognize the repeat.
    pub(crate) fn keep_delivery_ids(&mut self, sender: &str) {
        for PendingEffect { serial, kind, .. } in self.waiting.extract_if(.., |effect| effect.kind.command().is_none())
        {
            let id = kind.kept_id().unwrap_or(EffectId { epoch: self.epoch, serial });
            let reason = format!("{SAVED_WHILE_WAITING}; it keeps its idempotency key {}", id.name(sender));
            self.dead.push(DeadLetter { kind: kind.keeping(id), reason });
        }
    }

    /// Returns the waiting effects and the dead letters.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = &EffectKind> {
        self.waiting.iter().map(|effect| &effect.kind).chain(self.dead.iter().map(|letter| &letter.kind))
    }

    /// Returns the outbox for an agent that is restored from a backup. All waiting effects become dead letters, because
    /// they may already have been carried out since the backup was taken.
    pub(crate) fn restored(mut self, context: &Context<'_>) -> Option<Box<Self>> {
        self.give_up(context, |_| true);
        self.unless_empty()
    }

    /// Returns the outbox for a restored agent that is held. Its commands to other agents keep waiting. Its deliveries
    /// to external systems become dead letters. Those systems may have received the deliveries after the backup was
    /// taken, and a restore does not undo that.
    pub(crate) fn held(saved: Option<Box<Self>>, context: &Context<'_>) -> Box<Self> {
        let (waiting, dead) = saved.map(|saved| (saved.waiting, saved.dead)).unwrap_or_default();
        let epoch = OutboxEpoch { index: HELD_INDEX, ..OutboxEpoch::of(context) };
        let last = if Rules::of(context).is_lossless { SERIALS_PER_HOUR } else { LAST_SAVED_SERIAL };
        let mut held = Self { epoch, next_serial: last + 1, waiting, dead };
        held.give_up(context, |effect| matches!(effect.kind, EffectKind::Deliver { .. }));
        held.waiting.iter_mut().zip(1..).for_each(|(effect, serial)| effect.serial = LAST_SAVED_SERIAL.min(serial));
        Box::new(held)
    }

    /// Ends the hold. The effects get a new epoch, so that no target confuses them with effects from before the
    /// restore. If `sends_saved` is `false`, the effects from the backup become dead letters.
    pub(crate) fn released(mut self, context: &Context<'_>, sends_saved: bool) -> Option<Box<Self>> {
        self.give_up(context, |effect| !sends_saved && effect.serial <= LAST_SAVED_SERIAL);
        if self.is_lossless(context) {
            self.waiting.iter_mut().zip(SERIALS_PER_HOUR + 1..).for_each(|(effect, serial)| effect.serial = serial);
            self.next_serial = SERIALS_PER_HOUR + 1 + self.waiting.len() as u64;
        }
        Self { epoch: OutboxEpoch::of(context), ..self }.unless_empty()
    }

    /// If the outbox is held, returns the time at which it was restored.
    pub fn held_since(&self) -> Option<LogTime> {
        (self.epoch.index == HELD_INDEX).then(|| LogTime::from_millis(self.epoch.log_time))
    }

    /// Whether this outbox has numbered effects by the lossless rules, which older programs do not know.
    pub(crate) fn was_lossless(&self) -> bool {
        self.next_serial > SERIALS_PER_HOUR
    }

    pub(crate) fn has_effects_to_send(&self) -> bool {
        !self.waiting.is_empty() && self.held_since().is_none()
    }

    /// Turns the chosen effects from a backup into dead letters.
    fn give_up(&mut self, context: &Context<'_>, is_chosen: impl Fn(&PendingEffect) -> bool) {
        let chosen: Vec<PendingEffect> = self.waiting.extract_if(.., |effect| is_chosen(effect)).collect();
        for PendingEffect { kind, .. } in chosen {
            self.force_letter(context, DeadLetter { kind, reason: SAVED_WHILE_WAITING.to_owned() });
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.waiting_bytes() + self.dead.iter().map(DeadLetter::bytes).sum::<usize>()
    }

    fn waiting_bytes(&self) -> usize {
        self.waiting.iter().map(|waiting| waiting.kind.bytes()).sum()
    }

    /// Adds a letter even if there is no room. Before forms 4, this evicts the oldest letters.
    fn force_letter(&mut self, context: &Context<'_>, letter: DeadLetter) {
        self.dead.push(letter);
        let is_over_limit = |outbox: &Self| match Rules::of(context).keeps_letters {
            true => !dead_letter::fit(&outbox.dead),
            false => outbox.dead.len() == FORMER_MAX_DEAD + 1,
        };
        while !self.is_lossless(context) && is_over_limit(self) {
            self.dead.remove(0);
        }
    }
}

#[cfg(test)]
mod tests;
