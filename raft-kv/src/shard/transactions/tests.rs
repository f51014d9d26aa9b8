//! Sends the commands of transactions to shards in the orders that are too rare for the simulation.

use rafted_value::{LogTime, Value as _, encode, encode_to_vec};

use super::*;
use crate::hash::HashRange;
use crate::keyed_value::{KeyOutcome, KeyResult, NextBytes};
use crate::shard::Shard;
use crate::shard::locks::Overdue;
use crate::shard::message::Once;
use crate::shard::requests;
use crate::shard::transaction_messages::{Attempt, HopStep, Read, WaitsFor};
use crate::shard::{
    Commits, Cursor, Doubts, Frozen, KeyRemains, Precondition, Run, ShardAnswer, ShardId, ShardQuery, Step, StepTaken,
    Ticked, Transfer,
};

const DEADLINE: u64 = 30_000;

rafted_value::messages! { struct Number(u64); }

impl KeyedValue for Number {
    const NAME: &'static str = "number";
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(_: Option<&Self>, _: &str, number: u64) -> Outcome<Self, u64> {
        Outcome::set(Self(number), number)
    }

    fn query(&self, _: &str, (): ()) -> u64 {
        self.0
    }

    fn deadline(&self) -> Option<LogTime> {
        assert_ne!(self.0, 13, "as asked");
        Some(LogTime::default())
    }

    fn timeout(_: &Context<'_>, _: &Self, _: &str) -> Outcome<Self, ()> {
        Outcome::remove(())
    }
}

/// A shard, and the log time of its next command in ms.
struct Replica(Shard<Number>, u64);

fn attempt(id: u128) -> Attempt {
    Attempt { id, age: (0, id), anchor: KeyHash::of("anchor"), deadline: DEADLINE, lease_ms: 1_000 }
}

fn name() -> Once {
    Once { client: "=payment".to_owned(), serial: 0, fingerprint: 1 }.kept_for(requests::KEPT_FOR)
}

/// Returns a hop that sets each key to the attempt's id.
fn hop(id: u128, held: &[&str], keys: &[&str]) -> Hop<u64> {
    let step = |(key, place): (&&str, u32)| HopStep::new(place, key.to_string(), Precondition::None, id as u64);
    let (held, steps) = (Vec::from_iter(held.iter().map(|key| key.to_string())), keys.iter().zip(held.len() as u32..));
    Hop { held, ..Hop::first(attempt(id), Some(name()), false, steps.map(step).collect()) }
}

fn unlock(id: u128, keys: &[&str], commits: bool) -> Unlock {
    let receipt =
        Some(Receipt { once: name(), outcome: KeptOutcome::List { is_failure: !commits, bytes: Vec::new() } });
    Unlock { attempt: id, keys: keys.iter().map(|key| key.to_string()).collect(), commits, receipt }
}

impl Replica {
    fn serving(range: HashRange) -> Self {
        let mut replica = Self(Shard::default(), 0);
        replica.take(Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range });
        replica
    }

    fn context(&self) -> Context<'static> {
        Context::new(LogTime::from_millis(self.1), 1, None)
    }

    fn send(&mut self, command: ShardCommand<u64>) -> ShardReply<u64> {
        self.0.command_in(&self.context(), command)
    }

    fn take(&mut self, step: Step) -> StepTaken {
        let ShardReply::Taken(taken) = self.send(ShardCommand::Take(step)) else { panic!("{step}") };
        taken.unwrap()
    }

    /// Returns the leader's result for the first `count` steps of a hop.
    fn decide(&self, hop: &Hop<u64>, count: usize) -> Vec<u8> {
        let steps = hop.steps.iter().take(count).zip(0..).map(|(HopStep { key, command, place, .. }, at): (_, u32)| {
            let (next, reply) = (encode_to_vec(&Number(*command)).unwrap(), encode_to_vec(command).unwrap());
            let outcome = Ok(KeyOutcome { next: NextBytes::Set(next), reply, load: 1, ran: true });
            let basis = self.0.keys().record(key).map(|record| record.version);
            let version = self.0.next_version(self.context().log_time()) + u64::from(at);
            let result = Some(KeyResult { key: key.clone(), basis, version, outcome });
            StepResult { place: *place, is_added: false, key: key.clone(), result, command: Vec::new() }
        });
        encoded(&HopResult::Ran { steps: steps.collect(), has_failed: false })
    }

    /// Returns `None` if the shard sends the hop back.
    fn apply(&mut self, hop: Hop<u64>, result: &[u8]) -> Option<HopEnd> {
        match self.0.command_in(&self.context().with_result(Some(result)), ShardCommand::Hop(Box::new(hop))) {
            ShardReply::Hopped(hopped) => Some(hopped.end),
            ShardReply::Moved { .. } => None,
            other => panic!("{other:?}"),
        }
    }

    fn run(&mut self, hop: Hop<u64>, count: usize) -> Option<HopEnd> {
        let result = self.decide(&hop, count);
        self.apply(hop, &result)
    }

    fn lock(&mut self, id: u128, keys: &[&str]) {
        assert!(matches!(
            self.run(hop(id, &[], &[keys, &["anchor"]].concat()), keys.len()),
            Some(HopEnd::Locked { .. })
        ));
    }

    fn settle(&mut self, settle: Settle) -> Settled {
        let ShardReply::Settled(settled) = self.send(ShardCommand::Settle(Box::new(settle))) else { panic!("moved") };
        *settled
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.0.value(key).map(|number| number.0)
    }

    fn remembers(&mut self, root: &str) -> bool {
        let context = self.context();
        Transacting::new(&mut self.0, &context).admit(root, &name()).is_err()
    }

    fn copy_round(&mut self, target: &mut Self, round: u32, chunk: &mut u32) {
        let mut from = Cursor::Start;
        while from != Cursor::End {
            let query = ShardQuery::Export { workflow: 1, round, chunk: *chunk, from };
            let ShardAnswer::Exported(exported) = self.0.query_in(&self.context(), query) else { panic!("no chunk") };
            (from, *chunk) = (exported.to.clone(), *chunk + 1);
            assert!(matches!(target.send(ShardCommand::Install(exported)), ShardReply::Taken(Ok(_))));
        }
    }
}

/// Returns the range of one key.
fn only(key: &str) -> HashRange {
    HashRange::new(KeyHash::of(key), KeyHash::of(key)).unwrap()
}

#[test]
fn an_aborted_attempt_never_commits_even_after_its_verdict_is_deleted() {
    let mut shard = Replica::serving(HashRange::ALL);
    assert_eq!(shard.settle(Settle::Ask(attempt(1))), Settled::Verdict(None));
    for now in [0, DEADLINE, DEADLINE + 1] {
        shard.1 = now;
        shard.settle(Settle::Forget(vec![attempt(1)]));
        assert_eq!(shard.0.locks_and_verdicts().1, usize::from(now <= DEADLINE));
        assert_eq!(shard.run(hop(1, &["root"], &["anchor"]), 1), Some(HopEnd::TooLate(now)));
    }
    assert_eq!(shard.number("anchor"), None);
}

#[test]
fn a_salvage_loses_only_the_key_whose_result_it_cannot_store() {
    let (mut shard, mut anchor) = (Replica::serving(HashRange::ALL), Replica::serving(only("anchor")));
    shard.lock(1, &["root", "next"]);
    shard.lock(2, &["open"]);
    anchor.run(hop(1, &["root", "next"], &["anchor"]), 1).unwrap();
    let (context, locks) = (shard.context(), Locks::of(&shard.0.rows));
    let (lock, mut postponed) = (locks.get("next").unwrap(), locks.postponed("next"));
    let result = postponed[0].result.as_mut().unwrap();
    result.outcome.as_mut().unwrap().next = NextBytes::Set(encode_to_vec(&Number(13)).unwrap());
    Transacting::new(&mut shard.0, &context).write(&Lock::row("next"), Some(&lock.to_bytes(postponed)));

    let (mut commits, mut doubts) = (Commits::default(), Doubts::default());
    commits.add(&anchor.0);
    commits.finish(&mut shard.0, &context, &mut doubts);
    assert!(matches!(doubts.key(&shard.0, &context, "root"), KeyRemains::Whole(Number(1))));
    assert!(matches!(doubts.key(&shard.0, &context, "next"), KeyRemains::Unreadable));
    assert_eq!(Vec::from_iter(doubts.locked(&shard.0, HashRange::ALL)), ["open"]);
}

#[test]
fn the_verdict_of_a_commit_never_expires() {
    let mut shard = Replica::serving(HashRange::ALL);
    let Some(HopEnd::Ended { failure: None, unlock }) = shard.run(hop(1, &["root", "next"], &["anchor"]), 1) else {
        panic!("no commit")
    };
    assert_eq!(unlock.keys, ["next", "root"]);
    shard.1 = 1_000 * DEADLINE;
    shard.send(ShardCommand::Tick { limit: 0 });
    assert_eq!(shard.settle(Settle::Ask(attempt(1))), Settled::Verdict(Some(unlock)));
    assert!(matches!(shard.0.overdue(shard.context().log_time())[..], [Overdue::Verdict(_, Some(_))]));
}

#[test]
fn only_the_unlock_of_its_own_attempt_changes_a_locked_key() {
    let mut shard = Replica::serving(HashRange::ALL);
    let run =
        || ShardCommand::Run(Run { key: "root".into(), precondition: Precondition::None, once: None, command: 9 });
    shard.send(run());
    shard.lock(1, &["root"]);
    assert!(matches!(shard.send(run()), ShardReply::Moved { wait: true, .. }));
    assert_eq!(shard.send(ShardCommand::Tick { limit: 9 }), ShardReply::Ticked(Ticked::default()));
    let removal = shard.send(ShardCommand::RemovePrefix { prefix: "r".into(), limit: 9 });
    assert!(matches!(removal, ShardReply::Removed(removed) if removed.count == 0 && removed.more));
    assert_eq!(shard.send(ShardCommand::Pause { id: 1 }), ShardReply::Paused(None));
    assert_eq!(shard.run(hop(2, &[], &["free", "root"]), 2), None);
    for commits in [false, true] {
        let settled = shard.settle(Settle::Unlock(unlock(2, &["root"], commits)));
        assert_eq!(settled, Settled::Unlocked { rest: Vec::new(), has_found_all: false });
    }
    assert_eq!((shard.number("root"), shard.number("free"), shard.remembers("root")), (Some(9), None, false));
    shard.settle(Settle::Unlock(unlock(1, &["root"], true)));
    assert_eq!((shard.number("root"), shard.remembers("root"), shard.0.locks_and_verdicts()), (Some(1), true, (0, 0)));
}

#[test]
fn a_query_waits_only_for_the_first_lock_that_it_meets() {
    let mut shard = Replica::serving(HashRange::ALL);
    shard.lock(2, &["root"]);
    let read = |waits_for| ShardQuery::Read(Box::new(Read { key: "root".into(), waits_for, query: () }));
    let answers =
        [WaitsFor::Any, WaitsFor::Only(2), WaitsFor::Only(1), WaitsFor::Nothing].map(|it| shard.0.query(read(it)));
    let locked = || ShardAnswer::Locked(Box::new(2));
    assert_eq!(answers, [locked(), locked(), ShardAnswer::NotFound, ShardAnswer::NotFound]);
    assert_eq!(shard.0.query(ShardQuery::Get { key: "root".into(), query: () }), Moved::WAIT.into());
}

#[test]
fn the_root_is_unlocked_last_and_remembers_a_failure_only_if_no_lock_was_lost() {
    let mut shard = Replica::serving(HashRange::ALL);
    shard.lock(1, &["root", "next"]);
    shard.settle(Settle::Unlock(Unlock { receipt: None, ..unlock(1, &["next"], false) }));
    shard.settle(Settle::Unlock(unlock(1, &["next", "root"], false)));
    assert!(!shard.remembers("root") && shard.0.locks_and_verdicts() == (0, 0));
    shard.lock(2, &["root", "next"]);
    shard.settle(Settle::Unlock(unlock(2, &["next", "root"], false)));
    assert!(shard.remembers("root") && shard.number("root").is_none());

    // The two keys have the same shard, and the key between them has another one.
    let mut keys = ["a", "b", "c"];
    keys.sort_by_key(|key| KeyHash::of(key));
    let [root, next, elsewhere] = keys;
    let mut shard = Replica::serving(HashRange::new(KeyHash(0), KeyHash::of(next)).unwrap());
    shard.lock(3, &[root, next]);
    let settled = shard.settle(Settle::Unlock(unlock(3, &[next, elsewhere, root], true)));
    assert_eq!(settled, Settled::Unlocked { rest: vec![elsewhere.into(), root.into()], has_found_all: true });
    assert_eq!([shard.number(root), shard.number(next)], [None, Some(3)]);
}

#[test]
fn a_hop_changes_nothing_if_a_later_key_has_moved_or_changed_or_cannot_be_stored() {
    let mut shard = Replica::serving(only("first"));
    assert_eq!((shard.run(hop(1, &[], &["first", "second"]), 2), shard.number("first")), (None, None));

    let mut shard = Replica::serving(HashRange::ALL);
    let result = shard.decide(&hop(1, &[], &["first", "second"]), 2);
    shard.run(Hop { once: None, ..hop(2, &[], &["second"]) }, 1);
    shard.0.last_version = 0;
    assert_eq!((shard.apply(hop(1, &[], &["first", "second"]), &result), shard.number("first")), (None, None));

    for count in [2, 3] {
        let mut unlucky = hop(3, &[], &["first", "second", "anchor"]);
        unlucky.steps[1].command = 13;
        assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| shard.run(unlucky, count))).is_err());
        assert_eq!((shard.number("first"), shard.0.locks_and_verdicts()), (None, (0, 0)));
    }
}

#[test]
fn snapshots_and_moves_keep_locks_and_verdicts_and_their_ends() {
    let (mut source, mut target, mut chunk) = (Replica::serving(HashRange::ALL), Replica(Shard::default(), 0), 0);
    let transfer = Transfer { workflow: 1, range: HashRange::ALL };
    source.lock(1, &["early"]);
    source.lock(2, &["ended"]);
    source.run(hop(1, &["early"], &["anchor"]), 1);
    target.take(Step::Receive { id: ShardId { keyspace: 0, shard: 1 }, transfer });
    source.take(Step::Send { transfer });
    source.copy_round(&mut target, 0, &mut chunk);
    source.settle(Settle::Unlock(unlock(2, &["ended"], true)));
    source.lock(3, &["late"]);
    source.settle(Settle::Ask(attempt(3)));
    source.0 = decode(&encode(&source.0).unwrap()).unwrap();
    let StepTaken { round, last_version, log_time, .. } = source.take(Step::Freeze { workflow: 1, finished: 0 });
    source.copy_round(&mut target, round, &mut chunk);
    assert_eq!([source.0.locks_and_verdicts(), target.0.locks_and_verdicts()], [(0, 0); 2], "no shard serves the keys");
    target.take(Step::Own { workflow: 1, frozen: Frozen { round, last_version, log_time } });
    assert_eq!((target.0.locks_and_verdicts(), target.number("ended")), ((2, 2), Some(2)));
    assert_eq!(target.run(hop(3, &["late"], &["anchor"]), 1), Some(HopEnd::TooLate(0)));
    let Settled::Verdict(Some(unlock)) = target.settle(Settle::Ask(attempt(1))) else { panic!("no verdict") };
    target.settle(Settle::Unlock(unlock));
    assert_eq!((target.number("early"), target.remembers("early")), (Some(1), true));
}

#[test]
fn the_stored_forms_of_transactions_are_unchanged() {
    let mut shard = Replica::serving(HashRange::ALL);
    let (first, last) = (hop(1, &[], &["root", "anchor"]), hop(1, &["root"], &["anchor"]));
    let mut stored = vec![encoded(&ShardCommand::Hop(Box::new(first.clone()))), shard.decide(&first, 1)];
    stored.push(encoded(&ShardCommand::<u64>::Settle(Box::new(Settle::Unlock(unlock(1, &["root"], true))))));
    shard.run(first, 1);
    shard.run(last, 1);
    stored.extend(Locks::of(&shard.0.rows).0.rows().map(|(row, value)| [&row[..], &value[..]].concat()));
    let lines = stored.iter().map(|bytes| format!("{} bytes, {:016x}\n", bytes.len(), crate::fingerprint(bytes)));
    expect_test::expect![[r#"
        512 bytes, 2de28ecc92875909
        128 bytes, 4b7a2af0073efe36
        368 bytes, f5e188969e4ea5a5
        253 bytes, 0e66f43c76e1434c
        341 bytes, 1ee5037f0f70a997
    "#]]
    .assert_eq(&String::from_iter(lines));
}
