//! The value that most tests replicate, the worlds that know this value, and helpers that inspect groups.

use raft_fleet::info::{GroupInfo, NodeState};
use raft_fleet::rafted_value::{ReplicaId, Value, messages};
use raft_fleet::{Fleet, FleetBuilder, FleetError};
pub use testkit::copy_directory;
pub use testkit::fleet::{
    DEADLINE, WAIT, World, all_ready, crash, eventually, shutdown_all, start, start_each, within,
};

messages! {
    #[derive(Default)]
    pub struct Int { n: i64 }
    pub enum IntCommand { Increment }
}

impl Value for Int {
    type Command = IntCommand;
    type Reply = i64;
    type Query = ();
    type Answer = i64;

    fn command(&mut self, IntCommand::Increment: IntCommand) -> i64 {
        self.n += 1;
        self.n - 1
    }

    fn query(&self, (): ()) -> i64 {
        self.n
    }
}

/// Creates a simulated world with addresses for `count` nodes. The cluster is bootstrapped once `expect` nodes run.
pub fn simulated(expect: u32, count: usize) -> World {
    configure(World::new(count).expecting(expect))
}

/// Like [`simulated`], but uses real sockets, threads and clocks.
pub fn real(expect: u32, count: usize) -> World {
    configure(World::real(count).expecting(expect))
}

fn configure(world: World) -> World {
    world.fast().zones(1).with(|_, builder| builder.register::<Int>("int").unwrap())
}

/// Returns the node's current information about a group.
pub fn info(fleet: &Fleet, group: &str) -> Option<GroupInfo> {
    fleet.groups().into_iter().find(|info| info.name == group)
}

/// Returns the sorted names of a group's members, according to this node.
pub fn members(fleet: &Fleet, group: &str) -> Vec<String> {
    let mut members = info(fleet, group).map(|info| info.members).unwrap_or_default();
    members.sort();
    members
}

/// Returns the nodes to which a group is assigned, sorted.
pub fn places(fleet: &Fleet, group: &str, replicas: u32) -> Vec<String> {
    let mut places = fleet.places(group, replicas);
    places.sort();
    places
}

pub fn state_of(fleet: &Fleet, node: &str) -> Option<NodeState> {
    fleet.nodes().into_iter().find(|info| info.name == node).map(|info| info.state)
}

pub fn leader(fleet: &Fleet, group: &str) -> Option<String> {
    info(fleet, group)?.leader.map(|leader| leader.to_string())
}

pub async fn increment(fleet: &Fleet, group: &str) -> i64 {
    let command = fleet.group::<Int>(group).command(IntCommand::Increment).timeout(DEADLINE);
    command.await.unwrap_or_else(|error| panic!("{group}: {error}"))
}

pub async fn value(fleet: &Fleet, group: &str) -> i64 {
    let query = fleet.group::<Int>(group).query(()).timeout(DEADLINE);
    query.await.unwrap_or_else(|error| panic!("{group}: {error}"))
}

/// Waits until the node has exactly one replica of `group`, and that replica is a voter in a committed membership.
/// Returns the replica's id.
pub async fn voter(fleet: &Fleet, group: &str) -> ReplicaId {
    let check = async || {
        let reports = fleet.store().recovery_reports_of([group.to_owned()].into()).await.unwrap();
        if let [report] = &reports[..]
            && report.members.committed
            && report.members.voters.iter().all(|voters| voters.contains(&report.replica))
            && !report.members.voters.is_empty()
        {
            return Ok(report.replica);
        }
        Err(format!("{reports:?}"))
    };
    WAIT.until(&format!("{group} has a voter on {}", fleet.name()), check).await
}

/// Starts a node that is expected to fail. Returns the error from `start`, or from `ready` if the cluster refuses the
/// node.
pub async fn refused(builder: FleetBuilder) -> FleetError {
    match builder.start().await {
        Err(error) => error,
        Ok(fleet) => {
            let error = within("the node is refused", fleet.ready()).await.unwrap_err();
            within("shutdown", fleet.shutdown()).await;
            error
        }
    }
}
