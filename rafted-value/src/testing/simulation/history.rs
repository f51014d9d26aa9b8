//! The history of all clients' operations, and a check that it is linearizable (Herlihy and Wing 1990). Clients append
//! items to a list and read the list. Each acknowledged append must have exactly one position in the final list, and
//! each read must match a prefix of that list. The resulting order must agree with real time. The list already gives
//! the order of the appends, so the check needs one pass and no search.

use std::collections::BTreeMap;
use std::time::Duration;

use super::value::chained;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Operation {
    Append(u64),
    Read,
    /// A read with bounded staleness. The state that it returns is at most this old.
    ReadWithin(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum OperationOutcome {
    /// The length of the list after the append.
    Appended(u64),
    /// The length and the hash of the list.
    Read {
        length: u64,
        hash: u64,
    },
    NotHappened,
    Unknown,
}

/// An operation and its outcome. `from` and `to` are the logical times of its invocation and its answer. They come from
/// a counter that all clients share. `from_at` and `to_at` are the corresponding virtual times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperationRecord {
    pub(crate) operation: Operation,
    pub(crate) outcome: OperationOutcome,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) from_at: Duration,
    pub(crate) to_at: Duration,
}

/// Checks that `history` is linearizable, given the final list `items`.
pub(crate) fn check(history: &[OperationRecord], items: &[u64]) -> Result<(), String> {
    let places = places(items)?;
    let mut hashes = vec![0];
    for &item in items {
        hashes.push(chained(hashes[hashes.len() - 1], item));
    }
    let mut points = Vec::new();
    for record in history {
        let point = match (record.operation, record.outcome) {
            (Operation::Append(item), outcome) => {
                let place = places.get(&item).copied();
                match (outcome, place) {
                    (OperationOutcome::Appended(length), Some(place)) if length == place => Some(place),
                    (OperationOutcome::Appended(length), place) => {
                        return Err(format!("{item} was acknowledged at position {length} but is at {place:?}"));
                    }
                    (OperationOutcome::NotHappened, Some(place)) => {
                        return Err(format!("{item} is at {place}, but the answer was that it was not appended"));
                    }
                    (_, place) => place,
                }
            }
            (Operation::Read | Operation::ReadWithin(_), OperationOutcome::Read { length, hash }) => {
                match hashes.get(length as usize) {
                    Some(&expected) if expected == hash => Some(length),
                    _ => return Err(format!("a read saw {length} items with hash {hash:x}, which the list never had")),
                }
            }
            (Operation::Read | Operation::ReadWithin(_), _) => None,
        };
        points.extend(point.map(|point| (record, point)));
    }
    check_order(points)
}

fn places(items: &[u64]) -> Result<BTreeMap<u64, u64>, String> {
    let mut places = BTreeMap::new();
    for (place, &item) in (1..).zip(items) {
        if let Some(before) = places.insert(item, place) {
            return Err(format!("{item} ran twice: it is at {before} and at {place}"));
        }
    }
    Ok(places)
}

/// Checks the real-time order: if operation A was answered before operation B was sent, A must come before B in the
/// list's order.
fn check_order(points: Vec<(&OperationRecord, u64)>) -> Result<(), String> {
    let mut events: Vec<(u64, bool, &OperationRecord, u64)> = Vec::new();
    for (record, point) in points {
        events.push((record.from, false, record, point));
        if record.outcome != OperationOutcome::Unknown {
            events.push((record.to, true, record, point));
        }
    }
    events.sort_by_key(|event| event.0);
    let mut reached = 0;
    // `reached` is the maximum list length reported so far. Record its value over time, to check reads with bounded
    // staleness.
    let mut reached_at = Vec::new();
    for (_, is_answer, record, point) in events {
        if is_answer {
            // A read with bounded staleness sets no lower bound for later operations. For example, a later read of the
            // same kind may see a shorter list.
            if !matches!(record.operation, Operation::ReadWithin(_)) {
                reached = reached.max(point);
                reached_at.push((record.to_at, reached));
            }
            continue;
        }
        let reached = match record.operation {
            Operation::Append(_) | Operation::Read => reached,
            Operation::ReadWithin(max) => {
                let before = |&&(at, _): &&(Duration, u64)| at + max < record.from_at;
                reached_at.iter().take_while(before).last().map_or(0, |&(_, reached)| reached)
            }
        };
        let is_append = matches!(record.operation, Operation::Append(_));
        if point < reached || (is_append && point == reached) {
            return Err(format!("{record:?} is at {point}, but length {reached} was reported before its request"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(operation: Operation, outcome: OperationOutcome, from: u64, to: u64) -> OperationRecord {
        let at = |moment| Duration::from_millis(moment * 10);
        OperationRecord { operation, outcome, from, to, from_at: at(from), to_at: at(to) }
    }

    #[test]
    fn only_linearizable_histories_are_accepted() {
        let (a, b) = (Operation::Append(1), Operation::Append(2));
        let after = |length: u64| {
            let hash = [0, chained(0, 1), chained(chained(0, 1), 2)][length as usize];
            OperationOutcome::Read { length, hash }
        };
        let first = record(a, OperationOutcome::Appended(1), 0, 1);
        let second = record(b, OperationOutcome::Appended(2), 2, 3);
        let within = |millis| Operation::ReadWithin(Duration::from_millis(millis));
        let table: [(&str, Vec<OperationRecord>, &[u64], bool); 11] = [
            ("in order", vec![first, second], &[1, 2], true),
            ("appends in reverse order", vec![first, second], &[2, 1], false),
            ("a lost append", vec![first, second], &[1], false),
            ("a duplicated append", vec![first], &[1, 1], false),
            ("a refused append that ran", vec![record(a, OperationOutcome::NotHappened, 0, 1)], &[1], false),
            ("an unanswered append that ran", vec![record(a, OperationOutcome::Unknown, 0, 1), second], &[1, 2], true),
            ("a read of what was acknowledged", vec![first, record(Operation::Read, after(1), 2, 3)], &[1, 2], true),
            ("a stale read", vec![first, second, record(Operation::Read, after(1), 4, 5)], &[1, 2], false),
            ("at the staleness bound", vec![first, second, record(within(10), after(1), 4, 5)], &[1, 2], true),
            ("past the staleness bound", vec![first, second, record(within(9), after(1), 4, 5)], &[1, 2], false),
            (
                "a read from the future",
                vec![record(Operation::Read, after(1), 0, 1), { record(a, OperationOutcome::Appended(1), 2, 3) }],
                &[1],
                false,
            ),
        ];
        for (name, history, items, explained) in table {
            assert_eq!(check(&history, items).is_ok(), explained, "{name}: {:?}", check(&history, items));
        }
    }
}
