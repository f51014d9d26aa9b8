//! Checks whether a history, which is the list of all operations on one object, is linearizable. It is linearizable if
//! some order of its operations explains all answers and agrees with real time. This file is pure: it uses no clock and
//! no I/O.
//!
//! The algorithm is a breadth-first version of the search by Wing and Gong ("Testing and verifying concurrent objects",
//! 1993). Like Lowe ("Testing for linearizability", 2017), it stores each state of the search only once.
//!
//! The search goes through the history in time order, and keeps all valid orders of the operations that have returned
//! so far. An operation is *open* from its start until it returns. Normally, the search adds an operation to an order
//! when the operation returns. But suppose that operation B returns while operation A is open. If B's answer depends on
//! A, the search adds A early, before B.
//!
//! An operation of *unknown outcome* never got an answer, so it may or may not have taken effect.
//!
//! Three rules keep the number of orders small:
//!
//! - An operation that changes nothing is added as soon as its answer matches the current value.
//! - An operation of unknown outcome is added only if it is needed to explain an answer. So an order is dropped if it
//!   equals another order, except for additional operations of unknown outcome.
//! - A counter never decreases. So an order is dropped if its counter is already too high to explain the answer of an
//!   open operation.
//!
//! The search assumes that a history never mixes increments with other writes, and that 0 is never written.

use std::collections::{BTreeMap, HashMap};

use super::operation::{Answer, Call, Operation, State};

/// The maximum number of orders that the search keeps at the same time. Usually, there are a few dozen.
const MAX_ORDERS: usize = 20_000;

/// The result of checking a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// The history is not linearizable: no valid order remains when the operation with the index `at` returns.
    Violated {
        at: usize,
    },
    /// The search was aborted, because it had more than `MAX_ORDERS` orders. This happened at the return of the
    /// operation with the index `at`.
    Undecided {
        at: usize,
    },
}

/// One possible order of the operations so far. Only its result is stored, not the sequence of operations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Order {
    state: State,
    /// The sorted indexes of the operations that are already in the order, but have not returned yet.
    early: Vec<usize>,
    /// The sorted indexes of the operations of unknown outcome that are in the order.
    used: Vec<usize>,
}

/// A set of orders without redundant ones. Suppose that two orders differ only in `used`, and that the first order's
/// `used` is a subset of the second's. The set then keeps only the first order.
#[derive(Debug, Default)]
struct Orders {
    used: BTreeMap<(State, Vec<usize>), Vec<Vec<usize>>>,
    count: usize,
}

/// The values that could explain a call's answer. The object must have had one of these values just before the call
/// took effect.
enum Precondition {
    Any,
    Only(State),
    AllBut(State),
    /// No value can explain the answer.
    None,
}

struct Search<'a> {
    history: &'a [Operation],
    /// The operations of known outcome that have started, but have not returned yet.
    open: Vec<usize>,
    /// The increments of unknown outcome that have started.
    unknown_increments: Vec<usize>,
    /// The other writes of unknown outcome that have started, keyed by the value that they write.
    unknown_writes: BTreeMap<State, Vec<usize>>,
    /// For each value, the time of the last answer that depends on that value.
    needed_until: HashMap<State, u64>,
    is_counter: bool,
}

/// Searches for a valid order of the operations. `history` need not be sorted.
pub fn check(history: &[Operation]) -> Verdict {
    let end = |index: usize| history[index].returned.filter(|_| is_certain(&history[index])).map(|(at, _)| at);
    let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * history.len());
    for (index, operation) in history.iter().enumerate() {
        events.push((operation.invoked, false, index));
        events.extend(end(index).map(|at| (at, true, index)));
    }
    // At equal times, starts sort before returns. So an operation that starts just as another one returns counts as
    // concurrent with it.
    events.sort_unstable();
    let mut search = Search::new(history);
    let mut orders = vec![Order::default()];
    for (now, ends, index) in events {
        if !ends {
            search.invoke(index, end(index).is_some());
            continue;
        }
        match search.complete(orders, index, now) {
            None => return Verdict::Undecided { at: index },
            Some(left) if left.is_empty() => return Verdict::Violated { at: index },
            Some(left) => orders = left,
        }
        search.open.retain(|open| *open != index);
        search.forget_used(&mut orders);
    }
    Verdict::Linearizable
}

/// Whether an operation has a known outcome. The answer `Done` carries no result. So a read, swap or increment with
/// this answer counts as unknown.
fn is_certain(operation: &Operation) -> bool {
    let is_vague = matches!(operation.call, Call::Swap { .. } | Call::Add | Call::Read);
    operation.returned.is_some_and(|(_, answer)| !(is_vague && answer == Answer::Done))
}

fn precondition(operation: &Operation) -> Precondition {
    let answer = operation.returned.map(|(_, answer)| answer);
    match (operation.call, answer) {
        (Call::Read | Call::Set(_), Some(Answer::Value(found))) => Precondition::Only(found),
        (Call::Swap { from, .. }, Some(Answer::Swapped(true))) => Precondition::Only(from),
        (Call::Swap { from, .. }, Some(Answer::Swapped(false))) => Precondition::AllBut(from),
        (Call::Add, Some(Answer::Value(sum))) => {
            sum.map_or(Precondition::None, |sum| Precondition::Only(before_increment(sum)))
        }
        _ => Precondition::Any,
    }
}

fn before_increment(sum: u64) -> State {
    (sum > 1).then(|| sum - 1)
}

impl<'a> Search<'a> {
    fn new(history: &'a [Operation]) -> Self {
        let mut needed_until = HashMap::new();
        for operation in history {
            let until = operation.returned.map_or(u64::MAX, |(at, _)| at);
            let value = match (operation.returned, precondition(operation), operation.call) {
                (Some(_), Precondition::Only(value) | Precondition::AllBut(value), _) => value,
                (None, _, Call::Swap { from, .. }) => from,
                _ => continue,
            };
            let last = needed_until.entry(value).or_insert(0);
            *last = until.max(*last);
        }
        let is_counter = history.iter().any(|operation| operation.call == Call::Add);
        Self {
            history,
            open: Vec::new(),
            unknown_increments: Vec::new(),
            unknown_writes: BTreeMap::new(),
            needed_until,
            is_counter,
        }
    }

    fn invoke(&mut self, index: usize, returns: bool) {
        match self.history[index].call {
            _ if returns => self.open.push(index),
            Call::Read => {}
            Call::Set(written) | Call::Swap { to: written, .. } => {
                self.unknown_writes.entry(written).or_default().push(index)
            }
            Call::Add => self.unknown_increments.push(index),
        }
    }

    /// Handles the return of the operation `returning` at the time `now`. Extends `orders` in all valid ways that
    /// include this operation. Returns `None` if there are too many orders.
    fn complete(&self, orders: Vec<Order>, returning: usize, now: u64) -> Option<Vec<Order>> {
        let (mut complete, mut seen) = (Orders::default(), Orders::default());
        let mut left = orders;
        left.iter_mut().for_each(|order| self.place_reads(order));
        while let Some(mut order) = left.pop() {
            if let Ok(at) = order.early.binary_search(&returning) {
                order.early.remove(at);
                complete.insert(order);
            } else if seen.insert(order.clone()) {
                let open = self.open.iter().filter(|open| order.early.binary_search(open).is_err());
                for &next in open {
                    left.extend(self.append(&order, next, now));
                }
            }
            if complete.count + seen.count > MAX_ORDERS {
                return None;
            }
        }
        Some(complete.into_vec())
    }

    /// Adds to `order` the open reads and failed swaps whose answers match the current value. These operations change
    /// nothing, so adding them early loses no solution. If an order is valid with such an operation in a later
    /// position, it is also valid with the operation in this position.
    fn place_reads(&self, order: &mut Order) {
        for &open in &self.open {
            let operation = &self.history[open];
            let is_refused = operation.returned.is_some_and(|(_, answer)| answer == Answer::Swapped(false));
            if (operation.call == Call::Read || is_refused)
                && allows(operation, order.state)
                && let Err(at) = order.early.binary_search(&open)
            {
                order.early.insert(at, open);
            }
        }
    }

    /// Returns all ways to append the operation `next` to `order`. Operations of unknown outcome are inserted before
    /// `next` only if they are needed to explain its answer.
    fn append(&self, order: &Order, next: usize, now: u64) -> Vec<Order> {
        let operation = &self.history[next];
        let paths = match precondition(operation) {
            _ if allows(operation, order.state) => vec![(order.state, order.used.clone())],
            Precondition::Any | Precondition::None => Vec::new(),
            Precondition::Only(needed) => {
                let paths = self.paths(order.state, needed, &order.used);
                paths.into_iter().map(|used| (needed, used)).collect()
            }
            Precondition::AllBut(_) => self.paths_to_other_values(order.state, &order.used, now),
        };
        let append = |(state, used): (State, Vec<usize>)| {
            let mut order = Order { state: operation.call.run(state).0, early: order.early.clone(), used };
            insert(&mut order.early, next);
            self.place_reads(&mut order);
            order
        };
        paths.into_iter().map(append).filter(|order| !self.is_counter_too_high(order)).collect()
    }

    /// Whether the counter in `order` is already too high to explain the answer of an open operation.
    fn is_counter_too_high(&self, order: &Order) -> bool {
        let is_counter_too_high = |open: &usize| match precondition(&self.history[*open]) {
            Precondition::Only(needed) => needed < order.state && order.early.binary_search(open).is_err(),
            _ => false,
        };
        self.is_counter && self.open.iter().any(is_counter_too_high)
    }

    /// Stops tracking an operation of unknown outcome once every order contains it, because it cannot be added twice.
    fn forget_used(&mut self, orders: &mut [Order]) {
        let [first, others @ ..] = &*orders else { return };
        let by_all = |index: &&usize| others.iter().all(|order| order.used.binary_search(index).is_ok());
        let used: Vec<usize> = first.used.iter().filter(by_all).copied().collect();
        if used.is_empty() {
            return;
        }
        let is_left = |index: &usize| used.binary_search(index).is_err();
        orders.iter_mut().for_each(|order| order.used.retain(is_left));
        self.unknown_increments.retain(is_left);
        for index in &used {
            if let Call::Set(written) | Call::Swap { to: written, .. } = self.history[*index].call {
                self.unknown_writes.entry(written).or_default().retain(is_left);
            }
        }
    }

    /// Returns all ways to change the value from `from` to `to` with operations of unknown outcome. The operations in
    /// `used` are not available, because the order already contains them. Each result is a copy of `used`, extended by
    /// the operations that make the change.
    fn paths(&self, from: State, to: State, used: &[usize]) -> Vec<Vec<usize>> {
        if from == to {
            return vec![used.to_vec()];
        }
        if let (true, Some(to)) = (!self.unknown_increments.is_empty(), to) {
            let missing = to.saturating_sub(from.unwrap_or(0)) as usize;
            let unused = self.unknown_increments.iter().filter(|addition| used.binary_search(addition).is_err());
            let taken: Vec<usize> = unused.take(missing).copied().collect();
            return if missing > 0 && taken.len() == missing { vec![with(used, &taken)] } else { Vec::new() };
        }
        let mut paths = Vec::new();
        for write in self.unused(self.unknown_writes.get(&to).into_iter().flatten(), used) {
            let used = with(used, &[write]);
            match self.history[write].call {
                Call::Swap { from: needed, .. } if needed != to => paths.extend(self.paths(from, needed, &used)),
                Call::Set(_) => paths.push(used),
                _ => {}
            }
        }
        paths
    }

    /// Returns the values that can result from applying one operation of unknown outcome to the value `from`. Each
    /// value is paired with a copy of `used`, extended by that operation.
    fn paths_to_other_values(&self, from: State, used: &[usize], now: u64) -> Vec<(State, Vec<usize>)> {
        let mut paths = Vec::new();
        // A value is unneeded if no remaining answer depends on it. All unneeded values are interchangeable. So among
        // the operations that write unneeded values, try only one `Set` and one `Swap`.
        let mut represented = [false, false];
        for write in self.unused(self.unknown_writes.values().flatten(), used) {
            let call = self.history[write].call;
            let (written, _) = call.run(from);
            let is_needed = self.needed_until.get(&written).is_some_and(|until| *until >= now);
            let represented = &mut represented[usize::from(matches!(call, Call::Set(_)))];
            if written != from && (is_needed || !*represented) {
                *represented |= !is_needed;
                paths.push((written, with(used, &[write])));
            }
        }
        paths
    }

    /// Returns the operations in `unknown_writes` that are not in `used`. If consecutive operations have the same call,
    /// returns only the first of them.
    fn unused<'b>(&self, unknown_writes: impl Iterator<Item = &'b usize>, used: &[usize]) -> Vec<usize> {
        let mut unused: Vec<usize> = Vec::new();
        for &write in unknown_writes.filter(|write| used.binary_search(write).is_err()) {
            if unused.last().is_none_or(|last| self.history[*last].call != self.history[write].call) {
                unused.push(write);
            }
        }
        unused
    }
}

fn allows(operation: &Operation, state: State) -> bool {
    match precondition(operation) {
        Precondition::Any => true,
        Precondition::Only(needed) => state == needed,
        Precondition::AllBut(other) => state != other,
        Precondition::None => false,
    }
}

fn insert(sorted: &mut Vec<usize>, index: usize) {
    if let Err(at) = sorted.binary_search(&index) {
        sorted.insert(at, index);
    }
}

fn with(used: &[usize], more: &[usize]) -> Vec<usize> {
    let mut used = used.to_vec();
    more.iter().for_each(|index| insert(&mut used, *index));
    used
}

impl Orders {
    /// Adds `order`, unless it is redundant. It is redundant if the set has an order `other` with the same `state` and
    /// `early`, and `other.used` is a subset of `order.used`. Returns whether `order` was added.
    fn insert(&mut self, order: Order) -> bool {
        let among = self.used.entry((order.state, order.early)).or_default();
        let has_all = |all: &[usize], some: &[usize]| some.iter().all(|index| all.binary_search(index).is_ok());
        if among.iter().any(|used| has_all(&order.used, used)) {
            return false;
        }
        let before = among.len();
        among.retain(|used| !has_all(used, &order.used));
        among.push(order.used);
        self.count = self.count + among.len() - before;
        true
    }

    fn into_vec(self) -> Vec<Order> {
        let orders = self.used.into_iter().flat_map(|((state, early), among)| {
            among.into_iter().map(move |used| Order { state, early: early.clone(), used })
        });
        orders.collect()
    }
}

#[cfg(test)]
mod tests;
