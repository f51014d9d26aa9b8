//! A dead letter has only a text for its reason, and backups and older clients share that layout. So some reasons are
//! stored forms, which this file writes and recognizes.

use crate::stored::effects::EffectKind;
use crate::stored::effects::dead_letter::{CALLER_ENDED, DeadLetter, FORGOTTEN, GIVEN_UP, SAVED_WHILE_WAITING};

/// The reason of a routine refusal begins with this tag. Users cannot forge it, because the reason of a command to an
/// agent always begins with a text from this crate.
const ROUTINE_TAG: &str = "refused: ";

/// Replaces the reason of a letter that a restore has made, once a later backup of that letter is restored.
const OF_EARLIER_RESTORE: &str = "may have run: it waited in an earlier backup, or in salvaged data";

/// The beginning of the reason of each letter that this restore has made.
fn of_restore(restore: u32) -> String {
    format!("{SAVED_WHILE_WAITING} (restore {restore})")
}

impl DeadLetter {
    /// Whether the agent's latest restore has made this letter from a waiting effect.
    pub(crate) fn is_restored(&self) -> bool {
        self.reason.starts_with(SAVED_WHILE_WAITING)
    }

    /// Whether the restore with this id has made this letter, and is the agent's latest one.
    pub(crate) fn is_restored_by(&self, restore: u32) -> bool {
        self.reason.starts_with(&of_restore(restore))
    }

    /// If the agent's latest restore has made this letter, adds the id of that restore.
    pub(crate) fn name_restore(&mut self, restore: u32) {
        let Some(details) = self.reason.strip_prefix(SAVED_WHILE_WAITING) else { return };
        // `into_effect` does this only for the plain reason.
        if details.is_empty() && self.kind.follow_ups().or_else.is_some() {
            self.kind.follow_ups_mut().into_iter().for_each(|follow_ups| follow_ups.or_else = None);
        }
        self.reason = of_restore(restore) + details;
    }

    /// Changes a letter of a saved agent so that it cannot be taken for one of the effects that wait in the backup.
    /// Returns whether it has changed.
    pub(crate) fn mark_as_earlier(&mut self) -> bool {
        let Some(details) = self.reason.strip_prefix(SAVED_WHILE_WAITING) else { return false };
        self.reason = format!("{OF_EARLIER_RESTORE}{details}");
        // Replicas do not know the new reason, so this cannot be left to `into_effect`.
        if self.kind.follow_ups().or_else.is_some() {
            self.kind.follow_ups_mut().into_iter().for_each(|follow_ups| follow_ups.or_else = None);
        }
        true
    }

    /// Returns the reason for an effect that its target has refused with `reply`.
    pub(crate) fn refusal(reply: &str, is_kept: bool) -> String {
        format!("{}the target replied {reply}", if is_kept { "refused, and kept: " } else { ROUTINE_TAG })
    }

    /// Returns the effect to send again. If it may have run, it loses its `or_else`: a target that recognizes the
    /// duplicate would refuse it, although the first copy has succeeded.
    pub(crate) fn into_effect(mut self) -> EffectKind {
        if self.kind.follow_ups().or_else.is_some()
            && [GIVEN_UP, FORGOTTEN, SAVED_WHILE_WAITING].contains(&&*self.reason)
        {
            self.kind.follow_ups_mut().into_iter().for_each(|follow_ups| follow_ups.or_else = None);
        }
        if self.reason == CALLER_ENDED { self.kind.unbound() } else { self.kind }
    }

    pub(crate) fn is_routine(&self) -> bool {
        self.kind.is_plain_command() && self.reason.starts_with(ROUTINE_TAG)
    }
}
