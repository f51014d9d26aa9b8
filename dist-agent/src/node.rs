//! The node program and its command line. The *fleet* runs the node's Raft groups, *keyspaces* are sharded key-value
//! maps, and *(live) workers* are supervised async tasks that are not replicated. The parts of a node start and stop in
//! this order:
//!
//! ```text
//!   start: HTTP port --> fleet --> keyspaces --> (wait to join the cluster) --> agents --> serving --> own code
//!   stop:  report "not ready" --> own code --> HTTP finishes open requests --> agents --> keyspaces --> fleet
//! ```
//!
//! *Own code* stands for the tasks and the workers that the program has added. The child processes of `--app` start
//! before all these parts, and stop after them.

pub mod modules;
#[cfg(feature = "workers")]
mod workers;
#[cfg(test)]
mod own_code_tests;
mod program;
mod app_test;
mod app;
mod server;
mod app_rollout;
mod own_code;
mod http_sink;
pub(crate) mod cli;
mod http;
mod certificates;
mod host_names;
mod traces;
mod threads;
mod current_task;
mod settings;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use dist_agent_core::agent::effects::{Delivery, NotDelivered, Sink, SinkAnswer};
use dist_agent_core::agent::hook::AgentHook;
use dist_agent_core::agent::listeners::Tells;
use dist_agent_core::agent::methods::{Methods, Unsent};
use dist_agent_core::agents::Agents;
use dist_agent_core::generated::show_state;
use dist_agent_core::state_machine::registry::{RegisterError, Registry, RegistryBuilder};
use dist_agent_json::codec::{Codecs, to_json};
use serde::Serialize;

use self::current_task::{TrackedSink, track_sink};
use self::own_code::OwnCode;

pub use self::http::EndUser;
pub use self::own_code::NodeHandle;
pub use dist_agent_auth::{SignError, UserGrant};
pub use dist_agent_json::codec::HttpAgent;

/// The web framework for the routes of [`NodeBuilder::router`], in the version that the node uses.
pub use axum;

/// The entry point for a program that runs a node with your own agents.
///
/// ```no_run
/// use dist_agent::{Node, modules::Counter};
///
/// fn main() -> std::process::ExitCode {
///     Node::builder().agent::<Counter>().main()
/// }
/// ```
#[derive(Debug)]
pub struct Node {}

/// Collects the modules (agent types) of a node. Registration errors are reported by [`NodeBuilder::main`].
#[must_use]
#[derive(Default)]
pub struct NodeBuilder {
    modules: RegistryBuilder,
    codecs: Codecs,
    /// The program's functions are not `Sync`, so the mutex is needed to make the builder `Sync`.
    own: Mutex<OwnCode>,
    has_built_in_modules: bool,
}

impl Node {
    /// Makes a builder for a node without modules.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }
}

impl NodeBuilder {
    /// Adds an agent type. Every node of a cluster needs the same types.
    pub fn agent<A: HttpAgent>(mut self) -> Self {
        if self.modules.add(|registry| registry.register::<A>()) {
            self.serve::<A>();
        }
        self
    }

    /// Adds an agent type with a hook. A hook is your own code that runs after each command or timeout, on the leader
    /// of the agent's shard.
    pub fn agent_with<A: HttpAgent>(mut self, hook: impl AgentHook<A>) -> Self {
        if self.modules.add(|registry| registry.register_with::<A>(hook)) {
            self.serve::<A>();
        }
        self
    }

    /// Declares a job, which calls a method of one agent at the times of a cron expression; see
    /// [`AgentsBuilder::job`](crate::AgentsBuilder::job).
    pub fn job<A: Methods + Default>(
        mut self,
        name: &str,
        (quota, key): (&str, &str),
        (cron, zone): (&str, &str),
        call: impl FnOnce(A::Internal<Unsent>) -> A::Command,
    ) -> Self {
        self.modules.add(|registry| {
            registry.job::<A>(name, (quota, key), (cron, zone), call);
            Ok(())
        });
        self
    }

    /// Adds the conversions from and to JSON for a registered agent type.
    fn serve<A: HttpAgent>(&mut self) {
        self.codecs.insert::<A>();
        self.modules.add(|registry| {
            registry.shown_replies.insert(A::MODULE, |reply| Some(to_json::<A::Reply>(reply).ok()?.to_string()));
            registry.shown_answers.insert(A::MODULE, |answer| Some(to_json::<A::Answer>(answer).ok()?.to_string()));
            Ok(())
        });
    }

    /// Makes the state of each agent of this type visible to HTTP clients that have the role `read`. The state is shown
    /// as JSON in `GET /v1/agents/{quota}/{module}/{key}`, and on the web page. The type must implement serde's
    /// `Serialize`, which [`messages!`](crate::messages) derives. Do not call this method for a type whose states hold
    /// secrets. Searches may then name its fields. Clients with the role `admin` also see the commands, replies and states in the agents' histories.
    ///
    /// ```no_run
    /// # use dist_agent::{Node, modules::Counter};
    /// let node = Node::builder().agent::<Counter>().show_state::<Counter>();
    /// ```
    pub fn show_state<A: HttpAgent + Serialize>(mut self) -> Self {
        self.codecs.show::<A>();
        self.modules.add(|registry| {
            registry.add_view(A::MODULE, show_state::<A>);
            Ok(())
        });
        self
    }

    /// Allows HTTP clients with the role `read` to listen to the agents of this type. The route
    /// `GET /v1/agents/{quota}/{module}/{key}/listen` sends one server-sent event for each message that the agent
    /// publishes with [`Outcome::tell`](crate::Outcome::tell).
    pub fn listeners<A: Tells<Message: Serialize>>(mut self) -> Self {
        self.codecs.show_messages::<A>();
        self
    }

    /// Adds a sink. A sink is code that you write to pass data from agents to an external system. Agents send data to
    /// the sink with [`Effect::deliver`](crate::Effect::deliver). Every node needs the same sinks.
    pub fn sink(mut self, name: &str, sink: impl Sink) -> Self {
        self.modules.add(|registry| registry.sink(name, TrackedSink::new(name, sink)));
        self
    }

    /// Adds a sink that is an async function, as [`AgentsBuilder::sink_fn`](crate::AgentsBuilder::sink_fn) does.
    /// `patience` is the time limit for one call. The flag `--sink-patience` overrides it.
    pub fn sink_fn<F: Future<Output = Result<SinkAnswer, NotDelivered>> + Send + 'static>(
        mut self,
        name: &str,
        patience: Duration,
        sink: impl Fn(Agents, Delivery) -> F + Send + Sync + 'static,
    ) -> Self {
        let (sink, tracked_name) = (Arc::new(sink), Arc::<str>::from(name));
        let tracked = move |agents, delivery| {
            let (sink, name) = (sink.clone(), tracked_name.clone());
            async move { track_sink(&name, || sink(agents, delivery)).await }
        };
        self.modules.add(|registry| registry.sink_fn(name, patience, tracked));
        self
    }

    /// Adds a sink that gets several deliveries in one call, as
    /// [`AgentsBuilder::sink_batch_fn`](crate::AgentsBuilder::sink_batch_fn) does.
    pub fn sink_batch_fn<F: Future<Output = Result<(), NotDelivered>> + Send + 'static>(
        mut self,
        name: &str,
        patience: Duration,
        max_items: usize,
        sink: impl Fn(Agents, Vec<Delivery>) -> F + Send + Sync + 'static,
    ) -> Self {
        let (sink, tracked_name) = (Arc::new(sink), Arc::<str>::from(name));
        let tracked = move |agents, batch| {
            let (sink, name) = (sink.clone(), tracked_name.clone());
            async move { track_sink(&name, || sink(agents, batch)).await }
        };
        self.modules.add(|registry| registry.sink_batch_fn(name, patience, max_items, tracked));
        self
    }

    /// Declares that a module has no agents any more, and that its code is permanently removed. If the log still
    /// contains commands for the module, they then have no effect. Without this call, a replica stops when it reaches a
    /// command for an unknown module. Skipping the command could make the replicas diverge, because other nodes may
    /// still know the module and run the command.
    pub fn retire(mut self, module: &str) -> Self {
        self.modules.add(|registry| registry.retire(module));
        self
    }

    /// Adds the built-in [modules] of the `dist-agent` program: counter, register, log, lease, timer, list, schedule,
    /// topic and budget. If your program has its own module with one of the last four names, yours is used instead.
    pub fn built_in_modules(mut self) -> Self {
        self.has_built_in_modules = true;
        self.agent::<modules::Counter>()
            .agent::<modules::Register>()
            .agent::<modules::Log>()
            .agent::<modules::Lease>()
            .agent::<modules::SinkTimer>()
            .show_state::<modules::Counter>()
            .show_state::<modules::Register>()
            .show_state::<modules::Log>()
            .show_state::<modules::Lease>()
    }

    /// Runs the program with the arguments of its command line. The exit code is 0 after success, 1 after a failure,
    /// and 2 for an invalid command line.
    ///
    /// If only one or two cores are available, the node runs live workers, sinks and its own tasks on a single thread.
    /// Code that blocks this thread stalls the whole node, so run such code with `tokio::task::spawn_blocking`. The
    /// flag `--threads several` makes the node use several threads regardless of the number of cores.
    pub fn main(self) -> ExitCode {
        program::main(self)
    }

    /// Finishes registering the built-in modules. This must run after the program has registered its own modules.
    /// Calling this method again changes nothing.
    fn completed(mut self) -> Self {
        if !self.has_built_in_modules {
            return self;
        }
        if !self.modules.has_name(<modules::Budget as dist_agent_core::agent::Agent>::MODULE) {
            self = self.agent::<modules::Budget>().show_state::<modules::Budget>();
        }
        if !self.modules.has_name(<modules::Topic as dist_agent_core::agent::Agent>::MODULE) {
            self = self.agent::<modules::Topic>().show_state::<modules::Topic>().listeners::<modules::Topic>();
        }
        if !self.modules.has_name(<modules::JsonList as crate::Agent>::MODULE) {
            self = self.agent::<modules::JsonList>().show_state::<modules::JsonList>();
        }
        if !self.modules.has_name(<modules::Schedule as crate::Agent>::MODULE) {
            self = self.agent::<modules::Schedule>().show_state::<modules::Schedule>().listeners::<modules::Schedule>();
        }
        // The node runs version 2 of the module `timer`, whose state type is `SinkTimer`. The program may have called
        // `show_state` with `Timer`, the type of version 1, which cannot read these states. So override that call.
        self.show_state::<modules::SinkTimer>()
    }

    fn parts(mut self) -> Result<(Arc<Registry>, Codecs, OwnCode), RegisterError> {
        self = self.completed();
        Ok((self.modules.build()?, self.codecs, self.own.into_inner()))
    }
}

impl std::fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeBuilder").field("modules", &self.modules).finish()
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_core::agent::{Agent, Outcome};
    use dist_agent_core::id::AgentId;

    use super::*;

    crate::messages! { struct OwnBudget; }

    impl Agent for OwnBudget {
        const MODULE: &'static str = "budget";
        const VERSION: u32 = 7;
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
            Outcome::keep(())
        }

        fn handle_query(&self, _: &AgentId, (): ()) {}
    }

    #[test]
    fn a_program_with_its_own_module_named_budget_keeps_that_module() {
        let version = |builder: NodeBuilder| builder.parts().unwrap().0.module("budget").map(|module| module.version());
        let built_in = || Node::builder().built_in_modules();
        assert_eq!(version(built_in()), Some(2));
        assert_eq!(version(built_in().agent::<OwnBudget>()), Some(7));
        assert_eq!(version(built_in().retire("budget")), None);
    }
}
