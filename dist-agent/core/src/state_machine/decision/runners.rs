//! Keeps the handlers that need a runner (`runner_gate.rs`) from delaying the other agents of their shard.

use std::time::Duration;

use raft_kv::{Deciding, Spent};
use rafted_value::count_elapsed_time;

use super::{Undecided, leave_to_other_replica};
use crate::id::AgentId;
use crate::runner_gate::shares::{Kind, Lane};
use crate::runner_gate::{RunnerGate, add_processor_time};
use crate::stored::message::AgentCell;

/// How long a command waits for a runner before it is postponed to the next round.
const COMMAND_WAIT: Duration = Duration::from_millis(2);
/// A timeout waits longer than a command, because its next chance is a whole tick away.
const TIMEOUT_WAIT: Duration = Duration::from_millis(25);
/// Once the commands of a round have spent this long on runners, the remaining ones are postponed. Waits for a
/// processor do not count: on busy cores, rounds would shrink, and each command would cost even more. Slow lanes have
/// the same time again, so that the commands of quick lanes do not queue behind theirs.
const MAX_ROUND_TIME: Duration = Duration::from_millis(20);
/// After such a round, the replica pauses for up to this time. The pause counts as load, because a saturated shard
/// could otherwise stay below the load at which it is split.
const ROUND_PAUSE: Duration = Duration::from_millis(5);
/// The runners are *stalled* if all are busy, and no call has begun for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// While the runners are stalled, a timeout that is this late fails, and is retried later. Health then reports
/// it, and it no longer precedes the timeouts that can run.
const MAX_TIMEOUT_DELAY: Duration = Duration::from_secs(5);

/// The reason why a module's code runs.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Command,
    /// A command that needs no runner ([`Module::runs_in_node`](crate::agent::module::Module::runs_in_node)).
    InNode,
    Timeout {
        delay: Duration,
    },
}

/// Runs `code` with a permit of the gate.
pub(super) fn run<T>(
    deciding: &Deciding<'_, AgentCell>,
    (gate, id): (&RunnerGate, &AgentId),
    purpose: Purpose,
    code: impl FnOnce() -> T,
) -> Result<T, Undecided> {
    let (wait, limit, is_late) = match purpose {
        Purpose::InNode => return Ok(code()),
        Purpose::Command => (COMMAND_WAIT, MAX_ROUND_TIME, false),
        // The shard itself limits the time of a tick.
        Purpose::Timeout { delay } => (TIMEOUT_WAIT, Duration::MAX, delay > MAX_TIMEOUT_DELAY),
    };
    let check = || gate.check().map_err(|cause| leave_to_other_replica(deciding, cause));
    check()?;
    let is_timeout = matches!(purpose, Purpose::Timeout { .. });
    let Some(_suspect) = (if is_timeout { gate.admit_timer(id) } else { Some(None) }) else {
        let reason = || format!("it waits, because timers of {:?} hang or crash: see the node's log", id.module());
        return Err(if is_late { Undecided::Elsewhere(reason().into()) } else { Undecided::Later });
    };
    let lane = Lane::new(if is_timeout { Kind::Timer } else { Kind::Command }, id.quota(), id.module());
    let alone = Spent::default();
    let Spent { quick, slow } = deciding.spent.unwrap_or(&alone);
    let spent = if gate.is_slow(lane) { slow } else { quick };
    let Some(permit) = (if spent.get() < limit { gate.enter(lane, wait) } else { None }) else {
        // Postpone the round's further calls, too. They keep their order, and the round waits in vain only once.
        spent.set(Duration::MAX);
        if is_late && gate.since_last_entry() > STALLED_AFTER {
            let reason = "all runners are busy with slow methods: move slow work to tasks".to_owned();
            return Err(Undecided::Elsewhere(reason.into()));
        }
        return Err(Undecided::Later);
    };
    // The shard runs one call at a time, so it is saturated even if the runner gets only a part of a core.
    let result = count_elapsed_time(code);
    spent.set(spent.get().saturating_add(permit.time()));
    drop(permit);
    if spent.get() >= limit {
        add_processor_time(ROUND_PAUSE);
    }
    // An outage may have made the handler or an index method fail, and a logged failure would be final.
    check().map(|()| result)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use raft_kv::Basis;
    use rafted_value::{Context, LogTime};

    use super::*;
    use crate::runner_gate::Permit;

    const ON_TIME: Purpose = Purpose::Timeout { delay: Duration::ZERO };

    fn id(module: &str, key: &str) -> AgentId {
        AgentId::of("q", module, key).unwrap()
    }

    fn occupy(gate: &RunnerGate, kind: Kind) -> Option<Permit> {
        gate.enter(Lane::new(kind, "q", "m"), Duration::ZERO)
    }

    fn attempt(gate: &RunnerGate, spent: &Spent, purpose: Purpose) -> &'static str {
        let hands_over = Cell::new(false);
        let mut deciding = Deciding::new(Basis::Unknown, Context::new(LogTime::default(), 1, None), &hands_over);
        deciding.spent = Some(spent);
        match run(&deciding, (gate, &id("m", "a")), purpose, || ()) {
            Ok(()) => "ran",
            Err(Undecided::Later) => "later",
            Err(_) if hands_over.get() => "transferred",
            Err(_) => "failed",
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_and_quick_lanes_have_their_own_parts_of_a_round() {
        let (gate, spent) = (RunnerGate::new(3, || None), Spent::default());
        spent.slow.set(Duration::MAX);
        assert_eq!(attempt(&gate, &spent, Purpose::Command), "ran");
        let _slow = occupy(&gate, Kind::Command);
        tokio::time::advance(STALLED_AFTER).await;
        assert_eq!(attempt(&gate, &spent, Purpose::Command), "later");
        assert!(spent.quick.get() < MAX_ROUND_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn no_command_overtakes_one_that_found_no_runner() {
        let (gate, spent) = (RunnerGate::new(1, || None), Spent::default());
        let busy = occupy(&gate, Kind::Command);
        assert_eq!(attempt(&gate, &spent, Purpose::Command), "later");
        drop(busy);
        assert_eq!(attempt(&gate, &spent, Purpose::Command), "later");
        assert_eq!(attempt(&gate, &Spent::default(), Purpose::Command), "ran");
    }

    #[test]
    fn a_long_round_postpones_commands_and_an_outage_transfers_the_leadership() {
        let all = |gate: RunnerGate| {
            [Purpose::Command, ON_TIME, Purpose::InNode].map(|it| attempt(&gate, &Spent::new(MAX_ROUND_TIME), it))
        };
        assert_eq!(all(RunnerGate::new(1, || None)), ["later", "ran", "ran"]);
        assert_eq!(all(RunnerGate::new(1, || Some("planned".into()))), ["transferred", "transferred", "ran"]);
    }

    #[test]
    fn waits_for_a_processor_do_not_end_a_round() {
        let (gate, hands_over) = (RunnerGate::new(1, || None), Cell::new(false));
        let next_after = |reported: Duration| {
            let spent = Spent::default();
            let mut deciding = Deciding::new(Basis::Unknown, Context::new(LogTime::default(), 1, None), &hands_over);
            deciding.spent = Some(&spent);
            let code = || {
                std::thread::sleep(MAX_ROUND_TIME);
                crate::runner_gate::add_processor_wait(reported);
            };
            assert!(run(&deciding, (&gate, &id("m", "a")), Purpose::Command, code).is_ok());
            // On a busy machine, the call may have made its lane slow.
            attempt(&RunnerGate::new(1, || None), &spent, Purpose::Command)
        };
        assert_eq!([Duration::MAX, Duration::ZERO].map(next_after), ["ran", "later"]);
    }

    #[tokio::test(start_paused = true)]
    async fn timers_leave_a_runner_for_commands_and_wait_after_a_loss() {
        let late = Purpose::Timeout { delay: 2 * MAX_TIMEOUT_DELAY };
        let all = |gate: &RunnerGate| [Purpose::Command, ON_TIME, late].map(|it| attempt(gate, &Spent::default(), it));
        let gate = RunnerGate::new(2, || None);
        let running = occupy(&gate, Kind::Timer);
        assert_eq!(all(&gate)[..2], ["ran", "later"]);
        drop(running);
        gate.record_timer_loss(&id("other", "bad"));
        assert_eq!(all(&gate), ["ran"; 3]);
        gate.record_timer_loss(&id("m", "bad"));
        assert_eq!(all(&gate), ["ran", "later", "failed"]);
        ["a", "b"].into_iter().for_each(|key| gate.record_timer_end(&id("m", key)));
        assert_eq!(all(&gate), ["ran"; 3], "the agent is proven");
        gate.record_timer_loss(&id("m", "b"));
        tokio::time::advance(MAX_TIMEOUT_DELAY).await;
        let suspect = gate.admit_timer(&id("other", "bad"));
        assert_eq!(all(&gate), ["ran", "later", "failed"]);
        drop(suspect);
        assert_eq!(all(&gate), ["ran"; 3]);
        assert_eq!(all(&gate.with_alive(|| 1)), ["ran", "later", "failed"]);
    }

    #[tokio::test(start_paused = true)]
    async fn late_timeouts_fail_only_while_the_runners_are_stalled() {
        let (gate, spent) = (RunnerGate::new(1, || None), Spent::default());
        let (_busy, late) = (occupy(&gate, Kind::Command), Purpose::Timeout { delay: 2 * MAX_TIMEOUT_DELAY });
        assert_eq!(attempt(&gate, &spent, late), "later");
        tokio::time::advance(2 * STALLED_AFTER).await;
        assert_eq!([late, ON_TIME].map(|purpose| attempt(&gate, &spent, purpose)), ["failed", "later"]);
    }
}
