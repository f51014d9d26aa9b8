//! Checks a history with the crate `todc-utils`, so that a bug in our own checker cannot hide a bug in the nodes. The
//! two checkers share no code: even the model of an object is written again here. This file is pure: it uses no clock
//! and no I/O.

use std::{cell::Cell, marker::PhantomData};

use todc_utils::{
    linearizability::{
        WGLChecker,
        history::{Action, History},
    },
    specifications::Specification,
};

use super::operation::{Answer, Call, Operation, State};

/// The maximum number of steps in one search. The search can take exponential time if many outcomes are unknown.
const MAX_STEPS: u64 = 200_000;

struct Model<'a>(PhantomData<&'a ()>);

#[derive(Clone, Debug)]
struct Step<'a> {
    call: Call,
    /// `None` if the outcome is unknown.
    answer: Option<Answer>,
    /// The number of steps that the search has tried.
    tried: &'a Cell<u64>,
}

impl<'a> Specification for Model<'a> {
    type State = State;
    type Operation = Step<'a>;

    fn init() -> State {
        None
    }

    fn apply(step: &Step<'a>, &state: &State) -> (bool, State) {
        step.tried.set(step.tried.get() + 1);
        let next = match step.call {
            Call::Set(value) => value,
            Call::Swap { from, to } if from == state => to,
            Call::Add => Some(state.map_or(1, |count| count + 1)),
            Call::Read | Call::Swap { .. } => state,
        };
        let fits = match (step.call, step.answer) {
            (_, None | Some(Answer::Done)) => true,
            (Call::Read | Call::Set(_), Some(Answer::Value(value))) => value == state,
            (Call::Add, Some(Answer::Value(value))) => value == next,
            (Call::Swap { from, .. }, Some(Answer::Swapped(swapped))) => swapped == (from == state),
            _ => false,
        };
        // The library has no way to cancel a search. So after `MAX_STEPS`, reject every step, which ends the search
        // quickly.
        (fits && step.tried.get() <= MAX_STEPS, next)
    }
}

/// Returns `None` if the search needs more than `MAX_STEPS` steps.
pub fn is_linearizable(history: &[Operation]) -> Option<bool> {
    let tried = Cell::new(0);
    let mut events = Vec::new();
    for (index, operation) in history.iter().enumerate() {
        let step = Step { call: operation.call, answer: operation.returned.map(|(_, answer)| answer), tried: &tried };
        // Treat an operation of unknown outcome as if it returned after all others. It can then take effect at any time
        // after its start, or so late that no other operation sees it.
        let returned = operation.returned.map_or(u64::MAX, |(at, _)| at);
        // The library matches a response to its call by a process id. Use the operation's index as that id.
        events.push((operation.invoked, index, Action::Call(step.clone())));
        events.push((returned, index, Action::Response(step)));
    }
    // At equal times, sort calls before responses. So if one operation starts just as another returns, the two count as
    // concurrent.
    events.sort_by_key(|(at, _, action)| (*at, matches!(action, Action::Response(_))));
    let actions: Vec<_> = events.into_iter().map(|(_, process, action)| (process, action)).collect();
    let has_order = actions.is_empty() || WGLChecker::<Model<'_>>::is_linearizable(History::from_actions(actions));
    (has_order || tried.get() <= MAX_STEPS).then_some(has_order)
}
