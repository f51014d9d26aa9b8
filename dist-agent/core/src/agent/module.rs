//! A *module* is an agent type with its types erased, so that the runtime can call it with encoded arguments.
#![allow(missing_docs, reason = "public only for the node")]

pub mod dynamic;
mod converting;
mod calling;

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_kv::Rows;
use rafted_value::{UpgradeError, encode_to_vec};

use super::Agent;
use super::effects::UNVERSIONED;
use super::failure::Failure;
use super::floors::floor_of;
use super::indexes::{Index, IndexValues};
use super::named_sinks::HttpSinks;
use super::versions::conversions::{self, ModuleType, read, read_command, read_former_state, write_command};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::runner_gate::RunnerGate;
use crate::selecting::{RowView, View};
use crate::stored::conversion::{OldData, RowPlace};
use crate::stored::effects::{EffectKind, VersionedCommand};
use crate::stored::outcome::HandlerOutcome;
use crate::stored::state::{HandlerError, StoredState, failed, unable};

pub use self::calling::{Inputs, Ran};
pub(crate) use self::calling::{create_default, next_timeout};
pub use self::converting::{Converter, Work, visit_rows_with};

/// The maximum size of an encoded error that an `or_else` gets.
const MAX_REFUSAL_BYTES: usize = 64 << 10;

/// The fixed choices of a module's author.
#[derive(Debug, Clone, Copy)]
pub struct Properties {
    /// [`Agent::KEEPS_REFUSED_EFFECTS`].
    pub keeps_refused_effects: bool,
    /// [`BuiltIn::always_refires`].
    pub always_refires: bool,
    /// [`Agent::MAX_COLLECTION_BYTES`].
    pub max_collection_bytes: u64,
    /// Whether the agents may have collections and named timers.
    pub has_rows: bool,
    /// [`BuiltIn::raises_commands`].
    pub raises_commands: bool,
    /// Whether queries see their caller.
    pub queries_have_caller: bool,
}

/// A type-erased module: the methods of an [`Agent`] type, with encoded arguments and results.
pub trait Module: Send + Sync {
    fn name(&self) -> &'static str;
    fn version(&self) -> u32;
    fn query_version(&self) -> u32;
    fn properties(&self) -> Properties;
    /// Whether `command` may run even while a node of the cluster is at its data limit. `command` must be encoded in
    /// the module's newest format.
    fn runs_when_full(&self, command: &[u8]) -> bool;
    /// Returns an error unless the module allows this command from this caller. The process that sends the command
    /// makes this check, because it always knows the caller. Replicas do not repeat the check, because older log
    /// entries do not record their caller. If replicas did check, a replay of the log could refuse a command that has
    /// already run.
    fn check_caller(
        &self,
        id: &AgentId,
        command: (u32, &[u8]),
        caller: &Caller,
        sinks: &HttpSinks,
    ) -> Result<(), AgentError>;
    /// The oldest version whose commands the module can read. It can also read the commands of all later versions.
    fn oldest(&self) -> u32;
    /// Checks that a state can be read.
    fn check(&self, id: &AgentId, state: StoredState<'_>) -> Result<(), HandlerError>;
    /// The oldest version whose states the module can read.
    fn oldest_state(&self) -> u32;
    /// Returns the code for data of this version: this module, or one that it has replaced (`Upgrade`).
    fn code_for(&self, version: u32) -> &'static dyn Module;
    /// Runs a command with this code, and returns the rows afterwards.
    fn run(&self, inputs: Inputs<'_>, state: Option<StoredState<'_>>, command: (u32, &[u8]), caller: &Caller) -> Ran;
    /// Decodes a reply for [`Self::insert_reply`] of the calling agent's module.
    fn reply_for_agent(&self, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError>;

    /// Completes a command with another agent's reply, and encodes it in the newest version that has it.
    fn insert_reply(&self, command: (u32, &[u8]), reply: Box<dyn Any>) -> Result<(u32, Vec<u8>), HandlerError>;

    /// Whether this program can read the command, and finds a `#[reason]` argument in it.
    fn takes_reason(&self, command: &VersionedCommand) -> bool;
    /// Completes a command with its reason. The version rises only as far as needed, to allow a rollback.
    fn insert_reason(&self, command: &VersionedCommand, reason: Failure<Box<dyn Any>>) -> Option<VersionedCommand>;

    /// Converts a command from version `from` to the format of version `to`, which is usually an earlier one.
    fn downgrade(&self, from: u32, to: u32, command: &[u8]) -> Option<Vec<u8>>;
    /// Converts a command to the oldest format that can represent it. For a given command, the resulting bytes are the
    /// same in every version of the module. Nodes compare a hash of these bytes to recognize a retry of the command.
    /// This works even if the retry comes from a node that runs a different version. Returns `None` if no earlier
    /// format can represent the command.
    fn oldest_form(&self, command: &[u8]) -> Option<Vec<u8>>;
    /// Converts a reply from any version's format to the module's current format.
    fn read_reply(&self, reply: Vec<u8>) -> Result<Vec<u8>, HandlerError>;
    /// Runs the timeout handler of an agent without named timers.
    fn timeout(&self, inputs: Inputs<'_>, state: StoredState<'_>) -> Result<HandlerOutcome, HandlerError>;
    /// Whether the module can answer queries of `version` on a state of the version `state`.
    fn answers(&self, version: u32, state: u32) -> bool;
    /// Runs a query. The answer is encoded for the same version as the query.
    fn query(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        query: (u32, &[u8]),
        caller: &Caller,
    ) -> Result<Vec<u8>, HandlerError>;
    /// Like [`Module::query`] for the first of these agents, up to any failure. The others are then asked alone. If a
    /// query hangs, the answers are lost, and the error has its position.
    fn query_page(
        &self,
        _agents: &[(Inputs<'_>, StoredState<'_>)],
        _query: &[u8],
        _caller: &Caller,
    ) -> Result<Vec<Vec<u8>>, (usize, HandlerError)> {
        Ok(Vec::new())
    }
    /// Like [`Module::query_page`], for [`Module::index_values`]. After a hang, there are no results.
    fn index_page(
        &self,
        _agents: &[(Inputs<'_>, StoredState<'_>)],
        _count: usize,
    ) -> Vec<Vec<Result<IndexValues, HandlerError>>> {
        Vec::new()
    }
    /// Whether a query of this version has returned `Err`.
    fn is_refusing_answer(&self, version: u32, answer: &[u8]) -> bool;
    /// Whether a query in the newest format is `#[internal]`.
    fn is_internal_query(&self, query: &[u8]) -> Result<bool, HandlerError>;
    /// Prepares a query for a node that has refused its version; see `conversions::adapt_query`.
    fn adapt_query(&self, refused: u32, theirs: u32, query: &[u8]) -> Option<(u32, Vec<u8>)>;
    /// Converts an answer from the format of the earlier `version` to the module's current format.
    fn read_answer(&self, version: u32, answer: Vec<u8>) -> Result<Vec<u8>, HandlerError>;
    /// Whether the module uses `versions!`, which describes its types in full. For other modules, only the encoded size
    /// of each type is known.
    fn knows_versions(&self) -> bool;
    /// Describes the types that the module stores and sends, in all known versions.
    fn types(&self) -> Vec<ModuleType>;
    /// The version before which the program has retired all others.
    fn retired_before(&self) -> u32;
    /// Whether the code knows a version of the state. Call this on [`Self::code_for`] that version.
    fn reads_state(&self, version: u32) -> bool;
    /// Whether `version` has removed this command.
    fn is_removed(&self, command: (u32, &[u8]), version: u32) -> bool;
    /// Like [`Self::oldest_form`], for a program that has retired the versions before `first`.
    fn form_from(&self, first: u32, command: &[u8]) -> Option<Vec<u8>>;
    /// Converts a stored reply to the newest version, if attributes can do that.
    fn raised_reply(&self, reply: &[u8]) -> Option<Vec<u8>>;
    /// Describes the fields of the module's states, if it can.
    fn view(&self) -> Option<View>;
    /// Describes the rows of the module's collections.
    fn row_views(&self) -> Vec<RowView>;
    /// Converts rows that only the module's code can read.
    fn convert_rows(&self, _: Inputs<'_>, _collection: &str, rows: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, HandlerError> {
        Ok(rows)
    }
    /// The module's indexes.
    fn indexes(&self) -> Vec<Index>;
    /// Runs the methods of the first `count` indexes. The state may have any version that the module reads.
    fn index_values(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        count: usize,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError>;
    /// Converts a state to the newest version.
    fn convert_state(&self, inputs: Inputs<'_>, state: StoredState<'_>) -> Ran;
    /// Handles one batch of rows and timers, of which those before `version` are old. Also returns the rows afterwards.
    /// Call this on [`Self::code_for`] the state.
    fn visit_rows(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        from: &RowPlace,
        version: u32,
        work: Work,
    ) -> Result<(OldData, Rows), HandlerError>;

    /// Decodes a reply of the module `from`, for [`Self::insert_reply`] or [`Self::insert_reason`].
    fn accept_reply(&self, from: &dyn Module, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError> {
        from.reply_for_agent(reply)
    }

    /// Gives a version to a command that is [`UNVERSIONED`].
    fn versioned_command(&self, _json: &[u8]) -> Result<(u32, Vec<u8>), HandlerError> {
        Err(HandlerError::Malformed(format!(
            "the module {:?} is written in Rust: call it with `cx.to` instead of `cx.call_app`",
            self.name()
        )))
    }

    /// If the module's code runs in other processes, returns the gate that admits calls of that code.
    fn runner_gate(&self) -> Option<&RunnerGate> {
        None
    }

    /// The size of a state that must not grow while a node or quota is full.
    fn counted_bytes(&self, state: &[u8]) -> usize {
        state.len()
    }

    /// If this delivery's failure matters only while its agent exists, returns the last bytes of that agent's states.
    fn owner_suffix(&self, _sink: &str, _payload: &[u8]) -> Option<Vec<u8>> {
        None
    }

    /// If an agent's delivery is a call of a task, returns the oldest version of this module that the call contains.
    fn task_version(&self, _sink: &str, _payload: &[u8]) -> Option<u32> {
        None
    }

    /// Whether a module with a gate runs this command without a runner. This must be cheap.
    fn runs_in_node(&self, _command: &[u8]) -> bool {
        false
    }
}

impl dyn Module + '_ {
    /// Like [`Module::check_caller`], for a query in the newest format. Returns the caller to send with the query.
    /// That is `Unknown` if the module has no use for a caller.
    pub(crate) fn check_query<'c>(&self, query: &[u8], caller: &'c Caller) -> Result<&'c Caller, AgentError> {
        let sent = if self.properties().queries_have_caller { caller } else { &Caller::Unknown };
        if caller.is_internal() {
            return Ok(sent);
        }
        let malformed = |reason| AgentError::malformed(self.name(), reason);
        match self.is_internal_query(query) {
            Ok(false) => Ok(sent),
            Ok(true) => Err(malformed(format!("the method is internal, so {caller}")).because(Cause::InternalQuery)),
            Err(error) => Err(malformed(error.to_string())),
        }
    }

    /// Runs a command with the code that can read the command and the state.
    pub fn command(
        &self,
        inputs: Inputs<'_>,
        state: Option<StoredState<'_>>,
        command: (u32, &[u8]),
        caller: &Caller,
    ) -> Result<HandlerOutcome, HandlerError> {
        let code = self.code_for(state.map_or(0, |state| state.version).max(command.0).max(floor_of(self.name())));
        let (outcome, rows) = code.run(inputs, state, command, caller)?;
        let rows = rows.changes_since(inputs.rows.unwrap_or(&Rows::default())).map(Box::new);
        Ok(HandlerOutcome { rows, ..outcome })
    }

    /// If this is a built-in module, converts a command of an earlier `version` to the newest one. A stored effect may
    /// have such a version. It would store the state in that version, too, and lose what only the newest one records.
    pub(crate) fn raised_command(&self, version: u32, command: &[u8]) -> Option<Vec<u8>> {
        let is_outdated = version < self.version() && self.properties().raises_commands;
        is_outdated.then(|| self.downgrade(version, self.version(), command)).flatten()
    }

    /// Returns the command of an effect for this module, with its version. `sender` is the module that has sent it.
    pub(crate) fn command_of(
        &self,
        effect: &EffectKind,
        sender: Option<&dyn Module>,
    ) -> Result<(u32, Vec<u8>), HandlerError> {
        let ((version, command), newest) = (effect.command().unwrap_or_default(), self.version());
        let or_else = sender.zip(effect.follow_ups().or_else.as_ref());
        let needs_reason = || or_else.is_some_and(|(sender, or_else)| sender.takes_reason(or_else));
        let converted = match effect.missing_reply() {
            Some(reply) => {
                let sender = sender.ok_or_else(|| HandlerError::Unable("the sender's module is unknown".to_owned()))?;
                return self.insert_reply((version, command), self.accept_reply(sender, reply.to_vec())?);
            }
            None if version == UNVERSIONED => return self.versioned_command(command),
            // A reply has the version of its command, so an older command would lose the reply's new fields.
            None if effect.follow_ups().then.is_some() || needs_reason() => self.downgrade(version, newest, command),
            None => None,
        };
        Ok(converted.map_or_else(|| (version, command.to_vec()), |command| (newest, command)))
    }

    /// Completes an `or_else` of this module with the failure of a call to `target`. A refusal is given as the encoded
    /// reply. Returns `None` if the command takes no reason.
    pub(crate) fn with_reason(
        &self,
        or_else: &VersionedCommand,
        target: &dyn Module,
        failure: Failure<Vec<u8>>,
    ) -> Option<VersionedCommand> {
        let reason = match failure {
            Failure::Refused(reply) if reply.len() > MAX_REFUSAL_BYTES => Failure::Other(format!(
                "the call was refused with {} bytes, and a reason may have {MAX_REFUSAL_BYTES}: return a smaller error",
                reply.len()
            )),
            Failure::Refused(reply) => match self.accept_reply(target, reply) {
                Ok(error) => Failure::Refused(error),
                Err(error) => Failure::Other(format!("the call was refused, and its error cannot be read: {error}")),
            },
            Failure::NotFound => Failure::NotFound,
            Failure::AlreadyExists => Failure::AlreadyExists,
            Failure::Other(text) => Failure::Other(text),
        };
        self.insert_reason(or_else, reason)
    }
}

/// The maximum number of earlier versions that [`oldest_read`] tries.
const MAX_OLDER_VERSIONS: usize = 256;

struct TypedModule<A>(PhantomData<fn() -> A>);

impl std::fmt::Debug for dyn Module {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Module(version {})", self.version())
    }
}

/// Returns the type-erased module of `A`. `A` does not have to be registered.
pub(crate) const fn module_of<A: Agent>() -> &'static dyn Module {
    &TypedModule::<A>(PhantomData)
}

/// A module that runs in place of another one.
#[allow(missing_debug_implementations, reason = "programs cannot name this type")]
pub struct Successor(pub(crate) &'static dyn Module);

impl Successor {
    pub const fn of<A: Agent>() -> Self {
        Self(module_of::<A>())
    }
}

/// The properties that only built-in agent types have.
#[allow(missing_debug_implementations, reason = "programs cannot name this type")]
pub struct BuiltIn<A: Agent> {
    /// If a reply means that the command was invalid, returns the reason. The command then changes nothing, and its
    /// caller gets [`AgentError::Malformed`] instead of the reply.
    pub invalid_command: fn(&A::Reply) -> Option<&str>,
    /// Whether a command may run even while a node has reached its data limit. The cluster refuses most commands during
    /// that time. Return `true` only for commands that add little data.
    pub runs_when_full: fn(&A::Command) -> bool,
    /// Returns the sinks that a command delivers to. An HTTP client may use only sinks that the operator has configured.
    pub named_sinks: fn(&A::Command) -> Vec<&str>,
    /// Whether each rewind brings back the timeout that has fired, because the earlier state is invalid without it.
    pub always_refires: bool,
    /// Whether the module has several versions. Senders then convert each command to the newest one, and the earlier
    /// versions are never retired.
    pub raises_commands: bool,
}

impl<A: Agent> BuiltIn<A> {
    pub const NONE: Self = Self {
        invalid_command: |_| None,
        runs_when_full: |_| false,
        named_sinks: |_| Vec::new(),
        always_refires: false,
        raises_commands: false,
    };
}

/// Returns the module's former code (`Upgrade`), if that code knows this version.
fn former<A: Agent>(version: u32) -> Option<&'static dyn Module> {
    A::former().map(|former| former.0).filter(|former| version <= former.version())
}

/// Whether a state of this version can be converted only together with its collections.
pub fn needs_rows_to_convert<A: Agent>(version: u32) -> bool {
    former::<A>(version).is_some_and(|former| former.properties().has_rows)
}

fn former_for_query<A: Agent>(version: u32, state: u32) -> Option<&'static dyn Module> {
    former::<A>(state).filter(|former| former.answers(version, state))
}

impl<A: Agent> Module for TypedModule<A> {
    fn name(&self) -> &'static str {
        A::MODULE
    }

    fn version(&self) -> u32 {
        A::VERSION
    }

    fn query_version(&self) -> u32 {
        A::QUERY_VERSION
    }

    fn properties(&self) -> Properties {
        Properties {
            keeps_refused_effects: A::KEEPS_REFUSED_EFFECTS,
            always_refires: A::BUILT_IN.always_refires,
            max_collection_bytes: A::MAX_COLLECTION_BYTES,
            has_rows: A::HAS_ROWS,
            raises_commands: A::BUILT_IN.raises_commands,
            queries_have_caller: A::QUERIES_HAVE_CALLER,
        }
    }

    fn runs_when_full(&self, command: &[u8]) -> bool {
        read_command::<A>(A::VERSION, command).is_ok_and(|command| (A::BUILT_IN.runs_when_full)(&command))
    }

    fn check_caller(
        &self,
        id: &AgentId,
        (version, command): (u32, &[u8]),
        caller: &Caller,
        sinks: &HttpSinks,
    ) -> Result<(), AgentError> {
        // A command that cannot be decoded passes this check. A later step refuses that command, with a more helpful
        // error.
        let refusal = || refusal::<A>(&read_command::<A>(version, command).ok()?, caller, sinks);
        match catch_panic(id, refusal) {
            Ok(None) => Ok(()),
            Ok(Some(error)) => Err(error),
            Err(error) => Err(AgentError::AgentFailed { reason: error.to_string() }),
        }
    }

    fn oldest(&self) -> u32 {
        oldest_read(A::VERSION, |version| read_command::<A>(version, &[]).map(drop))
    }

    fn check(&self, id: &AgentId, state: StoredState<'_>) -> Result<(), HandlerError> {
        // A conversion may need the rows, which are not available here.
        if let Some(former) = former::<A>(state.version) {
            return former.check(id, state);
        }
        catch_panic(id, || read::<A>(state).map(drop))?
    }

    fn oldest_state(&self) -> u32 {
        oldest_read(A::VERSION, |version| read_former_state::<A>(version, &[]).map(drop))
    }

    fn code_for(&self, version: u32) -> &'static dyn Module {
        former::<A>(version).map_or(module_of::<A>(), |former| former.code_for(version))
    }

    fn run(&self, inputs: Inputs<'_>, state: Option<StoredState<'_>>, command: (u32, &[u8]), caller: &Caller) -> Ran {
        calling::command::<A>(inputs, state, command, caller)
    }

    fn reply_for_agent(&self, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError> {
        if let Some(former) = former::<A>(conversions::split_reply(&reply).0) {
            return former.reply_for_agent(reply);
        }
        conversions::decode_reply::<A>(reply).map(A::reply_for_agent)
    }

    fn insert_reply(
        &self,
        (version, command): (u32, &[u8]),
        reply: Box<dyn Any>,
    ) -> Result<(u32, Vec<u8>), HandlerError> {
        let mut command = read_command::<A>(version, command).map_err(unable)?;
        let other_type =
            || HandlerError::Malformed("the reply does not have the type of the `#[reply]` argument".into());
        A::insert_reply(&mut command, reply).ok_or_else(other_type)?;
        match encode_to_vec(&command) {
            Ok(bytes) => Ok((A::VERSION, bytes)),
            Err(_) => conversions::write_oldest_command::<A>(&command),
        }
    }

    fn takes_reason(&self, stored: &VersionedCommand) -> bool {
        let command = read_command::<A>(stored.version, &stored.bytes);
        command.is_ok_and(|mut command| A::reason_fields_of(&mut command).is_some())
    }

    fn insert_reason(&self, stored: &VersionedCommand, reason: Failure<Box<dyn Any>>) -> Option<VersionedCommand> {
        let mut command = read_command::<A>(stored.version, &stored.bytes).ok()?;
        A::reason_fields_of(&mut command)?.set(reason);
        let older = (stored.version..A::VERSION).find_map(|older| Some((older, write_command::<A>(older, &command)?)));
        let (version, bytes) = older.or_else(|| Some((A::VERSION, encode_to_vec(&command).ok()?)))?;
        Some(VersionedCommand { version, bytes })
    }

    fn downgrade(&self, from: u32, to: u32, command: &[u8]) -> Option<Vec<u8>> {
        let command = read_command::<A>(from, command).ok()?;
        if to == A::VERSION { encode_to_vec(&command).ok() } else { write_command::<A>(to, &command) }
    }

    fn oldest_form(&self, command: &[u8]) -> Option<Vec<u8>> {
        conversions::oldest_form::<A>(command)
    }

    fn read_reply(&self, reply: Vec<u8>) -> Result<Vec<u8>, HandlerError> {
        conversions::read_reply::<A>(reply)
    }

    fn timeout(&self, inputs: Inputs<'_>, state: StoredState<'_>) -> Result<HandlerOutcome, HandlerError> {
        let (written, state) = (state.version, read::<A>(state)?);
        let run = || calling::writing::<A>(written).run(|| state.handle_timeout_at(inputs.moment, inputs.id));
        catch_panic(inputs.id, || calling::encode_outcome(run(), written, |()| encode_to_vec(&()).map_err(failed)))?
    }

    fn answers(&self, version: u32, state: u32) -> bool {
        former_for_query::<A>(version, state).is_some() || conversions::answers::<A>(version)
    }

    fn query(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        (version, query): (u32, &[u8]),
        caller: &Caller,
    ) -> Result<Vec<u8>, HandlerError> {
        if let Some(former) = former_for_query::<A>(version, state.version) {
            return former.query(inputs, state, (version, query), caller);
        }
        let query = conversions::read_query::<A>(version, query)?;
        let answer = catch_panic(inputs.id, || calling::query::<A>(inputs, state, query, caller))??;
        conversions::write_answer::<A>(version, &answer)
    }

    fn is_refusing_answer(&self, version: u32, answer: &[u8]) -> bool {
        let answer = self.read_answer(version, answer.to_vec()).ok();
        answer
            .and_then(|answer| rafted_value::decode(&answer).ok())
            .is_some_and(|answer| A::is_refusing_answer(&answer))
    }

    fn is_internal_query(&self, query: &[u8]) -> Result<bool, HandlerError> {
        Ok(A::HAS_INTERNAL_QUERIES && A::is_internal_query(&conversions::read_query::<A>(A::QUERY_VERSION, query)?))
    }

    fn adapt_query(&self, refused: u32, theirs: u32, query: &[u8]) -> Option<(u32, Vec<u8>)> {
        conversions::adapt_query::<A>(refused, theirs, query)
    }

    fn read_answer(&self, version: u32, answer: Vec<u8>) -> Result<Vec<u8>, HandlerError> {
        conversions::read_answer::<A>(version, answer)
    }

    fn knows_versions(&self) -> bool {
        A::versions().is_some()
    }

    fn types(&self) -> Vec<ModuleType> {
        A::former().into_iter().flat_map(|former| former.0.types()).chain(conversions::types::<A>()).collect()
    }

    fn reads_state(&self, version: u32) -> bool {
        conversions::reads_state::<A>(version)
    }

    fn retired_before(&self) -> u32 {
        conversions::retired_before::<A>()
    }

    fn is_removed(&self, (from, command): (u32, &[u8]), version: u32) -> bool {
        let is_removed = |command: A::Command| conversions::is_removed::<A>(&command, from, version);
        from < version
            && catch_unwind(AssertUnwindSafe(|| read_command::<A>(from, command).is_ok_and(is_removed)))
                .unwrap_or(false)
    }

    fn form_from(&self, first: u32, command: &[u8]) -> Option<Vec<u8>> {
        conversions::form_from::<A>(first, command)
    }

    fn raised_reply(&self, reply: &[u8]) -> Option<Vec<u8>> {
        A::versions().filter(|versions| versions.cover(conversions::split_reply(reply).0))?;
        Some(conversions::with_version(A::VERSION, &self.read_reply(reply.to_vec()).ok()?))
    }

    fn view(&self) -> Option<View> {
        #[cfg(feature = "node")]
        return A::METHODS_DESCRIBED?.view.map(|view| view());
        #[cfg(not(feature = "node"))]
        None
    }

    fn row_views(&self) -> Vec<RowView> {
        #[cfg(feature = "node")]
        return A::METHODS_DESCRIBED.map(|described| (described.row_views)()).unwrap_or_default();
        #[cfg(not(feature = "node"))]
        Vec::new()
    }

    fn indexes(&self) -> Vec<Index> {
        A::declared_indexes()
    }

    fn index_values(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        count: usize,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError> {
        let state = catch_panic(inputs.id, || inputs.read::<A>(state))??;
        Ok(run_index_methods(inputs.id, count, &|position, values| A::index_values(&state, position, values)))
    }

    fn convert_state(&self, inputs: Inputs<'_>, state: StoredState<'_>) -> Ran {
        catch_panic(inputs.id, || calling::writing::<A>(A::VERSION).run(|| converting::state::<A>(inputs, state)))?
    }

    fn visit_rows(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        from: &RowPlace,
        version: u32,
        work: Work,
    ) -> Result<(OldData, Rows), HandlerError> {
        catch_panic(inputs.id, || {
            let collections = converting::collections::<A>(inputs, state)?;
            let batch = converting::Batch { code: self, inputs, version, work, converter: None };
            calling::writing::<A>(A::VERSION).run(|| batch.run(collections, from))
        })?
    }
}

/// A panic affects only its own index.
fn run_index_methods(
    id: &AgentId,
    count: usize,
    method: &dyn Fn(usize, &mut IndexValues),
) -> Vec<Result<IndexValues, HandlerError>> {
    let run = |position| {
        let mut values = IndexValues::default();
        catch_panic(id, || method(position, &mut values)).map(|()| values)
    };
    (0..count).map(run).collect()
}

/// Refuses an internal command of an app's module, unless `caller` may send it.
pub fn refuse_outsider(module: &str, caller: &Caller) -> Result<(), AgentError> {
    if caller.is_internal() {
        return Ok(());
    }
    let reason = format!("the method is internal, so {caller}");
    Err(AgentError::malformed(module, reason).because(Cause::InternalCommand))
}

/// Returns the error if `caller` may not send this command.
fn refusal<A: Agent>(command: &A::Command, caller: &Caller, sinks: &HttpSinks) -> Option<AgentError> {
    let malformed = |reason| AgentError::malformed(A::MODULE, reason);
    if A::is_internal_command(command) && !caller.is_internal() {
        return Some(malformed(format!("the method is `#[internal]`, so {caller}")).because(Cause::NotAllowed));
    }
    if !A::allows(caller, command) {
        return Some(malformed(caller.to_string()).because(Cause::NotAllowed));
    }
    (A::BUILT_IN.named_sinks)(command).into_iter().find_map(|sink| sinks.refusal(A::MODULE, sink, caller))
}

/// Finds the oldest version that `read` supports, by calling `read` for each earlier version, newest first. `read`
/// tries to decode empty input in the given version, so it usually fails even for a supported version. Only the error
/// `UnknownVersion` means that a version is unsupported.
fn oldest_read(newest: u32, read: impl Fn(u32) -> Result<(), UpgradeError>) -> u32 {
    let is_unknown = |version: &u32| {
        let read = catch_unwind(AssertUnwindSafe(|| read(*version)));
        matches!(read, Ok(Err(UpgradeError::UnknownVersion { .. })))
    };
    let earlier = (1..newest).rev().take(MAX_OLDER_VERSIONS);
    earlier.take_while(|version| !is_unknown(version)).last().unwrap_or(newest)
}

/// Runs a handler, and turns a panic into an error. The handler gets only a decoded copy of the state. So a panic
/// leaves the state unchanged, and every replica has the same result.
pub(crate) fn catch_panic<T>(id: &AgentId, handler: impl FnOnce() -> T) -> Result<T, HandlerError> {
    catch_unwind(AssertUnwindSafe(handler)).map_err(|panic| {
        if let Some(error) = panic.downcast_ref::<HandlerError>() {
            return error.clone();
        }
        HandlerError::Failed(format!("the code of agent {id} panicked: {}", panic_message(panic.as_ref())))
    })
}

pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&'static str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}
