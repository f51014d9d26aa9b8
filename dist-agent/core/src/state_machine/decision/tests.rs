//! Tests decided commands. A command is *decided* when the leader has run its handler, and has added the handler's
//! outcome to the command. The tests apply such a command to the state that the handler saw, and also to states that
//! have changed since then. A state's *name* is the random number that identifies it.

use std::cell::Cell;

use raft_kv::KeyedValue;
use rafted_value::{LogTime, UpgradeError, decode, encode};

use super::*;
use crate::agent::effects::Effect;
use crate::agent::{self, Agent};
use crate::released::command::AgentCommand;
use crate::stored::message::{AgentReply, Refusal, Restore, SlotGrant, UserCommand};
use crate::stored::timers::OnTick;

rafted_value::messages! {
    /// Random bytes.
    pub struct Noise { bytes: Vec<u8> }

    pub enum NoiseCommand {
        /// Replaces the state with this many random bytes. Replies with the first byte.
        Make(u64),
        Keep,
        End,
        /// Changes one byte.
        Change,
        Wake,
        Panic,
        /// Emits this many effects.
        Send(u64),
    }
}

impl Agent for Noise {
    const MODULE: &'static str = "noise";
    type Command = NoiseCommand;
    type Reply = u8;
    type Query = ();
    type Answer = ();

    fn handle_command(_: &AgentId, state: Option<&Self>, command: NoiseCommand) -> agent::Outcome<Self, u8> {
        use agent::Outcome;
        let mut next = state.cloned().unwrap_or(Self { bytes: vec![0; 4] });
        let first = next.bytes[0];
        match command {
            NoiseCommand::Make(count) => {
                let bytes: Vec<u8> = (0..count).map(|_| rand::random()).collect();
                let first = bytes[0];
                Outcome::set(Self { bytes }, first)
            }
            NoiseCommand::Keep => Outcome::keep(first),
            NoiseCommand::End => Outcome::remove(first),
            NoiseCommand::Change => {
                next.bytes[0] = first.wrapping_add(1);
                Outcome::set(next, first.wrapping_add(1))
            }
            NoiseCommand::Wake => Outcome::set(next, first).on_tick(OnTick::Timeout { ticks: 1 }),
            NoiseCommand::Panic => panic!("planned"),
            NoiseCommand::Send(count) => {
                (0..count).fold(Outcome::set(next, first), |outcome, _| outcome.effect(Effect::deliver("s", "x")))
            }
        }
    }

    fn handle_query(&self, _: &AgentId, (): ()) {}

    fn upgrade_command(_: u32, _: &[u8]) -> Result<NoiseCommand, UpgradeError> {
        panic!("planned, too")
    }

    fn handle_timeout(&self, _: &AgentId) -> agent::Outcome<Self, ()> {
        agent::Outcome::set(Self { bytes: vec![rand::random(); 8] }, ())
    }
}

const KEY: &str = "acme/noise/k";
const QUOTA: u64 = 5;

/// One replica of an agent.
#[derive(Clone)]
struct Replica {
    registry: Registry,
    cell: Option<AgentCell>,
    term: u64,
    now: u64,
    random: u64,
    max_bytes: usize,
}

/// The result of applying a decided command.
#[derive(Debug, PartialEq)]
enum End {
    Ran,
    Again,
    Failed(String),
    Refused(Refusal),
}

fn command(command: &NoiseCommand) -> UserCommand {
    let grant = Some(SlotGrant { reservation: 9, use_by: 20_000 });
    let command = encode(command).unwrap().to_vec();
    UserCommand { incarnation: QUOTA, version: 1, tick_millis: 1_000, grant, origin: None, command }
}

impl Replica {
    fn new() -> Self {
        let mut registry = Registry::new();
        registry.register::<Noise>().unwrap();
        Self { registry, cell: None, term: 1, now: 10_000, random: 100, max_bytes: 1 << 20 }
    }

    fn context(&self) -> Context<'_> {
        let context = Context::new(LogTime::from_millis(self.now), 1, Some(&self.registry));
        context.with_term(self.term).with_version(AgentCell::VERSION)
    }

    /// Decides a command as the leader would. Returns `None` if the command is postponed.
    fn decide(&mut self, command: UserCommand, is_settled: bool) -> Option<AgentCommand> {
        self.random += 1;
        let basis = Basis::Known { value: self.cell.as_ref(), is_settled };
        let hands_over = Cell::new(false);
        let mut deciding = Deciding::new(basis, self.context(), &hands_over);
        (deciding.random, deciding.max_bytes) = (self.random, self.max_bytes);
        match decide(&deciding, KEY, AgentCommand::User(command).into()) {
            Decided::Command { command, .. } => Some(command),
            Decided::Later => None,
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, command: AgentCommand) -> End {
        let outcome = AgentCell::command_in(&self.context(), self.cell.as_ref(), KEY, command);
        match outcome.next {
            Next::Keep => {}
            Next::Set(cell) => self.cell = Some(cell),
            Next::Remove => self.cell = None,
        }
        match outcome.reply {
            AgentReply::Failed(reason) if reason.contains("another state") => {
                assert!(!outcome.ran, "{reason}");
                End::Again
            }
            AgentReply::Failed(reason) => End::Failed(reason),
            AgentReply::Refused(refusal) => End::Refused(refusal),
            _ => End::Ran,
        }
    }

    /// Decides and applies a command.
    fn run(&mut self, sent: &NoiseCommand) -> End {
        let decided = self.decide(command(sent), true).unwrap();
        self.apply(decided)
    }

    /// Applies a command that is not decided, so the replica runs the handler itself, as in older releases.
    fn run_plain(&mut self, sent: &NoiseCommand) {
        assert_eq!(self.apply(AgentCommand::User(command(sent))), End::Ran);
    }
}

#[test]
fn an_outcome_is_stored_only_on_the_state_that_its_handler_saw() {
    use NoiseCommand::{Change, End as Remove, Keep, Make};
    type Step = fn(&mut Replica);
    let named: Step = |replica| drop(replica.run(&Make(8)));
    let unnamed: Step = |replica| replica.run_plain(&Make(8));
    // Each row has a description, the step before the decision, the step between deciding and applying the command, and
    // the expected result.
    let rows: [(&str, Step, Step, End); 14] = [
        ("absent", |_| {}, |_| {}, End::Ran),
        ("absent, then created", |_| {}, named, End::Again),
        ("absent, then created with an unnamed state", |_| {}, unnamed, End::Again),
        ("named", named, |_| {}, End::Ran),
        ("named state, then the term changes", named, |replica| replica.term += 1, End::Ran),
        ("named state, then left unchanged", named, |replica| drop(replica.run(&Keep)), End::Ran),
        ("named state, then changed", named, |replica| drop(replica.run(&Change)), End::Again),
        ("named state, then replaced by an unnamed state", named, |replica| replica.run_plain(&Change), End::Again),
        ("named state, then the agent ends", named, |replica| drop(replica.run(&Remove)), End::Again),
        (
            "named state, then the agent ends and is recreated with the same bytes",
            |replica| drop(replica.run(&Change)),
            |replica| {
                replica.run(&Remove);
                replica.run(&Change);
            },
            End::Again,
        ),
        ("unnamed state, and the term stays the same", unnamed, |_| {}, End::Ran),
        ("unnamed state, then the term changes", unnamed, |replica| replica.term += 1, End::Again),
        ("unnamed state, then changed", unnamed, |replica| drop(replica.run(&Change)), End::Again),
        (
            "named state, then restored from a backup",
            named,
            |replica| {
                let cell = replica.cell.as_ref().unwrap().to_saved().unwrap();
                assert_eq!(
                    replica.apply(AgentCommand::Restore(Restore { incarnation: QUOTA, cell, replace: true })),
                    End::Ran
                );
            },
            End::Again,
        ),
    ];
    for (what, before, between, expected) in rows {
        let mut replica = Replica::new();
        before(&mut replica);
        let decided = replica.decide(command(&Change), true).unwrap();
        between(&mut replica);
        let found = replica.cell.clone();
        let end = replica.apply(decided);
        assert_eq!(replica.cell == found, expected == End::Again, "{what}");
        assert_eq!(end, expected, "{what}");
    }
}

#[test]
fn a_command_on_an_unnamed_state_is_postponed_while_another_is_in_flight() {
    let mut replica = Replica::new();
    replica.run_plain(&NoiseCommand::Make(8));
    assert_eq!(replica.decide(command(&NoiseCommand::Change), false), None);
    // A second replica has the same state, but has encoded it as different bytes. A decided command makes the bytes
    // equal, even if its handler leaves the state unchanged.
    let mut other = Replica::new();
    other.run_plain(&NoiseCommand::Make(8));
    assert!(replica.cell != other.cell);
    let decided = replica.decide(command(&NoiseCommand::Keep), true).unwrap();
    assert_eq!((replica.apply(decided.clone()), other.apply(decided)), (End::Ran, End::Ran));
    assert_eq!(replica.cell, other.cell);
    assert!(replica.decide(command(&NoiseCommand::Change), false).is_some(), "the state has a name now");
}

#[test]
fn replicas_store_equal_bytes_even_if_the_state_is_sent_as_a_patch() {
    let (mut replica, mut other) = (Replica::new(), Replica::new());
    for (sent, most) in
        [(NoiseCommand::Make(10_000), 11_000), (NoiseCommand::Change, 1_000), (NoiseCommand::Make(9), 1_000)]
    {
        let decided = replica.decide(command(&sent), false).unwrap();
        let size = encode(&decided).unwrap().len();
        assert!(size < most, "{sent:?} takes {size} bytes");
        assert_eq!((replica.apply(decided.clone()), other.apply(decided)), (End::Ran, End::Ran));
        assert_eq!(replica.cell, other.cell);
    }
}

#[test]
fn slots_and_incarnations_are_checked_when_a_command_runs() {
    let mut replica = Replica::new();
    let late = replica.decide(command(&NoiseCommand::Make(8)), true).unwrap();
    replica.now = 20_001;
    assert_eq!(replica.apply(late), End::Refused(Refusal::SlotExpired { log_time: 20_001 }), "the slot has expired");
    assert_eq!(replica.cell, None);

    replica.now = 20_000;
    replica.run(&NoiseCommand::Make(8));
    let older = replica.decide(command(&NoiseCommand::Change), true).unwrap();
    let newer = UserCommand { incarnation: QUOTA + 1, ..command(&NoiseCommand::Make(8)) };
    let newer = replica.decide(newer, true).unwrap();
    assert_eq!(replica.apply(newer), End::Ran, "the quota was recreated, so the command creates a new agent");
    let found = replica.cell.clone();
    assert_eq!(replica.apply(older), End::Refused(Refusal::OldIncarnation));
    assert_eq!(replica.cell, found);
}

#[test]
fn a_handler_that_fails_or_returns_too_much_changes_nothing() {
    let mut replica = Replica::new();
    replica.max_bytes = 100_000;
    replica.run(&NoiseCommand::Make(8));
    let before = replica.cell.clone();
    let failed = |end: End, why: &str| matches!(&end, End::Failed(reason) if reason.contains(why));
    assert!(failed(replica.run(&NoiseCommand::Panic), "planned"));
    assert!(failed(replica.run(&NoiseCommand::Make(100_000)), "at most 83616 are allowed"));
    assert!(
        matches!(replica.run(&NoiseCommand::Send(10_001)), End::Failed(reason) if reason.contains("10001 effects"))
    );
    assert_eq!(replica.cell, before);
    replica
        .registry
        .local
        .config
        .set(crate::AgentsConfig::default().with_sink_backlog_bytes(None, 1 << 10).unwrap())
        .unwrap();
    assert_eq!(replica.run(&NoiseCommand::Send(100)), End::Ran);
    assert_eq!(replica.run(&NoiseCommand::Send(1)), End::Refused(Refusal::TooManyEffects));
}

#[test]
fn a_leader_does_not_decide_on_a_later_version_before_it_knows_the_versions_of_the_nodes() {
    let mut replica = Replica::new();
    replica.run_plain(&NoiseCommand::Make(4));
    replica.cell.as_mut().unwrap().version = 2;
    assert_eq!(replica.decide(command(&NoiseCommand::Keep), true), None);
}

#[test]
fn a_decided_timeout_runs_once_and_only_on_its_state() {
    let mut replica = Replica::new();
    replica.run(&NoiseCommand::Wake);
    let decide = |replica: &Replica| {
        let basis = Basis::Known { value: replica.cell.as_ref(), is_settled: false };
        match decide_timeout(&Deciding::new(basis, replica.context(), &Cell::new(false)), KEY) {
            Decided::Command { command, .. } => Some(command),
            Decided::Later => None,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(decide(&replica), None, "the timeout is not due yet");
    replica.now += 1_000;
    let due = decide(&replica).unwrap();
    let mut changed = replica.clone();
    // A command can cancel the timeout without changing the state. The state then keeps its name, so comparing names
    // does not detect the cancellation.
    let mut cancelled = replica.clone();
    cancelled.cell.as_mut().unwrap().schedule = Schedule::Idle;
    assert_eq!(cancelled.apply(due.clone()), End::Refused(Refusal::TooLate), "the timeout was cancelled");
    assert_eq!((replica.apply(due.clone()), replica.apply(due.clone())), (End::Ran, End::Refused(Refusal::TooLate)));
    assert_eq!(decide(&replica), None);
    changed.run(&NoiseCommand::Change);
    assert_eq!(changed.apply(due), End::Refused(Refusal::TooLate), "a command changed the state first");
    assert!(decide(&changed).is_some(), "the timeout is still due");
}

#[test]
fn a_panic_in_upgrade_command_fails_the_command_and_long_reasons_are_truncated() {
    let mut replica = Replica::new();
    let decided = replica.decide(UserCommand { version: 0, ..command(&NoiseCommand::Keep) }, true).unwrap();
    let End::Failed(reason) = replica.apply(decided) else { panic!("the command did not fail") };
    assert!(reason.contains("planned, too"), "{reason}");
    let mut long = "é".repeat(MAX_REASON_BYTES);
    truncate_reason(&mut long);
    assert_eq!(long.len(), MAX_REASON_BYTES);
}

#[test]
fn the_reply_is_the_one_that_the_handler_returned_on_the_leader() {
    let mut replica = Replica::new();
    let decided = replica.decide(command(&NoiseCommand::Make(64)), true).unwrap();
    assert!(matches!(decided, AgentCommand::Decided { .. }), "{decided:?}");
    let outcome = AgentCell::command_in(&replica.context(), None, KEY, decided);
    let (Next::Set(cell), AgentReply::Ran { reply, activated: true }) = (outcome.next, outcome.reply) else {
        panic!("the command must run and activate the agent")
    };
    let Noise { bytes } = decode(cell.stored().unwrap().bytes).unwrap();
    assert_eq!(decode::<u8>(&reply).unwrap(), bytes[0]);
}

#[crate::agent("beat")]
mod beat {
    use crate::Context;

    #[derive(Default)]
    pub struct Beat;

    impl Beat {
        #[internal]
        pub fn restart(&mut self, cx: &mut Context<Self>, is_declared: bool) {
            cx.timer("beat").cancel();
            let timer = if is_declared { cx.timer("beat").declared() } else { cx.timer("beat") };
            timer.every(std::time::Duration::from_secs(1)).restart(is_declared);
        }

        #[internal]
        pub fn daily(&mut self, cx: &mut Context<Self>) {
            cx.timer("beat").cron("@daily", "UTC").daily();
        }

        pub fn on_first_sundays(&mut self, cx: &mut Context<Self>) {
            cx.timer("beat").cron("0 0 1-7 * */7", "UTC").daily();
        }
    }
}

#[test]
fn a_cancellation_of_a_timer_without_deliveries_logs_no_effect() {
    let (mut replica, table, hands_over) = (Replica::new(), rafted_value::Table::default(), Cell::new(false));
    replica.registry.register::<beat::Beat>().unwrap();
    let context = replica.context().with_table(&table, 1);
    let deciding = Deciding::new(Basis::Known { value: None, is_settled: true }, context, &hands_over);
    let bytes = encode(&beat::BeatCommand::Restart { is_declared: false }).unwrap().to_vec();
    let sent = UserCommand { command: bytes, ..command(&NoiseCommand::Keep) };
    let decided = decide(&deciding, "acme/beat/k", AgentCommand::User(sent).into());
    let Decided::Command { command: AgentCommand::DecidedWithRows { decision, .. }, .. } = decided else { panic!() };
    assert_eq!(decision.0.outcome.unwrap().effects, []);
}

#[test]
fn only_a_job_marks_its_agent_as_untouched() {
    use crate::agent::methods::{Methods, Unsent};

    let (mut replica, table, hands_over) = (Replica::new(), rafted_value::Table::default(), Cell::new(false));
    replica.registry.register::<beat::Beat>().unwrap();
    replica.registry.job::<beat::Beat>("job", ("acme", "k"), ("@daily", "UTC"), |beat| beat.daily());
    replica.registry.local.learn_jobs_from(Box::new(|| Some(true)));
    let daily: beat::BeatCommand = <beat::Beat as Methods>::handle(Unsent).daily();
    for (bytes, random, is_marked) in [(encode(&daily).unwrap().to_vec(), u64::MAX, false), (Vec::new(), 7, true)] {
        let context = replica.context().with_table(&table, 1);
        let mut deciding = Deciding::new(Basis::Known { value: None, is_settled: true }, context, &hands_over);
        deciding.random = random;
        let sent = UserCommand { command: bytes, ..command(&NoiseCommand::Keep) };
        let decided = decide(&deciding, "acme/beat/k", AgentCommand::User(sent).into());
        let Decided::Command { next: Next::Set(cell), .. } = &decided else { panic!("{decided:?}") };
        assert_eq!(cell.name >= jobs::UNTOUCHED, is_marked);
    }
}

#[test]
fn a_cron_timer_follows_crontab_from_forms_6_on() {
    let (mut replica, table, hands_over) = (Replica::new(), rafted_value::Table::default(), Cell::new(false));
    replica.registry.register::<beat::Beat>().unwrap();
    let bytes = encode(&beat::BeatCommand::OnFirstSundays {}).unwrap().to_vec();
    let days_until_due = [5, 6].map(|forms| {
        let context = replica.context().with_version(AgentCell::version_in(forms)).with_table(&table, 1);
        let deciding = Deciding::new(Basis::Known { value: None, is_settled: true }, context, &hands_over);
        let sent = UserCommand { command: bytes.clone(), ..command(&NoiseCommand::Keep) };
        let decided = decide(&deciding, "acme/beat/k", AgentCommand::User(sent).into());
        let Decided::Command { next: Next::Set(cell), .. } = &decided else { panic!("{decided:?}") };
        cell.schedule.due().unwrap() * cell.tick_millis / 86_400_000
    });
    // The replica's time is on Thursday, 1 January 1970.
    assert_eq!(days_until_due, [1, 3]);
}
