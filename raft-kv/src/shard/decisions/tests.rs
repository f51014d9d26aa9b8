//! Tests the shard's decider, which computes the results of commands on the leader before they are logged. The tests
//! check which value each decision is based on, and in which order the commands run.
//!
//! A *round* decides one batch of commands. A key's value is *settled* if no earlier command can still change it. The
//! command that is being decided will then be applied to exactly that value, unless the leader changes.

use std::ops::Bound::Unbounded;

use rafted_value::harness::{DeciderHarness, HarnessCommand, HarnessRound, SlowCode};
use rafted_value::{Context, LogTime, Value};

use super::*;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::{Basis, Next, Outcome};
use crate::rows::Rows;
use crate::shard::plan::calls::LATE_RESULT_KEPT_FOR;
use crate::shard::{Cursor, Frozen, Once, Precondition, ShardAnswer, ShardId, ShardQuery, ShardReply, Step, Transfer};

rafted_value::messages! {
    /// A counter with an optional deadline.
    struct Count { n: u64, due: Option<u64>, rows: Rows }

    enum CountCommand {
        Add(u64),
        /// Adds 1, but is so slow to decide that the round continues without it.
        AddSlowly,
        /// Adds 1 and sets a deadline.
        Wake { due: u64 },
        /// Doubles the counter. The leader does not compute this command's result in advance, so every replica runs it.
        Double,
        /// Changes nothing.
        Look,
        /// Adds 1, but can be decided only when the value is settled.
        AddAlone,
        /// Makes the decider panic.
        Panic,
        /// A command that this program cannot decide.
        Unknown,
        Decided(Seen),
        /// Adds a row. Tests apply this command without a decision.
        AddRow,
        /// Adds the number of rows that the decider can read.
        CountRows,
        /// Adds 1, and uses up the time of its round.
        AddCostly,
    }

    /// The inputs that the decider saw, and the result that it computed.
    #[derive(Copy, Eq)]
    struct Seen { n: Option<u64>, next: u64, is_settled: bool, is_overdue: bool, due: Option<u64> }
}

/// A special deadline: a timeout with this deadline is so slow to decide that the round continues without it.
const SLOWLY: u64 = 13;

impl Count {
    fn seen(&self, next: u64) -> Seen {
        Seen { n: Some(self.n), next, is_settled: false, is_overdue: false, due: None }
    }

    /// Returns the next value, which keeps the rows.
    fn after(current: Option<&Self>, n: u64, due: Option<u64>) -> Self {
        Self { n, due, rows: current.map(|count| count.rows.clone()).unwrap_or_default() }
    }
}

impl KeyedValue for Count {
    const NAME: &'static str = "count";
    const DECIDES: bool = true;
    const PARKS: bool = true;
    type Command = CountCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn group(key: &str) -> Option<&str> {
        Some(key.split_once('/')?.0)
    }

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn decide(deciding: &Deciding<'_, Self>, key: &str, command: CountCommand) -> Decided<Self> {
        if matches!(command, CountCommand::Look) {
            return Decided::Neutral;
        }
        let Basis::Known { value, is_settled } = deciding.basis else { return Decided::Later };
        let (more, due) = match command {
            CountCommand::Add(more) => (more, None),
            CountCommand::AddSlowly if deciding.is_overdue => (0, None),
            CountCommand::AddSlowly => {
                deciding.context.environment::<SlowCode>().unwrap().wait();
                (1, None)
            }
            CountCommand::Wake { due } => (1, Some(due)),
            CountCommand::AddCostly if deciding.spent.unwrap().quick.replace(Duration::MAX).is_zero() => (1, None),
            CountCommand::AddCostly => return Decided::Later,
            CountCommand::AddAlone if is_settled => (1, None),
            CountCommand::AddAlone => return Decided::Later,
            CountCommand::CountRows => {
                let rows = value.map(|count| count.rows.open(&deciding.context, key, "rows"));
                (rows.unwrap_or_default().range(Unbounded, Unbounded).count() as u64, None)
            }
            CountCommand::Double | CountCommand::AddRow => return Decided::Unchanged,
            CountCommand::Panic => panic!("planned"),
            CountCommand::Unknown => return Decided::Elsewhere("unknown".into()),
            CountCommand::Look | CountCommand::Decided(_) => {
                unreachable!("the decider only gets the callers' original commands")
            }
        };
        let n = value.map(|count| count.n);
        let next = n.unwrap_or(0) + more;
        let seen = Seen { n, next, is_settled, is_overdue: deciding.is_overdue, due };
        Decided::Command { command: CountCommand::Decided(seen), next: Next::Set(Self::after(value, next, due)) }
    }

    fn decide_timeout(deciding: &Deciding<'_, Self>, _: &str) -> Decided<Self> {
        match deciding.basis {
            Basis::Known { value: Some(count), is_settled } if count.due.is_some() => {
                if count.due == Some(SLOWLY) {
                    deciding.context.environment::<SlowCode>().unwrap().wait();
                }
                let seen = Seen { is_settled, ..count.seen(count.n + 100) };
                let next = Next::Set(Self::after(Some(count), seen.next, None));
                Decided::Command { command: CountCommand::Decided(seen), next }
            }
            _ => Decided::Later,
        }
    }

    fn command_in(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        command: CountCommand,
    ) -> Outcome<Self, u64> {
        let n = current.map(|count| count.n);
        match command {
            CountCommand::Decided(Seen { n: seen, next, due, .. }) if seen == n => {
                Outcome::set(Self::after(current, next, due), next)
            }
            CountCommand::Decided(_) => {
                context.decide_again();
                Outcome::refuse(0)
            }
            CountCommand::Double => Outcome::set(Self::after(current, n.unwrap_or(0) * 2, None), 0),
            CountCommand::AddRow => {
                let mut next = Self::after(current, n.unwrap_or(0), None);
                let mut rows = next.rows.open(context, key, "rows");
                rows.put(&rows.len().to_be_bytes(), b"row").unwrap();
                next.rows.store(context, "rows", rows).unwrap();
                Outcome::set(next, 0)
            }
            _ => Outcome::keep(0),
        }
    }

    fn command(_: Option<&Self>, _: &str, _: CountCommand) -> Outcome<Self, u64> {
        unreachable!("shards call `command_in`")
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.n
    }

    fn deadline(&self) -> Option<LogTime> {
        self.due.map(LogTime::from_millis)
    }
}

/// The leader of a shard.
struct Leader {
    decider: DeciderHarness<Shard<Count>>,
    shard: Shard<Count>,
    round: HarnessRound,
}

type Decisions = Vec<Option<Decision<ShardCommand<CountCommand>>>>;

const TERM: u64 = 3;

/// Returns a command on a key, with its id.
fn to(id: u128, key: &str, command: CountCommand) -> HarnessCommand<ShardCommand<CountCommand>> {
    let run = Run { key: key.into(), precondition: Precondition::None, once: None, command };
    HarnessCommand { id, rejected_in: None, command: ShardCommand::Run(run) }
}

fn add(id: u128, key: &str) -> HarnessCommand<ShardCommand<CountCommand>> {
    to(id, key, CountCommand::Add(1))
}

/// Marks a command as a retry: the command was first decided in `round`, and then rejected when it was applied.
fn again<C>(round: u64, command: HarnessCommand<C>) -> HarnessCommand<C> {
    HarnessCommand { rejected_in: Some(round), ..command }
}

impl Leader {
    fn new() -> Self {
        let mut shard = Shard::default();
        let id = ShardId { keyspace: 1, shard: 0 };
        shard.command(ShardCommand::Take(Step::Serve { id, range: HashRange::ALL }));
        let round =
            HarnessRound { number: 0, ended: 0, term: TERM, is_current: true, log_time: LogTime::from_millis(1) };
        Self { decider: DeciderHarness::new().unwrap(), shard, round }
    }

    /// Decides the commands of the next round.
    fn decide(&mut self, commands: Vec<HarnessCommand<ShardCommand<CountCommand>>>) -> Decisions {
        self.round.number += 1;
        self.decider.decide(&self.shard, self.round, commands).unwrap()
    }

    /// Decides the next round, and describes each decision as text: the counter that the decider saw, and whether it
    /// was settled.
    fn see(&mut self, commands: Vec<HarnessCommand<ShardCommand<CountCommand>>>) -> Vec<String> {
        self.decide(commands).iter().map(text).collect()
    }

    /// Applies the decided commands. Returns how many of them were not rejected.
    fn apply(&mut self, decisions: Decisions) -> usize {
        let mut ran = 0;
        for command in decisions.into_iter().flatten() {
            let Decision::Decided(command) = command else { continue };
            let context = Context::new(self.round.log_time, 1, None);
            let is_refused =
                matches!(self.shard.command_in(&context, command), ShardReply::Ran(reply) if reply.reply == 0);
            ran += usize::from(!is_refused);
        }
        ran
    }

    /// Declares that the outcomes of all rounds up to and including `round` are known.
    fn end(&mut self, round: u64) {
        self.round.ended = round;
    }
}

fn text(decision: &Option<Decision<ShardCommand<CountCommand>>>) -> String {
    let seen = |seen: &Seen| {
        let n = seen.n.map_or("nothing".to_owned(), |n| n.to_string());
        let settled = if seen.is_settled { ", settled" } else { "" };
        let overdue = if seen.is_overdue { ", overdue" } else { "" };
        format!("{n}{settled}{overdue}")
    };
    match decision {
        Some(Decision::Decided(ShardCommand::Run(Run { command: CountCommand::Decided(found), .. }))) => seen(found),
        Some(Decision::Decided(ShardCommand::Timeouts { keys, more })) => {
            let key = |due: &DueKey<CountCommand>| match &due.command {
                Some(CountCommand::Decided(found)) => format!("{} {}", due.key, seen(found)),
                _ => due.key.clone(),
            };
            let keys: Vec<String> = keys.iter().map(key).collect();
            format!("due: {}{}", keys.join("; "), if *more { "; more" } else { "" })
        }
        Some(Decision::Unchanged) => "unchanged".into(),
        Some(Decision::Later) => "later".into(),
        Some(Decision::Busy) => "busy".into(),
        Some(Decision::Elsewhere(reason)) => reason.clone(),
        None => "no decision".into(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn commands_are_decided_on_the_predicted_value_until_those_before_them_have_run() {
    let mut leader = Leader::new();
    let first = leader.decide(vec![add(1, "a"), add(2, "a"), add(3, "b")]);
    let seen: Vec<String> = first.iter().map(text).collect();
    assert_eq!(seen, ["nothing, settled", "1", "nothing, settled"]);
    assert_eq!(leader.see(vec![add(4, "a"), to(5, "a", CountCommand::Look), add(6, "a")]), ["2", "unchanged", "3"]);
    assert_eq!(leader.apply(first), 3);
    leader.end(1);
    assert_eq!(leader.see(vec![add(7, "a"), add(8, "b")]), ["4", "1, settled"], "commands of round 2 have not run yet");
    leader.end(3);
    assert_eq!(leader.see(vec![add(9, "a")]), ["2, settled"], "the applied value replaces the prediction");
    leader.round.is_current = false;
    leader.end(4);
    assert_eq!(leader.see(vec![add(10, "a")]), ["2"], "commands of the previous term may be missing");
}

#[test]
fn a_duplicate_command_waits_until_the_original_has_run() {
    let mut leader = Leader::new();
    assert_eq!(leader.see(vec![add(1, "a"), add(1, "a")]), ["nothing, settled", "busy"]);
    assert_eq!(leader.see(vec![add(1, "a"), add(2, "a")]), ["busy", "1"]);
}

#[test]
fn a_refused_command_and_those_after_it_are_decided_on_the_applied_value() {
    let mut leader = Leader::new();
    let (first, second) = (leader.decide(vec![add(1, "a")]), leader.decide(vec![add(2, "a"), add(3, "b")]));
    // Another leader has changed the value in between.
    let other = Seen { n: None, next: 50, is_settled: false, is_overdue: false, due: None };
    let HarnessCommand { command, .. } = to(0, "a", CountCommand::Decided(other));
    assert_eq!(leader.apply(vec![Some(Decision::Decided(command))]), 1);
    assert_eq!((leader.apply(first), leader.apply(second)), (0, 1));
    // Retry the rejected commands before their rounds have ended.
    assert_eq!(leader.see(vec![again(1, add(1, "a"))]), ["50"]);
    assert_eq!(leader.see(vec![again(2, add(2, "a")), add(4, "a")]), ["51", "52"], "the new prediction stays");
    leader.end(2);
    assert_eq!(leader.see(vec![add(5, "b")]), ["1, settled"]);
}

#[test]
fn a_command_waits_until_an_earlier_unpredictable_command_has_run() {
    let mut leader = Leader::new();
    assert_eq!(
        leader.see(vec![to(1, "a", CountCommand::Double), add(2, "a"), add(3, "b")]),
        ["unchanged", "later", "nothing, settled"]
    );
    assert_eq!(leader.see(vec![add(2, "a"), to(4, "a", CountCommand::Look)]), ["later", "unchanged"]);
    leader.end(2);
    assert_eq!(leader.see(vec![add(2, "a")]), ["nothing, settled"]);
    assert_eq!(leader.see(vec![to(5, "a", CountCommand::AddAlone)]), ["later"]);
    leader.end(4);
    assert_eq!(leader.see(vec![to(5, "a", CountCommand::AddAlone)]), ["nothing, settled"]);
}

#[test]
fn no_value_is_settled_while_a_command_for_all_keys_is_pending() {
    let mut leader = Leader::new();
    let remove = ShardCommand::RemovePrefix { prefix: "a".into(), limit: 10 };
    let remove = HarnessCommand { id: 1, rejected_in: None, command: remove };
    assert_eq!(
        leader.see(vec![remove, add(2, "a"), to(3, "b", CountCommand::AddAlone)]),
        ["unchanged", "nothing", "later"]
    );
    leader.end(1);
    assert_eq!(leader.see(vec![to(3, "b", CountCommand::AddAlone)]), ["nothing, settled"]);
}

#[test]
fn an_import_delays_only_its_own_keys_and_is_cut_before_a_busy_one() {
    let entries = [
        ("rows", Entry::Rows { stamp: 1, rows: b"" }),
        ("a", Entry::Value(b"")),
        ("b", Entry::StagedValue { stamp: 1 }),
        ("c", Entry::Command(b"")),
        ("slow", Entry::Command(b"")),
        ("d", Entry::Command(b"")),
    ];
    let page = |part: std::ops::Range<usize>| {
        let mut page = Import { schema: 1, entries: RowBatch::default(), replaces: true };
        entries[part].iter().for_each(|(key, entry)| entry.write(key, &mut page.entries));
        Box::new(page)
    };
    let import = |id, part| HarnessCommand { id, rejected_in: None, command: ShardCommand::Import(page(part)) };
    let (mut leader, slow) = (Leader::new(), || to(1, "slow", CountCommand::AddSlowly));
    assert_eq!(leader.see(vec![slow()]), ["no decision"]);
    let cut = leader.decide(vec![import(2, 0..6)]);
    let [Some(Decision::Decided(ShardCommand::Import(first)))] = &cut[..] else { panic!("{cut:?}") };
    assert_eq!(*first, page(0..4));
    assert_eq!(leader.see(vec![import(3, 4..6)]), ["busy"]);
    assert_eq!(leader.see(vec![add(4, "a"), add(5, "b"), add(6, "c")]), ["later"; 3]);
    assert_eq!(leader.see(vec![add(7, "rows"), add(8, "d")]), ["nothing, settled"; 2]);
    leader.decider.finish_slow();
    leader.end(2);
    assert_eq!(
        leader.see(vec![slow(), import(3, 4..6), add(9, "d"), add(4, "a")]),
        ["nothing, settled", "unchanged", "later", "nothing, settled"]
    );
}

#[test]
fn a_command_that_cannot_be_decided_leaves_the_others_alone() {
    let mut leader = Leader::new();
    let commands = vec![add(1, "a"), to(2, "a", CountCommand::Unknown), to(3, "c", CountCommand::Panic), add(4, "a")];
    assert_eq!(leader.see(commands), ["nothing, settled", "unknown", "unchanged", "1"]);
}

#[test]
fn slow_code_delays_only_its_own_key_and_its_late_result_is_used() {
    let mut leader = Leader::new();
    let slow = || to(1, "a", CountCommand::AddSlowly);
    assert_eq!(
        leader.see(vec![add(0, "a"), slow(), add(2, "a"), add(3, "b")]),
        ["nothing, settled", "no decision", "busy", "nothing, settled"]
    );
    assert_eq!(leader.see(vec![slow(), add(2, "a"), add(4, "b")]), ["busy", "busy", "1"]);
    leader.decider.finish_slow();
    assert_eq!(leader.see(vec![add(2, "a"), slow()]), ["busy", "1"], "the late result is based on the old value");
}

#[test]
fn a_late_result_waits_for_its_command_but_not_for_long() {
    let mut leader = Leader::new();
    assert_eq!(leader.see(vec![to(1, "a", CountCommand::AddSlowly), add(2, "a")]), ["no decision", "busy"]);
    leader.decider.finish_slow();
    assert_eq!(leader.see(vec![add(2, "a")]), ["busy"]);
    leader.decider.pass(LATE_RESULT_KEPT_FOR);
    assert_eq!(leader.see(vec![add(2, "a"), add(3, "a")]), ["nothing, settled", "1"]);
}

/// Returns a leader whose key `a` has one row, and a late result for the command 1.
fn with_row_and_late_result() -> Leader {
    let mut leader = Leader::new();
    leader.shard.command(to(0, "a", CountCommand::AddRow).command);
    assert_eq!(leader.see(vec![to(1, "a", CountCommand::AddSlowly)]), ["no decision"]);
    leader.decider.finish_slow();
    leader
}

/// A table keeps its files open, and a former leader has no further round in which it could drop one.
#[test]
fn a_late_result_keeps_no_table() {
    let Leader { decider: _decider, shard, .. } = with_row_and_late_result();
    let (_, row) = shard.table().rows().next().unwrap();
    drop(shard);
    assert_eq!(Arc::strong_count(&row), 1);
}

#[test]
fn the_commands_after_a_late_result_read_the_current_rows() {
    // Only the first call has seen a settled value, so the text shows whether its result is used.
    for (has_new_row, expected) in [(false, ["0, settled", "1", "2"]), (true, ["0", "1", "3"])] {
        let mut leader = with_row_and_late_result();
        leader.round.is_current = false;
        if has_new_row {
            leader.shard.command(to(0, "a", CountCommand::AddRow).command);
        }
        let commands = vec![to(1, "a", CountCommand::AddSlowly), to(2, "a", CountCommand::CountRows), add(3, "a")];
        assert_eq!(leader.see(commands), expected);
    }
}

/// Returns a shard with one parked key, which has one row.
fn with_parked_key(id: ShardId, range: HashRange) -> (Shard<Count>, String) {
    let key = (0..1_000).map(|n| format!("k{n}")).find(|key| range.contains(KeyHash::of(key))).unwrap();
    let mut shard = Shard::default();
    take(&mut shard, Step::Serve { id, range });
    shard.command(to(0, &key, CountCommand::AddRow).command);
    assert!(shard.parker().park(0, Count::VERSION));
    (shard, key)
}

fn take(shard: &mut Shard<Count>, step: Step) {
    shard.take(&Context::new(LogTime::default(), 1, None), step).unwrap();
}

#[test]
fn no_decision_is_based_on_a_parked_key_whose_rows_are_still_moving_in() {
    let (halves, workflow) = (HashRange::divide(2), 2);
    let (staying, range) = (halves[0], halves[1]);
    let (id, transfer) = (ShardId { keyspace: 1, shard: 0 }, Transfer { workflow, range });
    let (mut source, key) = with_parked_key(ShardId { shard: 1, ..id }, range);
    let mut target = Leader { shard: with_parked_key(id, staying).0, ..Leader::new() };
    take(&mut target.shard, Step::Receive { id, transfer });
    take(&mut source, Step::Send { transfer });
    // A caller with an outdated route asks the target after each chunk.
    let (mut early, mut chunk) = (Vec::new(), 0);
    for round in 0..2 {
        let mut from = Cursor::Start;
        while from != Cursor::End {
            let answer = source.query(ShardQuery::Export { workflow, round, chunk, from });
            let ShardAnswer::Exported(exported) = answer else { panic!("{answer:?}") };
            (chunk, from) = (chunk + 1, exported.to.clone());
            assert!(matches!(target.shard.command(ShardCommand::Install(exported)), ShardReply::Taken(Ok(_))));
            early.extend(target.see(vec![to(1, &key, CountCommand::CountRows)]));
            target.end(target.round.number);
        }
        take(&mut source, Step::Freeze { workflow, finished: 0 });
    }
    // Such a decision may be applied after the move. It is then rejected only if it has not seen the key's value.
    assert!(early.iter().all(|seen| seen.starts_with("nothing")), "{early:?}");
    take(&mut target.shard, Step::Own { workflow, frozen: Frozen { round: 1, last_version: 1, log_time: 0 } });
    assert_eq!(target.see(vec![to(1, &key, CountCommand::CountRows), add(2, &key)]), ["0, settled", "1"]);
}

#[test]
fn code_that_never_returns_is_overdue_after_its_limit_and_unblocks_its_key() {
    let mut leader = Leader::new();
    let slow = || to(1, "a", CountCommand::AddSlowly);
    let limit = Count::decision_limit(&Context::new(LogTime::default(), 0, None));
    assert_eq!(leader.see(vec![slow()]), ["no decision"]);
    leader.decider.pass(limit);
    assert_eq!(leader.see(vec![slow()]), ["busy"]);
    leader.decider.pass(Duration::from_millis(1));
    let overdue = leader.see(vec![slow(), add(2, "a")]);
    assert!(overdue[0].ends_with(", overdue") && overdue[1] == "0", "{overdue:?}");
    // The slow call finally returns. It has exceeded its time limit, so its result is ignored.
    leader.decider.finish_slow();
    assert_eq!(leader.see(vec![add(3, "a")]), ["1"]);
}

#[test]
fn a_tick_decides_the_timeouts_of_all_keys_that_are_due_except_busy_ones() {
    let mut leader = Leader::new();
    let wake = |id, key, due| to(id, key, CountCommand::Wake { due });
    let woken = leader.decide(vec![wake(1, "a", 10), wake(2, "b", 11), wake(3, "c", 12), wake(4, "d", 99)]);
    assert_eq!(leader.apply(woken), 4);
    leader.end(1);
    leader.round.log_time = LogTime::from_millis(20);
    let tick = |limit| HarnessCommand { id: 9, rejected_in: None, command: ShardCommand::Tick { limit } };
    assert_eq!(leader.see(vec![to(5, "b", CountCommand::AddSlowly)]), ["no decision"]);
    assert_eq!(leader.see(vec![tick(1)]), ["due: a 1, settled; more"]);
    assert_eq!(
        leader.see(vec![add(6, "c"), tick(10)]),
        ["1, settled", "due: "],
        "a is already decided, b is busy, and c has no deadline"
    );
    leader.decider.finish_slow();
}

#[test]
fn slow_timeouts_get_into_the_log_one_by_one() {
    let mut leader = Leader::new();
    let wake = |id, key, due| to(id, key, CountCommand::Wake { due });
    let woken = leader.decide(vec![wake(1, "a", 10), wake(2, "b", SLOWLY), wake(3, "c", SLOWLY)]);
    assert_eq!(leader.apply(woken), 3);
    leader.end(1);
    leader.round.log_time = LogTime::from_millis(20);
    let tick = || vec![HarnessCommand { id: 9, rejected_in: None, command: ShardCommand::Tick { limit: 10 } }];
    assert_eq!(leader.see(tick()), ["no decision"]);
    leader.decider.finish_slow();
    leader.end(2);
    let expected = ["due: a 1, settled; b 1, settled; more"];
    assert_eq!(leader.see(tick()), expected, "c must wait: deciding it now would lose b's late result");
}

#[test]
fn other_groups_get_a_tick_after_each_slow_timeout() {
    let mut leader = Leader::new();
    let wake = |id, key, due| to(id, key, CountCommand::Wake { due });
    let woken = leader.decide(vec![wake(1, "slow/a", SLOWLY), wake(2, "slow/b", SLOWLY), wake(3, "quick/c", 19)]);
    assert_eq!(leader.apply(woken), 3);
    leader.end(1);
    leader.round.log_time = LogTime::from_millis(20);
    let tick = || vec![HarnessCommand { id: 9, rejected_in: None, command: ShardCommand::Tick { limit: 10 } }];
    assert_eq!(leader.see(tick()), ["no decision"]);
    leader.decider.finish_slow();
    leader.end(2);
    assert_eq!(leader.see(tick()), ["due: slow/a 1, settled; more"]);
    assert_eq!(leader.see(tick()), ["due: quick/c 1, settled; more"]);
}

#[test]
fn a_request_that_was_decided_twice_runs_once_and_gets_its_first_reply() {
    let mut leader = Leader::new();
    let named = |id| {
        let once = Once { client: "c".into(), serial: 7, fingerprint: 1 };
        let run =
            Run { key: "a".into(), precondition: Precondition::None, once: Some(once), command: CountCommand::Add(1) };
        HarnessCommand { id, rejected_in: None, command: ShardCommand::Run(run) }
    };
    let mut replies = Vec::new();
    for decision in leader.decide(vec![named(1), named(2), add(3, "a")]).into_iter().flatten() {
        let Decision::Decided(command) = decision else { panic!("{decision:?}") };
        match leader.shard.command_in(&Context::new(leader.round.log_time, 1, None), command) {
            ShardReply::Ran(reply) => replies.push((reply.reply, reply.repeated)),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(replies, [(1, false), (1, true), (0, false)], "the third command was based on a wrong prediction");
    assert_eq!(leader.see(vec![again(1, add(3, "a"))]), ["1"]);
}

#[test]
fn only_the_first_slow_call_of_a_round_resets_its_spent_time() {
    let mut plan = crate::shard::plan::Plan::<Count>::new();
    let calls = [(1, 0), (1, 100), (1, 110), (1, 120), (2, 130)];
    let spent = calls.map(|(round, now)| plan.overtime(round, Duration::from_millis(now)).as_millis());
    assert_eq!(spent, [0, 0, 10, 20, 0]);
}

#[test]
fn the_commands_of_one_round_share_their_spent_time() {
    let (mut leader, costly) = (Leader::new(), |id, key| to(id, key, CountCommand::AddCostly));
    let first = leader.decide(vec![costly(1, "a"), costly(2, "b"), add(3, "c")]);
    assert!(matches!(first[..], [Some(Decision::Decided(_)), Some(Decision::Later), Some(Decision::Decided(_))]));
    assert!(matches!(leader.decide(vec![costly(2, "b")])[..], [Some(Decision::Decided(_))]));
}
