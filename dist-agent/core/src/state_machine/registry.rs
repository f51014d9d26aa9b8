//! The registry of modules (agent types), which maps each module's name to its type-erased code. `AgentCell`, the
//! replicated type of all agents, gets the registry from `Context::environment`, so no global variable is needed.

mod builder;
mod saved_types;
pub(crate) mod jobs;

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use rafted_value::Context;

use super::local_state::LocalState;
use super::local_state::generations::Generation;
use crate::agent::Agent;
use crate::agent::effects::{AnySink, Sink};
use crate::agent::hook::{self, AgentHook, AnyHook};
use crate::agent::indexes::{Current, Index};
use crate::agent::module::{Module, module_of};
use crate::agent::named_sinks::HttpSinks;
use crate::agent::versions::conversions::ModuleType;
use crate::agent::versions::known_types::KnownTypes;
use crate::id::{IdError, check_name};
use crate::runner_gate::RunnerGate;
use crate::selecting::{Shape, ShowState, View};

pub use self::builder::RegistryBuilder;
pub use self::saved_types::{AppTypes, SavedTypes};

/// The modules that a node knows. All nodes of a cluster need the same modules. They are fixed once the node starts.
#[derive(Clone, Default)]
pub struct Registry {
    modules: BTreeMap<&'static str, &'static dyn Module>,
    /// For each module, the oldest version whose states it can read.
    oldest_states: BTreeMap<&'static str, u32>,
    /// The indexes of the modules that have any.
    indexes: BTreeMap<String, Vec<Index>>,
    /// The ways to read states as JSON.
    views: BTreeMap<&'static str, Arc<View>>,
    /// The gates of the modules whose code runs in other processes.
    pub(crate) runner_gates: BTreeMap<&'static str, &'static RunnerGate>,
    pub(crate) hooks: BTreeMap<&'static str, Arc<dyn AnyHook>>,
    sinks: BTreeMap<String, AnySink>,
    /// Those of the sinks that a command to a built-in module can name.
    pub http_sinks: HttpSinks,
    retired: BTreeSet<String>,
    pub(crate) jobs: jobs::Jobs,
    /// For each module that is served over HTTP, the function that writes its replies as JSON.
    pub shown_replies: BTreeMap<&'static str, ShowReply>,
    /// The same for the answers to queries.
    pub shown_answers: BTreeMap<&'static str, ShowReply>,
    app_types: Option<Arc<dyn AppTypes>>,
    /// Everything that changes while the node runs.
    pub local: Arc<LocalState>,
}

pub(crate) type ShowReply = fn(&[u8]) -> Option<String>;

/// The maximum total length of the type fingerprints that a node publishes.
const MAX_TYPE_NAMES_BYTES: usize = 4 << 10;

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
    /// The agent's crate was compiled without overflow checks.
    #[error(
        "the module {module:?} was compiled without overflow checks, so `+=` or `-=` could store a wrong number: write \
         `overflow-checks = true` under `[profile.release]` in the Cargo.toml of your workspace, and build again"
    )]
    Wraps {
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
        if !A::CHECKS_OVERFLOW {
            return Err(RegisterError::Wraps { module: A::MODULE });
        }
        self.add(module_of::<A>())
    }

    /// Adds a module that need not have a Rust type.
    pub fn add(&mut self, code: &'static dyn Module) -> Result<(), RegisterError> {
        let module = code.name();
        check_name("module", module)?;
        if code.version() == 0 {
            return Err(RegisterError::NoVersion { module });
        }
        if self.modules.contains_key(module) {
            return Err(RegisterError::Twice { module });
        }
        self.modules.insert(module, code);
        self.oldest_states.insert(module, code.oldest_state());
        self.runner_gates.extend(code.runner_gate().map(|gate| (module, gate)));
        self.views.extend(code.view().map(|view| (module, Arc::new(view))));
        let indexes = code.indexes();
        if !indexes.is_empty() {
            self.indexes.insert(module.to_owned(), indexes);
        }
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
    pub(crate) fn types(&self) -> KnownTypes {
        let mut known = KnownTypes::default();
        for (name, module) in &self.modules {
            for ModuleType { part, version, description, full } in module.types() {
                known.insert(name, version, part, description);
                known.insert_full(name, version, part, full);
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
        let _ = self.local.directory.set((directory.to_owned(), types.are_in(&before)));
        types.conflict_with(&before).map_or(Ok(()), Err)
    }

    /// Whether this node has already run this program, or another program with the same state and message types.
    pub(crate) fn has_run_here(&self) -> bool {
        self.local.directory.get().is_some_and(|(_, has_run)| *has_run)
    }

    /// Stores the types in the data directory, so that later programs can compare their types with the stored ones.
    pub(crate) fn store_types(&self) -> Result<(), String> {
        let Some((directory, _)) = self.local.directory.get() else { return Ok(()) };
        self.types().write(directory).map_err(|error| {
            format!(
                "the types of the modules cannot be recorded in {}, so a later program could misread their data: \
                 {error}. Make room there, or correct the permissions",
                directory.display()
            )
        })
    }

    /// The indexes of a module. An unknown module has none.
    pub fn indexes(&self, module: &str) -> &[Index] {
        self.indexes.get(module).map(Vec::as_slice).unwrap_or_default()
    }

    pub(crate) fn current_indexes(&self, module: &str) -> Current<'_> {
        let mark = self.local.generations.get(module).and_then(Generation::mark);
        Current { indexes: self.indexes(module), mark, rounds_decimals: self.rounds_decimals() }
    }

    /// Whether indexes must still round their decimals, so that the previous release can search them.
    pub fn rounds_decimals(&self) -> bool {
        self.local.rounds_decimals.load(SeqCst)
    }

    /// Adds a part of the program to its fingerprint, by which nodes see whether they all run the same one.
    pub fn add_program(&self, part: &[u8]) {
        self.local.program.fetch_xor(raft_kv::fingerprint(part), Relaxed);
    }

    /// Returns the way to read the states of a module as JSON.
    pub fn view(&self, module: &str) -> Option<&Arc<View>> {
        self.views.get(module)
    }

    /// Gives a view to a module that does not describe its states.
    pub fn add_view(&mut self, module: &'static str, show: ShowState) {
        self.views.entry(module).or_insert_with(|| View { shapes: vec![Shape::Any], show, is_stored: false }.into());
    }

    pub(crate) fn indexed_modules(&self) -> btree_map::Iter<'_, String, Vec<Index>> {
        self.indexes.iter()
    }

    pub(crate) fn hook(&self, module: &str) -> Option<&Arc<dyn AnyHook>> {
        self.hooks.get(module)
    }

    /// The names of the registered sinks.
    pub fn sink_names(&self) -> Vec<&str> {
        self.sinks.keys().map(String::as_str).collect()
    }

    pub(crate) fn sink_of(&self, name: &str) -> Option<&AnySink> {
        self.sinks.get(name)
    }

    pub(crate) fn is_retired(&self, module: &str) -> bool {
        self.retired.contains(module)
    }

    pub fn module(&self, name: &str) -> Option<&'static dyn Module> {
        self.modules.get(name).copied()
    }
}

/// Returns the running state of the node on which a command or query runs.
pub(super) fn local<'a>(context: &Context<'a>) -> Option<&'a LocalState> {
    // A trial must not publish its messages, or wake the sender of effects.
    Some(&context.environment::<Registry>().filter(|_| !context.is_trial())?.local)
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.modules.keys()).finish()
    }
}

#[cfg(test)]
mod tests;
