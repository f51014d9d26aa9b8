//! Decides when a leader proposes its waiting commands as one batch. The decision is a pure function.
//!
//! ```text
//!   no batch is in flight -----------------------------> propose immediately
//!   at least FULL_BATCH_COMMANDS commands wait --------> propose immediately
//!   the oldest command has waited for MAX_WAIT --------> propose immediately
//!   otherwise -----------------------------------------> wait until the batches in flight are done
//! ```
//!
//! A *round* is the replication of one batch. It costs nearly the same for one command as for a hundred: a message to
//! each follower, a disk sync on each member, and a dozen thread switches. So large batches are cheaper. In a
//! measurement with 256 clients, a leader that proposed commands as they arrived put only 55 commands into each round.
//! It used 10 % more CPU time per command than with this policy.

use std::time::Duration;

/// The maximum time that a command waits for the previous batch to be applied. Proposing the command earlier would gain
/// little. It would still queue behind that batch, because a follower gets one request at a time, and batches are
/// applied one after another. And on a busy node, where rounds are slow, smaller batches would only add load.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(100);
/// The number of waiting commands at which a batch is proposed even if another batch is in flight.
const FULL_BATCH_COMMANDS: usize = 64;

/// Whether the `gathered` commands should be proposed now. `is_overdue` is set if the oldest must not wait any longer.
pub(crate) fn is_due(batches_in_flight: usize, gathered: usize, is_overdue: bool) -> bool {
    gathered > 0 && (batches_in_flight == 0 || gathered >= FULL_BATCH_COMMANDS || is_overdue)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_for_the_previous_one_until_it_is_old_or_full() {
        let table = [
            ("nothing to propose", 0, 0, true, false),
            ("an idle group's command is proposed immediately", 0, 1, false, true),
            ("a command waits for the batch in flight", 1, 1, false, false),
            ("63 commands still wait", 1, 63, false, false),
            ("64 commands do not wait", 1, 64, false, true),
            ("64 commands do not wait even with many batches in flight", 7, 64, false, true),
            ("after the maximum wait, rounds overlap", 1, 1, true, true),
        ];
        for (name, under_way, gathered, is_overdue, expected) in table {
            assert_eq!(is_due(under_way, gathered, is_overdue), expected, "{name}");
        }
    }
}
