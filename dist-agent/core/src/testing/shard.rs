//! The in-memory shard that holds all agents of a test. It runs commands and stores their results with the same code as
//! a cluster, but has no Raft log.

pub(super) mod calls;
mod transactions;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raft_kv::{Basis, Decided, Deciding, KeyedValue, Next, step};
use rafted_value::{Context, LogTime, Table};

use self::calls::Calls;
use crate::agent::Agent;
use crate::agent::effects::Effect;
use crate::agent::failure::Failure;
use crate::agent::module::{Inputs, Module};
use crate::agent::named_sinks::HttpSinks;
use crate::agents::finding::{EncodedPage, EncodedQuery, FoundPage, FoundRow, Selection};
use crate::agents::replies::{answered, replied};
use crate::caller::Caller;
use crate::config::AgentsConfig;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::state_machine::indexing::values_of;
use crate::state_machine::local_state::InUse;
use crate::state_machine::registry::{RegisterError, Registry};
use crate::stored::command::{AtomicParts, Call, Command};
use crate::stored::effects::FollowUps;
use crate::stored::effects::outbox::{EffectId, OutboxEpoch, PendingEffect, check_hops};
use crate::stored::listeners::feed::{Position, Told};
use crate::stored::message::{
    AgentAnswer, AgentCell, AgentQuery, AgentReply, NO_RESERVATION, Origin, Refusal, Settlement, SlotGrant,
    UserCommand, UserQuery,
};
use crate::stored::state::StoredState;

/// The beginning of the year 2026, in ms. Each test begins at this time, so its results do not depend on when it runs.
const START: LogTime = LogTime::from_millis(1_767_225_600_000);

/// The incarnation of all quotas. An incarnation is a number that distinguishes a quota from deleted ones with the same
/// name. It is constant here, because a test never deletes a quota.
pub(super) const INCARNATION: u64 = 1;

/// The slot (the permission to create an agent in a quota) that each new agent gets. One constant is enough, because
/// quotas have no limits in a test.
const SLOT: SlotGrant = SlotGrant { reservation: NO_RESERVATION, use_by: u64::MAX };

/// The term of the only leader, which never changes.
const TERM: u64 = 1;

/// An entry of an index.
pub(super) struct Entry {
    pub(super) position: Vec<u8>,
    pub(super) id: AgentId,
    pub(super) value: Vec<u8>,
}

pub(super) struct TestShard {
    /// Each module (agent type) has its own registry, so that an upgrade can replace a single module.
    modules: BTreeMap<&'static str, Registry>,
    pub(super) tick_interval: Duration,
    now: LogTime,
    /// The number of commands and timeouts so far.
    index: u64,
    agents: BTreeMap<String, AgentCell>,
    /// The rows of all agents. Garbage stays until the test ends.
    table: Table,
    /// The agents with a timer, by the time at which it is due.
    due: BTreeSet<(LogTime, String)>,
    /// The agents that may have pending effects (outgoing messages).
    senders: VecDeque<String>,
    calls: Calls,
    down_sinks: BTreeSet<String>,
    /// The outgoing effects with their senders, for `TestAgents::take_effects`.
    pub(super) sent: Vec<(String, Effect)>,
    /// The messages of each agent, for `TestAgent::take_told`.
    pub(super) told: BTreeMap<String, Vec<Told>>,
}

impl TestShard {
    pub(super) fn new() -> Self {
        Self {
            modules: BTreeMap::new(),
            tick_interval: AgentsConfig::default().tick_interval(),
            now: START,
            index: 0,
            agents: BTreeMap::new(),
            table: Table::default(),
            due: BTreeSet::new(),
            senders: VecDeque::new(),
            calls: Calls::default(),
            down_sinks: BTreeSet::new(),
            sent: Vec::new(),
            told: BTreeMap::new(),
        }
    }

    pub(super) fn now(&self) -> LogTime {
        self.now
    }

    /// Returns when the next timer is due.
    pub(super) fn next_due(&self) -> Option<LogTime> {
        self.due.first().map(|(due, _)| *due)
    }

    pub(super) fn has_module(&self, module: &str) -> bool {
        self.modules.contains_key(module)
    }

    pub(super) fn module(&self, id: &AgentId) -> Option<&'static dyn Module> {
        self.modules.get(id.module())?.module(id.module())
    }

    pub(super) fn stored(&self, id: &AgentId) -> Option<StoredState<'_>> {
        self.agents.get(id.as_stored())?.stored()
    }

    /// Adds or replaces all modules of a registry, and checks that they can read the existing states.
    pub(super) fn load(&mut self, all: &Registry) {
        for name in all.modules() {
            let mut registry = all.clone();
            registry.local = Arc::default();
            self.modules.insert(name, fully_upgraded(registry, name));
        }
        for id in self.agents.keys().filter_map(|key| AgentId::from_stored(key).ok()) {
            if let Some((module, state)) = self.module(&id).zip(self.stored(&id))
                && let Err(error) = module.check(&id, state)
            {
                panic!("the state of agent {id} cannot be read: {error}");
            }
        }
    }

    #[track_caller]
    pub(super) fn add_module<A: Agent>(&mut self) {
        let known = self.modules.insert(A::MODULE, registry::<A>());
        assert!(known.is_none(), "{}", RegisterError::Twice { module: A::MODULE });
    }

    #[track_caller]
    pub(super) fn add_job(&mut self, id: &AgentId, module: &dyn Module, add: impl FnOnce(&mut Registry)) {
        let registry = self.modules.get_mut(id.module()).expect("the caller has checked the module");
        add(registry);
        registry.check_jobs().unwrap_or_else(|error| panic!("{error}"));
        registry.local.learn_jobs_from(Box::new(|| Some(true)));
        let declared = self.command(id, module, (module.version(), Vec::new()), (Caller::Program, None));
        declared.unwrap_or_else(|error| panic!("the jobs of agent {id} cannot be declared: {error}"));
    }

    #[track_caller]
    pub(super) fn upgrade<A: Agent>(&mut self) {
        let former = self.modules.insert(A::MODULE, registry::<A>());
        assert!(former.is_some(), "the module {:?} is not in this test, so it cannot be upgraded", A::MODULE);
        for id in self.agents.keys().filter_map(|key| AgentId::from_stored(key).ok()) {
            if id.module() == A::MODULE {
                self.state::<A>(&id);
            }
        }
    }

    #[track_caller]
    pub(super) fn state<A: Agent>(&self, id: &AgentId) -> Option<A> {
        let (cell, context) = (self.agents.get(id.as_stored())?, &self.context(id.as_stored()));
        let state = Inputs { id, moment: cell.moment(context), context, rows: Some(&cell.rows) }.read(cell.stored()?);
        Some(state.unwrap_or_else(|error| panic!("the state of agent {id} cannot be read: {error}")))
    }

    pub(super) fn query(
        &self,
        id: &AgentId,
        module: &dyn Module,
        query: Vec<u8>,
        caller: &Caller,
    ) -> Result<Vec<u8>, AgentError> {
        module.check_query(&query, caller)?;
        let version = module.query_version();
        let query = UserQuery { incarnation: INCARNATION, version, query }.sent_by(caller);
        answered(id, module, version, self.answer(id, query))
    }

    pub(super) fn answer(&self, id: &AgentId, query: AgentQuery) -> AgentAnswer {
        match self.agents.get(id.as_stored()) {
            Some(agent) => agent.query_in(&self.context(id.as_stored()), id.as_stored(), query),
            None => AgentAnswer::NotFound { newer: false },
        }
    }

    #[cfg(feature = "node")]
    pub(super) fn ids(&self, prefix: &str) -> Vec<AgentId> {
        self.agents
            .keys()
            .filter(|key| key.starts_with(prefix))
            .filter_map(|key| AgentId::from_stored(key).ok())
            .collect()
    }

    /// Counts the agents of a search.
    #[track_caller]
    pub(super) fn count(&self, selection: &Selection) -> Result<u64, AgentError> {
        #[cfg(feature = "node")]
        if !selection.select.is_plain() {
            let (mut selection, mut total) = (selection.clone(), 0);
            loop {
                let (count, next) = self.selected_count(&selection)?;
                (total, selection.cursor) = (total + count, next);
                if selection.cursor.is_none() {
                    return Ok(total);
                }
            }
        }
        Ok(self.entries(selection)?.len() as u64)
    }

    /// Returns all selected entries after the cursor, in the order of the search.
    #[track_caller]
    pub(super) fn entries(&self, selection: &Selection) -> Result<Vec<Entry>, AgentError> {
        let Selection { module, index, .. } = selection;
        let name = &index.name;
        assert!(
            self.modules
                .get(module.as_str())
                .is_some_and(|registry| registry.indexes(module).iter().any(|it| it.id == index.id)),
            "this test has no module {module:?} with the index {name:?}: add its type with `with` or `upgrade`"
        );
        let (search, mut entries) = (selection.positions(INCARNATION)?, Vec::new());
        for (key, agent) in self.agents.iter().filter(|(key, _)| key.starts_with(&search.key_prefix)) {
            let values = values_of(&self.context(key), key, agent, index);
            for value in values.unwrap_or_else(|error| panic!("the index {name:?} fails for agent {key}: {error}")) {
                let position = [INCARNATION.to_be_bytes().as_slice(), value.as_slice(), key.as_bytes()].concat();
                let follows = |after: &Vec<u8>| if search.is_reverse { position < *after } else { position > *after };
                if search.start <= position && position < search.end && search.after.as_ref().is_none_or(follows) {
                    entries.push(Entry { position, id: AgentId::from_stored(key)?, value });
                }
            }
        }
        entries.sort_by(|one, other| one.position.cmp(&other.position));
        if search.is_reverse {
            entries.reverse();
        }
        Ok(entries)
    }

    #[track_caller]
    pub(super) fn find_page(
        &self,
        selection: &Selection,
        query: Option<EncodedQuery<'_>>,
    ) -> Result<EncodedPage, AgentError> {
        if let Some((module, query)) = query {
            module.check_query(query, &selection.caller)?;
        }
        #[cfg(feature = "node")]
        if !selection.select.is_plain() {
            return self.selected_page(selection, query);
        }
        let (entries, limit) = (self.entries(selection)?, selection.limit as usize);
        let next = (entries.len() > limit).then(|| selection.write_cursor(INCARNATION, &entries[limit - 1].position));
        let rows = entries.into_iter().take(limit).map(|Entry { id, value, .. }| {
            let answer = query.map(|(module, query)| self.query(&id, module, query.to_vec(), &selection.caller));
            FoundRow { id, value, answer, fields: None }
        });
        Ok(FoundPage { rows: rows.collect(), next })
    }

    /// Runs a command. `version` is the version of the module (agent type) with which the command was encoded. `effect`
    /// is set if the command was sent by an agent, as an effect.
    pub(super) fn command(
        &mut self,
        id: &AgentId,
        module: &dyn Module,
        (version, command): (u32, Vec<u8>),
        (caller, effect): (Caller, Option<(EffectId, &PendingEffect)>),
    ) -> Result<Vec<u8>, AgentError> {
        module.check_caller(id, (version, &command), &caller, &HttpSinks::default())?;
        let registered = self.modules.get(id.module()).and_then(|registry| registry.module(id.module()));
        let raised = registered.and_then(|module| {
            module.raised_command(version, &command).map(|command| (module, module.version(), command))
        });
        let (module, version, command) = raised.unwrap_or((module, version, command));
        let origin = effect.map(|(_, effect)| Origin { hops: effect.hops, use_by: u64::MAX });
        let FollowUps { then, or_else } =
            effect.map(|(_, effect)| effect.kind.follow_ups().clone()).unwrap_or_default();
        let command = self.user_command(version, command, origin);
        let sender = if let Caller::Agent(sender) = &caller { sender.module() } else { "" };
        let sender = self.modules.get(sender).and_then(|registry| registry.module(sender));
        let is_kept = sender.is_some_and(|module| module.properties().keeps_refused_effects);
        let if_exists = effect.is_some_and(|(_, effect)| effect.kind.requires_target());
        let instance = effect.and_then(|(_, effect)| effect.kind.sent_instance());
        let is_callback = instance.is_some() && then.is_none();
        let timer = effect.and_then(|(_, effect)| effect.kind.timer_call().cloned());
        let atomic = timer.is_some().then(|| Box::new(AtomicParts { timer, ..AtomicParts::default() }));
        let call = Call { then, instance, if_exists, atomic, ..Call::new(caller.clone(), command) };
        let reply = self.run(id.as_stored(), Command::Call(call))?;
        let failed_call = if let AgentReply::CallFailed(call) = &reply { Some(self.call_error(call)) } else { None };
        if let (Caller::Agent(agent), Some((effect, _)), Some(or_else), true) =
            (&caller, effect, or_else, reply.is_rejection())
        {
            let (module, failure) = match (reply, failed_call) {
                (_, Some(AgentError::CallRefused(ref call))) if call.refusal().is_some() => {
                    let reply = call.refusal().unwrap_or_default().to_vec();
                    (self.module(&call.agent).unwrap_or(module), Failure::Refused(reply))
                }
                (_, Some(error)) => (module, Failure::of(&error)),
                (AgentReply::Declined(reply), _) => (module, Failure::Refused(reply)),
                (reply, _) => {
                    (module, replied(id, module, reply).map_or_else(|error| Failure::of(&error), Failure::Refused))
                }
            };
            let completed = sender.and_then(|sender| sender.with_reason(&or_else, module, failure));
            let or_else = Command::OrElse { effect, completed };
            if self.calls.are_reordered() {
                self.calls.reject(effect, or_else);
                return Ok(Vec::new());
            }
            return self.run(agent.as_stored(), or_else).map(|_| Vec::new());
        }
        failed_call.map_or(Ok(()), Err)?;
        match reply {
            AgentReply::Refused(Refusal::NotFound) if if_exists => Ok(Vec::new()),
            AgentReply::Refused(Refusal::NotFound) if is_callback => Err(AgentError::AgentFailed {
                reason: "it is a callback of an agent that has ended: end the agent in its last callback".to_owned(),
            }),
            AgentReply::Declined(_) if is_kept => Err(AgentError::AgentFailed {
                reason: "its target refused it, and the call has no `or_else`".to_owned(),
            }),
            reply => Ok(replied(id, module, reply)?),
        }
    }

    #[track_caller]
    pub(super) fn pass(&mut self, time: Duration) {
        let end = self.now.saturating_add(time);
        while let Some((due, key)) = self.due.first().filter(|(due, _)| *due <= end).cloned() {
            self.now = self.now.max(due);
            self.time_out(&key);
            self.carry_out_effects();
        }
        self.now = end;
    }

    #[track_caller]
    pub(super) fn set_sink_down(&mut self, sink: &str, is_down: bool) {
        if is_down {
            self.down_sinks.insert(sink.to_owned());
        } else if self.down_sinks.remove(sink) {
            for key in Vec::from_iter(self.agents.keys().cloned()) {
                self.drain_backlog(&key, sink);
                self.senders.push_back(key);
            }
            self.carry_out_effects();
        }
    }

    /// If the agent has a backlog, carries out its deliveries to the sink. Settling them one by one would be slow.
    fn drain_backlog(&mut self, key: &str, sink: &str) {
        if self.agents.get(key).is_none_or(|agent| agent.backlog_rows().is_empty()) {
            return;
        }
        while let Some(outbox) = self.agents.get(key).and_then(|agent| agent.outbox.clone()) {
            let (epoch, mut done) = (outbox.epoch, Vec::new());
            let lane = outbox.unmarked().waiting.into_iter().filter(|effect| effect.kind.has_target(sink));
            for effect in lane.take_while(|effect| !effect.kind.is_backlog()) {
                done.push(effect.serial);
                self.sent.push((key.to_owned(), Effect(Ok(effect.kind.as_made()))));
            }
            if done.is_empty() {
                return;
            }
            let _ = self.run(key, Command::Settle(Settlement::new(epoch, done, Vec::new())));
        }
    }

    /// Carries out effects, round-robin over the agents that sent them. Omits the calls between agents if the test or
    /// a seed chooses their order.
    #[track_caller]
    fn carry_out_in_turns(&mut self) {
        let mut refused = 0;
        while let Some(key) = self.senders.pop_front() {
            let Some(outbox) = self.agents.get(&key).and_then(|agent| agent.outbox.clone()) else { continue };
            let outbox = outbox.unmarked();
            let is_down =
                |effect: &PendingEffect| effect.kind.sink().is_some_and(|sink| self.down_sinks.contains(sink));
            let is_omitted =
                |effect: &PendingEffect| self.calls.are_reordered() && self.target_in_test(&effect.kind).is_some();
            let ready = outbox.waiting.iter().filter(|effect| !effect.kind.is_backlog() && !is_down(effect));
            let ready = ready.filter(|effect| !is_omitted(effect));
            // Callbacks go first.
            let Some(effect) = ready.min_by_key(|effect| (!effect.kind.is_follow_up(), effect.serial)) else {
                continue;
            };
            match self.carry_out_and_settle(&key, outbox.epoch, effect) {
                Ok(()) => refused = 0,
                // The target has too many pending effects of its own. Retry after it has carried out some of them.
                Err(AgentError::Overloaded { .. }) if refused < self.senders.len() => {
                    self.senders.push_back(key);
                    refused += 1;
                }
                Err(error) => panic!("an effect of agent {key} cannot be carried out: {}: {error}", effect.kind),
            }
        }
    }

    #[track_caller]
    fn carry_out_and_settle(
        &mut self,
        sender: &str,
        epoch: OutboxEpoch,
        effect: &PendingEffect,
    ) -> Result<(), AgentError> {
        if let Err(reason) = check_hops(effect.hops) {
            panic!("an effect of agent {sender} cannot be carried out: {}: {reason}", effect.kind);
        }
        let id = EffectId { epoch, serial: effect.serial };
        self.carry_out(sender, id, effect)?;
        if !self.calls.is_rejected(id) {
            let _ = self.run(sender, Command::Settle(Settlement::new(epoch, vec![id.serial], Vec::new())));
        }
        Ok(())
    }

    fn carry_out(&mut self, sender: &str, id: EffectId, effect: &PendingEffect) -> Result<(), AgentError> {
        let module = |agent: &AgentId| self.module(agent);
        let (sender, target) = (AgentId::from_stored(sender)?, AgentId::from_stored(&effect.kind.target()).ok());
        let Some((to, target)) = target.as_ref().and_then(module).zip(target) else {
            self.sent.push((sender.stored(), Effect(Ok(effect.kind.as_made()))));
            return Ok(());
        };
        let command = to.command_of(&effect.kind, module(&sender));
        let command = command.map_err(|error| AgentError::AgentFailed { reason: error.to_string() })?;
        self.command(&target, to, command, (Caller::Agent(sender), Some((id, effect)))).map(drop)
    }

    fn user_command(&self, version: u32, command: Vec<u8>, origin: Option<Origin>) -> UserCommand {
        let tick_millis = u64::try_from(self.tick_interval.as_millis()).unwrap_or(u64::MAX);
        UserCommand { incarnation: INCARNATION, version, tick_millis, grant: Some(SLOT), origin, command }
    }

    /// Runs a command with its atomic calls.
    fn run(&mut self, key: &str, command: Command) -> Result<AgentReply, AgentError> {
        let ended = self.transact(vec![step(key, command.into())], false)?;
        Ok(ended.map_or_else(|(_, reply)| reply, |mut replies| replies.remove(0)))
    }

    /// Fires the agent's timer. Depending on the timer, this runs the timeout handler, or deletes the agent because it
    /// is idle.
    #[track_caller]
    fn time_out(&mut self, key: &str) {
        self.index += 1;
        let (context, Some(agent)) = (self.context(key), self.agents.get(key)) else { return };
        let next = match AgentCell::decide_timeout(&self.deciding(key, &Cell::new(false)), key) {
            Decided::Command { command, .. } => AgentCell::command_in(&context, Some(agent), key, command).next,
            _ => AgentCell::timeout(&context, agent, key).next,
        };
        let failed = context
            .environment::<Registry>()
            .map(|module| module.local.failed_timeouts.recent(self.now, Duration::ZERO));
        if let Some((_, failed)) = failed.and_then(|mut failed| failed.pop_first()) {
            panic!("the timeout of agent {key} has failed: {}", failed.reason);
        }
        self.put(key, next);
    }

    fn deciding<'a>(&'a self, key: &str, hands_over: &'a Cell<bool>) -> Deciding<'a, AgentCell> {
        let basis = Basis::Known { value: self.agents.get(key), is_settled: true };
        let mut deciding = Deciding::new(basis, self.context(key), hands_over);
        // In a cluster, each new state of an agent gets a random number as its id. Use `index` instead, which is also
        // unique.
        deciding.random = self.index;
        deciding
    }

    /// The context in which a command for this agent runs.
    fn context(&self, key: &str) -> Context<'_> {
        let id = AgentId::from_stored(key);
        let registry = id.ok().and_then(|id| self.modules.get(id.module()));
        let registry = registry.map(|registry| registry as &(dyn std::any::Any + Send + Sync));
        Context::new(self.now, self.index, registry)
            .with_term(TERM)
            .with_version(AgentCell::VERSION)
            .with_table(&self.table, self.index)
    }

    fn put(&mut self, key: &str, next: Next<AgentCell>) {
        let next = match next {
            Next::Keep => return,
            Next::Set(agent) => Some(agent),
            Next::Remove => None,
        };
        if let Some(feed) = next.as_ref().and_then(AgentCell::feed) {
            let known = self.agents.get(key).and_then(AgentCell::feed).map(|feed| feed.newest.end());
            let new = feed.after(&self.context(key), key, known.unwrap_or(Position::START));
            self.told.entry(key.to_owned()).or_default().extend(new.messages());
        }
        let due = |agent: &AgentCell| Some((agent.deadline()?, key.to_owned()));
        if let Some(due) = self.agents.remove(key).as_ref().and_then(due) {
            self.due.remove(&due);
        }
        if let Some(mut agent) = next {
            agent.rows.write_to(&mut self.table, key);
            if let Some(feed) = agent.feed_mut() {
                feed.rows.write_to(&mut self.table, key);
            }
            for rows in agent.backlog_rows_mut() {
                rows.write_to(&mut self.table, key);
            }
            self.due.extend(due(&agent));
            if agent.outbox.is_some() {
                self.senders.push_back(key.to_owned());
            }
            self.agents.insert(key.to_owned(), agent);
        }
    }
}

/// Creates a registry that has only the module `A`.
#[track_caller]
fn registry<A: Agent>() -> Registry {
    let mut registry = Registry::new();
    registry.register::<A>().unwrap_or_else(|error| panic!("{error}"));
    fully_upgraded(registry, A::MODULE)
}

/// Makes a registry assume that all nodes run the newest version of `module`.
fn fully_upgraded(registry: Registry, module: &str) -> Registry {
    let version = registry.module(module).map_or(1, Module::version);
    registry.local.learn_versions_from(Box::new(move |_| Some(InUse { version, is_held: false, is_known: true })));
    // The jobs of a module continue after its upgrade.
    registry.local.learn_jobs_from(Box::new(|| Some(false)));
    registry
}
