//! Tests the linearizability check on histories of a simulated object, and compares its verdicts with those of a
//! brute-force search.

use super::{
    super::{minimize::minimize, second_checker},
    *,
};
use crate::cluster::{command::Plant, random::Random};

/// Tries all orders by brute force. An operation cannot come next if another remaining operation returned before it
/// started.
fn has_order(left: &[Operation], state: State) -> bool {
    let is_done = |operation: &Operation| operation.returned.is_some();
    if !left.iter().any(is_done) {
        return true;
    }
    let first_end = left.iter().filter_map(|operation| operation.returned).map(|(at, _)| at).min().unwrap_or(u64::MAX);
    (0..left.len()).any(|index| {
        let first = left[index];
        let (after, expected) = first.call.run(state);
        let fits = first.returned.is_none_or(|(_, answer)| answer == Answer::Done || answer == expected);
        let mut rest = left.to_vec();
        rest.remove(index);
        fits && first.invoked <= first_end && has_order(&rest, after)
    })
}

/// A function that chooses the next call, given the current value of the object.
type Choose = fn(&mut Random, State) -> Call;

/// Simulates a correct object, and returns its history. Each call takes effect at some moment between its start and its
/// return. Some calls have an unknown outcome.
fn recorded(random: &mut Random, clients: usize, count: usize, unknown_in: u64, choose: Choose) -> Vec<Operation> {
    #[derive(Clone, Copy)]
    enum Client {
        Idle,
        Waits(u64, Call),
        Answered(u64, Call, Answer),
    }
    let (mut all, mut state, mut history) = (vec![Client::Idle; clients], None, Vec::new());
    let mut now = 0;
    while history.len() < count {
        now += random.below(2);
        let client = random.below(clients as u64) as usize;
        all[client] = match all[client] {
            Client::Idle => Client::Waits(now, choose(random, state)),
            Client::Waits(invoked, call) if call != Call::Read && random.below(unknown_in) == 0 => {
                if random.below(2) == 0 {
                    state = call.run(state).0;
                }
                history.push(Operation { client, call, invoked, returned: None });
                Client::Idle
            }
            Client::Waits(invoked, call) => {
                let (after, answer) = call.run(state);
                state = after;
                // Some answers only show that the call was done.
                let is_short = matches!(call, Call::Set(_)) && random.below(2) == 0;
                Client::Answered(invoked, call, if is_short { Answer::Done } else { answer })
            }
            Client::Answered(invoked, call, answer) => {
                history.push(Operation { client, call, invoked, returned: Some((now, answer)) });
                Client::Idle
            }
        };
    }
    for (client, last) in all.into_iter().enumerate() {
        if let Client::Answered(invoked, call, answer) = last {
            history.push(Operation { client, call, invoked, returned: Some((now, answer)) });
        }
    }
    history
}

fn value(random: &mut Random) -> State {
    Some(random.below(4)).filter(|value| *value > 0)
}

fn of_register(random: &mut Random, _: State) -> Call {
    match random.below(4) {
        0 => Call::Set(value(random)),
        1 => Call::Swap { from: value(random), to: value(random) },
        _ => Call::Read,
    }
}

fn of_counter(random: &mut Random, _: State) -> Call {
    if random.below(3) == 0 { Call::Read } else { Call::Add }
}

/// Falsifies one answer.
fn falsify(random: &mut Random, history: &mut [Operation]) {
    let index = random.below(history.len() as u64) as usize;
    if let Some((_, answer)) = &mut history[index].returned {
        *answer = match *answer {
            Answer::Done => Answer::Done,
            Answer::Value(_) => Answer::Value(value(random)),
            Answer::Swapped(swapped) => Answer::Swapped(!swapped),
        };
    }
}

#[test]
fn both_checkers_agree_with_a_brute_force_search() {
    let mut random = Random(11);
    let mut counts = [0, 0];
    for round in 0..10_000 {
        let choose = if round % 3 == 0 { of_counter } else { of_register };
        let count = 1 + random.below(7) as usize;
        let mut history = recorded(&mut random, 3, count, 4, choose);
        if round % 2 == 0 {
            falsify(&mut random, &mut history);
        }
        let expected = has_order(&history, None);
        let found = check(&history);
        assert!(!matches!(found, Verdict::Undecided { .. }));
        assert_eq!(found == Verdict::Linearizable, expected, "{found:?} of {history:#?}");
        assert_eq!(second_checker::is_linearizable(&history), Some(expected), "{history:#?}");
        counts[usize::from(expected)] += 1;
    }
    assert!(counts[0] > 1_000 && counts[1] > 5_000, "{counts:?}");
}

/// Chooses calls like the real clients do: no value is written twice.
fn of_values_that_differ(random: &mut Random, state: State) -> Call {
    match random.below(8) {
        0 | 1 => Call::Set(Some(1 + random.below(1 << 40))),
        2 | 3 => Call::Swap { from: state, to: Some(1 + random.below(1 << 40)) },
        4 => Call::Swap { from: None, to: Some(1 + random.below(1 << 40)) },
        5 => Call::Set(None),
        _ => Call::Read,
    }
}

#[test]
fn ten_thousand_operations_on_one_object_are_checked_quickly() {
    for (choose, unknown_in) in [(of_values_that_differ as Choose, 50), (of_counter, 50)] {
        let mut history = recorded(&mut Random(3), 8, 10_000, unknown_in, choose);
        assert_eq!(check(&history), Verdict::Linearizable);
        // Make the last read return a value that was never written.
        let last =
            history.iter_mut().rev().find(|operation| operation.call == Call::Read && operation.returned.is_some());
        last.into_iter()
            .for_each(|read| read.returned = read.returned.map(|(at, _)| (at, Answer::Value(Some(1 << 50)))));
        assert!(matches!(check(&history), Verdict::Violated { .. }));
    }
}

/// Returns a copy of the history with additional operations at the end. These operations show an error of the kind
/// `plant`, such as a stale read.
fn planted(plant: Plant, history: &[Operation], random: &mut Random) -> Vec<Operation> {
    let most = history.iter().filter(|operation| operation.call == Call::Add).count() as u64;
    let (mut history, last) = (history.to_vec(), history.len() as u64 * 10);
    let mut then = |call, answer| {
        let invoked = last + history.len() as u64;
        history.push(Operation { client: 99, call, invoked, returned: Some((invoked, answer)) });
    };
    let value = || Some(1 << 50);
    match plant {
        Plant::StaleRead => {
            then(Call::Set(value()), Answer::Done);
            then(Call::Set(Some(1 + random.below(1 << 40))), Answer::Done);
            then(Call::Read, Answer::Value(value()));
        }
        Plant::LostWrite => {
            then(Call::Set(Some(7)), Answer::Done);
            then(Call::Set(value()), Answer::Done);
            then(Call::Read, Answer::Value(Some(7)));
        }
        Plant::RanTwice => then(Call::Add, Answer::Value(Some(most + 2))),
    }
    history
}

#[test]
fn an_error_is_found_each_time_and_shown_by_few_operations() {
    let mut random = Random(5);
    for round in 0..60 {
        let plants = [(Plant::StaleRead, 3), (Plant::LostWrite, 3), (Plant::RanTwice, 1)];
        let (plant, most) = plants[round % 3];
        let choose = if plant == Plant::RanTwice { of_counter } else { of_values_that_differ };
        let history = recorded(&mut random, 4, 300, 20, choose);
        assert_eq!(check(&history), Verdict::Linearizable);
        let history = planted(plant, &history, &mut random);
        let Verdict::Violated { at } = check(&history) else { panic!("{plant:?} was not found") };
        let shown = minimize(&history, at);
        assert!((1..=most).contains(&shown.len()), "{plant:?}: {shown:#?}");
    }
}
