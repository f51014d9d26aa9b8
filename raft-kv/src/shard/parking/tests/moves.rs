//! Checks that parked keys move in their stored form, and leave no rows behind.

use super::*;
use crate::shard::Chunk;

const TRANSFER: Transfer = Transfer { workflow: 1, range: HashRange::ALL };

fn step(shard: &mut Shard<Item>, step: Step) -> StepTaken {
    let ShardReply::Taken(taken) = shard.command(ShardCommand::Take(step)) else { panic!("{step}") };
    taken.unwrap()
}

fn set(shard: &mut Shard<Item>, number: usize, bytes: usize) {
    let until = number.is_multiple_of(7).then_some(1_000);
    let (key, command) = (number.to_string(), Some(Item { bytes: vec![7; bytes], until, is_working: false }));
    shard.command(ShardCommand::Run(Run { key, command, once: None, precondition: Precondition::None }));
}

fn context() -> Context<'static> {
    Context::new(LogTime::default(), 1, None)
}

/// Returns a shard with parked keys of these sizes.
fn parked(sizes: impl IntoIterator<Item = usize>) -> Shard<Item> {
    let mut shard = Shard::<Item>::default();
    step(&mut shard, Step::Serve { id: ShardId { keyspace: 0, shard: 0 }, range: HashRange::ALL });
    sizes.into_iter().enumerate().for_each(|(number, bytes)| set(&mut shard, number, bytes));
    shard.tidy_table(&context(), u64::MAX);
    shard
}

/// Copies the first round to a new shard.
fn copy_all(source: &mut Shard<Item>) -> (Shard<Item>, Vec<Chunk>) {
    let (mut target, mut chunks, mut from) = (Shard::<Item>::default(), Vec::new(), Cursor::Start);
    step(&mut target, Step::Receive { id: ShardId { keyspace: 0, shard: 1 }, transfer: TRANSFER });
    step(source, Step::Send { transfer: TRANSFER });
    while from != Cursor::End {
        let query = ShardQuery::Export { workflow: 1, round: 0, chunk: chunks.len() as u32, from };
        let ShardAnswer::Exported(chunk) = source.query_in(&context(), query) else { panic!("no chunk") };
        for _ in 0..2 {
            assert!(matches!(target.command(ShardCommand::Install(chunk.clone())), ShardReply::Taken(Ok(_))));
        }
        from = chunk.to.clone();
        chunks.push(chunk);
    }
    assert_eq!(target.incoming.cells().totals(), source.cells.totals());
    (target, chunks)
}

#[test]
fn parked_keys_arrive_as_the_same_rows_in_few_chunks() {
    let mut source = parked([2_000; 10].into_iter().chain([5; 2_100]));
    let (target, chunks) = copy_all(&mut source);
    assert_eq!(Vec::from_iter(chunks.iter().map(Chunk::is_block)), [true, true, false]);
    assert!(target.table() == source.table() && target.incoming.cells().count() == 0);
}

#[test]
fn woken_keys_and_keys_that_need_fragments_arrive_in_cells() {
    let mut source = parked([600 << 10].into_iter().chain([5; 20]));
    set(&mut source, 1, 9);
    let (target, _) = copy_all(&mut source);
    let cells = target.incoming.cells();
    assert_eq!(["0", "1"].map(|key| cells.record_of(key).unwrap().value.bytes.len()), [600 << 10, 9]);
    assert_eq!(cells.parked.keys, 19);
}

#[test]
fn the_chunks_of_a_frozen_range_do_not_wait_behind_slow_queries() {
    let (mut source, context) = (parked([5, 5]), context());
    let export = |round: u32| ShardQuery::<()>::Export { workflow: 1, round, chunk: round, from: Cursor::Start };
    step(&mut source, Step::Send { transfer: TRANSFER });
    let Ok(read) = source.table_query(&context, export(0)) else { panic!("the first round blocks commands") };
    assert!(matches!(read(&context), ShardAnswer::Exported(_)));
    let round = step(&mut source, Step::Freeze { workflow: 1, finished: 0 }).round;
    assert!(source.table_query(&context, export(round)).is_err());
    assert!(matches!(source.query_in(&context, export(round)), ShardAnswer::Exported(_)));
}

#[test]
fn deleting_strays_in_steps_equals_erasing_each_key() {
    let (own, mut table) = (HashRange::divide(3)[1], parked([5, 2_000].repeat(30)).table().clone());
    for key in (0..9).map(|number| format!("heavy{number}")) {
        let record = Record { size: 5 << 20, ..Record::new(&key, Item::default(), 1) };
        layout::store(&mut table, (KeyHash::of(&key), key.as_str()), &record, (<Item as KeyedValue>::VERSION, false))
            .unwrap();
    }
    let mut expected = table.clone();
    layout::outside(&table, own).for_each(|(hash, key)| layout::erase(&mut expected, hash, key.as_str()));
    assert_eq!(layout::delete_outside(&mut table, own, 4), 4);
    while layout::outside(&table, own).next().is_some() {
        assert!((1..=4).contains(&layout::delete_outside(&mut table, own, 4)));
    }
    assert!(table == expected && !table.is_empty());
}
