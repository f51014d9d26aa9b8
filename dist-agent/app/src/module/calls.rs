//! Runs the code of a class in a runner: commands, queries, indexes and conversions. Each call blocks its thread.

use std::ops::Range;

use dist_agent_core::agent::floors::{floor_of, floors};
use dist_agent_core::agent::indexes::IndexValues;
use dist_agent_core::agent::module::dynamic::{self, DynamicCall};
use dist_agent_core::agent::module::{Converter, Inputs, Ran, Work};
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::state::{HandlerError, StoredState};
use dist_agent_core::{Caller, Failure};
use serde_json::value::RawValue;

use super::classes::{Class, Classes, Request};
use super::host::{CallHost, failed};
use super::returned::ReturnedIndexes;
use super::rows;
use crate::keys;
use crate::manifest::{IndexManifest, MethodKind};
use crate::pool::{CallError, PageResult, Pool};
use crate::protocol::{Call, CallKind, Done, Ending, Host, IndexResult};
use crate::stored::{self, Invocation, JSON_FORM};

/// The code of one agent.
pub(super) struct Calls<'a> {
    pub(super) pool: &'a Pool,
    pub(super) classes: &'a Classes,
    pub(super) class: &'a Class,
    pub(super) returned: &'a ReturnedIndexes,
    pub(super) inputs: Inputs<'a>,
    /// The number of indexes that a command should compute, too.
    pub(super) indexes: usize,
}

/// The end of a call that has not failed.
enum Returned {
    Done(Done),
    /// The stored form of the refusal.
    Refused(Vec<u8>),
}

impl<'a> Calls<'a> {
    pub(super) fn command(
        &self,
        before: Option<StoredState<'_>>,
        (version, command): (u32, &[u8]),
        caller: &Caller,
    ) -> Ran {
        let Class { manifest, versions } = self.class;
        let writing = versions.writing(before.map(|state| state.version), version, floor_of(&manifest.name))?;
        let mut call = Invocation::parse(command).map_err(HandlerError::Malformed)?;
        if !call.take_instance(before) {
            return Err(HandlerError::NotFound);
        }
        if call.has(stored::REASON) {
            call.insert_reason(Failure::from_fields(None, None));
        }
        versions.check_method(&call.method, writing)?;
        let method = self.class.method(Request::Command, &call).map_err(|reason| match caller {
            // A timer that fails is postponed. `Unable` would block the agent's other timers, too.
            Caller::Agent(id) if id == self.inputs.id => HandlerError::Failed(reason),
            _ => dynamic::missing_method(&reason),
        })?;
        match (method.kind == MethodKind::Constructor, before) {
            (true, Some(_)) => return Err(HandlerError::Exists),
            (false, None) if manifest.has_constructor() => return Err(HandlerError::NotFound),
            _ => {}
        }
        let arguments = call.arguments_json();
        match self.call(CallKind::Command, &method.name, &arguments, before, caller, writing)? {
            (Returned::Done(done), host) => self.commit(host, before, done, writing),
            (Returned::Refused(reply), _) => dynamic::refuse(self.inputs, JSON_FORM, writing, reply),
        }
    }

    /// Runs the command [`stored::STREAM`].
    pub(super) fn stream(&self, state: Option<StoredState<'_>>, (version, command): (u32, &[u8])) -> Ran {
        let mut call = Invocation::parse(command).map_err(HandlerError::Malformed)?;
        match (call.take_instance(state), state) {
            (true, Some(state)) => self.keep(state, Some(stored::compact(&call.arguments_json()).as_bytes())),
            _ => dynamic::refuse(self.inputs, JSON_FORM, version, agent_ended()),
        }
    }

    /// Keeps the agent as it is, without a runner. Its listeners get the message.
    pub(super) fn keep(&self, state: StoredState<'_>, message: Option<&[u8]>) -> Ran {
        let mut changes = DynamicCall::new(self.inputs);
        if let Some(message) = message {
            changes.tell(JSON_FORM, state.version, message.to_vec());
        }
        changes.commit(Some(state), state, state.version, b"null".to_vec(), u64::MAX)
    }

    pub(super) fn query(&self, state: StoredState<'_>, query: &[u8], caller: &Caller) -> Result<Vec<u8>, HandlerError> {
        let mut call = Invocation::parse(query).map_err(HandlerError::Malformed)?;
        if !call.take_instance(Some(state)) {
            return Ok(agent_ended());
        }
        let method = self.class.method(Request::Query, &call);
        let method = method.map_err(|reason| dynamic::missing_method(&reason))?;
        match self.call(CallKind::Query, &method.name, &call.arguments_json(), Some(state), caller, state.version)?.0 {
            Returned::Done(done) => Ok(done.value),
            Returned::Refused(answer) => Ok(answer),
        }
    }

    /// Runs a query on several agents with one message. Returns the answers before the first failure, or the position
    /// of a query that has timed out.
    pub(super) fn query_page(
        agents: &[(Self, StoredState<'_>)],
        query: &[u8],
        caller: &Caller,
    ) -> Result<Vec<Vec<u8>>, (usize, HandlerError)> {
        let invocation = Invocation::parse(query).ok().filter(|invocation| !invocation.has(stored::INSTANCE));
        let Some(((first, _), invocation)) = agents.first().zip(invocation) else { return Ok(Vec::new()) };
        let Ok(method) = first.class.method(Request::Query, &invocation) else { return Ok(Vec::new()) };
        let endings = Self::page(agents, (CallKind::Query, &method.name, &invocation.arguments_json()), caller);
        let endings = endings.map_err(|(at, cause)| (at, agents[at].0.code_failed(&cause)))?;
        let answers = endings.into_iter().map_while(|ending| match ending {
            Ending::Done(done) if done.actions.is_empty() => Some(done.value),
            Ending::Refused(json) => Some(stored::write_refusal(&json)),
            _ => None,
        });
        Ok(answers.collect())
    }

    /// Like [`Calls::query_page`], for the first `count` indexes.
    pub(super) fn index_page(
        agents: &[(Self, StoredState<'_>)],
        count: usize,
    ) -> Vec<Vec<Result<IndexValues, HandlerError>>> {
        if count == 0 {
            return Vec::new();
        }
        let endings = Self::page(agents, (CallKind::Index, "", &index_arguments(0..count)), &Caller::Program);
        let results =
            endings.unwrap_or_default().into_iter().zip(agents).map_while(|(ending, (calls, _))| match ending {
                Ending::Done(done) if done.actions.is_empty() => calls.read_results(&done.value, 0..count).ok(),
                _ => None,
            });
        results.collect()
    }

    /// Makes the same call on each agent, and returns the endings of the first ones.
    fn page(agents: &[(Self, StoredState<'_>)], call: (CallKind, &str, &str), caller: &Caller) -> PageResult {
        let Some((first, _)) = agents.first() else { return Ok(Vec::new()) };
        let mut hosts = Vec::from_iter(agents.iter().map(|(calls, state)| calls.host(Some(*state), None)));
        let (sizes, floors) = (Vec::from_iter(hosts.iter_mut().map(CallHost::sizes)), floors());
        let calls = Vec::from_iter(agents.iter().zip(&sizes).map_while(|((calls, state), rows)| {
            let version = if call.0 == CallKind::Query { state.version } else { calls.class.manifest.version };
            let call = calls.message(call, Some(*state), caller, version);
            Some(Call { rows, floors: floors.as_deref(), ..call.ok()? })
        }));
        first.pool.page(&calls, &mut Vec::from_iter(hosts.iter_mut().map(|host| host as &mut dyn Host)))
    }

    pub(super) fn index_values(
        &self,
        state: StoredState<'_>,
        positions: Range<usize>,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError> {
        if positions.end == 0 {
            return Ok(Vec::new());
        }
        let (done, _) = self.compute(CallKind::Index, "", &index_arguments(positions.clone()), Some(state))?;
        self.read_results(&done.value, positions)
    }

    fn read_results(
        &self,
        json: &[u8],
        Range { start, end: count }: Range<usize>,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError> {
        let results: Vec<IndexResult> = serde_json::from_slice(json).map_err(failed)?;
        if results.len() != count {
            return Err(failed(format!("the runner has computed {} indexes instead of {count}", results.len())));
        }
        Ok(self.encode_results(results, start))
    }

    /// Leaves out the results before `start`.
    pub(super) fn encode_results(
        &self,
        results: Vec<IndexResult>,
        start: usize,
    ) -> Vec<Result<IndexValues, HandlerError>> {
        let all = self.class.manifest.indexes.iter().zip(results).skip(start);
        let rounds = self.inputs.context.environment::<Registry>().is_some_and(Registry::rounds_decimals);
        all.map(|(index, result)| encode_values(index, result, rounds).map_err(HandlerError::Failed)).collect()
    }

    pub(super) fn convert_state(&self, state: StoredState<'_>) -> Ran {
        let (done, host) = self.compute(CallKind::Convert, "", "{}", Some(state))?;
        self.commit(host, Some(state), done, self.class.manifest.version)
    }

    fn commit(&self, host: CallHost<'_>, before: Option<StoredState<'_>>, done: Done, writing: u32) -> Ran {
        let (least, newest) = (writing.max(host.needed), self.class.manifest.version);
        let version = done.version.unwrap_or(writing);
        // The state must have at least the version of its rows, so that the rules for upgrades cover them, too.
        if !(least..=newest).contains(&version) {
            return Err(failed(format!("the runner has written version {version}, instead of {least} to {newest}")));
        }
        let bytes: &[u8] = match (&done.state, before) {
            _ if host.changes.is_ending() => &[],
            (Some(next), _) => next,
            (None, Some(before)) if before.version == version => before.bytes,
            (None, _) => return Err(failed(format!("the runner has sent no state of version {version}"))),
        };
        let marked = stored::write_state(bytes, &self.class.collections_after(before), host.instance);
        let next = StoredState { version, form: JSON_FORM, bytes: &marked };
        if let Some(results) = done.indexes.filter(|_| !host.changes.is_ending()) {
            self.returned.keep(self.inputs.id.as_stored(), next, results);
        }
        let (mut outcome, rows) =
            host.changes.commit(before, next, writing, done.value, self.class.max_collection_bytes())?;
        outcome.newer_item = done.newer_item.map(String::into_boxed_str);
        Ok((outcome, rows))
    }

    /// Runs code that has no caller, and cannot refuse.
    fn compute(
        &self,
        kind: CallKind,
        method: &str,
        arguments: &str,
        state: Option<StoredState<'_>>,
    ) -> Result<(Done, CallHost<'a>), HandlerError> {
        match self.call(kind, method, arguments, state, &Caller::Program, self.class.manifest.version)? {
            (Returned::Done(done), host) => Ok((done, host)),
            (Returned::Refused(_), _) => Err(failed("an index or a conversion cannot refuse: return a value")),
        }
    }

    fn call(
        &self,
        kind: CallKind,
        method: &str,
        arguments: &str,
        state: Option<StoredState<'_>>,
        caller: &Caller,
        version: u32,
    ) -> Result<(Returned, CallHost<'a>), HandlerError> {
        let mut host = self.host(state, matches!(kind, CallKind::Command).then_some(version));
        let (sizes, floors, timer_key) = (host.sizes(), floors(), self.inputs.moment.timer_key());
        let call = self.message((kind, method, arguments), state, caller, version)?;
        let call = Call { rows: &sizes, floors: floors.as_deref(), timer_key: timer_key.as_deref(), ..call };
        let ending = self.pool.call(&call, &mut host).map_err(|error| match error {
            CallError::Failed(cause) if kind == CallKind::Query => self.code_failed(&cause),
            other => other.into(),
        });
        match ending? {
            Ending::Done(mut done) => {
                host.apply(std::mem::take(&mut done.actions))?;
                Ok((Returned::Done(done), host))
            }
            Ending::Refused(json) => Ok((Returned::Refused(stored::write_refusal(&json)), host)),
            Ending::Invalid(reason) => Err(HandlerError::Malformed(reason)),
            Ending::Failed(reason) => Err(self.code_failed(&reason)),
            Ending::Unable(reason) => Err(HandlerError::Unable(reason)),
        }
    }

    fn code_failed(&self, reason: &str) -> HandlerError {
        failed(format!("the code of agent {} failed: {reason}", self.inputs.id))
    }

    fn host(&self, state: Option<StoredState<'_>>, writing: Option<u32>) -> CallHost<'a> {
        let mut host = CallHost::new(self.classes, self.class, self.inputs, writing);
        host.instance = state.and_then(stored::instance);
        host
    }

    /// Returns a call without the parts that need storage of their own.
    fn message<'c>(
        &'c self,
        (kind, method, arguments): (CallKind, &'c str, &'c str),
        state: Option<StoredState<'c>>,
        caller: &'c Caller,
        version: u32,
    ) -> Result<Call<'c>, HandlerError> {
        Ok(Call {
            kind,
            id: self.inputs.id,
            method,
            now: self.inputs.moment.log_time().as_millis(),
            timer_key: None,
            indexes: self.indexes,
            caller,
            rows: &[],
            state: state.map(|state| self.class.state(state, self.inputs.rows)).transpose()?,
            arguments: arguments.as_bytes(),
            state_version: state.map_or(version, |state| state.version),
            version,
            floors: None,
        })
    }
}

/// The conversions of an agent's rows and timers.
pub(super) struct Converting<'a> {
    pub(super) calls: Calls<'a>,
    pub(super) work: Work,
}

impl Converter for Converting<'_> {
    fn is_removed(&self, collection: &str) -> bool {
        self.calls.class.versions.is_removed_collection(collection)
    }

    fn rows(&self, collection: &str, old: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, HandlerError> {
        // A program that was rolled back may have added the collection, so its rows are kept.
        if self.calls.class.collection(collection).is_none() {
            let unknown = "this program does not have it: declare it again, or mark it as removed";
            return if self.work == Work::Check { Ok(old) } else { Err(failed(unknown)) };
        }
        let old = old.iter().map(|row| rows::for_runner(row)).collect::<Result<Vec<_>, _>>()?;
        let arguments = format!(r#"{{"collection":{},"rows":[{}]}}"#, stored::quoted(collection), old.join(","));
        let (done, _) = self.calls.compute(CallKind::Convert, "", &arguments, None)?;
        let new: Vec<&RawValue> = serde_json::from_slice(&done.value).map_err(failed)?;
        new.into_iter().map(|row| rows::from_runner(row).map(|(_, row)| row)).collect()
    }

    fn command(&self, command: &[u8]) -> Result<Vec<u8>, HandlerError> {
        let call = Invocation::parse(command).map_err(failed)?;
        let method = self.calls.class.method(Request::Command, &call).map_err(failed)?;
        let (done, _) = self.calls.compute(CallKind::Convert, &method.name, &call.arguments_json(), None)?;
        Ok(Invocation::new(call.method, str::from_utf8(&done.value).map_err(failed)?).map_err(failed)?.to_bytes())
    }
}

fn agent_ended() -> Vec<u8> {
    stored::write_refusal(stored::AGENT_ENDED.as_bytes())
}

fn index_arguments(Range { start, end: count }: Range<usize>) -> String {
    format!(r#"{{"from":{start},"count":{count}}}"#)
}

fn encode_values(index: &IndexManifest, result: IndexResult, rounds_decimals: bool) -> Result<IndexValues, String> {
    let all = match result {
        IndexResult::Values(all) => all,
        IndexResult::Failed(reason) => return Err(reason),
    };
    let (mut values, expected) = (IndexValues::default(), index.members.len());
    for members in all {
        if members.len() != expected {
            return Err(format!("a value has {} members, and the index is declared with {expected}", members.len()));
        }
        let encoded = members.iter().zip(&index.members).map(|(member, declared)| match member.get() {
            json if json != "null" && declared.is_decimal() => {
                keys::encode_decimal(&keys::decimal(json)?, rounds_decimals)
            }
            json => keys::encode(json),
        });
        let encoded = encoded.collect::<Result<Vec<_>, String>>()?;
        values.add_encoded(encoded.concat());
    }
    Ok(values)
}
