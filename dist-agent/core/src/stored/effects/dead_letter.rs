//! Dead letters: the effects of an agent that have failed permanently.
//!
//! A letter stays until an operator sends it again or drops it. The only exception is a *routine refusal*: the target
//! has refused the effect, and the sender's module has set `Agent::KEEPS_REFUSED_EFFECTS` to `false`. Such a letter
//! makes room for newer ones, so that an agent that is refused often never stops.

use std::time::Duration;

use raft_kv::fingerprint;

use crate::stored::effects::EffectKind;

/// The maximum number of dead letters per agent. Only a restore can exceed it.
pub(crate) const MAX_DEAD: usize = 256;
/// The maximum total size of an agent's dead letters. A single letter may be larger.
const MAX_DEAD_BYTES: usize = 1 << 20;
/// How long an agent that has ended keeps its routine refusals.
pub(crate) const LETTERS_KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The reason of an effect that an operator has given up. This reason and the next three are stored forms.
pub(crate) const GIVEN_UP: &str = "may have run: an operator gave it up while it was waiting";
/// The reason of an effect that its target can no longer recognize as a duplicate.
pub(crate) const FORGOTTEN: &str =
    "may have run: its target no longer remembers whether it did; check the target before you send it again";
/// The failure reason that is recorded when an effect from a backup becomes a dead letter.
pub const SAVED_WHILE_WAITING: &str = "it waited when the agent was saved, and may have been carried out since";
/// The reason of a follow-up whose instance has ended.
pub(crate) const CALLER_ENDED: &str = "the agent that made the call has ended since; if you send this letter, it \
                                       reaches any agent with that key, or creates one";

/// Explains why an effect cannot become a dead letter now.
pub const NO_ROOM: &str =
    "the agent has no room for more dead letters (256, and 1 MiB): send or drop them with `ctl dead-letters`";

rafted_value::messages! {
    /// An effect that has failed permanently.
    #[derive(Eq)]
    pub struct DeadLetter { pub kind: EffectKind, pub reason: String }
}

impl DeadLetter {
    /// The id by which an operator selects this letter. It is a hash, so equal letters have the same id. Log entries
    /// contain such ids, so the calculation must never change.
    pub fn id(&self) -> String {
        let stamp = self.kind.backlog_stamp().map(u64::to_le_bytes);
        let content = stamp.as_ref().map_or(self.kind.payload(), |stamp| &stamp[..]);
        let parts = [self.kind.target().as_bytes(), content, self.reason.as_bytes()].map(fingerprint);
        format!("{:016x}", fingerprint(parts.map(u64::to_le_bytes).as_flattened()))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.kind.bytes() + self.reason.len()
    }
}

/// Returns the number of letters that operators see: each delivery in a backlog counts.
pub(crate) fn count<'a>(letters: impl IntoIterator<Item = &'a DeadLetter>) -> u64 {
    letters.into_iter().map(|letter| letter.kind.count()).sum()
}

/// Whether these letters together are within the limits.
pub(crate) fn fit<'a>(letters: impl IntoIterator<Item = &'a DeadLetter>) -> bool {
    let (count, bytes) = letters.into_iter().fold((0, 0), |(count, bytes), letter| (count + 1, bytes + letter.bytes()));
    count <= 1 || (count <= MAX_DEAD && bytes <= MAX_DEAD_BYTES)
}

/// Adds a letter, and returns the number of routine refusals that were dropped to make room. Returns `None`, and
/// changes nothing, if the letter must be kept and has no room.
pub(crate) fn add(letters: &mut Vec<DeadLetter>, new: DeadLetter) -> Option<u64> {
    if !fit(letters.iter().filter(|letter| !letter.is_routine()).chain([&new])) {
        return new.is_routine().then_some(1);
    }
    letters.push(new);
    let mut dropped = 0;
    while !fit(&*letters)
        && let Some(oldest) = letters.iter().position(DeadLetter::is_routine)
    {
        letters.remove(oldest);
        dropped += 1;
    }
    Some(dropped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::effects::VersionedCommand;

    #[test]
    fn a_letter_that_may_have_run_is_sent_again_without_its_or_else() {
        let command = VersionedCommand { version: 1, bytes: Vec::new() };
        let mut kind = EffectKind::to(&crate::id::AgentId::of("q", "m", "k").unwrap(), command.clone());
        kind.follow_ups_mut().unwrap().or_else = Some(command);
        let is_kept = |reason: &str| DeadLetter { kind: kind.clone(), reason: reason.into() }.into_effect() == kind;
        assert_eq!([GIVEN_UP, FORGOTTEN, SAVED_WHILE_WAITING, "no quota"].map(is_kept), [false, false, false, true]);
    }
}
