//! Checks that the operations of a run are strictly serializable: one order explains all accounts and all replies, and
//! an operation that has ended comes before each one that begins later.

use std::collections::BTreeMap;

use tokio::time::Instant;

/// The outcome that the callers of an operation have learned.
#[derive(Debug, Clone, PartialEq)]
pub enum Learned {
    /// For each key, the number of changes that the operation has seen before it. A write may omit the last keys.
    Done(Vec<u64>),
    /// The operation has changed nothing.
    NotDone,
    /// The operation may take effect at any later time.
    Unknown,
}

/// A read or a write of some accounts.
#[derive(Debug, Clone)]
pub struct Operation {
    /// The number that a write appends to each of its accounts.
    pub id: u64,
    /// The accounts.
    pub keys: Vec<usize>,
    /// Whether this is a write.
    pub writes: bool,
    /// The time of the first attempt.
    pub began: Instant,
    /// The time of the last reply.
    pub ended: Instant,
    /// The outcome.
    pub learned: Learned,
}

/// `changes` has the ids in each account at the end.
pub fn check(operations: &[Operation], changes: &[Vec<u64>]) {
    // A change at the position `n` of an account has the rank `2n + 1`. A read that sees `n` changes has `2n`.
    let (mut ranks, mut visible) = (vec![BTreeMap::<u64, Vec<usize>>::new(); changes.len()], Vec::new());
    for operation in operations {
        let positions =
            |key: &usize| changes[*key].iter().zip(0..).filter(|(id, _)| **id == operation.id).map(|it| it.1);
        let found: Vec<Vec<u64>> = operation.keys.iter().map(|key| positions(key).collect()).collect();
        let is_absent = found.iter().all(Vec::is_empty);
        assert!(is_absent || found.iter().all(|all| all.len() == 1), "torn or repeated: {operation:?} at {found:?}");
        let seen = match (&operation.learned, operation.writes) {
            (Learned::Done(seen), false) => seen.clone(),
            (Learned::Done(seen), true) => {
                let matches = !is_absent && found.concat().starts_with(seen);
                assert!(matches, "the replies do not match the accounts: {operation:?} at {found:?}");
                found.concat()
            }
            (Learned::Unknown, true) if !is_absent => found.concat(),
            _ => {
                assert!(is_absent, "an operation has happened against its reply: {operation:?}");
                continue;
            }
        };
        for (key, count) in operation.keys.iter().zip(seen) {
            ranks[*key].entry(2 * count + u64::from(operation.writes)).or_default().push(visible.len());
        }
        visible.push(operation);
    }
    let ends_before = |a: &Operation, b: &Operation| a.learned != Learned::Unknown && a.ended < b.began;
    let followers = |a: &&Operation| Vec::from_iter((0..visible.len()).filter(|b| ends_before(a, visible[*b])));
    let mut later: Vec<Vec<usize>> = visible.iter().map(followers).collect();
    for ranks in &ranks {
        for (earlier, next) in ranks.values().zip(ranks.values().skip(1)) {
            earlier.iter().for_each(|a| later[*a].extend(next));
        }
    }
    let mut earlier_count = vec![0; visible.len()];
    later.iter().flatten().for_each(|b| earlier_count[*b] += 1);
    let mut free = Vec::from_iter((0..visible.len()).filter(|at| earlier_count[*at] == 0));
    while let Some(a) = free.pop() {
        for b in &later[a] {
            earlier_count[*b] -= 1;
            if earlier_count[*b] == 0 {
                free.push(*b);
            }
        }
    }
    let unordered = Vec::from_iter(visible.iter().zip(earlier_count).filter(|(_, count)| *count > 0).take(6));
    assert!(unordered.is_empty(), "no serial order exists; its cycle is near {unordered:#?}");
}

#[test]
#[should_panic(expected = "no serial order")]
fn a_read_that_misses_a_change_that_an_earlier_read_has_seen_is_found() {
    let at = {
        let start = Instant::now();
        move |seconds| start + std::time::Duration::from_secs(seconds)
    };
    let operation = |id, keys: &[usize], seen: &[u64], (began, ended)| Operation {
        id,
        keys: keys.to_vec(),
        writes: id == 1,
        began: at(began),
        ended: at(ended),
        learned: Learned::Done(seen.to_vec()),
    };
    let all =
        [operation(1, &[0, 1], &[0, 0], (0, 9)), operation(2, &[1], &[1], (1, 2)), operation(3, &[0], &[0], (3, 4))];
    check(&all, &[vec![1], vec![1]]);
}
