//! Keeps an agent's index entries, its *terms*, in step with its state. A term's value is the quota's incarnation,
//! followed by the encoded result of an index method. The agent's *edition* lists the indexes that were computed.
//!
//! Only the leader runs index methods, and logs the terms with its decision. If a state changes without terms, as in a
//! restore, the agent becomes unindexed until the leader's task has computed them (`agents/indexing/backfill.rs`).

use raft_kv::{Next, Term, TermChange, Terms};
use rafted_value::{Context, encode_to_vec};

use super::registry::{Registry, local};
use super::results::find_module;
use crate::agent::indexes::{Index, IndexValues};
use crate::agent::module::{Inputs, Module};
use crate::stored::command::{Call, Command};
use crate::stored::history::Rewound;
use crate::stored::message::{AgentAnswer, AgentCell, AgentReply, DecidedTimeout};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::{HandlerError, StoredState, failed};

/// The reason for a failure is cut to this many characters.
const MAX_REASON_CHARS: usize = 1_000;

rafted_value::messages! {
    /// The results of an agent's index methods.
    pub(crate) struct Computed {
        pub(crate) terms: Terms,
        /// The names of the indexes that have failed, each with the reason.
        pub(crate) failures: Vec<(String, String)>,
    }
}

impl Computed {
    /// `results` has one item for each index. The terms do not have the incarnation yet.
    pub(super) fn new(indexes: &[Index], results: Vec<Result<IndexValues, HandlerError>>) -> Self {
        let (mut edition, mut terms, mut failures) = (Vec::new(), Vec::<Term>::new(), Vec::new());
        let mut results = Vec::from_iter(indexes.iter().zip(results));
        // If the agent has too many values in all, the index with the most must fail.
        results.sort_by_key(|(_, values)| values.as_ref().map_or(0, IndexValues::count));
        for (index, values) in results {
            match values.map_err(|error| error.to_string()).and_then(|values| values.checked(terms.len())) {
                Ok(values) => {
                    edition.extend(index.ids());
                    terms.extend(values.into_iter().map(|value| Term { index: index.id, value }));
                }
                Err(reason) => {
                    edition.extend([index.id, index.skip_id()]);
                    failures.push(failure(index, &reason));
                }
            }
        }
        Self { terms: Terms::new(edition, terms), failures }
    }

    /// The result if no method could run, as without a runner. The agent may have values, so searches must wait.
    pub(crate) fn all_failed(indexes: &[Index], reason: &str) -> Self {
        let terms = Terms::new(indexes.iter().map(Index::failure_id).collect(), Vec::new());
        Self { terms, failures: indexes.iter().map(|index| failure(index, reason)).collect() }
    }

    fn of_state(module: &dyn Module, indexes: &[Index], inputs: Inputs<'_>, state: Option<StoredState<'_>>) -> Self {
        match state.map(|state| module.index_values(inputs, state, indexes.len())) {
            Some(Ok(results)) => Self::new(indexes, results),
            Some(Err(error)) => Self::all_failed(indexes, &error.to_string()),
            None => Self::new(indexes, indexes.iter().map(|_| Ok(IndexValues::default())).collect()),
        }
    }

    /// Returns `None` if this program does not know the module.
    fn of_cell(context: &Context<'_>, key: &str, cell: &AgentCell) -> Option<Self> {
        let (id, module) = find_module(context, key)?;
        let inputs = Inputs { id: &id, moment: cell.moment(context), context, rows: Some(&cell.rows) };
        Some(Self::of_state(module, context.environment::<Registry>()?.indexes(id.module()), inputs, cell.stored()))
    }

    pub(super) fn into_answer(self, cell: &AgentCell) -> AgentAnswer {
        let computed = Self { terms: with_incarnation(self.terms, cell), ..self };
        encode_to_vec(&computed).map_or_else(|error| AgentAnswer::Failed(error.to_string()), AgentAnswer::Answer)
    }

    fn check(&self) -> Result<(), HandlerError> {
        match self.failures.first() {
            Some((index, reason)) => Err(failed(format!("the index `{index}` cannot be computed: {reason}"))),
            None => Ok(()),
        }
    }
}

fn failure(index: &Index, reason: &str) -> (String, String) {
    (index.name.clone(), String::from_iter(reason.chars().take(MAX_REASON_CHARS)))
}

/// Adds the terms of the next state to an outcome, unless it has them already. `inputs` and `before` are what the
/// handler got. An unnamed state is stored again even if the handler keeps it, so it needs terms, too.
pub(super) fn add_terms(
    inputs: Inputs<'_>,
    before: Option<StoredState<'_>>,
    is_unnamed: bool,
    outcome: &mut HandlerOutcome,
) -> Result<(), HandlerError> {
    let Some(registry) = inputs.context.environment::<Registry>() else { return Ok(()) };
    let indexes = registry.indexes(inputs.id.module());
    if indexes.is_empty() {
        outcome.terms = None;
        return Ok(());
    }
    // Use the newest code, even if the former code of an `Upgrade` has run the handler.
    let Some(module) = registry.module(inputs.id.module()).filter(|_| outcome.terms.is_none()) else { return Ok(()) };
    let (state, is_changed) = match &outcome.next {
        StateChange::Set(bytes) | StateChange::SetAndRefuse(bytes) => {
            (Some(StoredState { version: outcome.version, form: outcome.form, bytes }), true)
        }
        StateChange::Keep | StateChange::Refuse => (before, outcome.rows.is_some()),
        StateChange::Remove | StateChange::Erase => (None, true),
    };
    if state.is_some() && !is_changed && !is_unnamed {
        return Ok(());
    }
    let rows = outcome.rows.as_deref().map(|changes| inputs.rows.cloned().unwrap_or_default().with(changes.clone()));
    let current = registry.current_indexes(inputs.id.module());
    let mut computed =
        Computed::of_state(module, indexes, Inputs { rows: rows.as_ref().or(inputs.rows), ..inputs }, state);
    if is_changed && !computed.failures.is_empty() {
        // A new index may fail for an existing agent. Its commands must still run, because only they can repair it.
        let earlier = Computed::of_state(module, indexes, inputs, before).failures;
        computed.failures.retain(|(index, _)| earlier.iter().all(|(other, _)| other != index));
        computed.check()?;
    }
    outcome.terms = Some(Box::new(current.marked(computed.terms)));
    Ok(())
}

/// Answers `AgentQuery::Terms`.
pub(super) fn answer(context: &Context<'_>, key: &str, cell: &AgentCell) -> AgentAnswer {
    Computed::of_cell(context, key, cell).map_or(AgentAnswer::UnknownModule, |computed| computed.into_answer(cell))
}

/// Computes an agent's encoded values in an index, in order.
pub(crate) fn values_of(
    context: &Context<'_>,
    key: &str,
    cell: &AgentCell,
    index: &Index,
) -> Result<Vec<Vec<u8>>, HandlerError> {
    let computed = Computed::of_cell(context, key, cell).ok_or_else(|| failed("its module is not registered"))?;
    if !computed.terms.edition.contains(&index.id) || index.has_failed_in(&computed.terms.edition) {
        computed.check()?;
        return Err(failed("the registered module does not have this index"));
    }
    Ok(computed.terms.terms.into_iter().filter(|term| term.index == index.id).map(|term| term.value).collect())
}

/// The incarnation keeps the agents of a deleted quota out of the searches in a new quota with the same name.
fn with_incarnation(mut terms: Terms, cell: &AgentCell) -> Terms {
    for term in &mut terms.terms {
        term.value = [&cell.activation.incarnation.to_be_bytes()[..], &term.value[..]].concat();
    }
    terms
}

pub(super) fn wake_backfill(context: &Context<'_>) {
    if let Some(local) = local(context) {
        local.backfills.wake.notify_waiters();
    }
}

/// The origin of the state in an agent's next cell. Replicas may encode the same state differently, so they must not
/// compare bytes to find out whether the state has changed.
pub(super) enum StateSource {
    /// The state and the rows stay as they are.
    Kept,
    /// A decision. If its outcome is stored, the state gets this name.
    Decision { name: u64, terms: Option<Box<Terms>> },
    /// A step of a rewind. Only the last step changes the state.
    Rewind,
    /// Any other origin. A changed state has no name.
    Other,
}

impl StateSource {
    /// Takes the terms out of the command.
    pub(super) fn of(command: &mut Command) -> Self {
        match command {
            Command::Call(Call { decision: Some(decision), .. })
            | Command::Timeout(DecidedTimeout { decision, .. })
            | Command::Converted(decision) => {
                let terms = decision.outcome.as_mut().ok().and_then(|outcome| outcome.terms.take());
                Self::Decision { name: decision.name, terms }
            }
            Command::Rewind { .. } => Self::Rewind,
            Command::Release { .. } => Self::Kept,
            other if other.keeps_state() => Self::Kept,
            _ => Self::Other,
        }
    }

    /// Returns how the shard must change the agent's terms.
    pub(super) fn term_change(
        self,
        current: Option<&AgentCell>,
        next: &Next<AgentCell>,
        reply: Option<&AgentReply>,
    ) -> TermChange {
        let Next::Set(next) = next else { return TermChange::Unknown };
        let current = current.filter(|cell| cell.state.is_some());
        let keeps_name = current.is_some_and(|cell| cell.name == next.name);
        let is_same = match self {
            Self::Decision { terms: Some(terms), .. } if next.state.is_none() => {
                return TermChange::Set(Terms::new(terms.edition, Vec::new()));
            }
            // A timeout whose effects have no room stores a cell, too, but with the old state and its name.
            Self::Decision { name, terms: Some(terms) } if next.name == name => {
                return TermChange::Set(with_incarnation(*terms, next));
            }
            _ if next.state.is_none() => current.is_none(),
            Self::Kept => true,
            Self::Decision { .. } => keeps_name,
            Self::Rewind => !matches!(reply, Some(AgentReply::Rewound(Rewound::Done))),
            Self::Other => keeps_name && next.name != 0,
        };
        if is_same { TermChange::Same } else { TermChange::Unknown }
    }
}
