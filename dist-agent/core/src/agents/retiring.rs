//! Refuses a program that has retired a version too early, and spreads the record of retirements (`retirements.rs`).
//!
//! ```text
//!   in use --`ctl convert` begins--> floor raised --no old data left--> converted --all expired and purged--> retired
//!      ^----------------------- a restore or a rewind may have brought old data back ---------------------------'
//! ```
//!
//! A node publishes an entry only after it has stored it, and its handlers obey it.

use std::time::Duration;

use raft_fleet::info::NodeInfo;
use raft_fleet::{Fleet, FleetBuilder};
use raft_kv::run_blocking;
use rafted_value::LogTime;
use versioned_types::FIRST_VERSION;

use super::nodes::{CONVERTED_ATTRIBUTE, Nodes, UNCHECKED_ATTRIBUTE, oldest_state_of, retirements_of};
use super::{Agents, Inner, invalid};
use crate::agent::module::Module;
use crate::agent::versions::known_types::KnownTypes;
use crate::error::AgentError;
use crate::state_machine::local_state::retirements::{Entries, Retirement, newest, text};
use crate::state_machine::registry::Registry;

/// The pause after a failure to store or publish the record.
const RETRY: Duration = Duration::from_secs(5);

/// How long a starting node waits for the cluster's latest record.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

fn modules(registry: &Registry) -> impl Iterator<Item = &'static dyn Module> {
    registry.modules().filter_map(|name| registry.module(name))
}

/// Whether attributes or former code can be deleted from a module after a conversion. A built-in module keeps them.
pub(super) fn has_old_versions(module: &dyn Module) -> bool {
    module.knows_versions() && module.version() > FIRST_VERSION && !module.properties().raises_commands
}

fn check(module: &dyn Module, entry: Retirement, place: &str) -> Result<(), String> {
    let (name, first, version) = (module.name(), module.retired_before(), module.version());
    if first > entry.oldest {
        return Err(format!(
            "this program has retired the versions of module {name:?} before {first}, but {place} may still have data \
             of version {}: start the program that still has the attributes or the former code, and run \
             `ctl convert {name}` until it succeeds",
            entry.oldest
        ));
    }
    if version < entry.floor {
        return Err(format!(
            "this program has version {version} of module {name:?}, but `ctl convert` has converted its data to \
             version {0}: start a newer program. If you have deleted the attributes, write `oldest = {0}` in \
             `#[agent]`, or `versions!({0}..)`",
            entry.floor
        ));
    }
    Ok(())
}

/// Refuses a program that still converts some old versions by hand, but has dropped another one.
fn check_gaps(module: &dyn Module, entry: Retirement, types: &KnownTypes) -> Result<(), String> {
    let (name, needed) = (module.name(), entry.oldest..module.version());
    let is_dropped = |version: &u32| needed.contains(version) && !module.code_for(*version).reads_state(*version);
    let Some(version) = types.covered_versions(name).into_iter().find(is_dropped) else { return Ok(()) };
    Err(format!(
        "this program cannot read version {version} of module {name:?}, but this node may still have such data: read \
         it in `Agent::upgrade`, or start the previous program, and run `ctl convert {name}` until it succeeds"
    ))
}

/// Fails with one line for each refused module.
fn join_refusals(results: Vec<Result<(), String>>) -> Result<(), String> {
    let refusals = Vec::from_iter(results.into_iter().filter_map(Result::err));
    if refusals.is_empty() { Ok(()) } else { Err(refusals.join(".\n")) }
}

/// Compares the program with the data directory, and adds the node's attributes. Writes nothing.
pub(super) fn prepare(mut fleet: FleetBuilder, registry: &Registry) -> Result<FleetBuilder, String> {
    let mut types = KnownTypes::default();
    if let Some(directory) = fleet.directory() {
        registry.local.retirements.load(directory)?;
        types = KnownTypes::read(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    }
    let entries = registry.local.retirements.entries();
    let mut results = Vec::new();
    for module in modules(registry) {
        // Without an entry, only the types show what has run here. Under earlier releases, an agent on the trait may
        // have dropped its old versions long ago.
        let versions = types.state_versions(module.name()).into_iter();
        let oldest = if module.code_for(0).properties().has_rows { versions.min() } else { versions.max() };
        match entries.get(module.name()).copied().or(oldest.map(|oldest| Retirement { oldest, ..Retirement::NONE })) {
            Some(entry) => results.push(check(module, entry, "this node").and_then(|()| {
                entries.get(module.name()).map_or(Ok(()), |stored| check_gaps(module, *stored, &types))
            })),
            None if module.retired_before() > FIRST_VERSION => fleet = fleet.attribute(UNCHECKED_ATTRIBUTE, "1"),
            None => {}
        }
    }
    join_refusals(results)?;
    Ok(match attribute(registry) {
        Some(value) => fleet.attribute(CONVERTED_ATTRIBUTE, &value),
        None => fleet,
    })
}

/// Compares the program with the cluster's record, which a new node lacks, and which may have changed since its stop.
pub(crate) async fn check_cluster(fleet: &Fleet, registry: &Registry) -> Result<(), String> {
    if modules(registry).any(|module| module.retired_before() > FIRST_VERSION) {
        fleet.catch_up(CATCH_UP_TIMEOUT).await;
    }
    let nodes = fleet.nodes();
    join_refusals(modules(registry).map(|module| check_among(&nodes, registry, module)).collect())
}

fn check_among(nodes: &[NodeInfo], registry: &Registry, module: &dyn Module) -> Result<(), String> {
    let entries = newest(retirements_of(nodes).into_iter().chain(registry.local.retirements.entries()));
    let checked = nodes.iter().filter(|node| !node.attributes.contains_key(UNCHECKED_ATTRIBUTE));
    let oldest = checked.filter_map(|node| oldest_state_of(node, module.name())).max();
    let entry = entries.get(module.name()).copied().or(oldest.map(|oldest| Retirement { oldest, ..Retirement::NONE }));
    entry.map_or(Ok(()), |entry| check(module, entry, "the cluster"))
}

fn attribute(registry: &Registry) -> Option<String> {
    let mut entries = registry.local.retirements.entries();
    entries.retain(|_, entry| *entry != Retirement::NONE);
    (!entries.is_empty()).then(|| text(&entries))
}

/// Stores and publishes the newest of the program's first entries, the cluster's entries and `changed`.
async fn exchange(fleet: &Fleet, registry: &Registry, changed: Entries) -> Result<(), String> {
    let first =
        Entries::from_iter(modules(registry).filter(|module| has_old_versions(*module)).map(|module| {
            (module.name().to_owned(), Retirement { oldest: module.retired_before(), ..Retirement::NONE })
        }));
    let nodes = fleet.nodes();
    // `Agents::start` cannot refuse a new node. Its first entry must not tell the others that versions are retired.
    let known = registry.local.retirements.entries();
    for module in modules(registry) {
        if module.retired_before() > FIRST_VERSION && !known.contains_key(module.name()) {
            check_among(&nodes, registry, module)?;
        }
    }
    let all = newest(first.into_iter().chain(retirements_of(&nodes)).chain(changed));
    if newest(known.clone().into_iter().chain(all.clone())) != known {
        let local = registry.local.clone();
        run_blocking(move || local.retirements.adopt(all)).await.map_err(|error| error.to_string())?;
    }
    let value = attribute(registry);
    let is_outdated = |node: &NodeInfo| {
        node.name == fleet.name().as_str()
            && (node.attributes.get(CONVERTED_ATTRIBUTE) != value.as_ref()
                || node.attributes.contains_key(UNCHECKED_ATTRIBUTE))
    };
    if !nodes.iter().any(is_outdated) {
        return Ok(());
    }
    let changes = [(CONVERTED_ATTRIBUTE, value.as_deref()), (UNCHECKED_ATTRIBUTE, None)];
    fleet.set_attributes(changes).await.map_err(|error| error.to_string())
}

/// Brings the record of a node up to date whose program was accepted. Returns whether that has succeeded.
pub(super) async fn begin(fleet: &Fleet, registry: &Registry) -> bool {
    let result = exchange(fleet, registry, Entries::new()).await;
    result.inspect_err(|error| tracing::warn!(%error, "failed to record the converted versions; will retry")).is_ok()
}

pub(super) async fn follow(fleet: &Fleet, registry: &Registry) {
    let mut nodes = fleet.subscribe_nodes();
    loop {
        if !begin(fleet, registry).await || nodes.changed().await.is_err() {
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Reads and changes the cluster's record of retired versions.
#[derive(Clone, Copy)]
pub(super) struct Retirements<'a> {
    nodes: &'a Nodes,
    registry: &'a Registry,
    fleet: Option<&'a Fleet>,
}

impl<'a> Retirements<'a> {
    pub(super) fn new(agents: &'a Agents) -> Self {
        let Inner { nodes, registry, .. } = &*agents.inner;
        Self { nodes, registry, fleet: agents.fleet() }
    }

    pub(super) fn own_node(self, module: &str) -> Result<&'a Fleet, AgentError> {
        self.fleet
            .ok_or_else(|| invalid(module, "a client cannot convert old data, or bring it back: use `ctl`".into()))
    }

    pub(super) async fn set_retirement(self, module: &str, entry: Retirement) -> Result<(), AgentError> {
        let changed = Entries::from([(module.to_owned(), entry)]);
        let result = exchange(self.own_node(module)?, self.registry, changed).await;
        self.nodes.refresh();
        result.map_err(|error| AgentError::not_happened(format!("the conversion cannot be recorded: {error}")))
    }

    /// Returns the oldest version that all nodes read. The published one omits nodes that are ahead of a hold.
    pub(super) fn oldest_read(self, module: &str) -> u32 {
        let published = self.nodes.published().oldest_state(module).map_or(FIRST_VERSION, |(oldest, _)| *oldest);
        published.max(self.registry.oldest_state(module))
    }

    /// Takes back a module's conversion, because old data may return. Call this before that happens. Call it again
    /// afterwards, because a conversion may have begun in between.
    pub(super) async fn expect_old_data(self, module: &str) -> Result<(), AgentError> {
        let (entry, read) = (self.nodes.published().retirement(module), self.oldest_read(module));
        if entry.floor.max(entry.oldest) <= read {
            return Ok(());
        }
        tracing::warn!(module, "a restore or rewind may bring back old versions: run `ctl convert` again afterwards");
        // Skip rounds, so that this change wins against the concurrent last two steps of a conversion.
        let (round, floor, oldest) = (entry.round + 3, entry.floor.min(read), entry.oldest.min(read));
        let entry = Retirement { round, floor, converted_at: 0, oldest, replies_until: 0, ..entry };
        // Box this rarely needed future, because a restore calls this method for each agent.
        Box::pin(self.set_retirement(module, entry)).await
    }

    /// Like [`Self::expect_old_data`], for a rewind to the time `to`.
    pub(super) async fn expect_data_of(self, module: &str, to: LogTime) -> Result<(), AgentError> {
        let converted_at = self.nodes.published().retirement(module).converted_at;
        if (1..=to.as_millis()).contains(&converted_at) { Ok(()) } else { self.expect_old_data(module).await }
    }
}
