//! Tests rows under the keys of a type that every replica runs. dist-agent has a model test for decided commands.

use raft_kv::{
    Cursor, HashRange, KeyHash, KeyedValue, Outcome, Rows, Shard, ShardAnswer, ShardCommand, ShardId, ShardQuery,
    ShardReply, Step, StepRefused, Transfer,
};
use rafted_value::{Context, Value, decode, encode};

use crate::copying::{ID, at, copy, hand_over, run};

rafted_value::messages! {
    #[derive(Default)]
    struct Files { rows: Rows }
}

impl KeyedValue for Files {
    const NAME: &'static str = "files";
    /// The number and the size of the rows to add. The value is removed if the number is 0.
    type Command = (u64, usize);
    type Reply = ();
    type Query = ();
    type Answer = usize;

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn command_in(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        (count, bytes): Self::Command,
    ) -> Outcome<Self, ()> {
        let mut next = current.cloned().unwrap_or_default();
        let mut files = next.rows.open(context, key, "files");
        (0..count).for_each(|_| files.put(&files.len().to_be_bytes(), &vec![7; bytes]).unwrap());
        next.rows.store(context, "files", files).unwrap();
        if count == 0 { Outcome::remove(()) } else { Outcome::set(next, ()) }
    }

    fn query_in(&self, context: &Context<'_>, key: &str, (): ()) -> usize {
        self.rows.open(context, key, "files").range(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded).count()
    }

    fn command(_: Option<&Self>, _: &str, _: Self::Command) -> Outcome<Self, ()> {
        unreachable!()
    }

    fn query(&self, _: &str, (): ()) -> usize {
        unreachable!()
    }
}

fn serving() -> Shard<Files> {
    let mut shard = Shard::default();
    shard.command(ShardCommand::Take(Step::Serve { id: ID, range: HashRange::ALL }));
    shard
}

fn count(shard: &Shard<Files>) -> usize {
    let ShardAnswer::Got { answer, .. } = shard.query(ShardQuery::Get { key: "k".into(), query: () }) else { return 0 };
    answer
}

#[test]
fn rows_of_a_removed_value_vanish_at_once_and_are_freed_gradually_on_all_replicas() {
    let mut replicas = [serving(), serving()];
    for command in [(12_000, 1), (0, 0), (2, 1)] {
        replicas.iter_mut().for_each(|shard| drop(shard.command(run("k", command))));
    }
    replicas[1] = decode(&encode(&replicas[1]).unwrap()).unwrap();
    for more in [true, true, false] {
        for shard in &mut replicas {
            assert_eq!(count(shard), 2);
            assert!(
                matches!(shard.command(ShardCommand::Tick { limit: 1 }), ShardReply::Ticked(tick) if tick.more == more)
            );
        }
        assert!(replicas[0].table() == replicas[1].table());
    }
    assert_eq!(replicas[0].table().range(&[], &[u8::MAX]).count(), 2);
}

#[test]
fn a_scan_that_reads_values_ends_its_page_after_each_key_with_many_rows() {
    let (mut shard, mut keys) = (serving(), ["a", "b", "c", "d", "e"]);
    keys.sort_by_key(|key| KeyHash::of(key));
    for (key, rows) in keys.into_iter().zip([1, 300, 200, 1, 300]) {
        shard.command(run(key, (rows, 1_000)));
    }
    let pages = |query: Option<Vec<u8>>| {
        let (mut pages, mut after) = (Vec::new(), None);
        loop {
            let scan = ShardQuery::Scan { range: HashRange::ALL, after, limit: 100, query: query.clone() };
            let ShardAnswer::Scanned(page) = shard.query(scan) else { panic!("the shard serves all keys") };
            pages.push(Vec::from_iter(page.keys.into_iter().map(|(key, _)| key)));
            after = page.next;
            if after.is_none() {
                return pages;
            }
        }
    };
    assert_eq!(pages(Some(encode(&()).unwrap().to_vec())), [&keys[..2], &keys[2..], &[]]);
    assert_eq!(pages(None), [keys]);
}

#[test]
fn a_move_slows_fast_writers_down_instead_of_freezing_their_backlog() {
    let (mut source, mut target, mut chunk) = (serving(), Shard::<Files>::default(), 0);
    let (workflow, transfer) = (3, Transfer { workflow: 3, range: HashRange::ALL });
    source.command(ShardCommand::Take(Step::Send { transfer }));
    target.command(ShardCommand::Take(Step::Receive { id: ShardId { shard: 1, ..ID }, transfer }));
    for round in 0..10 {
        chunk = copy(&source, &mut target, (round, chunk, Cursor::Start), false).unwrap().0;
        let now = at(u64::from(round) * 1_000);
        let written =
            (0..8).filter(|_| matches!(source.command_in(&now, run("k", (1, 500_000))), ShardReply::Ran(_))).count();
        assert!(written > 0);
        let freeze = source.clone().command(ShardCommand::Take(Step::Freeze { workflow, finished: round }));
        if freeze != ShardReply::Taken(Err(StepRefused::HasBacklog)) {
            assert!(round > 3 && written <= 4, "{written} rows in round {round}");
            let (rows, bytes) = (count(&source), source.stats().bytes);
            hand_over(&mut source, &mut target, (round, chunk));
            assert!(bytes > rows as u64 * 500_000);
            return assert_eq!((count(&target), target.stats().bytes), (rows, bytes));
        }
        source.command(ShardCommand::Take(Step::Round { workflow, round: round + 1 }));
    }
    panic!("the move does not end");
}
