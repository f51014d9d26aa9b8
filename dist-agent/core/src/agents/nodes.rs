//! Each node publishes the versions of its modules (agent types) and its tick interval (the unit of timers) as node
//! attributes. A process that sends commands uses these attributes to encode each command in a format that every
//! replica can read.
//!
//! A replica stops (`Context::cannot_run`) when it reaches a command whose module or version it does not know. It
//! cannot skip the command, because other replicas may run it, and their states would diverge. Senders use the
//! attributes to avoid such commands. So a replica stops for this reason only if its node is started with a program
//! that is too old.
//!
//! The attributes also show whether a node is full (`data_limit.rs`), and which data formats the cluster writes. The
//! formats have a version number, called `forms`. A cluster *releases* new formats when it begins to write them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use raft_fleet::info::{NodeInfo, NodeState};
use raft_fleet::{Fleet, FleetBuilder, UpgradeRefused, awaits_first_release, held_note, is_upgrading, released_forms};
use rafted_value::Gate;
use tokio::time::Instant;

use crate::agents::data_limit::Room;
use crate::agents::published_indexes::{self, PublishedIndexes};
use crate::agents::{Agents, app_classes};
use crate::config::AgentsConfig;
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::state_machine::local_state::retirements::{self, Entries, Retirement};
use crate::state_machine::local_state::{DiskRoom, InUse};
use crate::state_machine::registry::Registry;

/// The attribute in which a node publishes its modules and their versions.
const MODULES_ATTRIBUTE: &str = "agents.modules";
/// The attribute in which a node lists the modules that have dropped support for old state versions. Each entry has the
/// oldest state version that the module can still read.
const STATES_ATTRIBUTE: &str = "agents.states";
/// The attribute in which a node publishes fingerprints of the types of its modules.
const TYPES_ATTRIBUTE: &str = "agents.types";
/// The attribute in which a node publishes the length of its ticks, in ms.
const TICK_ATTRIBUTE: &str = "agents.tick";
/// The attribute in which a node publishes the fingerprint of its jobs, if it has any.
const JOBS_ATTRIBUTE: &str = "agents.jobs";
/// The attribute in which a node publishes how far old versions are retired.
pub(super) const CONVERTED_ATTRIBUTE: &str = "agents.converted";
/// A new node has this attribute until it knows that its program has not retired a version too early. Senders ignore
/// such a node. Otherwise they would refuse the old agents, even after the node has refused to start.
pub const UNCHECKED_ATTRIBUTE: &str = "agents.unchecked";

/// The prefix of the text note that is stored with an *upgrade hold*. A hold keeps the cluster on its current data
/// formats, so that an upgrade can be rolled back. The rest of the note lists the module versions that stay in use
/// during the hold.
const HOLD_NOTE_PREFIX: &str = "modules ";
/// A placeholder for the node name in `VersionRange::newest`. That field normally names the node that limits a module's
/// version. If the limit comes from an upgrade hold, the field has this placeholder instead.
pub(crate) const UPGRADE_HOLD: &str = "(the held upgrade)";

/// How long attributes are cached. If a node with an older program joins the cluster, senders may not notice it for
/// this long. Meanwhile, that node may receive a command that it does not know, and its replica then stops.
const CACHE_LIFETIME: Duration = Duration::from_millis(250);

/// How long a node waits for the cluster's latest state, before it uses the state that it has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a client (a process that is not a node) waits for a recent change of the attributes to arrive. Unlike a
/// node, a client cannot ask for the cluster's latest state.
const CLIENT_LAG: Duration = Duration::from_millis(100);

/// The pause between two checks whether a new cluster has released its data formats.
const FIRST_RELEASE_POLL: Duration = Duration::from_millis(25);

/// A short-lived cache of the modules that all nodes publish.
#[derive(Debug)]
pub struct Nodes {
    source: Source,
    cache: Mutex<Option<(Instant, Arc<ClusterModules>)>>,
    upgrade: Mutex<SeenUpgrade>,
}

/// The upgrade to the newest data formats, as this process has seen it.
#[derive(Debug, Clone, Copy)]
enum SeenUpgrade {
    None,
    Pending,
    Finalized(Instant),
}

/// The source from which this process gets the attributes of nodes.
#[derive(Debug)]
pub(crate) enum Source {
    /// This process is a node. It reads its own modules from `registry`, because the cluster may not have recorded this
    /// node's attributes yet.
    Node { fleet: Fleet, registry: Arc<Registry>, config: AgentsConfig },
    /// This process is not a node.
    Client(raft_fleet::Client),
}

/// The combined attributes of all nodes.
#[derive(Debug, Default, PartialEq)]
pub struct ClusterModules {
    modules: BTreeMap<String, VersionRange>,
    /// For each module, the oldest state version that all nodes can read, and the name of a node that cannot read older
    /// ones. A module has no entry if all of its state versions can be read. Computed by [`oldest_states`].
    oldest_states: BTreeMap<String, (u32, String)>,
    /// The length of a tick. A process that is not a node takes it from the first node that publishes it.
    pub(crate) tick_interval: Option<Duration>,
    /// Whether upgrades are on hold.
    is_held: bool,
    /// The version of the data formats that the cluster writes.
    forms: u32,
    /// Whether the cluster is new, and is about to switch to the newest data formats.
    pub(super) awaits_first_release: bool,
    /// Whether the cluster has run an older program, and still writes its data formats.
    is_upgrading: bool,
    pub(crate) room: Room,
    retirements: Entries,
    pub(super) indexes: PublishedIndexes,
    /// The distinct fingerprints of the nodes' jobs.
    pub(super) jobs: BTreeSet<Option<String>>,
}

/// The range of command versions that all nodes can run, for one module. Each field contains a version and the name of
/// a node. The node in `oldest` supports no older version, and the node in `newest` supports no newer version. The
/// version in `newest` is 0 if some node does not know the module.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VersionRange {
    pub(crate) oldest: (u32, String),
    pub(crate) newest: (u32, String),
}

/// Adds the node's module versions, type fingerprints and tick interval to its attributes.
pub(crate) fn publish(fleet: FleetBuilder, registry: &Registry, config: &AgentsConfig) -> FleetBuilder {
    let tick = config.tick_interval().as_millis().to_string();
    let fleet = fleet.attribute(MODULES_ATTRIBUTE, &registry.versions()).attribute(TICK_ATTRIBUTE, &tick);
    let fleet = fleet.attribute(TYPES_ATTRIBUTE, &registry.type_fingerprints());
    let mut fleet = published_indexes::publish(fleet, registry);
    if let Some(jobs) = registry.jobs.fingerprint() {
        fleet = fleet.attribute(JOBS_ATTRIBUTE, &jobs);
    }
    match registry.oldest_states() {
        oldest if oldest.is_empty() => fleet,
        oldest => fleet.attribute(STATES_ATTRIBUTE, &oldest),
    }
}

/// Compares this program's modules with those of each active node. Returns an error message if the same version of a
/// module has different state or message types in the two programs. In that case, this program must not join the
/// cluster.
pub(crate) fn type_conflict(nodes: &[NodeInfo], own: &str, registry: &Registry) -> Option<String> {
    let types = |text: &str| -> BTreeMap<String, String> {
        let each = text.split(',').filter_map(|one| one.rsplit_once(':'));
        each.map(|(version, types)| (version.to_owned(), types.to_owned())).collect()
    };
    // Skip the check on a restart: a program with the same types has already run on this node.
    if registry.has_run_here() {
        return None;
    }
    let known = types(&registry.type_fingerprints());
    let others = nodes.iter().filter(|node| node.state == NodeState::Active && node.name.as_str() != own);
    others.into_iter().find_map(|node| {
        let theirs = types(node.attributes.get(TYPES_ATTRIBUTE)?);
        let (module, _) =
            known.iter().find(|(module, types)| theirs.get(*module).is_some_and(|theirs| theirs != *types))?;
        let (module, version) = module.split_once(':')?;
        Some(format!(
            "version {version} of module {module:?} has other types here than on node {}: write `#[since({})]` \
             before what is new, so that the module gets a new version in this program",
            node.name,
            version.parse::<u32>().ok()?.saturating_add(1)
        ))
    })
}

impl Agents {
    /// The attributes that the cluster's nodes publish.
    #[doc(hidden)]
    pub fn nodes(&self) -> &Nodes {
        &self.inner.nodes
    }
}

impl Nodes {
    /// The error for a module that the nodes do not have. It lists the modules that all of them have.
    pub(crate) fn unknown_module(&self, module: &str) -> AgentError {
        let known = self.published().modules().map(str::to_owned).collect();
        AgentError::UnknownModule { module: module.to_owned(), known }
    }

    /// Refuses a request that needs an open `gate`, unless the cluster writes its data formats. `feature` names what
    /// needs them. In a new cluster, this method waits up to `timeout` until the formats are released.
    pub async fn require(&self, gate: Gate, feature: &str, timeout: Duration) -> Result<(), AgentError> {
        if self.published().is_open(gate) {
            return Ok(());
        }
        let deadline = rafted_value::deadline_in(timeout);
        let mut published = self.latest(timeout).await;
        while published.awaits_first_release && !published.is_open(gate) && Instant::now() < deadline {
            tokio::time::sleep_until(deadline.min(Instant::now() + FIRST_RELEASE_POLL)).await;
            published = self.refresh();
        }
        published.check(gate, feature)
    }

    /// Like [`Nodes::published`], but first waits for changes that have not reached this process yet. If the cluster
    /// does not answer in time, returns what this process knows.
    pub async fn latest(&self, timeout: Duration) -> Arc<ClusterModules> {
        match &self.source {
            Source::Node { fleet, .. } => drop(fleet.catch_up(timeout.min(CATCH_UP_TIMEOUT)).await),
            Source::Client(_) => tokio::time::sleep(timeout.min(CLIENT_LAG)).await,
        }
        self.refresh()
    }

    pub(super) fn refresh(&self) -> Arc<ClusterModules> {
        *self.cache.lock() = None;
        self.published()
    }
}

impl Nodes {
    pub(crate) fn new(source: Source) -> Self {
        let nodes = Self { source, cache: Mutex::default(), upgrade: Mutex::new(SeenUpgrade::None) };
        nodes.note_upgrade(&nodes.read_attributes());
        nodes
    }

    /// The modules that the nodes publish.
    pub fn published(&self) -> Arc<ClusterModules> {
        let mut cache = self.cache.lock();
        match &*cache {
            Some((at, modules)) if at.elapsed() < CACHE_LIFETIME => modules.clone(),
            _ => {
                let now = Arc::new(self.read_attributes());
                *cache = Some((Instant::now(), now.clone()));
                self.note_upgrade(&now);
                now
            }
        }
    }

    fn note_upgrade(&self, published: &ClusterModules) {
        let mut upgrade = self.upgrade.lock();
        *upgrade = match *upgrade {
            _ if published.is_upgrading => SeenUpgrade::Pending,
            SeenUpgrade::Pending => SeenUpgrade::Finalized(Instant::now()),
            seen => seen,
        };
    }

    /// Whether an upgrade is pending, or this process has seen its end within this `time`.
    pub(super) fn was_upgrading_within(&self, time: Duration) -> bool {
        match *self.upgrade.lock() {
            SeenUpgrade::None => false,
            SeenUpgrade::Pending => true,
            SeenUpgrade::Finalized(at) => at.elapsed() < time,
        }
    }

    /// Puts an upgrade on hold, or ends the hold.
    pub(crate) async fn hold_upgrade(&self, is_held: bool, timeout: Duration) -> Result<u32, UpgradeRefused> {
        let Source::Node { fleet, .. } = &self.source else { return Err(UpgradeRefused::NotANode) };
        let note = if is_held { self.read_attributes().held() } else { String::new() };
        fleet.hold_upgrade(is_held, &note, timeout).await
    }

    fn read_attributes(&self) -> ClusterModules {
        match &self.source {
            Source::Node { fleet, registry, config } => {
                let (name, modules, states) = (fleet.name().as_str(), registry.versions(), registry.oldest_states());
                let nodes = fleet.nodes();
                let room = Room::new(&nodes, || fleet.placement().replica_sets());
                let published = ClusterModules::new(nodes, Some((name, &modules, &states)));
                ClusterModules { tick_interval: Some(config.tick_interval()), room, ..published }
            }
            Source::Client(client) => {
                let nodes = client.nodes();
                let room = Room::new(&nodes, || client.replica_sets());
                ClusterModules { room, ..ClusterModules::new(nodes, None) }
            }
        }
    }
}

impl ClusterModules {
    /// If this process is a node, `own` contains the node's name, and the values of its `MODULES_ATTRIBUTE` and
    /// `STATES_ATTRIBUTE`. These values are passed separately because `nodes` may not contain them yet.
    fn new(nodes: Vec<NodeInfo>, own: Option<(&str, &str, &str)>) -> Self {
        // To find the released formats, include dead nodes. A release cannot be undone, so the value that a dead node
        // has published is still valid.
        let (forms, awaits_first_release) = (released_forms(&nodes), awaits_first_release(&nodes));
        let (retirements, is_upgrading) = (retirements_of(&nodes), is_upgrading(&nodes));
        let counts =
            |node: &NodeInfo| node.state != NodeState::Dead && !node.attributes.contains_key(UNCHECKED_ATTRIBUTE);
        let nodes: Vec<NodeInfo> = nodes.into_iter().filter(counts).collect();
        let tick = nodes.iter().find_map(|node| node.attributes.get(TICK_ATTRIBUTE)?.parse().ok());
        let attribute = |node: &'_ NodeInfo, name| node.attributes.get(name).cloned().unwrap_or_default();
        let mut published: Vec<(&str, String, String)> = nodes
            .iter()
            .map(|node| (node.name.as_str(), attribute(node, MODULES_ATTRIBUTE), attribute(node, STATES_ATTRIBUTE)))
            .collect();
        published.extend(own.map(|(name, modules, states)| (name, modules.to_owned(), states.to_owned())));
        // During a hold, limit each module to the version that all nodes supported when the hold began.
        let note = held_note(&nodes);
        let held =
            note.as_deref().and_then(|note| note.strip_prefix(HOLD_NOTE_PREFIX)).map(|held| (UPGRADE_HOLD, held));
        let programs = published.iter().map(|(node, modules, _)| (*node, modules.as_str()));
        let modules = known(programs.chain(held), &app_classes::ignored(&nodes));
        let oldest_states = oldest_states(&published, &modules);
        let (tick_interval, room) = (tick.map(Duration::from_millis), Room::default());
        Self {
            modules,
            oldest_states,
            tick_interval,
            is_held: note.is_some(),
            forms,
            awaits_first_release,
            is_upgrading,
            room,
            retirements,
            indexes: PublishedIndexes::new(&nodes),
            jobs: nodes.iter().map(|node| node.attributes.get(JOBS_ATTRIBUTE).cloned()).collect(),
        }
    }

    /// Whether the programs of all nodes declare this index.
    pub(crate) fn has_index(&self, module: &str, id: u64) -> bool {
        self.indexes.all_have(module, id)
    }

    pub(crate) fn retirement(&self, module: &str) -> Retirement {
        self.retirements.get(module).copied().unwrap_or(Retirement::NONE)
    }

    /// Whether the cluster writes the data formats of `gate`.
    pub fn is_open(&self, gate: Gate) -> bool {
        gate.is_open(self.forms)
    }

    fn check(&self, gate: Gate, feature: &str) -> Result<(), AgentError> {
        if self.is_open(gate) {
            return Ok(());
        }
        let forms = gate.forms();
        let state = format!("{feature} needs the data formats {forms}, and the cluster still writes {}", self.forms);
        if self.awaits_first_release {
            let reason = format!("{state}, because it is new: make sure that all its nodes are up, and retry");
            return Err(AgentError::not_happened(reason));
        }
        let hold = if self.is_held { "end the hold with `ctl upgrade hold --end`, " } else { "" };
        Err(Cause::UPGRADE_PENDING
            .not_happened(format!("{state}: upgrade all nodes, {hold}and run `ctl upgrade release`;")))
    }

    /// Refuses a request that may add data to any shard, if one of them has no room.
    pub fn check_room(&self) -> Result<(), AgentError> {
        self.room.full_node(|| None).map_or(Ok(()), |full| Err(full.refusal()))
    }

    /// Whether a shard refuses new data, because too many of its disks are nearly full.
    pub fn lacks_disks(&self) -> bool {
        self.room.on_disks(|| None) != DiskRoom::Enough
    }

    /// Returns the oldest version of the module's states that all nodes can read, and the name of a node that cannot
    /// read older ones. Returns `None` if all state versions can be read. Computed by [`oldest_states`].
    pub(crate) fn oldest_state(&self, module: &str) -> Option<&(u32, String)> {
        self.oldest_states.get(module)
    }

    /// The versions of a module that all nodes can run; `None` if no node knows the module.
    pub(crate) fn known(&self, module: &str) -> Option<&VersionRange> {
        self.modules.get(module)
    }

    /// Returns the version of a module that the cluster may use.
    pub(crate) fn in_use(&self, module: &str) -> InUse {
        let known = self.known(module);
        InUse { version: known.map_or(0, |known| known.newest.0), is_held: self.is_held, is_known: known.is_some() }
    }

    /// Returns the note to store with a new upgrade hold. It lists the module versions that are currently in use.
    pub(crate) fn held(&self) -> String {
        let known = self.modules.iter().filter(|(_, known)| known.newest.0 > 0);
        let versions = known.map(|(name, known)| format!("{name}:{}-{}", known.oldest.0, known.newest.0));
        format!("{HOLD_NOTE_PREFIX}{}", versions.collect::<Vec<_>>().join(","))
    }

    /// The modules that all nodes know, by name.
    pub(crate) fn modules(&self) -> impl Iterator<Item = &str> {
        self.modules.iter().filter(|(_, known)| known.newest.0 > 0).map(|(name, _)| name.as_str())
    }
}

/// The modules that a node publishes, each with its newest version.
pub fn modules_of(node: &NodeInfo) -> BTreeMap<&str, u32> {
    let published = node.attributes.get(MODULES_ATTRIBUTE).map_or("", String::as_str);
    versions(published).into_iter().map(|(name, (_, newest))| (name, newest)).collect()
}

/// Returns the newest entries that these nodes publish.
pub(super) fn retirements_of(nodes: &[NodeInfo]) -> Entries {
    let published = nodes.iter().filter_map(|node| node.attributes.get(CONVERTED_ATTRIBUTE));
    retirements::newest(published.flat_map(|text| retirements::parse(text)))
}

/// Returns the oldest version of a module's states that a node reads, if it knows the module.
pub(super) fn oldest_state_of(node: &NodeInfo, module: &str) -> Option<u32> {
    let mut listed = node.attributes.get(STATES_ATTRIBUTE).map_or("", String::as_str).split(',');
    let oldest = listed.find_map(|one| one.strip_prefix(module)?.strip_prefix(':')?.parse::<u32>().ok());
    modules_of(node).contains_key(module).then_some(oldest.unwrap_or(1))
}

/// Parses a value of [`MODULES_ATTRIBUTE`] into the oldest and newest version of each module.
fn versions(published: &str) -> BTreeMap<&str, (u32, u32)> {
    let each = published.split(',').filter_map(|one| one.split_once(':'));
    let versions = |text: &str| {
        let (oldest, newest) = text.split_once('-')?;
        Some((oldest.parse().ok()?, newest.parse().ok()?))
    };
    each.filter_map(|(name, text)| Some((name, versions(text)?))).collect()
}

/// Finds, for each module, the oldest state version that all nodes can read. A replica normally skips a command if it
/// cannot read the agent's state. Senders use the result to avoid sending such commands.
///
/// A module's *version in use* is the newest version that all nodes support. This function ignores nodes that already
/// have a newer version. If such a node cannot read a state, its replica stops instead of skipping the command. The
/// other nodes still run the command, so it is not lost.
fn oldest_states(
    published: &[(&str, String, String)],
    known: &BTreeMap<String, VersionRange>,
) -> BTreeMap<String, (u32, String)> {
    let mut oldest = BTreeMap::<String, (u32, String)>::new();
    for (node, modules, states) in published {
        let runs = versions(modules);
        let states = states.split(',').filter_map(|one| one.split_once(':'));
        for (module, version) in states.filter_map(|(module, version)| Some((module, version.parse().ok()?))) {
            let newest = runs.get(module).map(|(_, newest)| *newest);
            let is_in_use = known.get(module).is_some_and(|known| Some(known.newest.0) == newest);
            if is_in_use && oldest.get(module).is_none_or(|(other, _)| *other < version) {
                oldest.insert(module.to_owned(), (version, (*node).to_owned()));
            }
        }
    }
    oldest
}

/// `ignored` has pairs of a node and a module.
fn known<'a>(
    nodes: impl Iterator<Item = (&'a str, &'a str)>,
    ignored: &BTreeSet<(&str, &str)>,
) -> BTreeMap<String, VersionRange> {
    let nodes: Vec<_> = nodes.map(|(node, published)| (node, versions(published))).collect();
    // A hold only limits versions. If no program has a module, the module is unknown, even if the hold lists it.
    let programs = nodes.iter().filter(|(node, _)| *node != UPGRADE_HOLD);
    let names: BTreeSet<&str> = programs.flat_map(|(_, modules)| modules.keys().copied()).collect();
    let of_all = |name: &str| {
        let counted = || nodes.iter().filter(|(node, _)| !ignored.contains(&(*node, name)));
        let each =
            || counted().map(|(node, modules)| (modules.get(name).copied().unwrap_or_default(), (*node).to_owned()));
        let oldest = each().map(|((oldest, _), node)| (oldest, node)).max()?;
        let newest = each().map(|((_, newest), node)| (newest, node)).min()?;
        Some(VersionRange { oldest, newest })
    };
    names.into_iter().filter_map(|name| Some((name.to_owned(), of_all(name)?))).collect()
}

#[cfg(test)]
mod tests {
    use rafted_value::Forms;

    use super::*;

    const NEWEST: Gate = Gate::new(Forms::NEWEST);

    #[test]
    fn an_upgrade_hold_freezes_the_module_versions_in_use() {
        let published = |modules: &str, upgrade: &str| {
            let attributes = [(MODULES_ATTRIBUTE, modules), ("upgrade", upgrade)];
            let attributes = attributes.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
            let (name, zone, address) = ("n1".to_owned(), String::new(), String::new());
            let (state, since) = (NodeState::Active, Default::default());
            let node = NodeInfo { name, node_id: 1, zone, address, attributes, state, since, boot: 1, drain: None };
            ClusterModules::new(vec![node], None)
        };
        let held = published("a:1-1", "").held();
        assert_eq!(held, "modules a:1-1");
        let newest = |published: &ClusterModules, module| published.known(module).map(|known| known.newest.0);
        let now = published("a:1-2,b:1-1", &format!("reads=2 hold=1 held=1 note={held}"));
        assert_eq!((newest(&now, "a"), newest(&now, "b")), (Some(1), Some(0)));
        let retired = published("b:1-1", &format!("reads=2 hold=1 held=1 note={held}"));
        assert_eq!((newest(&retired, "a"), retired.in_use("a").is_known), (None, false));
        for other in
            [format!("reads=2 hold=2 held=0 note={held}"), "reads=2 hold=1 held=1 note=until monday".to_owned()]
        {
            let now = published("a:1-2,b:1-1", &other);
            assert_eq!((newest(&now, "a"), newest(&now, "b")), (Some(2), Some(1)), "{other}");
        }
    }

    #[test]
    fn a_class_stays_in_use_while_few_nodes_stand_aside() {
        use app_classes::{ASIDE_ATTRIBUTE, CLASSES_ATTRIBUTE};
        // `None` is a node with the class `a`, and with the module `b`, which is no class.
        let in_use = |asides: [Option<&str>; 3]| {
            let node = |(number, aside): (usize, Option<&str>)| {
                let with_class = vec![(MODULES_ATTRIBUTE, "a:1-2,b:1-1"), (CLASSES_ATTRIBUTE, "a")];
                let attributes = aside.map_or(with_class, |aside| vec![(ASIDE_ATTRIBUTE, aside)]).into_iter();
                let attributes = attributes.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
                let ((zone, address, since), name, state) = (Default::default(), number.to_string(), NodeState::Active);
                NodeInfo { name, node_id: 1, zone, address, attributes, state, since, boot: 1, drain: None }
            };
            let published = ClusterModules::new(asides.into_iter().enumerate().map(node).collect(), None);
            ["a", "b"].map(|module| published.in_use(module).version)
        };
        assert_eq!([in_use([None, None, Some("a")]), in_use([None, None, Some("*")])], [[2, 0]; 2]);
        assert_eq!(in_use([None, None, Some("")]), [0, 0], "the rollout has not reached a node");
        assert_eq!(in_use([None, Some("a"), Some("*")]), [0, 0], "most nodes lack the class");
    }

    #[test]
    fn only_a_cluster_that_was_upgraded_or_is_on_hold_asks_for_a_release() {
        let check = |upgrades: &[&str]| {
            let node = |upgrade: &&str| {
                let attributes = [("upgrade".to_owned(), (*upgrade).to_owned())].into();
                let (name, zone, address) = Default::default();
                let (state, since) = (NodeState::Active, Default::default());
                NodeInfo { name, node_id: 1, zone, address, attributes, state, since, boot: 1, drain: None }
            };
            let published = ClusterModules::new(upgrades.iter().map(node).collect(), None);
            published.check(NEWEST, "this").map_err(|error| error.cause() == Some(Cause::UPGRADE_PENDING))
        };
        let new = format!("reads={} released={} complete=1 since=0", Forms::NEWEST, Forms::OLDEST);
        assert_eq!(check(&[&new, &format!("released={}", Forms::NEWEST)]), Ok(()));
        assert_eq!(check(&[&new, &new]), Err(false));
        assert_eq!(check(&[&new, "reads=2"]), Err(true), "a node runs an older program");
        assert_eq!(check(&[&format!("{new} hold=1 held=1")]), Err(true), "the upgrade is on hold");
        assert_eq!(
            check(&[&format!("reads={} complete=3 since=17", Forms::NEWEST)]),
            Err(true),
            "the cluster was upgraded"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_until_a_new_cluster_has_released_its_formats() {
        use raft_fleet::batched_comm::{Identity, test_net::TestNet};
        let (net, authority) = (TestNet::new(1), Identity::in_memory_ca().unwrap());
        let addresses = [7_001, 7_002].map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        let start = async |at: usize| {
            let name = format!("n{at}");
            let builder = Fleet::builder(&name).listen(addresses[at]).identity(authority.issue(&name).unwrap());
            builder.seeds(addresses.to_vec()).bootstrap_expect(2).in_test_net(&net).in_memory().start().await.unwrap()
        };
        let fleets = [start(0).await, start(1).await];
        let (fleet, gate) = (fleets[0].clone(), NEWEST);
        fleet.subscribe_nodes().wait_for(|list| !list.nodes.is_empty()).await.unwrap();
        let nodes = Nodes::new(Source::Node { fleet, registry: Arc::default(), config: AgentsConfig::default() });
        assert!(!nodes.published().is_open(gate), "the request must come before the release");
        assert_eq!(nodes.require(gate, "this", Duration::from_secs(30)).await, Ok(()));
        for fleet in fleets {
            fleet.shutdown().await;
        }
    }

    #[test]
    fn states_are_read_by_all_nodes_that_run_the_version_in_use() {
        let published = |rows: &[(&'static str, &str, &str)]| -> Vec<_> {
            rows.iter().map(|(node, modules, states)| (*node, (*modules).to_owned(), (*states).to_owned())).collect()
        };
        let oldest = |rows: &[(&'static str, &str, &str)]| {
            let published = published(rows);
            let known = known(published.iter().map(|(node, modules, _)| (*node, modules.as_str())), &BTreeSet::new());
            oldest_states(&published, &known).remove("a")
        };
        let (reads_all, reads_own, newer) = (("n1", "a:1-2", ""), ("n2", "a:1-2", "a:2"), ("n3", "a:1-3", "a:3"));
        assert_eq!(oldest(&[reads_all, reads_own]), Some((2, "n2".to_owned())));
        assert_eq!(oldest(&[reads_all, newer]), None, "a node ahead of the version in use must be ignored");
        assert_eq!(oldest(&[newer]), Some((3, "n3".to_owned())));
    }

    #[test]
    fn all_nodes_can_run_the_versions_that_their_ranges_share() {
        let found =
            known([("n1", "a:2-3,b:1-1"), ("n2", "a:1-2,b:1-1"), ("n3", "a:1-3")].into_iter(), &BTreeSet::new());
        let both = |oldest: (u32, &str), newest: (u32, &str)| VersionRange {
            oldest: (oldest.0, oldest.1.into()),
            newest: (newest.0, newest.1.into()),
        };
        assert_eq!(found["a"], both((2, "n1"), (2, "n2")));
        assert_eq!(found["b"].newest, (0, "n3".to_owned()));
        assert_eq!(found.get("c"), None);
        let published = ClusterModules { modules: found, ..ClusterModules::default() };
        assert_eq!(published.modules().collect::<Vec<_>>(), ["a"]);
    }
}
