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
//! shard carries out the waiting effects (`agents/effect_delivery.rs`).

use std::time::Duration;

use raft_kv::written_version;
use rafted_value::{Context, LogTime};

use crate::agent::effect::EffectKind;

/// The maximum number of waiting effects per agent. A command that would exceed this limit is refused.
pub(crate) const MAX_EFFECTS: usize = 256;
/// The maximum total size of an agent's waiting effects.
pub(crate) const MAX_EFFECT_BYTES: usize = 1 << 20;
/// The maximum length of a chain of effects, in which each effect causes the next one. Without this limit, two agents
/// could send each other commands forever.
pub(crate) const MAX_HOPS: u8 = 32;
/// The maximum number of dead letters (permanently failed effects) per agent. At this limit, a new dead letter evicts
/// the oldest one.
const MAX_DEAD: usize = 256;
/// The maximum total size of an agent's dead letters. The newest letter is kept even if it is larger.
const MAX_DEAD_BYTES: usize = 1 << 20;
/// The maximum number of dead letters while log entries have a version below [`KEEPS_LETTERS_SINCE`]. It applies
/// instead of [`MAX_DEAD`].
const FORMER_MAX_DEAD: usize = 16;
/// Starting with this version of `AgentCell` (the stored agent), an agent keeps up to [`MAX_DEAD`] dead letters. It
/// also keeps them after it has ended, that is, after its state was removed.
pub(crate) const KEEPS_LETTERS_SINCE: u32 = 4;
/// How long an agent that has ended keeps its dead letters.
pub(crate) const LETTERS_KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Marks an outbox as *held*: its effects wait until a restore from a backup ends (`restoring.rs`). A held outbox has
/// this value in `OutboxEpoch::index`. That field normally contains the index of a command, which is never this high.
const HELD_INDEX: u64 = u64::MAX;
/// In a held outbox, the effects from the backup have serial numbers up to this value. Newer effects have higher ones.
const LAST_SAVED_SERIAL: u64 = MAX_EFFECTS as u64;
/// The failure reason that is recorded when an effect from a backup becomes a dead letter.
const SAVED_WHILE_WAITING: &str = "it waited when the agent was saved, and may have been carried out since";

rafted_value::messages! {
    /// The effects of an agent. An agent without effects has no outbox, which saves memory for idle agents.
    pub(crate) struct Outbox {
        /// Effects get consecutive serial numbers. A new *epoch* begins whenever this numbering restarts from 1. The
        /// agent's id, the epoch and the serial number together identify an effect uniquely.
        pub(crate) epoch: OutboxEpoch,
        next_serial: u64,
        pub(crate) waiting: Vec<PendingEffect>,
        pub(crate) dead: Vec<DeadLetter>,
    }

    /// Identifies the command at which an outbox started numbering its effects from 1.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub(crate) struct OutboxEpoch { pub(crate) log_time: u64, pub(crate) index: u64 }

    /// Identifies one of an agent's effects.
    #[derive(Copy, Eq)]
    pub(crate) struct EffectId { pub(crate) epoch: OutboxEpoch, pub(crate) serial: u64 }

    /// An effect that waits to be carried out.
    #[derive(Eq)]
    pub(crate) struct PendingEffect {
        pub(crate) serial: u64,
        /// The length of the chain of effects that led to this one.
        pub(crate) hops: u8,
        pub(crate) kind: EffectKind,
    }

    /// An effect that can never be carried out.
    #[derive(Eq)]
    pub(crate) struct DeadLetter { pub(crate) kind: EffectKind, pub(crate) reason: String }
}

/// The error when new effects would exceed [`MAX_EFFECTS`] or [`MAX_EFFECT_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OutboxFull;

impl OutboxEpoch {
    /// A lower bound of all epochs.
    pub(crate) const FIRST: Self = Self { log_time: 0, index: 0 };
    /// An upper bound of all epochs.
    pub(crate) const LAST: Self = Self { log_time: u64::MAX, index: u64::MAX };

    fn of(context: &Context<'_>) -> Self {
        Self { log_time: context.log_time().as_millis(), index: context.index() }
    }
}

impl Outbox {
    /// Returns a copy of the outbox `before` with `effects` added, or `None` if there is no outbox and nothing to add.
    /// `hops` is the length of the chain of effects that led to the new effects.
    pub(crate) fn with(
        before: Option<&Self>,
        context: &Context<'_>,
        effects: Vec<EffectKind>,
        hops: u8,
    ) -> Result<Option<Box<Self>>, OutboxFull> {
        if effects.is_empty() {
            return Ok(before.cloned().map(Box::new));
        }
        let new = || Self { epoch: OutboxEpoch::of(context), next_serial: 1, waiting: Vec::new(), dead: Vec::new() };
        // If no effects are waiting, restart the serial numbers in a new epoch. A delayed `Settle` for the previous
        // effects may still arrive. It names the old epoch, so it cannot remove new effects that have the same serial
        // numbers.
        let mut outbox = before.cloned().map_or_else(new, |before| {
            match before.waiting.is_empty() && before.held_since().is_none() {
                true => Self { dead: before.dead, ..new() },
                false => before,
            }
        });
        for kind in effects {
            if hops > MAX_HOPS {
                let reason = format!("it is at the end of a chain of more than {MAX_HOPS} effects");
                outbox.add_dead_letter(context, kind, reason);
                continue;
            }
            outbox.waiting.push(PendingEffect { serial: outbox.next_serial, hops, kind });
            outbox.next_serial += 1;
        }
        let bytes: usize = outbox.waiting.iter().map(|waiting| waiting.kind.bytes()).sum();
        let fits = outbox.waiting.len() <= MAX_EFFECTS && bytes <= MAX_EFFECT_BYTES;
        if fits { Ok(Some(Box::new(outbox))) } else { Err(OutboxFull) }
    }

    /// Removes the effects in `done`, and turns the effects in `dead` into dead letters. Both lists identify effects by
    /// serial number. Returns the new outbox, or `None` if it is empty.
    pub(crate) fn settled(&self, context: &Context<'_>, done: &[u64], dead: Vec<(u64, String)>) -> Option<Box<Self>> {
        let mut left = self.clone();
        for (serial, reason) in dead {
            if let Some(at) = left.waiting.iter().position(|waiting| waiting.serial == serial) {
                let PendingEffect { kind, .. } = left.waiting.remove(at);
                left.add_dead_letter(context, kind, reason);
            }
        }
        left.waiting.retain(|waiting| !done.contains(&waiting.serial));
        left.unless_empty()
    }

    /// Turns the dead letters into waiting effects, oldest first. Letters that do not fit among the waiting effects
    /// stay dead letters.
    pub(crate) fn with_letters_sent(&self, context: &Context<'_>) -> Option<Box<Self>> {
        let mut bytes: usize = self.waiting.iter().map(|waiting| waiting.kind.bytes()).sum();
        let fits = |letter: &&DeadLetter| {
            bytes += letter.kind.bytes();
            bytes <= MAX_EFFECT_BYTES
        };
        let count = self.dead.iter().take(MAX_EFFECTS.saturating_sub(self.waiting.len())).take_while(fits).count();
        let mut left = self.clone();
        let sent = left.dead.drain(..count).map(|letter| letter.kind).collect();
        // The letters fit, so the outbox cannot be full.
        Self::with(Some(&left), context, sent, 1).unwrap_or_else(|OutboxFull| Some(Box::new(self.clone())))
    }

    /// Drops the dead letters. Returns the new outbox, or `None` if it is empty.
    pub(crate) fn without_letters(&self) -> Option<Box<Self>> {
        Self { dead: Vec::new(), waiting: self.waiting.clone(), ..*self }.unless_empty()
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
        let mut held = Self { epoch, next_serial: LAST_SAVED_SERIAL + 1, waiting, dead };
        held.give_up(context, |effect| matches!(effect.kind, EffectKind::Deliver { .. }));
        held.waiting.iter_mut().zip(1..).for_each(|(effect, serial)| effect.serial = serial);
        Box::new(held)
    }

    /// Ends the hold. The effects get a new epoch, so that no target confuses them with effects from before the
    /// restore. If `sends_saved` is `false`, the effects from the backup become dead letters.
    pub(crate) fn released(mut self, context: &Context<'_>, sends_saved: bool) -> Option<Box<Self>> {
        self.give_up(context, |effect| !sends_saved && effect.serial <= LAST_SAVED_SERIAL);
        Self { epoch: OutboxEpoch::of(context), ..self }.unless_empty()
    }

    /// If the outbox is held, returns the time at which it was restored.
    pub(crate) fn held_since(&self) -> Option<LogTime> {
        (self.epoch.index == HELD_INDEX).then(|| LogTime::from_millis(self.epoch.log_time))
    }

    pub(crate) fn has_effects_to_send(&self) -> bool {
        !self.waiting.is_empty() && self.held_since().is_none()
    }

    /// Turns the chosen effects from a backup into dead letters.
    fn give_up(&mut self, context: &Context<'_>, is_chosen: impl Fn(&PendingEffect) -> bool) {
        let chosen: Vec<PendingEffect> = self.waiting.extract_if(.., |effect| is_chosen(effect)).collect();
        chosen
            .into_iter()
            .for_each(|effect| self.add_dead_letter(context, effect.kind, SAVED_WHILE_WAITING.to_owned()));
    }

    pub(crate) fn bytes(&self) -> usize {
        self.waiting.iter().map(|waiting| waiting.kind.bytes()).sum::<usize>() + self.dead_bytes()
    }

    fn dead_bytes(&self) -> usize {
        self.dead.iter().map(|letter| letter.kind.bytes() + letter.reason.len()).sum()
    }

    fn add_dead_letter(&mut self, context: &Context<'_>, kind: EffectKind, reason: String) {
        self.dead.push(DeadLetter { kind, reason });
        let is_over_limit = |outbox: &Self| match written_version(context) >= KEEPS_LETTERS_SINCE {
            true => outbox.dead.len() > MAX_DEAD || (outbox.dead.len() > 1 && outbox.dead_bytes() > MAX_DEAD_BYTES),
            false => outbox.dead.len() == FORMER_MAX_DEAD + 1,
        };
        while is_over_limit(self) {
            self.dead.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::LogTime;

    use super::*;

    fn at(index: u64) -> Context<'static> {
        Context::new(LogTime::from_millis(7), index, None).with_version(KEEPS_LETTERS_SINCE)
    }

    fn effects(count: usize) -> Vec<EffectKind> {
        (0..count).map(|n| EffectKind::Deliver { sink: "s".into(), payload: vec![n as u8] }).collect()
    }

    fn serials(outbox: &Outbox) -> Vec<u64> {
        outbox.waiting.iter().map(|waiting| waiting.serial).collect()
    }

    #[test]
    fn effects_keep_their_serial_numbers_until_they_are_settled() {
        let first = Outbox::with(None, &at(1), effects(3), 1).unwrap().unwrap();
        let more = Outbox::with(Some(&first), &at(2), effects(1), 1).unwrap().unwrap();
        assert_eq!((more.epoch.index, serials(&more)), (1, vec![1, 2, 3, 4]));
        let less = more.settled(&at(3), &[1, 3, 99], Vec::new()).unwrap();
        assert_eq!(serials(&less), [2, 4]);
        assert_eq!(less.settled(&at(3), &[2, 4], Vec::new()), None);
        let dead = less.settled(&at(3), &[2], vec![(4, "no".into())]).unwrap();
        assert_eq!((serials(&dead), dead.dead.len()), (vec![], 1));
        let renewed = Outbox::with(Some(&dead), &at(9), effects(1), 1).unwrap().unwrap();
        assert_eq!((renewed.epoch.index, serials(&renewed), renewed.dead.len()), (9, vec![1], 1));
        assert_eq!(Outbox::with(None, &at(1), Vec::new(), 1), Ok(None));
    }

    #[test]
    fn waiting_effects_of_a_backup_become_dead_letters() {
        let saved = Outbox::with(None, &at(1), effects(3), 1).unwrap().unwrap();
        let restored = saved.restored(&at(2)).unwrap();
        assert_eq!((restored.waiting.len(), restored.dead.len()), (0, 3));
        let next = Outbox::with(Some(&restored), &at(9), effects(1), 1).unwrap().unwrap();
        assert_eq!(next.epoch.index, 9, "the restored outbox gets a new epoch");
    }

    #[test]
    fn the_outbox_enforces_its_limits() {
        let full = Outbox::with(None, &at(1), effects(MAX_EFFECTS), 1).unwrap().unwrap();
        assert_eq!(Outbox::with(Some(&full), &at(2), effects(1), 1), Err(OutboxFull));
        let large = vec![EffectKind::Deliver { sink: "s".into(), payload: vec![0; MAX_EFFECT_BYTES] }];
        assert_eq!(Outbox::with(None, &at(1), large, 1), Err(OutboxFull));
        let endless = Outbox::with(None, &at(1), effects(300), MAX_HOPS + 1).unwrap().unwrap();
        assert_eq!((endless.waiting.len(), endless.dead.len()), (0, MAX_DEAD));
    }

    #[test]
    fn dead_letters_are_limited_in_size_and_are_sent_as_far_as_there_is_room() {
        let large = |count| vec![EffectKind::Deliver { sink: "s".into(), payload: vec![0; 300 << 10] }; count];
        let dead = Outbox::with(None, &at(1), large(5), MAX_HOPS + 1).unwrap().unwrap();
        assert_eq!(dead.dead.len(), 3);
        let one_waits = Outbox::with(Some(&dead), &at(2), large(1), 1).unwrap().unwrap();
        let sent = one_waits.with_letters_sent(&at(3)).unwrap();
        assert_eq!((serials(&sent), sent.dead.len()), (vec![1, 2, 3], 1));
        assert_eq!(sent.added_since(Some(&one_waits)).len(), 2);
        assert_eq!(sent.without_letters().map(|left| (left.waiting.len(), left.dead.len())), Some((3, 0)));
        assert_eq!(dead.without_letters(), None);
    }

    #[test]
    fn log_entries_of_the_first_releases_keep_16_dead_letters() {
        let former = at(1).with_version(KEEPS_LETTERS_SINCE - 1);
        let dead = Outbox::with(None, &former, effects(40), MAX_HOPS + 1).unwrap().unwrap();
        assert_eq!(dead.dead.iter().map(|letter| letter.kind.clone()).collect::<Vec<_>>(), effects(40)[24..]);
    }
}
