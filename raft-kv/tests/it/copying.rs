//! Tests that a hash range is copied correctly while its keys change: the target shard must end up with the final state
//! of the source shard. The copy runs in *rounds*. The first round copies all keys, and each later round copies the
//! keys that have changed meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::request::VersionedReply;
use raft_kv::{
    Cursor, Frozen, HashRange, KeyedValue, Once, Precondition, Run, Shard, ShardAnswer, ShardCommand, ShardId,
    ShardQuery, ShardReply, Step, StepRefused, StepTaken, Transfer,
};
use rafted_value::{Context, LogTime, Value};

use crate::values::{List, ListCommand};

pub const ID: ShardId = ShardId { keyspace: 5, shard: 0 };

pub fn run<C>(key: &str, command: C) -> ShardCommand<C> {
    ShardCommand::Run(Run { key: key.into(), precondition: Precondition::None, once: None, command })
}

pub fn at(index: u64) -> Context<'static> {
    Context::new(LogTime::from_millis(index), index, None)
}

/// Copies a round from one shard to another, chunk by chunk. Stops at the end of the round. If `stops_within` is set,
/// also stops after a chunk that ends in the middle of a key's value. Returns the next chunk's number and the cursor.
pub fn copy<A: KeyedValue, B: KeyedValue>(
    from: &Shard<A>,
    to: &mut Shard<B>,
    (round, mut chunk, mut cursor): (u32, u32, Cursor),
    stops_within: bool,
) -> Result<(u32, Cursor), StepRefused> {
    loop {
        let query = ShardQuery::Export { workflow: 3, round, chunk, from: cursor };
        let ShardAnswer::Exported(exported) = from.query_in(&at(20), query) else { panic!("the export failed") };
        cursor = exported.to.clone();
        let ShardReply::Taken(taken) = to.command_in(&at(20), ShardCommand::Install(exported)) else { panic!() };
        taken?;
        chunk += 1;
        if cursor == Cursor::End || (stops_within && matches!(cursor, Cursor::Within { .. })) {
            return Ok((chunk, cursor));
        }
    }
}

/// Makes the source stop serving its keys, copies the keys that have changed since the round `finished`, and makes the
/// target the owner of all keys.
pub fn hand_over<A: KeyedValue, B: KeyedValue>(
    source: &mut Shard<A>,
    target: &mut Shard<B>,
    (finished, chunk): (u32, u32),
) {
    let freeze = source.command_in(&at(21), ShardCommand::Take(Step::Freeze { workflow: 3, finished }));
    let ShardReply::Taken(Ok(taken)) = freeze else { panic!("the source did not freeze") };
    let StepTaken { round, last_version, log_time, .. } = taken;
    copy(source, target, (round, chunk, Cursor::Start), false).unwrap();
    let frozen = Frozen { round, last_version, log_time };
    let own = target.command_in(&at(22), ShardCommand::Take(Step::Own { workflow: 3, frozen }));
    assert!(matches!(own, ShardReply::Taken(Ok(_))), "the target did not take ownership of the range");
}

const KEYS: u32 = 700;

fn key(number: u32) -> String {
    format!("{}/{number}", ["a", "b"][number as usize % 2])
}

fn all(shard: &Shard<List>) -> BTreeMap<String, Vec<u32>> {
    shard.iter().map(|(key, list)| (key.to_owned(), list.items.clone())).collect()
}

/// Returns a shard that begins to move all its keys away, and the shard that receives them.
fn moving() -> (Shard<List>, Shard<List>) {
    let (mut source, mut target) = (Shard::default(), Shard::default());
    source.command_in(&at(1), ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    for number in 0..KEYS {
        source.command_in(&at(2), run(&key(number), ListCommand::Append(number)));
    }
    source.command_in(&at(3), run("large", ListCommand::Fill(300_000)));
    let transfer = Transfer { workflow: 3, range: HashRange::ALL };
    source.command_in(&at(10), ShardCommand::Take(Step::Send { transfer }));
    target.command_in(&at(10), ShardCommand::Take(Step::Receive { id: ShardId { shard: 1, ..ID }, transfer }));
    (source, target)
}

/// Removes, adds and changes keys in every possible way. `turn` selects the keys.
fn change(shard: &mut Shard<List>, turn: u32) {
    let mut command = |command| drop(shard.command_in(&at(15), command));
    for number in (turn..KEYS).step_by(7) {
        command(run(&key(number), ListCommand::Clear));
        command(run(&key(number + 1), ListCommand::Append(turn)));
        command(run(&key(number + 2), ListCommand::Look));
        // Remove a key and add it again, and add a new one.
        command(run(&key(number + 3), ListCommand::Clear));
        command(run(&key(number + 3), ListCommand::Append(turn + 100)));
        command(run(&format!("new/{turn}/{number}"), ListCommand::Append(number)));
        command(run(&format!("never/{number}"), ListCommand::Clear));
    }
    command(run(&key(turn + 5), ListCommand::Until(Some(12))));
    command(ShardCommand::Tick { limit: 100 });
    command(ShardCommand::RemovePrefix { prefix: format!("b/{}", turn + 1), limit: 1_000 });
    command(run("large", ListCommand::Append(turn)));
}

#[test]
fn keys_that_change_during_a_copy_reach_the_target_in_their_final_state() {
    let (mut source, mut target) = moving();
    let once = |serial| {
        let ShardCommand::Run(run) = run("a/0", ListCommand::Append(7)) else { unreachable!() };
        let once = Once { client: "c".into(), serial, fingerprint: 2 };
        ShardCommand::Run(Run { once: Some(once.kept_for(Duration::from_secs(300))), ..run })
    };
    // Stop in the middle of a value that is too large for one chunk.
    let (chunk, within) = copy(&source, &mut target, (0, 0, Cursor::Start), true).unwrap();
    assert!(matches!(within, Cursor::Within { .. }));
    change(&mut source, 0);
    source.command_in(&at(16), once(1));
    let (chunk, _) = copy(&source, &mut target, (0, chunk, within), false).unwrap();
    change(&mut source, 1);
    source.command_in(&at(20), ShardCommand::Take(Step::Round { workflow: 3, round: 1 }));
    change(&mut source, 2);
    let (chunk, _) = copy(&source, &mut target, (1, chunk, Cursor::Start), false).unwrap();
    change(&mut source, 3);
    // Begin round 2 but do not copy it, as if the task that drives the move had failed. The last round must then
    // include the changes of round 2.
    source.command_in(&at(20), ShardCommand::Take(Step::Round { workflow: 3, round: 2 }));
    change(&mut source, 4);
    source.command_in(&at(20), once(2));
    let expected = all(&source);
    assert!(expected.len() > 300 && !expected.contains_key("b/1"), "{}", expected.len());
    hand_over(&mut source, &mut target, (1, chunk));
    assert_eq!(all(&target), expected);
    assert_eq!(target.stats().keys as usize, expected.len());
    for serial in [1, 2] {
        let again = target.command_in(&at(30), once(serial));
        assert!(matches!(again, ShardReply::Ran(VersionedReply { repeated: true, .. })), "{again:?}");
    }
    assert_eq!(all(&target), expected, "a request that moved with its key runs once");
}

/// Sends a request with the name `order-NUMBER`. Returns `true` if the request ran, and `false` if the shard recognized
/// it as a retry.
fn order(shard: &mut Shard<List>, key: &str, number: u32, forms: u32) -> bool {
    let once = Once { client: format!("order-{number}"), serial: 0, fingerprint: 1 }.kept_for(raft_kv::KEPT_FOR);
    let run = Run { key: key.into(), precondition: Precondition::None, once: Some(once), command: ListCommand::Look };
    match shard.command_in(&at(15).with_version(Shard::<List>::version_in(forms)), ShardCommand::Run(run)) {
        ShardReply::Ran(VersionedReply { repeated, .. }) => !repeated,
        other => panic!("order {number} of {key}: {other:?}"),
    }
}

#[test]
#[ignore = "long"]
fn the_names_of_requests_survive_a_move_and_snapshots_and_are_copied_once() {
    // The receipts are in pages, and then in rows.
    move_orders(3, 300_000);
    move_orders(4, 1_792 << 10);
}

fn move_orders(forms: u32, max_chunk_bytes: usize) {
    const ORDERS: u32 = 12_000;
    let restored =
        |shard: &Shard<List>| rafted_value::decode::<Shard<List>>(&rafted_value::encode(shard).unwrap()).unwrap();
    let key_of = |number: u32| if number.is_multiple_of(8) { key(number) } else { "hot".to_owned() };
    let (mut source, mut target) = (Shard::default(), Shard::default());
    source.command_in(&at(1), ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    (0..ORDERS).for_each(|number| assert!(order(&mut source, &key_of(number), number, forms)));
    let transfer = Transfer { workflow: 3, range: HashRange::ALL };
    source.command_in(&at(10), ShardCommand::Take(Step::Send { transfer }));
    target.command_in(&at(10), ShardCommand::Take(Step::Receive { id: ShardId { shard: 1, ..ID }, transfer }));

    // Send more orders between the chunks of the first round. The source stores its record of each order in a page, and
    // divides pages that get too full. The new orders make it divide both copied and uncopied pages.
    let (mut chunk, mut cursor, mut next) = (0, Cursor::Start, ORDERS);
    while cursor != Cursor::End {
        let query = ShardQuery::Export { workflow: 3, round: 0, chunk, from: cursor };
        let ShardAnswer::Exported(exported) = source.query_in(&at(20), query) else { panic!("the export failed") };
        assert!(exported.keys.len() < max_chunk_bytes);
        (chunk, cursor) = (chunk + 1, exported.to.clone());
        assert!(matches!(target.command_in(&at(20), ShardCommand::Install(exported)), ShardReply::Taken(Ok(_))));
        (next..next + 150).for_each(|number| assert!(order(&mut source, &key_of(number), number, forms)));
        next += 150;
    }
    assert!(chunk > 1, "orders must arrive between chunks");
    let forget = ShardCommand::ForgetClient { key: "hot".into(), client: "order-1".into(), after: 0 };
    assert_eq!(source.command_in(&at(20), forget), ShardReply::Forgot(true));
    let noted = source.stats().noted;
    assert!(noted < 2 * u64::from(next - ORDERS), "the last round would copy {noted} items");

    let (mut source, mut target) = (restored(&source), restored(&target));
    hand_over(&mut source, &mut target, (0, chunk));
    let mut target = restored(&target);
    let ran_again: Vec<u32> = (0..next).filter(|number| order(&mut target, &key_of(*number), *number, forms)).collect();
    assert_eq!(ran_again, [1], "only the forgotten order runs again");

    let later = Context::new(LogTime::from_millis(21).saturating_add(raft_kv::KEPT_FOR), 30, None);
    assert!(target.memory_bytes() > 40 * u64::from(next));
    (0..6).for_each(|_| drop(target.command_in(&later, ShardCommand::Tick { limit: 1 })));
    assert_eq!(target.memory_bytes(), 0, "ticks remove the expired names");
}

/// If this test fails, the stored format of receipts (the records of requests that have run) has changed, and shards
/// need a new format version.
#[test]
fn receipts_are_stored_as_in_format_6() {
    let mut shard = Shard::<List>::default();
    shard.command_in(&at(1), ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    order(&mut shard, "k", 1, 3);
    shard.command_in(
        &at(10),
        ShardCommand::Take(Step::Send { transfer: Transfer { workflow: 3, range: HashRange::ALL } }),
    );
    order(&mut shard, "k", 2, 3);
    let hex: String = rafted_value::encode(&shard).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
    expect_test::expect_file!["receipts_format_6.txt"].assert_eq(&hex);
}
