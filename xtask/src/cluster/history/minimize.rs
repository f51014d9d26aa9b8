//! Finds a minimal counterexample in a history (the recorded operations on one object) that is not linearizable. This
//! file is pure: it uses no clock and no I/O.
//!
//! To leave out an operation, the search treats its answer as unknown. A read with an unknown answer is simply removed.
//! A write with an unknown answer may take effect at any time after its start, or never. A linearizable history stays
//! linearizable if some of its answers become unknown. So if the reduced history has no valid order, the whole history
//! has no valid order either.

use super::{
    linearizability::{Verdict, check},
    operation::{Call, Operation},
};

/// The search first looks for a counterexample in the last `FIRST_TRIED` operations before the *violation*, the point
/// at which the linearizability check failed. Each time it finds none, it tries four times as many operations.
const FIRST_TRIED: usize = 8;

/// Returns a minimal set of operations that has no valid order: leaving out any one of them would allow an order. `at`
/// is the index of the operation whose return made the linearizability check fail.
pub fn minimize(history: &[Operation], at: usize) -> Vec<Operation> {
    let end = history[at].returned.map_or(u64::MAX, |(end, _)| end);
    // `all` includes the operations that started after the violation. They matter because an earlier operation may
    // overlap with them, and its answer may depend on their effects.
    let mut all = history.to_vec();
    all.sort_by_key(|operation| operation.invoked);
    let begun = all.partition_point(|operation| operation.invoked <= end);
    let mut tried = FIRST_TRIED;
    let mut kept: Vec<usize> = loop {
        let kept: Vec<usize> = (begun.saturating_sub(tried)..begun).collect();
        if tried >= begun || has_no_order(&all, &kept) {
            break kept;
        }
        tried *= 4;
    };
    // First try to leave out the reads, because a counterexample is easier to understand if it shows where a value was
    // written. Keep the operation at which the check failed, even if it is a read.
    let writes = kept.iter().filter(|index| all[**index].call != Call::Read || all[**index] == history[at]);
    let writes: Vec<usize> = writes.copied().collect();
    if has_no_order(&all, &writes) {
        kept = writes;
    }
    let mut size = kept.len().div_ceil(2);
    loop {
        let mut first = 0;
        while first < kept.len() {
            let end = kept.len().min(first + size);
            let less = [&kept[..first], &kept[end..]].concat();
            if has_no_order(&all, &less) {
                kept = less;
            } else {
                first = end;
            }
        }
        if size <= 1 {
            return kept.into_iter().map(|index| all[index]).collect();
        }
        size = size.div_ceil(2);
    }
}

fn has_no_order(history: &[Operation], kept: &[usize]) -> bool {
    let mut kept = kept.iter().peekable();
    let mut rest = Vec::with_capacity(history.len());
    for (index, operation) in history.iter().enumerate() {
        if kept.next_if_eq(&&index).is_some() {
            rest.push(*operation);
        } else if operation.call != Call::Read {
            rest.push(Operation { returned: None, ..*operation });
        }
    }
    matches!(check(&rest), Verdict::Violated { .. })
}

#[cfg(test)]
mod tests {
    use super::{super::operation::Answer, *};

    #[test]
    fn a_read_that_a_later_write_explains_is_not_in_the_counterexample() {
        let operation =
            |client, call, invoked, end, answer| Operation { client, call, invoked, returned: Some((end, answer)) };
        let write = |value, invoked| operation(0, Call::Set(Some(value)), invoked, invoked + 1, Answer::Done);
        let read =
            |client, value, invoked, end| operation(client, Call::Read, invoked, end, Answer::Value(Some(value)));
        let history = [write(1, 0), write(2, 2), read(1, 9, 4, 20), read(2, 1, 4, 5), write(9, 10)];
        assert_eq!(check(&history), Verdict::Violated { at: 3 });
        assert_eq!(minimize(&history, 3), [history[0], history[1], history[3]]);
    }
}
