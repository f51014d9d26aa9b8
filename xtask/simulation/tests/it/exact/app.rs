//! An app in three releases. The nodes run the production modules and sinks, and only the runners are simulated.

mod runner;
pub mod till;
pub mod task_runner;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dist_agent::IdempotencyKey;
use dist_agent::agent::indexes::Index;
use dist_agent::agent::module::Module as _;
use dist_agent::agents::Searches;
use dist_agent::agents::finding::Selection;
use dist_agent::state_machine::registry::Registry;
use dist_agent::{AgentError, AgentId, Agents, AgentsConfig};
use dist_agent_app::module::{AppModule, RustModules, modules};
use dist_agent_app::pool::Pool;
use dist_agent_app::tasks;
use dist_agent_app::versions::TypeRecord;
use raft_fleet::FleetBuilder;
use raft_kv::KeyedTypes;
use serde_json::Value;

pub use self::agent::Relay;
use self::task_runner::{HANG, Outside};
use self::till::Release;
use super::requests::TIMEOUT;

pub const MODULE: &str = "diary";
/// The key of the agent that the method `write` calls, and of the [`Relay`].
pub const PARTNER: &str = "partner";
/// The time limit of the task [`HANG`]. The other tasks have the default, which needs claims.
const SHORT_PATIENCE: Duration = Duration::from_secs(2);

pub struct App {
    /// The runner and the modules of each release.
    programs: [(Arc<Pool>, Vec<&'static AppModule>); 3],
    /// The release for each node's next start, if it is not the first one.
    installed: RefCell<BTreeMap<usize, Release>>,
    pub outside: Arc<Outside>,
}

impl App {
    pub fn start() -> Self {
        let program = |pool: Arc<Pool>| (pool.clone(), modules(&pool, Arc::new(NoRustModules)).unwrap());
        let programs = Release::ALL.map(runner::start).map(program);
        Self { programs, installed: RefCell::default(), outside: Arc::default() }
    }

    pub fn release(&self, node: usize) -> Release {
        self.installed.borrow().get(&node).copied().unwrap_or(Release::Euros)
    }

    pub fn install(&self, node: usize, release: Release) {
        self.installed.borrow_mut().insert(node, release);
    }

    /// Adds a starting node's release, with the steps of the node's program.
    pub fn register(
        &self,
        node: usize,
        directory: &Path,
        registry: &mut Registry,
        config: AgentsConfig,
    ) -> AgentsConfig {
        let ((pool, modules), outside) = (&self.programs[self.release(node) as usize], self.outside.clone());
        TypeRecord::check(pool.manifest(), directory).unwrap().store().unwrap();
        modules.iter().for_each(|module| module.register(registry).unwrap());
        registry.register::<Relay>().unwrap();
        let start = Arc::new(move |calls| task_runner::start(outside.clone(), calls));
        tasks::register_simulated(pool, registry, start).unwrap();
        tasks::configure(pool.manifest(), config.with_sink_patience(Some(HANG), SHORT_PATIENCE).unwrap())
    }

    /// Compares a release with a node's data directory, but does not start it.
    pub fn try_release(&self, node: FleetBuilder, release: Release) -> Result<(), String> {
        let mut registry = Registry::new();
        self.programs[release as usize].1.iter().for_each(|module| module.register(&mut registry).unwrap());
        let registered = Agents::register(node, KeyedTypes::new(), Arc::new(registry), &AgentsConfig::default());
        registered.map(drop).map_err(|error| error.to_string())
    }

    /// Returns the only index of a class, which is the same in all releases.
    pub fn index_of(&self, class: &str) -> Index {
        self.programs[0].1.iter().find(|module| module.name() == class).unwrap().indexes().remove(0)
    }
}

pub fn key(serial: u64) -> IdempotencyKey {
    format!("diary:{serial}").parse().unwrap()
}

/// Sends a command, which the node's own release encodes.
pub async fn send(agents: Agents, id: AgentId, command: Value, serial: u64) -> Result<Value, AgentError> {
    let module = agents.registry().module(id.module()).unwrap();
    let encoded = module.versioned_command(command.to_string().as_bytes());
    // A node with a newer release may know the method.
    let (_, command) = encoded.map_err(|error| AgentError::not_happened(error.to_string()))?;
    let reply = agents.command_bytes(&id, command, Some(key(serial)), TIMEOUT).await?;
    Ok(serde_json::from_slice(&reply).unwrap())
}

pub async fn query_view(agents: Agents, id: AgentId) -> Result<Value, AgentError> {
    let answer = agents.query_bytes(&id, br#"{"view":{}}"#.to_vec(), TIMEOUT).await?;
    Ok(serde_json::from_slice(&answer).unwrap())
}

pub async fn search(agents: Agents, mut selection: Selection) -> Result<Vec<Vec<u8>>, AgentError> {
    let mut terms = Vec::new();
    loop {
        let page = Searches::new(&agents).find_page(&selection, None).await?;
        terms.extend(page.rows.into_iter().map(|row| row.value));
        selection.cursor = page.next;
        if selection.cursor.is_none() {
            return Ok(terms);
        }
    }
}

struct NoRustModules;

impl RustModules for NoRustModules {
    fn command(&self, _: &str, _: &[u8]) -> Option<Result<Vec<u8>, String>> {
        None
    }

    fn reply(&self, _: &str, _: &[u8]) -> Option<String> {
        None
    }
}

#[dist_agent::agent("relay")]
mod agent {
    use dist_agent::Context;

    use super::MODULE;

    /// Calls a diary from Rust. Such a call is stored without a version.
    #[derive(Default)]
    pub struct Relay {
        pub last: u64,
    }

    impl Relay {
        pub fn pass(&mut self, cx: &mut Context<Self>, to: String, number: u64) {
            self.last = number;
            cx.call_app::<()>(MODULE, &to, "note", serde_json::json!({"value": {"relay": number}}));
        }
    }
}
