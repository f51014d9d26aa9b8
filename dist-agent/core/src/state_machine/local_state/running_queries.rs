//! Keeps a slow or hanging query from running many times at once. Callers repeat a query that has not answered within a
//! second, and each run would occupy a further runner or thread.
//!
//! ```text
//!   a query --it has failed slowly, a short while ago--> the same failure
//!      |-----an equal one has been running for long----> the result of that run
//!      '-----otherwise---------------------------------> a run of its own
//! ```
//!
//! Queries are *equal* if they have the same agent, data, arguments and caller.
//!
//! A query in the node's own process cannot be ended, and keeps its thread. So it also holds up its agent's other
//! queries, and a module may have only a few that hang.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::{Condvar, Mutex};
use tokio::time::Instant;

use crate::caller::Caller;
use crate::stored::message::{AgentCell, UserQuery};
use crate::stored::state::HandlerError;

/// Only a run of at least this duration is shared, or remembered as a failure.
const LONG_RUN: Duration = Duration::from_millis(500);
/// A failure is remembered for this multiple of its duration. So a hanging query takes about a tenth of one runner.
const REMEMBERED_FACTOR: u32 = 10;
const MAX_REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// A query in the node's own process *hangs* once it has run for this long. Further queries of its agent then fail.
const MAX_TIME_IN_NODE: Duration = Duration::from_secs(4);
/// While this many queries of a module hang, no further one begins.
const MAX_HANGING: usize = 8;

/// The result of a query.
pub(crate) type Answered = Result<Vec<u8>, HandlerError>;

/// The results of some queries of a run, by their positions in it.
pub(crate) type Answers = Vec<(usize, Answered)>;

#[derive(Default)]
pub(crate) struct RunningQueries {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    runs: Vec<Arc<Run>>,
    /// The reason of each slow failure, and until when it is remembered.
    failures: BTreeMap<u64, (String, Instant)>,
}

/// Queries that run one after the other, in one call.
struct Run {
    queries: Vec<u64>,
    in_node: Option<InNode>,
    began: Instant,
    /// The results by query. They are present once the run has ended, and empty if it was short.
    results: OnceLock<BTreeMap<u64, Answered>>,
}

/// The hashes of the module and the agent whose query runs in the node's own process.
#[derive(Clone, Copy, PartialEq)]
struct InNode {
    module: u64,
    agent: u64,
}

/// The way to get the results of queries.
enum Turn<'a> {
    Own(Running<'a>),
    /// Another run has provided the results of the first queries.
    Shared(Answers),
    /// The first query has failed slowly.
    Failed(String),
    /// A query of the same agent hangs.
    Hangs,
    /// Too many queries of the module hang.
    Full,
}

/// Ends a run when it is dropped, also after a panic.
struct Running<'a> {
    all: &'a RunningQueries,
    run: Arc<Run>,
}

/// Returns a hash that is the same for equal queries.
pub(crate) fn identity(key: &str, cell: &AgentCell, query: &UserQuery, caller: &Caller) -> u64 {
    let mut hasher = DefaultHasher::new();
    // Each change gives a state a new name, so a named state need not be read.
    let unnamed = cell.state.as_ref().filter(|_| cell.name == 0);
    (key, cell.name, unnamed, cell.rows.stamp(), query.version, &query.query, caller).hash(&mut hasher);
    hasher.finish()
}

impl RunningQueries {
    /// Returns the result of one agent's query, and whether it is a failure from another run. `has_limit` says whether the
    /// code is ended if it hangs.
    pub(crate) fn one(
        &self,
        (key, query): (&str, u64),
        has_limit: bool,
        code: impl FnOnce() -> Answered,
    ) -> (Answered, bool) {
        let hash = |text: &str| raft_kv::fingerprint(text.as_bytes());
        let in_node = || InNode { module: hash(AgentCell::history_group(key).unwrap_or_default()), agent: hash(key) };
        let advice = "correct the query, and restart the node";
        match self.turn(&[query], (!has_limit).then(in_node)) {
            Turn::Own(running) => {
                let answers = [(0, code())];
                running.end(&answers);
                let [(_, answered)] = answers;
                (answered, false)
            }
            Turn::Shared(mut answers) => (answers.swap_remove(0).1, false),
            Turn::Failed(reason) => (Err(HandlerError::Failed(reason)), true),
            Turn::Hangs => {
                let reason = format!("a query of agent {key} has not returned within {MAX_TIME_IN_NODE:?}: {advice}");
                (Err(HandlerError::Failed(reason)), true)
            }
            Turn::Full => {
                let reason = format!("agent {key} was not asked, because {MAX_HANGING} of its module hang: {advice}");
                (Err(HandlerError::Failed(reason)), false)
            }
        }
    }

    /// Returns results for some of the first queries. `code` gets the number of those that it may run, and has a limit.
    pub(crate) fn page(&self, queries: &[u64], code: impl FnOnce(usize) -> Answers) -> Answers {
        match self.turn(queries, None) {
            Turn::Own(running) => {
                let answers = code(running.run.queries.len());
                running.end(&answers);
                answers
            }
            Turn::Shared(answers) => answers,
            Turn::Failed(_) | Turn::Hangs | Turn::Full => Vec::new(),
        }
    }

    /// Blocks while a long run has one of the queries, or occupies a thread for the same agent.
    fn turn(&self, mut queries: &[u64], in_node: Option<InNode>) -> Turn<'_> {
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            let failure = |query: &u64| state.failures.get(query).filter(|(_, until)| now < *until);
            if let Some((reason, until)) = queries.first().and_then(failure) {
                let seconds = until.duration_since(now).as_secs() + 1;
                return Turn::Failed(format!("{reason}; the query runs again in {seconds} s, or if the agent changes"));
            }
            queries = &queries[..queries.iter().take_while(|query| failure(query).is_none()).count()];
            let has_any = |run: &Run| {
                (in_node.is_some() && run.in_node == in_node) || run.queries.iter().any(|query| queries.contains(query))
            };
            let Some(other) = state.runs.iter().find(|run| now >= run.began + LONG_RUN && has_any(run)).cloned() else {
                let hanging = state.runs.iter().filter(|run| now >= run.began + MAX_TIME_IN_NODE);
                let modules = hanging.filter_map(|run| Some(run.in_node?.module));
                if in_node.is_some_and(|own| modules.filter(|module| *module == own.module).count() >= MAX_HANGING) {
                    return Turn::Full;
                }
                let run = Arc::new(Run { queries: queries.to_vec(), in_node, began: now, results: OnceLock::new() });
                state.runs.push(run.clone());
                return Turn::Own(Running { all: self, run });
            };
            let left = MAX_TIME_IN_NODE.saturating_sub(now.duration_since(other.began));
            let is_running = |_: &mut State| other.results.get().is_none();
            if in_node.is_none() {
                self.ended.wait_while(&mut state, is_running);
            } else {
                self.ended.wait_while_for(&mut state, is_running, left);
            }
            let Some(results) = other.results.get() else {
                return Turn::Hangs;
            };
            let shared = Vec::from_iter(queries.iter().map_while(|query| results.get(query).cloned()).enumerate());
            if !shared.is_empty() {
                return Turn::Shared(shared);
            }
        }
    }
}

impl Running<'_> {
    fn end(self, answers: &[(usize, Answered)]) {
        let time = self.run.began.elapsed();
        if time < LONG_RUN {
            return;
        }
        let (mut state, now) = (self.all.state.lock(), Instant::now());
        let until = now + time.saturating_mul(REMEMBERED_FACTOR).min(MAX_REMEMBERED_FOR);
        state.failures.retain(|_, (_, until)| now < *until);
        let by_query = || answers.iter().filter_map(|(at, answered)| Some((*self.run.queries.get(*at)?, answered)));
        for (query, answered) in by_query() {
            if let Err(HandlerError::Failed(reason)) = answered {
                state.failures.insert(query, (reason.clone(), until));
            }
        }
        self.run.results.get_or_init(|| by_query().map(|(query, answered)| (query, answered.clone())).collect());
        drop(state);
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = self.all.state.lock();
        state.runs.retain(|run| !Arc::ptr_eq(run, &self.run));
        self.run.results.get_or_init(BTreeMap::new);
        self.all.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin<'a>(all: &'a RunningQueries, queries: &[u64]) -> Running<'a> {
        let Turn::Own(running) = all.turn(queries, None) else { panic!("{queries:?} may not run") };
        running
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_failure_is_remembered_for_ten_times_its_duration() {
        let (all, failure) = (RunningQueries::default(), || Err(HandlerError::Failed("planned".into())));
        assert_eq!(all.one(("k", 2), true, failure), (failure(), false));
        let running = begin(&all, &[1, 2, 3]);
        tokio::time::advance(LONG_RUN).await;
        running.end(&[(1, failure())]);
        assert!(all.one(("k", 2), true, || unreachable!()).1);
        assert_eq!(begin(&all, &[1, 2, 3]).run.queries, [1]);
        tokio::time::advance(10 * LONG_RUN).await;
        assert_eq!(all.one(("k", 2), true, || Ok(vec![7])), (Ok(vec![7]), false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_that_cannot_be_ended_fails_equal_ones() {
        let all = RunningQueries::default();
        let _hanging = begin(&all, &[1]);
        assert!(all.one(("k", 1), false, || Ok(Vec::new())).0.is_ok(), "the first run is still young");
        tokio::time::advance(MAX_TIME_IN_NODE).await;
        assert_eq!([1, 2].map(|query| all.one(("k", query), false, || Ok(Vec::new())).1), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_loses_one_thread_and_a_module_only_a_few() {
        let (all, hash) = (RunningQueries::default(), |text: &str| raft_kv::fingerprint(text.as_bytes()));
        let hang = |number| all.turn(&[0], Some(InNode { module: hash("m"), agent: hash(&format!("q/m/{number}")) }));
        let runs = |key: &str| all.one((key, 1), false, || Ok(Vec::new())).0.is_ok();
        let first = hang(0);
        tokio::time::advance(MAX_TIME_IN_NODE).await;
        assert_eq!(["q/m/0", "q/m/other"].map(runs), [false, true]);
        drop(first);
        let _hanging = Vec::from_iter((0..MAX_HANGING).map(hang));
        tokio::time::advance(MAX_TIME_IN_NODE).await;
        assert_eq!(["q/m/other", "q/n/other"].map(runs), [false, true]);
    }

    #[test]
    fn a_repeated_query_gets_the_result_of_the_first_run() {
        let all = RunningQueries::default();
        let running = begin(&all, &[1, 2]);
        std::thread::sleep(LONG_RUN);
        std::thread::scope(|scope| {
            let repeated = scope.spawn(|| all.one(("k", 2), true, || unreachable!()));
            while Arc::strong_count(&running.run) < 3 {
                std::thread::yield_now();
            }
            running.end(&[(0, Ok(vec![1])), (1, Ok(vec![2]))]);
            assert_eq!(repeated.join().unwrap(), (Ok(vec![2]), false));
        });
    }
}
