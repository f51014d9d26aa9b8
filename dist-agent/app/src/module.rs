//! A class of the app as a [`Module`]. To the rest of the node, its agents are like those of a Rust type.

mod masking;
mod indexes;
mod calls;
mod returned;
mod host;
mod rows;
mod classes;

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dist_agent_core::agent::effects::UNVERSIONED;
use dist_agent_core::agent::failure::JsonReply;
use dist_agent_core::agent::indexes::{Index, IndexValues};
use dist_agent_core::agent::module::{
    Converter as _, Inputs, Module, Properties, Ran, Work, dynamic, refuse_outsider, visit_rows_with,
};
use dist_agent_core::agent::named_sinks::HttpSinks;
use dist_agent_core::agent::versions::conversions::ModuleType;
use dist_agent_core::runner_gate::RunnerGate;
use dist_agent_core::selecting::{RowView, View};
use dist_agent_core::state_machine::registry::{RegisterError, Registry};
use dist_agent_core::stored::conversion::{OldData, RowPlace};
use dist_agent_core::stored::effects::VersionedCommand;
use dist_agent_core::stored::outcome::HandlerOutcome;
use dist_agent_core::stored::state::{HandlerError, StoredState};
use dist_agent_core::{AgentError, AgentId, Caller, Failure, LogTime, Moment};
use raft_kv::Rows;

use self::calls::{Calls, Converting};
use self::classes::{Class, Classes, Request};
use self::indexes::IndexCalls;
use self::returned::ReturnedIndexes;
use crate::manifest::{CollectionKind, CollectionManifest, IndexManifest, ModuleManifest};
use crate::pool::Pool;
use crate::stored::{self, Invocation};
use crate::task_call::TaskCall;

pub use self::classes::RustModules;

/// Creates a module for each class. Call this once in a process, because modules are never freed.
pub fn modules(pool: &Arc<Pool>, rust: Arc<dyn RustModules>) -> Result<Vec<&'static AppModule>, String> {
    let classes: &'static Classes = Box::leak(Box::new(Classes::new(pool.manifest(), rust)?));
    let module = |class: &'static Class| {
        let module = AppModule {
            class,
            classes,
            pool: pool.clone(),
            indexes: IndexCalls::default(),
            returned: ReturnedIndexes::default(),
            this: OnceLock::new(),
        };
        let module: &'static AppModule = Box::leak(Box::new(module));
        *module.this.get_or_init(|| module)
    };
    Ok(classes.all.iter().map(module).collect())
}

/// Describes the values of an index. If this text changes, the index is rebuilt.
pub fn value_type(index: &IndexManifest) -> String {
    format!("json({})", Vec::from_iter(index.members.iter().map(|member| member.type_name.as_str())).join(", "))
}

/// The module of one class.
pub struct AppModule {
    class: &'static Class,
    classes: &'static Classes,
    pool: Arc<Pool>,
    indexes: IndexCalls,
    returned: ReturnedIndexes,
    /// The result of [`Module::code_for`], which outlives `&self`.
    this: OnceLock<&'static AppModule>,
}

impl AppModule {
    /// The description of the class.
    pub fn manifest(&self) -> &'static ModuleManifest {
        &self.class.manifest
    }

    /// Adds the module to a node.
    pub fn register(&'static self, registry: &mut Registry) -> Result<(), RegisterError> {
        registry.add(self)?;
        registry.shown_replies.insert(self.name(), stored::show_reply);
        registry.shown_answers.insert(self.name(), stored::show_reply);
        Ok(())
    }

    /// Encodes a client's command. Only the names are checked here, because the values need a runner.
    pub fn parse_command(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        self.class.encode(Request::Command, Invocation::parse(json)?, self.version())
    }

    /// Like [`Self::parse_command`], for a query.
    pub fn parse_query(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        self.class.encode(Request::Query, Invocation::parse(json)?, self.version())
    }

    fn calls<'a>(&'a self, inputs: Inputs<'a>) -> Calls<'a> {
        Calls {
            pool: &self.pool,
            classes: self.classes,
            class: self.class,
            returned: &self.returned,
            inputs,
            indexes: 0,
        }
    }
}

impl Module for AppModule {
    fn name(&self) -> &'static str {
        &self.manifest().name
    }

    fn version(&self) -> u32 {
        self.manifest().version
    }

    fn query_version(&self) -> u32 {
        1
    }

    fn properties(&self) -> Properties {
        Properties {
            keeps_refused_effects: self.manifest().keeps_refused_effects,
            always_refires: false,
            max_collection_bytes: self.class.max_collection_bytes(),
            has_rows: true,
            raises_commands: false,
            queries_have_caller: true,
        }
    }

    fn runs_when_full(&self, _: &[u8]) -> bool {
        false
    }

    fn check_caller(
        &self,
        _: &AgentId,
        (_, command): (u32, &[u8]),
        caller: &Caller,
        _: &HttpSinks,
    ) -> Result<(), AgentError> {
        let malformed = |reason| AgentError::malformed(self.name(), reason);
        let call = Invocation::parse(command).map_err(malformed)?;
        if stored::streamed(command).is_some() && matches!(caller, Caller::Sink(_)) {
            return Ok(());
        }
        match self.class.method(Request::Command, &call) {
            Ok(method) if method.internal => refuse_outsider(self.name(), caller),
            Ok(_) => Ok(()),
            // A newer program has stored this effect. It waits here, so that it causes no leader transfers.
            Err(reason) if matches!(caller, Caller::Agent(_) | Caller::Sink(_)) => {
                Err(dynamic::refuse_missing_method(&reason))
            }
            Err(reason) => Err(malformed(reason)),
        }
    }

    fn oldest(&self) -> u32 {
        self.class.versions.oldest()
    }

    fn check(&self, id: &AgentId, state: StoredState<'_>) -> Result<(), HandlerError> {
        let context = rafted_value::Context::new(LogTime::default(), 1, None);
        let moment = Moment::new(LogTime::default(), Duration::from_secs(1));
        self.convert_state(Inputs::without_rows(id, moment, &context), state).map(drop)
    }

    fn oldest_state(&self) -> u32 {
        self.oldest()
    }

    fn code_for(&self, _: u32) -> &'static dyn Module {
        let this: &'static Self = self.this.get().copied().expect("`modules` has set it");
        this
    }

    fn run(&self, inputs: Inputs<'_>, state: Option<StoredState<'_>>, command: (u32, &[u8]), caller: &Caller) -> Ran {
        match stored::streamed(command.1) {
            Some(_) => self.calls(inputs).stream(state, command),
            None => {
                let indexes = self.indexes.wanted_with_command(inputs.id.as_stored());
                Calls { indexes, ..self.calls(inputs) }.command(state, command, caller)
            }
        }
    }

    fn reply_for_agent(&self, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError> {
        let json = stored::show_reply(&reply).ok_or_else(not_json)?;
        Ok(Box::new(JsonReply(json)))
    }

    fn accept_reply(&self, from: &dyn Module, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError> {
        if self.classes.get(from.name()).is_some() {
            return from.reply_for_agent(reply);
        }
        match self.classes.rust.reply(from.name(), &reply) {
            Some(json) => Ok(Box::new(JsonReply(json))),
            None => from.reply_for_agent(reply),
        }
    }

    fn insert_reply(
        &self,
        (version, command): (u32, &[u8]),
        reply: Box<dyn Any>,
    ) -> Result<(u32, Vec<u8>), HandlerError> {
        let mut call = Invocation::parse(command).map_err(HandlerError::Malformed)?;
        if call.has(stored::REPLY) {
            let json = reply.downcast_ref::<JsonReply>().ok_or_else(not_json)?;
            call.insert_reply(&json.0).map_err(HandlerError::Malformed)?;
        }
        Ok((version, call.to_bytes()))
    }

    fn takes_reason(&self, command: &VersionedCommand) -> bool {
        Invocation::parse(&command.bytes).is_ok_and(|call| call.has(stored::REASON))
    }

    fn insert_reason(&self, command: &VersionedCommand, reason: Failure<Box<dyn Any>>) -> Option<VersionedCommand> {
        let reason = match reason {
            Failure::Refused(error) => match error.downcast::<JsonReply>() {
                Ok(json) => Failure::Refused(json.0),
                Err(_) => Failure::Other(format!("the call was refused, but {}", not_json())),
            },
            Failure::NotFound => Failure::NotFound,
            Failure::AlreadyExists => Failure::AlreadyExists,
            Failure::Other(text) => Failure::Other(text),
            _ => return None,
        };
        let mut call = Invocation::parse(&command.bytes).ok()?;
        call.insert_reason(reason).then(|| VersionedCommand { version: command.version, bytes: call.to_bytes() })
    }

    fn versioned_command(&self, json: &[u8]) -> Result<(u32, Vec<u8>), HandlerError> {
        Ok((self.version(), self.parse_command(json).map_err(HandlerError::Malformed)?))
    }

    fn downgrade(&self, from: u32, to: u32, command: &[u8]) -> Option<Vec<u8>> {
        match from {
            UNVERSIONED => self.parse_command(command).ok().filter(|_| to == self.version()),
            _ if stored::streamed(command).is_some() => Some(command.to_vec()),
            _ => self.class.versions.downgrade(from, to, command),
        }
    }

    fn oldest_form(&self, command: &[u8]) -> Option<Vec<u8>> {
        stored::canonical(command)
    }

    fn read_reply(&self, reply: Vec<u8>) -> Result<Vec<u8>, HandlerError> {
        Ok(dynamic::without_header(&reply).to_vec())
    }

    fn timeout(&self, inputs: Inputs<'_>, state: StoredState<'_>) -> Result<HandlerOutcome, HandlerError> {
        Ok(self.calls(inputs).keep(state, None)?.0)
    }

    fn answers(&self, _: u32, _: u32) -> bool {
        true
    }

    fn query(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        (_, query): (u32, &[u8]),
        caller: &Caller,
    ) -> Result<Vec<u8>, HandlerError> {
        self.calls(inputs).query(state, query, caller)
    }

    fn query_page(
        &self,
        agents: &[(Inputs<'_>, StoredState<'_>)],
        query: &[u8],
        caller: &Caller,
    ) -> Result<Vec<Vec<u8>>, (usize, HandlerError)> {
        let agents = Vec::from_iter(agents.iter().map(|(inputs, state)| (self.calls(*inputs), *state)));
        Calls::query_page(&agents, query, caller)
    }

    fn is_internal_query(&self, query: &[u8]) -> Result<bool, HandlerError> {
        let call = Invocation::parse(query).map_err(HandlerError::Malformed)?;
        Ok(self.class.method(Request::Query, &call).map_err(HandlerError::Malformed)?.internal)
    }

    fn adapt_query(&self, _: u32, _: u32, _: &[u8]) -> Option<(u32, Vec<u8>)> {
        None
    }

    fn is_refusing_answer(&self, _: u32, answer: &[u8]) -> bool {
        matches!(stored::raw_reply(answer), Some(Err(_)))
    }

    fn read_answer(&self, _: u32, answer: Vec<u8>) -> Result<Vec<u8>, HandlerError> {
        Ok(answer)
    }

    fn knows_versions(&self) -> bool {
        true
    }

    fn types(&self) -> Vec<ModuleType> {
        self.class.versions.types()
    }

    fn retired_before(&self) -> u32 {
        self.oldest()
    }

    fn reads_state(&self, version: u32) -> bool {
        self.class.versions.reads(version)
    }

    fn is_removed(&self, command: (u32, &[u8]), version: u32) -> bool {
        self.class.versions.is_removed(command, version)
    }

    fn form_from(&self, _: u32, command: &[u8]) -> Option<Vec<u8>> {
        stored::canonical(command)
    }

    fn raised_reply(&self, reply: &[u8]) -> Option<Vec<u8>> {
        Some(dynamic::with_header(self.version(), dynamic::without_header(reply).to_vec()))
    }

    fn view(&self) -> Option<View> {
        crate::fields::view(&self.manifest().fields)
    }

    fn row_views(&self) -> Vec<RowView> {
        let view = |declared: &'static CollectionManifest| {
            let is_list = declared.kind == CollectionKind::List;
            let (key, value) = crate::fields::row_views(&declared.fields, &declared.key, is_list);
            RowView { name: &declared.name, stored_name: &declared.stored_name, key, value }
        };
        let is_kept = |one: &&CollectionManifest| !self.class.versions.is_removed_collection(&one.stored_name);
        self.manifest().collections.iter().filter(is_kept).map(view).collect()
    }

    fn convert_rows(&self, inputs: Inputs<'_>, name: &str, rows: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, HandlerError> {
        Converting { calls: self.calls(inputs), work: Work::Convert }.rows(name, rows)
    }

    fn indexes(&self) -> Vec<Index> {
        let index = |index: &IndexManifest| {
            let declared = Index::new(&index.name, &value_type(index), index.revision).refreshed(index.refresh);
            declared.with_code(&index.code).with_decimals(index.has_decimals())
        };
        self.manifest().indexes.iter().map(index).collect()
    }

    fn index_values(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        count: usize,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError> {
        self.indexes.values(&self.calls(inputs), state, count)
    }

    fn index_page(
        &self,
        agents: &[(Inputs<'_>, StoredState<'_>)],
        count: usize,
    ) -> Vec<Vec<Result<IndexValues, HandlerError>>> {
        let healthy =
            agents.iter().take_while(|(inputs, _)| !self.indexes.has_failed_for(inputs.id.as_stored(), count));
        Calls::index_page(&Vec::from_iter(healthy.map(|(inputs, state)| (self.calls(*inputs), *state))), count)
    }

    fn convert_state(&self, inputs: Inputs<'_>, state: StoredState<'_>) -> Ran {
        self.calls(inputs).convert_state(state)
    }

    fn visit_rows(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        from: &RowPlace,
        version: u32,
        work: Work,
    ) -> Result<(OldData, Rows), HandlerError> {
        self.class.state(state, inputs.rows)?;
        visit_rows_with(self, &Converting { calls: self.calls(inputs), work }, inputs, from, version, work)
    }

    fn runner_gate(&self) -> Option<&RunnerGate> {
        self.pool.gate()
    }

    fn counted_bytes(&self, state: &[u8]) -> usize {
        stored::counted_bytes(state)
    }

    fn owner_suffix(&self, sink: &str, payload: &[u8]) -> Option<Vec<u8>> {
        let is_task = self.pool.manifest().tasks.iter().any(|task| task.name == sink);
        if is_task { TaskCall::parse(payload).ok().map(|call| call.owner_suffix()) } else { None }
    }

    fn task_version(&self, sink: &str, payload: &[u8]) -> Option<u32> {
        // The manifest is no help, because a later program may bring a missing task back.
        TaskCall::parse(payload).ok().filter(|call| call.task == sink).map(|call| call.oldest_version())
    }

    fn runs_in_node(&self, command: &[u8]) -> bool {
        stored::streamed(command).is_some()
    }
}

fn not_json() -> HandlerError {
    HandlerError::Malformed("JSON cannot express the reply: let the called method return another type".to_owned())
}
