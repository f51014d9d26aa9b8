//! Tests a value whose changes are marked with attributes, against the program before these changes.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_kv::Rows;
use rafted_value::versioned_types::describe;

use super::*;

rafted_value::messages! {
    #[derive(Default)]
    pub struct OldStock { note: String, count: usize, rows: Rows }
    pub enum OldChange { Add(u32) }
    pub struct OldCount { count: u32 }
}

rafted_value::messages! {
    #[derive(Default)]
    pub struct Stock {
        #[removed(2)] note: String,
        #[changed(2, from = usize, with = |count| count as u64)] count: u64,
        rows: Rows,
        #[since(2)] owner: u128,
    }
    pub enum Change { #[since(2)] Own(u128), Add(u32) }
    pub struct Count { count: u32, #[since(2)] owner: u128 }
}

impl KeyedValue for OldStock {
    const NAME: &'static str = "stock";
    type Command = OldChange;
    type Reply = OldCount;
    type Query = ();
    type Answer = OldCount;

    fn command(current: Option<&Self>, key: &str, OldChange::Add(add): OldChange) -> Outcome<Self, OldCount> {
        let mut next = current.cloned().unwrap_or_else(|| Self { note: format!("a note on {key}"), ..Self::default() });
        next.count += add as usize;
        let reply = next.query(key, ());
        Outcome::set(next, reply)
    }

    fn query(&self, _: &str, (): ()) -> OldCount {
        OldCount { count: self.count as u32 }
    }
}

impl KeyedValue for Stock {
    raft_kv::versions!();
    const NAME: &'static str = "stock";
    const PARKS: bool = true;
    type Command = Change;
    type Reply = Count;
    type Query = ();
    type Answer = Count;

    fn command(current: Option<&Self>, key: &str, change: Change) -> Outcome<Self, Count> {
        let mut next = current.cloned().unwrap_or_default();
        match change {
            Change::Own(owner) => next.owner = owner,
            // An old command that sets a new field.
            Change::Add(0) => next.owner += 1,
            Change::Add(add) => next.count += u64::from(add),
        }
        let reply = next.query(key, ());
        Outcome::set(next, reply)
    }

    fn query(&self, _: &str, (): ()) -> Count {
        Count { count: self.count as u32, owner: self.owner }
    }
}

rafted_value::messages! {
    /// [`Stock`], after its attributes were deleted.
    pub struct LastStock { count: u64, rows: Rows, owner: u128 }
    pub struct LastCount { count: u32, owner: u128 }
}

impl KeyedValue for LastStock {
    raft_kv::versions!(2..);
    const NAME: &'static str = "stock";
    type Command = ();
    type Reply = LastCount;
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, _: &str, (): ()) -> Outcome<Self, LastCount> {
        unreachable!("the test sends only retries")
    }

    fn query(&self, _: &str, (): ()) {}
}

const OLD: u32 = Shard::<OldStock>::VERSION;

fn named<C>(serial: u64, command: C) -> ShardCommand<C> {
    let once = Some(Once { client: format!("c{serial}"), serial, fingerprint: 2 });
    ShardCommand::Run(Run { key: "k".into(), precondition: Precondition::None, once, command })
}

fn old_pieces(shard: &impl Value) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    assert!(shard.write_pieces_as(OLD, &mut PieceWriter::to_list(&mut pieces)).unwrap());
    pieces
}

/// Returns a replica of each program. The key `k` has the count 5.
fn replicas() -> (Shard<OldStock>, Shard<Stock>) {
    let mut old = Shard::<OldStock>::default();
    old.command_in(&at(1), ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    old.command_in(&at(2), named(1, OldChange::Add(5)));
    let new = Shard::read_pieces(OLD, &mut PieceReader::of_list(&mut old_pieces(&old).into_iter())).unwrap();
    (old, new)
}

#[test]
fn both_programs_write_the_same_snapshot_until_a_new_command_runs() {
    let ((mut old, mut new), context) = (replicas(), at(3).with_version(OLD));
    let send = ShardCommand::Take(Step::Send { transfer: Transfer { workflow: 3, range: HashRange::ALL } });
    for command in [named(0, Change::Add(1)), send, named(2, Change::Add(1)), ShardCommand::Pause { id: 1 }] {
        let bytes = Shard::<Stock>::downgrade_command(OLD, &command).unwrap();
        old.command_in(&context, decode(&bytes).unwrap());
        new.command_in(&context, Shard::<Stock>::upgrade_command(OLD, &bytes).unwrap());
    }
    // Each program measures its values itself, so compare the pieces after the header and the key.
    assert_eq!(old_pieces(&new)[2..], old_pieces(&old)[2..]);
    let back = Shard::<OldStock>::read_pieces(OLD, &mut PieceReader::of_list(&mut old_pieces(&new).into_iter()));
    let expected = OldStock { note: "a note on k".into(), count: 7, rows: Rows::default() };
    assert_eq!(back.unwrap().value("k"), Some(&expected));

    let (own, mut new) = (run("k", Change::Own(9)), replicas().1);
    assert_eq!(Shard::<Stock>::downgrade_command(OLD, &own), None);
    new.command_in(&at(4), own);
    let error = new.write_pieces_as(OLD, &mut PieceWriter::to_list(&mut Vec::new())).unwrap_err();
    assert!(error.to_string().contains("`Stock::owner` needs version 2"), "{error}");
}

#[test]
fn an_old_command_sets_a_new_field_only_once_the_shard_uses_its_version() {
    let mut new = replicas().1;
    for (in_use, owner) in [(OLD, 0), (OLD + 1, 1), (OLD + 1, 2)] {
        new.command_in(&at(3).with_version(OLD).with_version_in_use(Some(in_use)), run("k", Change::Add(0)));
        assert_eq!(new.value("k").map(|stock| (stock.count, stock.owner)), Some((5, owner)));
    }
}

#[test]
fn a_retry_gets_its_reply_in_whichever_version_it_was_remembered() {
    let mut new = replicas().1;
    new.command_in(&at(3), named(2, Change::Own(9)));
    for (serial, owner) in [(1, 0), (2, 9)] {
        let ShardReply::Ran(ran) = new.command_in(&at(4), named(serial, Change::Add(5))) else { panic!("{serial}") };
        assert_eq!((ran.reply, ran.repeated), (Count { count: 5, owner }, true));
    }
}

#[test]
fn a_program_without_the_attributes_refuses_older_data() {
    let mut new = replicas().1;
    let read = Shard::<LastStock>::read_pieces(OLD, &mut PieceReader::of_list(&mut old_pieces(&new).into_iter()));
    assert_eq!(read.unwrap_err(), UpgradeError::UnknownVersion { found: OLD, known: OLD + 1 });

    new.command_in(&at(3), named(2, Change::Own(9)));
    let mut last: Shard<LastStock> = decode(&encode(&new).unwrap()).unwrap();
    assert_eq!(last.value("k"), Some(&LastStock { count: 5, rows: Rows::default(), owner: 9 }));
    assert_eq!(last.command_in(&at(4), named(1, ())), ShardReply::Refused(Refused::AlreadyDone));
    let ShardReply::Ran(ran) = last.command_in(&at(4), named(2, ())) else { panic!("the reply is gone") };
    assert_eq!(ran.reply, LastCount { count: 5, owner: 9 });
}

#[test]
fn a_key_is_parked_in_the_older_version() {
    let mut new = replicas().1;
    new.command_in(&at(3).with_version(OLD), ShardCommand::Tick { limit: 1 });
    new.tidy_table(&at(3).with_version(OLD), u64::MAX);
    assert_eq!(new.value("k"), None, "the key must be parked");
    assert!(old_pieces(&new).concat().windows(11).any(|bytes| bytes == b"a note on k"));
    new.command_in(&at(4), run("k", Change::Add(1)));
    assert_eq!(new.value("k").map(|stock| stock.count), Some(6));
}

#[test]
fn keys_move_in_the_older_version() {
    let ((mut old, mut new), transfer) = (replicas(), Transfer { workflow: 3, range: HashRange::ALL });
    let mut target = Shard::<Stock>::default();
    old.command_in(&at(10), ShardCommand::Take(Step::Send { transfer }));
    new.command_in(&at(10), ShardCommand::Take(Step::Send { transfer }));
    let receive = Step::Receive { id: ShardId { shard: 1, ..ID }, transfer };
    target.command_in(&at(10), ShardCommand::Take(receive));
    let (chunk, _) = copy(&old, &mut target, (0, 0, Cursor::Start), false).unwrap();
    hand_over(&mut old, &mut target, (0, chunk));
    assert_eq!(target.value("k").map(|stock| stock.count), Some(5));

    let export = ShardQuery::Export { workflow: 3, round: 0, chunk: 0, from: Cursor::Start };
    let ShardAnswer::Exported(chunk) = new.query_in(&at(20).with_version(OLD), export) else { panic!("no chunk") };
    let mut target = Shard::<OldStock>::default();
    target.command_in(&at(10), ShardCommand::Take(receive));
    assert!(matches!(target.command_in(&at(20), ShardCommand::Install(chunk)), ShardReply::Taken(Ok(_))));
    assert!(old_pieces(&target).concat().windows(11).any(|bytes| bytes == b"a note on k"));
}

#[test]
fn newer_replies_do_not_move_to_an_older_program() {
    for (schema, sessions, moves) in [(2, vec![1], false), (2, vec![], true), (1, vec![1], true)] {
        let install = ShardCommand::Install(Chunk { keys: Vec::new(), sessions, ..chunk(schema) });
        assert_eq!(Shard::<Stock>::downgrade_command(OLD, &install).is_some(), moves);
    }
}

#[test]
fn a_usize_that_cannot_be_stored_fails_its_command_in_both_programs() {
    let ((mut old, mut new), context) = (replicas(), at(3).with_version(OLD));
    let failures = [
        catch_unwind(AssertUnwindSafe(|| old.command_in(&context, run("k", OldChange::Add(u32::MAX))))).unwrap_err(),
        catch_unwind(AssertUnwindSafe(|| new.command_in(&context, run("k", Change::Add(u32::MAX))))).unwrap_err(),
    ];
    assert!(failures.into_iter().all(|failure| failure.downcast::<String>().unwrap().contains("32 bits")));
    assert_eq!(old.value("k").unwrap().count, 5);
    new.command_in(&at(4), run("k", Change::Add(u32::MAX)));
    assert_eq!(new.value("k").unwrap().count, u64::from(u32::MAX) + 5);
}

#[test]
fn a_description_hides_the_private_fields_of_this_crate() {
    let text = describe::<(Stock, Policy)>().text();
    assert!(text.contains("Rows") && !text.contains("stamp") && !text.contains("min_shards"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_caller_with_other_types_is_refused_and_an_older_one_is_served() {
    let world = simulated(3);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<Stock>()).await;
    let stock = nodes[0].create_keyspace::<Stock>("stock", exactly(1)).timeout(DEADLINE).await.unwrap();
    let refused = nodes[1].keyspace::<LastStock>("stock").command("k", ()).timeout(DEADLINE).await;
    let Err(KvError::NotHappened(NotHappened::Malformed(reason))) = &refused else { panic!("{refused:?}") };
    assert!(reason.contains("Change"), "{reason}");
    assert_eq!(stock.command("k", Change::Add(1)).timeout(DEADLINE).await, Ok(Count { count: 1, owner: 0 }));

    let old = nodes[2].keyspace::<OldStock>("stock");
    stock.command("k", Change::Own(9)).timeout(DEADLINE).await.unwrap();
    assert_eq!(old.command("k", OldChange::Add(1)).timeout(DEADLINE).await, Ok(OldCount { count: 2 }));
    assert_eq!(old.query("k", ()).timeout(DEADLINE).await, Ok(OldCount { count: 2 }));
    assert_eq!(stock.query("k", ()).timeout(DEADLINE).await, Ok(Count { count: 2, owner: 9 }));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn unchanged_calls_work_node_by_node() {
    let world = simulated(3).on_disk();
    let mut older = start_all_with(&world, || KeyedTypes::new().with::<OldStock>()).await;
    older[0].create_keyspace::<OldStock>("stock", exactly(1)).timeout(DEADLINE).await.unwrap();
    let (mut newer, mut count) = (Vec::new(), 0);
    for node in 0..3 {
        let old = older[0].keyspace::<OldStock>("stock");
        count += 1;
        assert_eq!(old.command("k", OldChange::Add(1)).timeout(DEADLINE).await, Ok(OldCount { count }));
        assert_eq!(old.query("k", ()).timeout(DEADLINE).await, Ok(OldCount { count }));
        drop(old);
        stop(older.remove(0)).await;
        newer.push(start_with(&world, node, KeyedTypes::new().with::<Stock>()).await);
        within("ready", newer[node].ready()).await;
        let new = newer[node].keyspace::<Stock>("stock");
        count += 1;
        assert_eq!(new.command("k", Change::Add(1)).timeout(DEADLINE).await, Ok(Count { count, owner: 0 }));
        assert_eq!(new.query("k", ()).timeout(DEADLINE).await, Ok(Count { count, owner: 0 }));
        assert_eq!(new.fold((), 0, |sum, _, one| sum + one.count).timeout(DEADLINE).await, Ok(count));
    }
    stop_all(newer).await;
}

#[tokio::test(start_paused = true)]
async fn keys_keep_their_version_during_a_hold_and_then_switch_without_a_command() {
    let world = simulated(1).on_disk();
    let old = start_all_with(&world, || KeyedTypes::new().with::<OldStock>()).await;
    old[0].create_keyspace::<OldStock>("stock", exactly(1)).timeout(DEADLINE).await.unwrap();
    old[0].keyspace::<OldStock>("stock").command("k", OldChange::Add(1)).timeout(DEADLINE).await.unwrap();
    old[0].fleet().hold_upgrade(true, "", DEADLINE).await.unwrap();
    stop_all(old).await;

    let new = start_with(&world, 0, KeyedTypes::new().with::<Stock>()).await;
    within("ready", new.ready()).await;
    new.set_policy("stock", exactly(2)).timeout(DEADLINE).await.unwrap();
    let split = tokio::time::timeout(Duration::from_secs(10), has_shards(&new, "stock", 2)).await;
    assert!(split.is_err(), "a new shard would have the new version");
    new.set_policy("stock", exactly(1)).timeout(DEADLINE).await.unwrap();
    new.fleet().hold_upgrade(false, "", DEADLINE).await.unwrap();
    eventually("the shard uses the new version", || {
        let shard = new.led_shards::<Stock>("stock").into_iter().next()?;
        (shard.read(|_, context| written_version(context)) == Some(2)).then_some(())
    })
    .await;
    stop(new).await;
}

#[tokio::test(start_paused = true)]
async fn an_import_converts_an_older_version_and_refuses_a_newer_or_unmarked_one() {
    use rafted_value::blocks::{BlockReader, BlockWriter, Format};

    let old = start_all_with(&simulated(1), || KeyedTypes::new().with::<OldStock>()).await.remove(0);
    let new = start_all_with(&simulated(1), || KeyedTypes::new().with::<Stock>()).await.remove(0);
    let stock = old.create_keyspace::<OldStock>("stock", Policy::by_load()).await.unwrap();
    stock.command("k", OldChange::Add(5)).await.unwrap();
    let (mut older, mut newer, mut unmarked) = (Vec::<u8>::new(), Vec::<u8>::new(), Vec::<u8>::new());
    old.export_keyspace("stock", &mut older).await.unwrap();
    new.import_keyspace::<Stock>("stock", &older[..]).await.unwrap();
    assert_eq!(new.keyspace::<Stock>("stock").command("k", Change::Own(9)).await, Ok(Count { count: 5, owner: 9 }));

    new.export_keyspace("stock", &mut newer).await.unwrap();
    new.import_keyspace::<Stock>("copy", &newer[..]).await.unwrap();
    assert_eq!(new.keyspace::<Stock>("copy").query("k", ()).await, Ok(Count { count: 5, owner: 9 }));

    // Forge the backup of a program whose field has another type in the same version.
    let (format, mut input) = (Format { magic: "raft-kv backup\n", version: 1 }, &older[..]);
    let mut head = BlockReader::open(&mut input, format).await.unwrap().read().await.unwrap().unwrap();
    while let Some(at) = head.windows(5).position(|word| word == b"usize") {
        head[at] = b'i';
    }
    let mut writer = BlockWriter::begin(&mut unmarked, format).await.unwrap();
    writer.write(&head).await.unwrap();
    writer.finish().await.unwrap();
    for (file, reason) in [(newer, "version 2 of the type stock"), (unmarked, "changed without a new version")] {
        let error = old.import_keyspace::<OldStock>("copy", &file[..]).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(old.keyspaces().await.unwrap().len(), 1);
    stop_all(vec![old, new]).await;
}
