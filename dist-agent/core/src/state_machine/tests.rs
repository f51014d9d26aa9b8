//! Tests how commands, timeouts and queries act on the agent at a single key.

use raft_kv::Next;
use rafted_value::{decode, encode};

use super::*;
use crate::agent::{self, Agent};
use crate::forms::CELL;
use crate::id::AgentId;
use crate::released::command::AgentCommand;
use crate::state_machine::registry::Registry;
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::{Outbox, OutboxEpoch};
use crate::stored::message::*;
use crate::stored::outcome::{HandlerOutcome, MAX_STATE_BYTES, StateChange};
use crate::stored::state::StoredState;
use crate::stored::timers::{OnTick, TIMEOUT_RETRY_AFTER};

rafted_value::messages! {
    /// Counts commands and timeouts, and sets its timer as each command requests.
    pub struct Probe { count: u64, timeouts: u64 }
    pub enum ProbeCommand {
        Count,
        CountFor { ticks: u64 },
        Sleep { ticks: u64 },
        Look,
        Reset,
        Clear,
        Panic,
        /// The next timeout panics.
        Poison,
    }
}

const POISON: u64 = 666;
/// If `count` has this value, the timeout handler produces an effect.
const REMINDS: u64 = 777;

impl Agent for Probe {
    const MODULE: &'static str = "probe";
    type Command = ProbeCommand;
    type Reply = u64;
    type Query = ();
    type Answer = (u64, u64);

    fn handle_command(_: &AgentId, state: Option<&Self>, command: ProbeCommand) -> agent::Outcome<Self, u64> {
        use agent::Outcome;
        let Probe { count, timeouts } = state.cloned().unwrap_or(Probe { count: 0, timeouts: 0 });
        let counted = Outcome::set(Probe { count: count + 1, timeouts }, count + 1);
        match command {
            ProbeCommand::Count => counted,
            ProbeCommand::CountFor { ticks } => counted.on_tick(OnTick::Deactivate { ticks }),
            ProbeCommand::Sleep { ticks } => counted.on_tick(OnTick::Timeout { ticks }),
            ProbeCommand::Look => Outcome::keep(count),
            ProbeCommand::Reset => Outcome::keep(count).on_tick(OnTick::None),
            ProbeCommand::Clear => Outcome::remove(count),
            ProbeCommand::Panic => panic!("planned"),
            ProbeCommand::Poison => {
                Outcome::set(Probe { count: POISON, timeouts }, POISON).on_tick(OnTick::Timeout { ticks: 1 })
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> (u64, u64) {
        (self.count, self.timeouts)
    }

    /// Counts the first two timeouts, and deletes the agent at the third.
    fn handle_timeout(&self, _: &AgentId) -> agent::Outcome<Self, ()> {
        assert_ne!(self.count, POISON, "poisoned");
        let next = Probe { timeouts: self.timeouts + 1, ..self.clone() };
        match self.timeouts {
            _ if self.count == REMINDS => agent::Outcome::set(next, ()).effect(crate::Effect::deliver("s", "")),
            0 => agent::Outcome::set(next, ()).on_tick(OnTick::Timeout { ticks: 1 }),
            1 => agent::Outcome::set(next, ()),
            _ => agent::Outcome::remove(()),
        }
    }
}

/// Simulates one key of a shard. The tick interval is one second.
struct Key {
    registry: Registry,
    key: &'static str,
    now: u64,
    index: u64,
    /// The version of `AgentCell` that the simulated log entries have.
    version: u32,
    cell: Option<AgentCell>,
}

impl Key {
    fn new() -> Key {
        let mut registry = Registry::new();
        registry.register::<Probe>().unwrap();
        Key { registry, key: "acme/probe/k", now: 10_000, index: 0, version: AgentCell::VERSION, cell: None }
    }

    fn send(&mut self, command: UserCommand) -> AgentReply {
        self.apply(AgentCommand::User(command))
    }

    fn apply(&mut self, command: AgentCommand) -> AgentReply {
        self.index += 1;
        let context = Context::new(LogTime::from_millis(self.now), self.index, Some(&self.registry));
        let context = context.with_version(self.version);
        let outcome = AgentCell::command_in(&context, self.cell.as_ref(), self.key, command);
        self.put(outcome.next);
        outcome.reply
    }

    fn put(&mut self, next: Next<AgentCell>) {
        match next {
            Next::Keep => {}
            Next::Set(cell) => self.cell = Some(cell),
            Next::Remove => self.cell = None,
        }
    }

    /// Runs the command with a valid *slot*, which is room for one agent in the tenant's quota. So the command may
    /// create the agent. Returns the handler's reply.
    fn run(&mut self, command: ProbeCommand) -> u64 {
        match self.send(with_slot(command)) {
            AgentReply::Ran { reply, .. } => decode(&reply).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    fn query(&self, query: UserQuery) -> Option<AgentAnswer> {
        self.read(AgentQuery::User(query))
    }

    fn read(&self, query: AgentQuery) -> Option<AgentAnswer> {
        let context = Context::new(LogTime::from_millis(self.now), self.index, Some(&self.registry));
        self.cell.as_ref().map(|cell| cell.query_in(&context, self.key, query))
    }

    /// Returns how many commands and how many timeouts the agent has counted.
    fn state(&self) -> Option<(u64, u64)> {
        match self.query(query())? {
            AgentAnswer::Answer(answer) => Some(decode(&answer).unwrap()),
            other => panic!("{other:?}"),
        }
    }

    /// Advances the time, and runs the agent's timer whenever it is due, as a real shard does.
    fn pass_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += 1_000;
            let due = self.cell.as_ref().and_then(KeyedValue::deadline);
            if due.is_some_and(|due| due.as_millis() <= self.now) {
                self.tick();
            }
        }
    }

    fn tick(&mut self) {
        self.index += 1;
        let context = Context::new(LogTime::from_millis(self.now), self.index, Some(&self.registry));
        let context = context.with_version(self.version);
        let cell = self.cell.as_ref().unwrap();
        let outcome = AgentCell::timeout(&context, cell, self.key);
        self.put(outcome.next);
    }
}

fn without_slot(command: ProbeCommand) -> UserCommand {
    let command = encode(&command).unwrap().to_vec();
    UserCommand { incarnation: 5, version: 1, tick_millis: 1_000, grant: None, origin: None, command }
}

fn with_slot(command: ProbeCommand) -> UserCommand {
    let grant = SlotGrant { reservation: 9, use_by: u64::MAX };
    UserCommand { grant: Some(grant), ..without_slot(command) }
}

fn query() -> UserQuery {
    UserQuery { incarnation: 5, version: 1, query: encode(&()).unwrap().to_vec() }
}

#[test]
fn the_first_command_that_sets_a_state_activates_and_needs_a_slot() {
    let mut key = Key::new();
    assert_eq!(key.send(without_slot(ProbeCommand::Count)), AgentReply::Refused(Refusal::NeedsSlot));
    assert_eq!(key.cell, None, "a refused command changes nothing");
    let reply = key.send(with_slot(ProbeCommand::Count));
    assert!(matches!(reply, AgentReply::Ran { activated: true, .. }), "{reply:?}");
    assert_eq!(key.cell.as_ref().unwrap().activation, Activation { incarnation: 5, reservation: 9 });
    let reply = key.send(without_slot(ProbeCommand::Count));
    assert!(matches!(reply, AgentReply::Ran { activated: false, .. }), "{reply:?}");
    assert_eq!(key.state(), Some((2, 0)));
    key.send(with_slot(ProbeCommand::Count));
    assert_eq!(key.cell.unwrap().activation.reservation, 9, "an active agent takes no second slot");
}

#[test]
fn a_slot_is_valid_until_its_expiry_in_log_time() {
    let mut key = Key::new();
    let use_by = |use_by| {
        let grant = SlotGrant { reservation: 1, use_by };
        UserCommand { grant: Some(grant), ..without_slot(ProbeCommand::Count) }
    };
    let expired = AgentReply::Refused(Refusal::SlotExpired { log_time: 10_000 });
    assert_eq!(key.send(use_by(9_999)), expired);
    assert_eq!(key.cell, None);
    assert!(matches!(key.send(use_by(10_000)), AgentReply::Ran { activated: true, .. }));
}

#[test]
fn a_command_that_sets_no_state_needs_no_slot_and_activates_nothing() {
    for command in [ProbeCommand::Look, ProbeCommand::Clear] {
        let mut key = Key::new();
        let reply = key.send(without_slot(command.clone()));
        assert!(matches!(reply, AgentReply::Ran { activated: false, .. }), "{command:?}: {reply:?}");
        assert_eq!(key.cell, None, "{command:?}");
    }
}

#[test]
fn removing_the_state_deactivates_and_the_next_command_starts_fresh() {
    let mut key = Key::new();
    key.run(ProbeCommand::Count);
    key.run(ProbeCommand::Count);
    assert_eq!(key.run(ProbeCommand::Clear), 2);
    assert_eq!(key.state(), None);
    assert_eq!(key.run(ProbeCommand::Count), 1);
}

#[test]
fn a_command_that_cannot_run_is_refused_and_changes_nothing() {
    let mut key = Key::new();
    key.run(ProbeCommand::Count);
    let before = key.cell.clone();
    let other_version = UserCommand { version: 2, ..with_slot(ProbeCommand::Count) };
    assert!(matches!(key.send(other_version), AgentReply::Failed(_)), "a command of an unknown version must fail");
    let garbage = UserCommand { command: vec![0xFF; 5], ..with_slot(ProbeCommand::Count) };
    assert!(matches!(key.send(garbage), AgentReply::Refused(Refusal::Malformed(_))));
    let old = UserCommand { incarnation: 4, ..with_slot(ProbeCommand::Count) };
    assert_eq!(key.send(old), AgentReply::Refused(Refusal::OldIncarnation));
    key.key = "acme/nobody/k";
    assert_eq!(key.send(with_slot(ProbeCommand::Count)), AgentReply::Refused(Refusal::UnknownModule));
    key.key = "not a stored key";
    assert_eq!(key.send(with_slot(ProbeCommand::Count)), AgentReply::Refused(Refusal::UnknownModule));
    assert_eq!(key.cell, before);
}

#[test]
fn a_panic_is_answered_and_the_state_is_as_before() {
    let mut key = Key::new();
    let reply = key.send(with_slot(ProbeCommand::Panic));
    assert!(matches!(&reply, AgentReply::Failed(reason) if reason.contains("planned")), "{reply:?}");
    assert_eq!(key.cell, None, "the command activates nothing");
    key.run(ProbeCommand::Count);
    assert!(matches!(key.send(with_slot(ProbeCommand::Panic)), AgentReply::Failed(_)));
    assert_eq!(key.state(), Some((1, 0)));
}

#[test]
fn an_agent_of_a_deleted_quota_counts_as_absent() {
    let mut key = Key::new();
    key.run(ProbeCommand::Count);
    key.run(ProbeCommand::Count);
    let of_new = |command: UserCommand| UserCommand { incarnation: 6, ..command };
    let answer = key.query(UserQuery { incarnation: 6, ..query() });
    assert_eq!(answer, Some(AgentAnswer::NotFound { newer: false }));
    let answer = key.query(UserQuery { incarnation: 4, ..query() });
    assert_eq!(answer, Some(AgentAnswer::NotFound { newer: true }));
    let reply = key.send(of_new(without_slot(ProbeCommand::Count)));
    assert_eq!(reply, AgentReply::Refused(Refusal::NeedsSlot));
    let reply = key.send(of_new(with_slot(ProbeCommand::Count)));
    let AgentReply::Ran { reply, activated: true } = reply else { panic!("{reply:?}") };
    assert_eq!(decode::<u64>(&reply).unwrap(), 1, "the agent starts without the old state");
}

#[test]
fn a_drop_ends_agents_up_to_its_incarnation() {
    for (incarnation, stays) in [(4, true), (5, false), (6, false)] {
        let mut key = Key::new();
        key.run(ProbeCommand::Count);
        assert_eq!(key.apply(AgentCommand::Drop { incarnation }), AgentReply::Dropped);
        assert_eq!(key.cell.is_some(), stays, "after dropping incarnation {incarnation}");
    }
    assert_eq!(Key::new().apply(AgentCommand::Drop { incarnation: 9 }), AgentReply::Dropped);
}

#[test]
fn a_timeout_runs_after_its_ticks_and_is_set_again_by_its_handler() {
    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 3 });
    key.pass_seconds(2);
    assert_eq!(key.state(), Some((1, 0)));
    key.pass_seconds(1);
    assert_eq!(key.state(), Some((1, 1)));
    key.pass_seconds(1);
    assert_eq!(key.state(), Some((1, 2)), "the handler had set a second timeout, one tick later");
    key.pass_seconds(9);
    assert_eq!(key.state(), Some((1, 2)), "the handler set no third timeout");
}

#[test]
fn a_command_keeps_overrides_or_clears_a_timeout() {
    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 3 });
    key.pass_seconds(2);
    key.run(ProbeCommand::Count);
    key.pass_seconds(1);
    assert_eq!(key.state(), Some((2, 1)), "kept");

    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 3 });
    key.pass_seconds(2);
    key.run(ProbeCommand::Sleep { ticks: 3 });
    key.pass_seconds(2);
    assert_eq!(key.state(), Some((2, 0)), "overridden");

    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 3 });
    key.run(ProbeCommand::Reset);
    key.pass_seconds(9);
    assert_eq!(key.state(), Some((1, 0)), "cleared");
}

#[test]
fn an_agent_without_commands_is_deactivated_and_queries_do_not_count() {
    let mut key = Key::new();
    key.run(ProbeCommand::CountFor { ticks: 3 });
    key.pass_seconds(2);
    key.run(ProbeCommand::Look);
    key.pass_seconds(2);
    assert_eq!(key.state(), Some((1, 0)), "a command counts as activity, even if it changed nothing");
    key.pass_seconds(1);
    assert_eq!(key.state(), None, "the query in between did not count as activity");
}

#[test]
fn a_tick_that_comes_early_changes_nothing() {
    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 3 });
    let before = key.cell.clone();
    key.tick();
    assert_eq!(key.cell, before);
}

#[test]
fn a_timeout_that_fails_is_tried_again_after_a_pause() {
    let mut key = Key::new();
    key.run(ProbeCommand::Poison);
    key.pass_seconds(1);
    let due = Schedule::Timeout { due: 11 + TIMEOUT_RETRY_AFTER.as_secs() };
    assert_eq!(key.cell.as_ref().unwrap().schedule, due);
    let failed = || key.registry.local.failed_timeouts.recent(LogTime::from_millis(key.now), TIMEOUT_RETRY_AFTER);
    assert!(failed()["acme/probe/k"].reason.contains("panicked"));
    // Simulate a fix of the bug that made the timeout handler panic.
    key.run(ProbeCommand::Count);
    key.cell.as_mut().unwrap().state = Some(encode(&Probe { count: 1, timeouts: 0 }).unwrap().to_vec());
    key.pass_seconds(TIMEOUT_RETRY_AFTER.as_secs());
    assert_eq!(key.state(), Some((1, 1)));
    assert!(key.registry.local.failed_timeouts.recent(LogTime::default(), TIMEOUT_RETRY_AFTER).is_empty());
}

#[test]
fn a_timeout_whose_effects_find_no_room_stays_due() {
    let mut key = Key::new();
    key.version = CELL.at(4);
    key.run(ProbeCommand::Sleep { ticks: 1 });
    let waiting = |count: usize| {
        let effects = vec![EffectKind::Deliver { sink: "s".into(), payload: vec![] }; count];
        Outbox::with(None, &Context::new(LogTime::from_millis(1), 1, None).with_version(AgentCell::VERSION), effects, 1)
            .unwrap()
    };
    key.cell.as_mut().unwrap().state = Some(encode(&Probe { count: REMINDS, timeouts: 0 }).unwrap().to_vec());
    key.cell.as_mut().unwrap().outbox = waiting(crate::stored::effects::outbox::MAX_EFFECTS);
    key.pass_seconds(1);
    assert_eq!(key.state(), Some((REMINDS, 0)));
    key.cell.as_mut().unwrap().outbox = waiting(1);
    key.pass_seconds(TIMEOUT_RETRY_AFTER.as_secs());
    assert_eq!(key.state(), Some((REMINDS, 1)));
    assert_eq!(key.cell.unwrap().outbox.unwrap().waiting.len(), 2);
}

/// During an upgrade, some replicas may still run one of the first two releases of dist-agent, which do not retry a
/// failed timeout. Those replicas apply the same log entries as the upgraded ones, so the current code must produce the
/// same state as the old code.
#[test]
fn a_failed_timeout_is_dropped_if_the_log_entry_has_the_old_version() {
    let mut key = Key::new();
    key.version = CELL.at(1);
    key.run(ProbeCommand::Poison);
    key.pass_seconds(1);
    assert_eq!(key.cell.as_ref().unwrap().schedule, Schedule::Idle);
    assert_eq!(key.state(), Some((POISON, 0)));
}

#[test]
fn a_timeout_of_an_unknown_module_is_not_repeated_at_every_tick() {
    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 1 });
    key.registry = Registry::new();
    key.pass_seconds(1);
    assert_eq!(key.cell.as_ref().unwrap().schedule, Schedule::Idle);
}

#[test]
fn a_state_that_no_backup_can_hold_is_refused_when_it_is_written() {
    let (limit, version) = (MAX_STATE_BYTES, AgentCell::VERSION);
    // (bytes before, bytes after, version of the command, whether it is refused)
    let rows = [
        (None, limit, version, false),
        (None, limit + 1, version, true),
        (Some(limit), limit + 1, version, true),
        (Some(limit + 2), limit + 1, version, false),
        (None, limit + 1, CELL.at(1), false),
    ];
    for (before, after, version, is_refused) in rows {
        let before = before.map(|bytes| vec![0; bytes]);
        let before = before.as_ref().map(|bytes| StoredState { version: 1, form: 0, bytes });
        let (next, on_tick) = (StateChange::Set(vec![0; after]), OnTick::Keep);
        let handled = HandlerOutcome {
            next,
            version: 1,
            form: 0,
            told: None,
            rows: None,
            terms: None,
            is_newer: false,
            newer_item: None,
            reply: vec![],
            on_tick,
            effects: vec![],
        };
        let context = Context::new(LogTime::default(), 1, None).with_version(version);
        assert_eq!(handled.too_large(&context, before).is_some(), is_refused, "{after} bytes, version {version}");
    }
}

/// Version 2 of `Probe`, which cannot read states of version 1.
mod forgetful {
    use super::*;

    rafted_value::messages! { pub struct Forgetful { count: u64 } }

    impl Agent for Forgetful {
        const MODULE: &'static str = "probe";
        const VERSION: u32 = 2;
        type Command = ();
        type Reply = u64;
        type Query = ();
        type Answer = u64;

        fn handle_command(_: &AgentId, state: Option<&Self>, (): ()) -> agent::Outcome<Self, u64> {
            let count = state.map_or(0, |state| state.count) + 1;
            agent::Outcome::set(Self { count }, count)
        }

        fn handle_query(&self, _: &AgentId, (): ()) -> u64 {
            self.count
        }

        fn upgrade_command(_: u32, _: &[u8]) -> Result<(), rafted_value::UpgradeError> {
            Ok(())
        }
    }
}

/// In this test, the agent has a state of version 1, which version 2 of the agent type cannot read. A node sends a
/// command of version 2 only if all nodes support version 2. For such a command, all replicas therefore fail to read
/// the state, and can safely skip the command. A command of version 1 cannot be skipped, because another replica may
/// still have version 1 of the agent type, and would run the command.
#[test]
fn a_state_that_no_node_reads_is_an_error_of_its_agent_alone() {
    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 1 });
    let before = key.cell.clone();
    key.registry = Registry::new();
    key.registry.register::<forgetful::Forgetful>().unwrap();
    let command =
        |version| UserCommand { version, command: encode(&()).unwrap().to_vec(), ..without_slot(ProbeCommand::Count) };
    let skipped = |reply: &AgentReply| matches!(reply, AgentReply::Failed(reason) if reason.contains("cannot be read"));
    let reply = key.send(command(2));
    assert!(skipped(&reply), "{reply:?}");
    let reply = key.send(command(1));
    assert!(!skipped(&reply), "a version 1 command must stop the replica, not be skipped: {reply:?}");
    assert_eq!(key.cell, before, "neither command changes the agent");
    let answer = key.query(query());
    assert!(matches!(&answer, Some(AgentAnswer::Failed(reason)) if reason.contains("version 1")), "{answer:?}");

    key.registry.local.learn_versions_from(Box::new(|_| {
        Some(crate::state_machine::local_state::InUse { version: 2, is_held: false, is_known: true })
    }));
    key.pass_seconds(1);
    let cell = key.cell.clone().unwrap();
    assert_eq!(cell.schedule, Schedule::Timeout { due: 11 + TIMEOUT_RETRY_AFTER.as_secs() }, "the timeout stays due");
    assert_eq!(AgentCell { schedule: before.as_ref().unwrap().schedule, ..cell }, before.unwrap());
    key.registry = Registry::new();
    key.registry.register::<Probe>().unwrap();
    key.pass_seconds(TIMEOUT_RETRY_AFTER.as_secs());
    assert_eq!(key.state(), Some((1, 1)), "a program that can read the agent continues with it");
}

#[test]
fn changing_the_tick_interval_keeps_the_deadline() {
    let mut key = Key::new();
    key.run(ProbeCommand::Sleep { ticks: 4 });
    key.send(UserCommand { tick_millis: 500, ..with_slot(ProbeCommand::Count) });
    assert_eq!(key.cell.as_ref().unwrap().deadline(), Some(LogTime::from_millis(14_000)));
}

#[test]
fn the_archive_of_commands_and_cells_reads_back() {
    let mut key = Key::new();
    key.run(ProbeCommand::CountFor { ticks: 3 });
    let cell = key.cell.unwrap();
    assert_eq!(decode::<AgentCell>(&encode(&cell).unwrap()).unwrap(), cell);
    let command = AgentCommand::User(with_slot(ProbeCommand::Count));
    assert_eq!(decode::<AgentCommand>(&encode(&command).unwrap()).unwrap(), command);
}

#[test]
fn a_restored_agent_keeps_its_state_and_deadline_and_takes_no_slot() {
    let mut key = Key::new();
    key.run(ProbeCommand::CountFor { ticks: 3 });
    let state = key.state();
    let Some(AgentAnswer::Cell { incarnation: 5, cell }) = key.read(AgentQuery::Cell) else { panic!() };
    let restore = |incarnation, replace| AgentCommand::Restore(Restore { incarnation, cell: cell.clone(), replace });
    let mut other = Key::new();
    let restored = |is_written| AgentReply::Restored { is_written };
    assert_eq!(other.apply(restore(5, false)), restored(true));
    assert_eq!(
        (other.state(), other.cell.as_ref().unwrap().deadline()),
        (state, key.cell.as_ref().unwrap().deadline())
    );
    assert_eq!(other.cell.as_ref().unwrap().activation, Activation { incarnation: 5, reservation: 0 });

    // A restore overwrites an existing agent only if `replace` is set, or if the agent's quota (tenant) was deleted.
    key.run(ProbeCommand::Count);
    let newer = key.state();
    assert_eq!((key.apply(restore(5, false)), key.state()), (restored(false), newer));
    assert_eq!((key.apply(restore(5, true)), key.state()), (restored(true), state));
    assert_eq!(key.cell.as_ref().unwrap().activation, Activation { incarnation: 5, reservation: 9 });
    assert_eq!(key.apply(restore(4, true)), AgentReply::Refused(Refusal::OldIncarnation));
    assert_eq!(key.apply(restore(6, false)), restored(true));
    let broken = Restore { incarnation: 7, cell: vec![1], replace: true };
    assert!(matches!(key.apply(AgentCommand::Restore(broken)), AgentReply::Refused(Refusal::Malformed(_))));
}

/// The expected bytes are those that the first release of dist-agent wrote. Other samples of that release's data are in
/// `first_forms.txt`. That file covers only the built-in agent types, which produce no effects (outgoing messages).
/// This test adds an agent with effects.
#[test]
fn an_agent_with_effects_has_these_bytes() {
    let deliver = || EffectKind::Deliver { sink: "mail".into(), payload: vec![7] };
    let command =
        EffectKind::Command { quota: "q".into(), module: "m".into(), key: "k".into(), version: 1, command: vec![8] };
    let context = Context::new(LogTime::from_millis(5), 6, None);
    let epoch = OutboxEpoch { log_time: 5, index: 6 };
    let outbox = Outbox::with(None, &context, vec![deliver(), command, deliver()], 1).unwrap();
    let outbox = outbox.unwrap().settled(&context, &[1], vec![(2, "gone".into())]).0;
    let activation = Activation { incarnation: 1, reservation: 2 };
    let schedule = Schedule::Timeout { due: 9 };
    let cell = AgentCell {
        activation,
        version: 3,
        tick_millis: 4,
        schedule,
        state: Some(vec![9]),
        outbox,
        name: 0,
        form: 0,
        extras: None,
        rows: Default::default(),
    };
    let settle = AgentCommand::Settle { epoch, done: vec![1], dead: vec![(2, "gone".into())] };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let expected = [
        "0907000000000000030000000000000001000000010000006d61696cffffffffe1ffffff010000000000000000000000",
        "00000000000000000000000000000000080000000000000071ffffffffffffff6dffffffffffffff6bffffffffffffff",
        "01000000dcffffff01000000676f6e65ffffffff00000000050000000000000006000000000000000400000000000000",
        "78ffffff01000000acffffff010000000100000000000000020000000000000003000000000000000400000000000000",
        "0100000000000000090000000000000000000000000000000100000024ffffff010000000100000090ffffff00000000",
    ];
    assert_eq!(hex(&cell.to_saved().unwrap()), expected.concat());
    let expected = [
        "01000000000000000200000000000000676f6e65ffffffff020000000000000005000000000000000600000000000000",
        "d0ffffff01000000d0ffffff010000000000000000000000000000000000000000000000000000000000000000000000",
        "00000000000000000000000000000000",
    ];
    assert_eq!(hex(&encode(&settle).unwrap()), expected.concat());
}

/// The samples in `forms/` fix the bytes of the older parts.
#[test]
fn commands_with_terms_have_these_bytes() {
    const ROOT_BYTES: usize = 88;
    let terms = Box::new(raft_kv::Terms::new(vec![7], vec![raft_kv::Term { index: 7, value: vec![1, 2] }]));
    let words = [7, 0, 0x0201, 0, 7, 0, -16, 2, -32, 1, -24, 1];
    assert_eq!(encode(&*terms).unwrap().to_vec(), words.map(i32::to_le_bytes).concat());

    let outcome = Err(HandlerError::NotFound);
    let decision = Decision { on: StateName::Named(3), name: 4, is_patch: false, outcome, answers: None };
    let (rows, reason) = (None::<Box<raft_kv::RowChanges>>, None::<Box<Reason>>);
    let converted = (decision.clone(), rows.clone(), Some(terms.clone()));
    let call = (decision.clone(), rows.clone(), reason, terms.clone());
    let timeout = (DecidedTimeout { decision, due: 5 }, rows, terms);
    let command =
        UserCommand { incarnation: 1, version: 1, tick_millis: 1, grant: None, origin: None, command: vec![] };
    for (tag, parts, command) in [
        (23_u8, encode(&converted), AgentCommand::Converted(Box::new(converted))),
        (25, encode(&call), AgentCommand::CallWithTerms { decision: Box::new(call), command }),
        (26, encode(&timeout), AgentCommand::TimeoutWithTerms(Box::new(timeout))),
    ] {
        let bytes = encode(&command).unwrap();
        let (boxed, root) = bytes.split_at(bytes.len() - ROOT_BYTES);
        assert_eq!((boxed, root[0]), (&parts.unwrap()[..], tag));
    }
}

/// The release of forms 5 has written this text, so it must never change.
#[test]
fn the_file_converted_keeps_its_text() {
    use super::local_state::retirements::{Retirement, Retirements, text};

    const STORED: &str = "cart:7:4:1700000000001:3:1700000000002:1700000000003,order:1:2:0:1:0:0";
    let (directory, known) = (tempfile::tempdir().unwrap(), Retirements::default());
    std::fs::write(directory.path().join("converted"), STORED).unwrap();
    known.load(directory.path()).unwrap();
    let (converted_at, oldest_at, replies_until) = (1_700_000_000_001, 1_700_000_000_002, 1_700_000_000_003);
    let cart = Retirement { round: 7, floor: 4, converted_at, oldest: 3, oldest_at, replies_until };
    let order = Retirement { round: 1, floor: 2, ..Retirement::NONE };
    assert_eq!(known.entries(), [("cart".to_owned(), cart), ("order".to_owned(), order)].into());
    assert_eq!(text(&known.entries()), STORED);
}
