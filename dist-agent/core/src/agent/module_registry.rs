//! The registry of modules (agent types), which maps each module's name to its type-erased code. `AgentCell`, the
//! replicated type of all agents, gets the registry from `Context::environment`, so no global variable is needed.
#![allow(missing_docs, reason = "public only for the node")]

mod builder;
mod firing;
mod calling;
mod outcome;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::RwLock;
use raft_kv::Rows;
use rafted_value::{Clock, LogTime, UpgradeError, decode, encode_to_vec};

use crate::agent::Agent;
use crate::agent::failed_timeouts::FailedTimeouts;
use crate::agent::hook::{self, AgentHook, AnyHook};
use crate::agent::module_events::ModuleEvents;
use crate::agent::running_handlers::RunningHandlers;
use crate::caller::Caller;
use crate::config::DEFAULT_HANDLER_LIMIT;
use crate::effects::health::EffectHealth;
use crate::effects::new_effects::NewEffects;
use crate::effects::outbox::Outbox;
use crate::effects::{AnySink, Sink};
use crate::error::AgentError;
use crate::error::cause::NOT_ALLOWED;
use crate::id::{AgentId, IdError, MAX_NAME_BYTES, check_name};
use crate::listeners::evicted_messages::EvictedMessages;
use crate::versions::conversions::{self, ModuleType, read, read_command, read_former_state, write_command};
use crate::versions::known_types::KnownTypes;
use crate::versions::stored_state::{HandlerError, StoredState, failed, unable};

pub use self::builder::RegistryBuilder;
pub use self::calling::Inputs;
pub use self::outcome::{HandlerOutcome, MAX_STATE_BYTES};

/// The modules that a node knows. All nodes of a cluster need the same modules.
#[derive(Clone, Default)]
pub struct Registry {
    modules: BTreeMap<&'static str, Arc<dyn Module>>,
    /// For each module, the oldest version whose states it can read.
    oldest_states: BTreeMap<&'static str, u32>,
    pub(crate) hooks: BTreeMap<&'static str, Arc<dyn AnyHook>>,
    sinks: BTreeMap<String, AnySink>,
    /// A *sink* is code that passes data to an external system. In a command to a built-in module, a client may name
    /// only the sinks in this set. The other sinks assume that every payload comes from the program's own handlers.
    pub public_sinks: BTreeSet<String>,
    retired: BTreeSet<String>,
    /// The agents on this node that have new effects (outgoing messages).
    pub(crate) new_effects: Arc<NewEffects>,
    pub(crate) evicted_messages: Arc<EvictedMessages>,
    pub effect_health: Arc<EffectHealth>,
    /// For each module that is served over HTTP, the function that writes its replies as JSON.
    pub shown_replies: BTreeMap<&'static str, ShowReply>,
    in_use: Arc<RwLock<Option<VersionInUse>>>,
    /// The timeouts that recently failed on this node.
    pub(crate) failed_timeouts: Arc<FailedTimeouts>,
    /// The handlers that are currently running.
    pub(crate) running: Arc<RunningHandlers>,
    /// Normally only the leader runs a handler, but during some upgrades every replica does. For each module, this
    /// field records when this node last ran a handler because of such an upgrade.
    pub on_replicas: Arc<ModuleEvents>,
    /// Records for each module when this node last found a stored state in an unexpected format.
    pub other_forms: Arc<ModuleEvents>,
    /// Records for each module when this node last found a state that only a newer program can read.
    #[doc(hidden)]
    pub newer_states: Arc<ModuleEvents>,
    handler_limit: Arc<OnceLock<Duration>>,
    /// The node's clock, from which queries get their time.
    clock: Arc<OnceLock<Arc<dyn Clock>>>,
    /// The node's data directory, if the node has one. A file in that directory lists the state and message types of
    /// all programs that have run there. The `bool` is `true` if the file already listed all of this program's types
    /// when the node started.
    directory: Arc<OnceLock<(PathBuf, bool)>>,
}

pub(crate) type ShowReply = fn(&[u8]) -> Option<String>;

/// The maximum total length of the type fingerprints that a node publishes.
const MAX_TYPE_NAMES_BYTES: usize = 4 << 10;

/// A function that takes a module's name, and returns the version of that module that the cluster may use.
pub(crate) type VersionInUse = Box<dyn Fn(&str) -> Option<InUse> + Send + Sync>;

/// The version of a module that the cluster may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InUse {
    /// The newest version that all nodes support, or 0 if it is not known. An operator can put upgrades on *hold* to
    /// keep a rollback possible. During a hold, this field is limited to the version that all nodes supported when the
    /// hold began.
    pub(crate) version: u32,
    /// Whether upgrades are on hold.
    pub(crate) is_held: bool,
}

/// Why a module cannot be registered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The name is not allowed.
    #[error(transparent)]
    Name(#[from] IdError),
    /// The version is 0; versions begin with 1.
    #[error("the module {module:?} has version 0: versions start at 1")]
    NoVersion {
        /// The name of the module.
        module: &'static str,
    },
    /// Another agent type is already registered under this name.
    #[error("the module {module:?} is registered already: give each agent type a MODULE of its own")]
    Twice {
        /// The name of the module.
        module: &'static str,
    },
}

impl Registry {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the module of `A`.
    pub fn register<A: Agent>(&mut self) -> Result<(), RegisterError> {
        if let Some(result) = A::register_successor(self) {
            return result;
        }
        check_name("module", A::MODULE)?;
        if A::VERSION == 0 {
            return Err(RegisterError::NoVersion { module: A::MODULE });
        }
        if self.modules.contains_key(A::MODULE) {
            return Err(RegisterError::Twice { module: A::MODULE });
        }
        self.modules.insert(A::MODULE, Arc::new(TypedModule::<A>(PhantomData)));
        self.oldest_states
            .insert(A::MODULE, oldest_read(A::VERSION, |version| read_former_state::<A>(version, &[]).map(drop)));
        Ok(())
    }

    /// Adds the module of `A` with a hook. A hook is your own code that runs after each command or timeout. It runs
    /// only on the node that leads the agent's shard.
    pub fn register_with<A: Agent>(&mut self, hook: impl AgentHook<A>) -> Result<(), RegisterError> {
        self.register::<A>()?;
        self.hooks.insert(A::MODULE, hook::erased::<A>(hook));
        Ok(())
    }

    /// Adds a sink, which passes the data from [`Effect::deliver`](crate::Effect::deliver) to an external system.
    /// Replaces any existing sink with the same name.
    pub fn sink(&mut self, name: &str, sink: impl Sink) -> Result<(), RegisterError> {
        self.add_sink(name, AnySink::new(sink))
    }

    pub(crate) fn add_sink(&mut self, name: &str, sink: AnySink) -> Result<(), RegisterError> {
        check_name("sink", name)?;
        self.sinks.insert(name.to_owned(), sink);
        Ok(())
    }

    /// Declares that a module has no agents any more, and that its code has been removed permanently. The module's
    /// commands that are still in the log are then skipped. Without this call, a replica stops when it reaches a
    /// command for an unknown module. It cannot skip that command, because other nodes may know the module and run the
    /// command, and the replicas would then diverge.
    pub fn retire(&mut self, module: &str) -> Result<(), RegisterError> {
        check_name("module", module)?;
        self.retired.insert(module.to_owned());
        Ok(())
    }

    /// The names of the modules, sorted.
    pub fn modules(&self) -> impl Iterator<Item = &'static str> {
        self.modules.keys().copied()
    }

    /// Lists the modules and their versions, as comma-separated `name:oldest-current` entries. `oldest` is the oldest
    /// version whose commands the module can read. This node publishes the list to the other nodes.
    pub(crate) fn versions(&self) -> String {
        let entries =
            self.modules.iter().map(|(name, module)| format!("{name}:{}-{}", module.oldest(), module.version()));
        entries.collect::<Vec<_>>().join(",")
    }

    /// Returns the modules that can no longer read states of version 1, as comma-separated `name:oldest` entries.
    /// `oldest` is the oldest version whose states the module can read. This node publishes the list.
    pub(crate) fn oldest_states(&self) -> String {
        let dropped = self.oldest_states.iter().filter(|(_, oldest)| **oldest > 1);
        dropped.map(|(name, oldest)| format!("{name}:{oldest}")).collect::<Vec<_>>().join(",")
    }

    /// Returns the oldest version of a module's state that this program can read.
    pub(crate) fn oldest_state(&self, module: &str) -> u32 {
        self.oldest_states.get(module).copied().unwrap_or(1)
    }

    /// Describes the state and message types of every module, in each version that this program knows.
    fn types(&self) -> KnownTypes {
        let mut known = KnownTypes::default();
        for (name, module) in &self.modules {
            for ModuleType { part, version, description } in module.types() {
                known.insert(name, version, part, description);
            }
        }
        known
    }

    /// For each module that uses `versions!`, returns a fingerprint of its current state and message types. Other nodes
    /// compare these fingerprints with their own.
    pub(crate) fn type_fingerprints(&self) -> String {
        let mut text = String::new();
        for (name, module) in &self.modules {
            let types = module.types().into_iter().filter(|known| known.version == module.version());
            let stored: Vec<String> = types.map(|known| known.description.stored()).collect();
            let is_known = module.knows_versions();
            let more = format!(
                "{name}:{}:{:08x},",
                module.version(),
                raft_kv::fingerprint(stored.join("\n").as_bytes()) as u32
            );
            if is_known && text.len() + more.len() <= MAX_TYPE_NAMES_BYTES {
                text.push_str(&more);
            }
        }
        text
    }

    /// Compares this program's types with the types recorded in the data directory. Returns an error if the same
    /// version of a module has different types in the program and in the record. Also remembers the directory for
    /// [`Self::store_types`].
    pub(crate) fn check_types(&self, directory: &Path) -> Result<(), String> {
        let before = KnownTypes::read(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        let types = self.types();
        // Ignore the result: a registry belongs to one node, so the directory is set only once.
        let _ = self.directory.set((directory.to_owned(), types.are_in(&before)));
        types.conflict_with(&before).map_or(Ok(()), Err)
    }

    /// Whether this node has already run this program, or another program with the same state and message types.
    pub(crate) fn has_run_here(&self) -> bool {
        self.directory.get().is_some_and(|(_, has_run)| *has_run)
    }

    /// Stores the types in the data directory, so that later programs can compare their types with the stored ones.
    pub(crate) fn store_types(&self) {
        let Some((directory, _)) = self.directory.get() else { return };
        if let Err(error) = self.types().write(directory) {
            tracing::warn!(
                directory = %directory.display(),
                %error,
                "failed to store the types of the modules; a later change to these types may go undetected"
            );
        }
    }

    /// Sets the time limit for handlers. Only the first call has an effect.
    pub(crate) fn limit_handlers(&self, limit: Duration) {
        // Ignore the result: a node has only one configuration, so the limit never changes.
        let _ = self.handler_limit.set(limit);
    }

    /// The time limit for handlers.
    pub(crate) fn handler_limit(&self) -> Duration {
        self.handler_limit.get().copied().unwrap_or(DEFAULT_HANDLER_LIMIT)
    }

    /// Sets the node's clock. Only the first call has an effect.
    pub(crate) fn use_clock(&self, clock: Arc<dyn Clock>) {
        self.clock.get_or_init(|| clock);
    }

    /// Reads the node's monotonic clock. Returns zero until the clock is set.
    pub(crate) fn monotonic_time(&self) -> Duration {
        self.clock.get().map_or(Duration::ZERO, |clock| clock.monotonic())
    }

    /// Returns the time that a query handler sees: the node's wall-clock time, but at least `logged`. `logged` is the
    /// time of the shard's last command, which may be long ago.
    pub(crate) fn query_time(&self, logged: LogTime) -> LogTime {
        self.clock.get().map_or(logged, |clock| clock.wall().max(logged))
    }

    /// Sets the function that returns the newest version of a module that all nodes support.
    pub(crate) fn learn_versions_from(&self, in_use: VersionInUse) {
        *self.in_use.write() = Some(in_use);
    }

    /// Returns the version of the module that the cluster may use, or `None` while this node's agents are not running.
    pub(crate) fn in_use(&self, module: &str) -> Option<InUse> {
        self.in_use.read().as_ref()?(module)
    }

    pub(crate) fn hook(&self, module: &str) -> Option<&Arc<dyn AnyHook>> {
        self.hooks.get(module)
    }

    pub(crate) fn sink_of(&self, name: &str) -> Option<&AnySink> {
        self.sinks.get(name)
    }

    pub(crate) fn is_retired(&self, module: &str) -> bool {
        self.retired.contains(module)
    }

    pub(crate) fn shared_module(&self, name: &str) -> Option<Arc<dyn Module>> {
        self.modules.get(name).cloned()
    }

    pub fn module(&self, name: &str) -> Option<&dyn Module> {
        self.modules.get(name).map(AsRef::as_ref)
    }
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.modules.keys()).finish()
    }
}

/// A type-erased module: the methods of an [`Agent`] type, with encoded arguments and results.
pub trait Module: Send + Sync {
    fn name(&self) -> &'static str;
    fn version(&self) -> u32;
    fn query_version(&self) -> u32;
    fn keeps_refused_effects(&self) -> bool;

    fn max_collection_bytes(&self) -> u64;
    /// The version of the cluster's data formats that the module needs.
    fn forms(&self) -> u32;
    /// The version of the cluster's data formats that the module's newest version needs.
    fn newest_version_forms(&self) -> u32;
    /// The module that nodes run in place of this one, if there is one.
    fn successor(&self) -> Option<&'static dyn Module>;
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
        public_sinks: &BTreeSet<String>,
    ) -> Result<(), AgentError>;
    /// The oldest version whose commands the module can read. It can also read the commands of all later versions.
    fn oldest(&self) -> u32;
    /// Checks that a state can be read.
    fn check(&self, id: &AgentId, state: StoredState<'_>) -> Result<(), HandlerError>;
    fn command(
        &self,
        inputs: Inputs<'_>,
        state: Option<StoredState<'_>>,
        command: (u32, &[u8]),
        caller: &Caller,
    ) -> Result<HandlerOutcome, HandlerError>;
    /// Decodes a reply for [`Self::insert_reply`] of the calling agent's module.
    fn reply_for_agent(&self, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError>;

    /// Completes a command with another agent's reply, and encodes it in the newest version.
    fn insert_reply(&self, command: (u32, &[u8]), reply: Box<dyn Any>) -> Result<Vec<u8>, HandlerError>;

    /// Converts a command from version `from` to the format of version `to`, which is usually an earlier one.
    fn downgrade(&self, from: u32, to: u32, command: &[u8]) -> Option<Vec<u8>>;
    /// If this is a built-in module, converts a command of an earlier `version` to the newest one. The public types of
    /// such a module may be those of its first version. A command of that version would store the state in that
    /// version, too, and lose what only the newest version can record.
    fn raised_command(&self, version: u32, command: &[u8]) -> Option<Vec<u8>> {
        let is_outdated = version < self.version() && self.newest_version_forms() > self.forms();
        is_outdated.then(|| self.downgrade(version, self.version(), command)).flatten()
    }
    /// Converts a command to the oldest format that can represent it. For a given command, the resulting bytes are the
    /// same in every version of the module. Nodes compare a hash of these bytes to recognize a retry of the command.
    /// This works even if the retry comes from a node that runs a different version. Returns `None` if no earlier
    /// format can represent the command.
    fn oldest_form(&self, command: &[u8]) -> Option<Vec<u8>>;
    /// Converts a reply from any version's format to the module's current format.
    fn read_reply(&self, reply: Vec<u8>) -> Result<Vec<u8>, HandlerError>;
    fn timeout(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        outbox: Option<&Outbox>,
    ) -> Result<HandlerOutcome, HandlerError>;
    /// Whether the module can answer queries of `version` on a state of the version `state`.
    fn answers(&self, version: u32, state: u32) -> bool;
    /// Runs a query. The answer is encoded for the same version as the query.
    fn query(&self, inputs: Inputs<'_>, state: StoredState<'_>, query: (u32, &[u8])) -> Result<Vec<u8>, HandlerError>;
    /// Prepares a query for a node that has refused its version; see `conversions::adapt_query`.
    fn adapt_query(&self, refused: u32, theirs: u32, query: &[u8]) -> Option<(u32, Vec<u8>)>;
    /// Converts an answer from the format of the earlier `version` to the module's current format.
    fn read_answer(&self, version: u32, answer: Vec<u8>) -> Result<Vec<u8>, HandlerError>;
    /// Whether the module uses `versions!`, which describes its types in full. For other modules, only the encoded size
    /// of each type is known.
    fn knows_versions(&self) -> bool;
    /// Describes the types that the module stores and sends, in all known versions.
    fn types(&self) -> Vec<ModuleType>;
}

/// The maximum number of earlier versions that [`oldest_read`] tries.
const MAX_OLDER_VERSIONS: usize = 256;

struct TypedModule<A>(PhantomData<fn() -> A>);

impl std::fmt::Debug for dyn Module {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Module(version {})", self.version())
    }
}

/// Like [`module_of`], but returns an `Arc`, for callers that need to own the module.
pub(crate) fn shared_module_of<A: Agent>() -> Arc<dyn Module> {
    Arc::new(TypedModule::<A>(PhantomData))
}

/// Returns the type-erased module of `A`. `A` does not have to be registered.
pub(crate) fn module_of<A: Agent>() -> &'static dyn Module {
    &TypedModule::<A>(PhantomData)
}

/// A module that runs in place of another one.
#[allow(missing_debug_implementations, reason = "programs cannot name this type")]
pub struct Successor(pub(crate) &'static dyn Module);

impl Successor {
    pub fn of<A: Agent>() -> Self {
        Self(module_of::<A>())
    }
}

/// Returns the module's former code (`Upgrade`), if that code knows this version.
fn former<A: Agent>(version: u32) -> Option<&'static dyn Module> {
    A::former().map(|former| former.0).filter(|former| version <= former.version())
}

/// Whether a state of this version can be converted only together with its collections.
pub fn needs_rows_to_convert<A: Agent>(version: u32) -> bool {
    former::<A>(version).is_some_and(|former| former.forms() >= crate::forms::ROWS_FORMS)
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

    fn keeps_refused_effects(&self) -> bool {
        A::KEEPS_REFUSED_EFFECTS
    }

    fn max_collection_bytes(&self) -> u64 {
        A::MAX_COLLECTION_BYTES
    }

    fn forms(&self) -> u32 {
        A::FORMS
    }

    fn successor(&self) -> Option<&'static dyn Module> {
        A::successor().map(|successor| successor.0)
    }

    fn newest_version_forms(&self) -> u32 {
        A::NEWEST_VERSION_FORMS
    }

    fn runs_when_full(&self, command: &[u8]) -> bool {
        read_command::<A>(A::VERSION, command).is_ok_and(|command| A::runs_when_full(&command))
    }

    fn check_caller(
        &self,
        id: &AgentId,
        (version, command): (u32, &[u8]),
        caller: &Caller,
        public_sinks: &BTreeSet<String>,
    ) -> Result<(), AgentError> {
        // A command that cannot be decoded passes this check. A later step refuses that command, with a more helpful
        // error.
        let refusal = || refusal::<A>(&read_command::<A>(version, command).ok()?, caller, public_sinks);
        match catch_panic(id, refusal) {
            Ok(None) => Ok(()),
            Ok(Some(reason)) => Err(AgentError::Malformed { module: A::MODULE.to_owned(), reason }),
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

    fn command(
        &self,
        inputs: Inputs<'_>,
        state: Option<StoredState<'_>>,
        (version, command): (u32, &[u8]),
        caller: &Caller,
    ) -> Result<HandlerOutcome, HandlerError> {
        if let Some(former) = former::<A>(state.map_or(version, |state| state.version.max(version))) {
            return former.command(inputs, state, (version, command), caller);
        }
        let (outcome, rows) = calling::command::<A>(inputs, state, (version, command), caller)?;
        Ok(HandlerOutcome {
            rows: rows.changes_since(inputs.rows.unwrap_or(&Rows::default())).map(Box::new),
            ..outcome
        })
    }

    fn reply_for_agent(&self, reply: Vec<u8>) -> Result<Box<dyn Any>, HandlerError> {
        if let Some(former) = former::<A>(conversions::split_reply(&reply).0) {
            return former.reply_for_agent(reply);
        }
        decode(&self.read_reply(reply)?)
            .map(A::reply_for_agent)
            .map_err(|error| HandlerError::Malformed(error.to_string()))
    }

    fn insert_reply(&self, (version, command): (u32, &[u8]), reply: Box<dyn Any>) -> Result<Vec<u8>, HandlerError> {
        let mut command = read_command::<A>(version, command).map_err(unable)?;
        let other_type =
            || HandlerError::Malformed("the reply does not have the type of the `#[reply]` argument".into());
        A::insert_reply(&mut command, reply).ok_or_else(other_type)?;
        encode_to_vec(&command).map_err(failed)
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

    fn timeout(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        outbox: Option<&Outbox>,
    ) -> Result<HandlerOutcome, HandlerError> {
        former::<A>(state.version)
            .map_or_else(|| firing::timeout::<A>(inputs, state, outbox), |former| former.timeout(inputs, state, outbox))
    }

    fn answers(&self, version: u32, state: u32) -> bool {
        former_for_query::<A>(version, state).is_some() || conversions::answers::<A>(version)
    }

    fn query(
        &self,
        inputs: Inputs<'_>,
        state: StoredState<'_>,
        (version, query): (u32, &[u8]),
    ) -> Result<Vec<u8>, HandlerError> {
        if let Some(former) = former_for_query::<A>(version, state.version) {
            return former.query(inputs, state, (version, query));
        }
        let query = conversions::read_query::<A>(version, query)?;
        let answer = catch_panic(inputs.id, || calling::query::<A>(inputs, state, query))??;
        conversions::write_answer::<A>(version, &answer)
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
}

/// Returns the reason why `caller` may not send this command, if there is one.
fn refusal<A: Agent>(command: &A::Command, caller: &Caller, public_sinks: &BTreeSet<String>) -> Option<String> {
    if A::is_internal_command(command) && !matches!(caller, Caller::Program | Caller::Agent(_) | Caller::Sink(_)) {
        return Some(format!("the method is `#[internal]`, so {caller} {NOT_ALLOWED}"));
    }
    if !A::allows(caller, command) {
        return Some(format!("{caller} {NOT_ALLOWED}"));
    }
    if matches!(caller, Caller::Program | Caller::Agent(_)) {
        return None;
    }
    let sink = A::named_sinks(command).into_iter().find(|sink| !public_sinks.contains(*sink))?;
    let shown: String = sink.chars().take(MAX_NAME_BYTES).collect();
    Some(format!("this node has no HTTP sink {shown:?}: correct the name, or start the nodes with --sink NAME=URL"))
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
pub(super) fn catch_panic<T>(id: &AgentId, handler: impl FnOnce() -> T) -> Result<T, HandlerError> {
    catch_unwind(AssertUnwindSafe(handler)).map_err(|panic| {
        if let Some(error) = panic.downcast_ref::<HandlerError>() {
            return error.clone();
        }
        let reason = panic_message(panic.as_ref());
        // The default of `Agent::handle_command` has to panic, because it cannot make up a reply.
        if reason.ends_with("implement Agent::handle_command") {
            return failed(format!("{reason}, handle_command_at or handle_command_from"));
        }
        HandlerError::Failed(format!("the code of agent {id} panicked: {reason}"))
    })
}

pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&'static str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests;
