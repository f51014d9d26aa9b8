//! Tests of nodes and small clusters that need access to private state.

use std::net::UdpSocket;
use std::time::Duration;

use batched_comm::{Address, EndpointConfig, MemoryCa};
use rafted_value::encoded::encode_command_as;
use rafted_value::error::NotHappened;
use rafted_value::limits::MAX_OPEN_SERIALS;
use rafted_value::{CommandError, Value as _};
use tempfile::TempDir;
use testkit::fleet::eventually;

use super::*;
use crate::cluster::{CLUSTER_GROUP, Command, GroupPhase, Refusal, Registration, Reply};
use crate::error::NodeFailure;
use crate::fleet::client::Client;
use crate::info::{GroupState, NodeState};
use crate::messages::AskHeld;
use crate::recovery::RecoveryOutcome;
use crate::replicas::ReplicaMetadata;

const DEADLINE: Duration = Duration::from_secs(30);

/// The type name of the groups in these tests. The tests do not depend on the type.
const TYPE: &str = "t";

struct World {
    ca: MemoryCa,
    addresses: Vec<SocketAddr>,
    disk: TempDir,
}

impl World {
    fn new(count: usize) -> Self {
        let sockets: Vec<_> = (0..count).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let addresses = sockets.iter().map(|socket| socket.local_addr().unwrap()).collect();
        Self { ca: Identity::in_memory_ca().unwrap(), addresses, disk: tempfile::tempdir().unwrap() }
    }

    /// Starts all nodes. Each has the first node as its only seed.
    async fn start_all(&self) -> Vec<Fleet> {
        self.start_all_with(&FleetConfig::default()).await
    }

    async fn start_all_with(&self, config: &FleetConfig) -> Vec<Fleet> {
        let mut fleets = Vec::new();
        for (number, address) in self.addresses.iter().enumerate() {
            let name = format!("n{number}");
            let builder = Fleet::builder(&name).listen(*address).identity(self.ca.issue(&name).unwrap());
            let builder = builder.seeds(vec![self.addresses[0]]).bootstrap_expect(self.addresses.len() as u32);
            let builder = builder.config(config.clone()).register::<Cluster>(TYPE).unwrap();
            fleets.push(builder.data_dir(self.disk.path().join(&name)).start().await.unwrap());
        }
        for fleet in &fleets {
            tokio::time::timeout(DEADLINE, fleet.ready()).await.expect("ready in time").unwrap();
        }
        fleets
    }

    async fn stop_all(&self, fleets: Vec<Fleet>) {
        let stopping: JoinSet<()> = fleets.into_iter().map(|fleet| async move { fleet.shutdown().await }).collect();
        tokio::time::timeout(DEADLINE, stopping.join_all()).await.expect("stopped in time");
    }
}

#[tokio::test]
async fn the_first_name_that_cannot_be_used_is_reported_when_the_node_starts() {
    let builder = || Fleet::builder("n1").group_type::<Cluster>(TYPE);
    let missing = builder().start().await.unwrap_err().to_string();
    assert!(missing.contains("no address to listen on"), "the type is valid: {missing}");
    let refused = builder().group_type::<Cluster>("").group_type::<Cluster>(TYPE).in_memory().start().await;
    let FleetError::Setting(reason) = refused.unwrap_err() else { panic!("another error") };
    assert!(reason.starts_with("the type name \"\" is empty"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_without_stored_addresses_find_each_other_through_one_seed() {
    let world = World::new(5);
    world.stop_all(world.start_all().await).await;
    for number in 0..5 {
        // Clear the stored list of known nodes, as if the node had crashed right after it joined its cluster.
        let name = format!("n{number}");
        let store = Store::open(world.disk.path().join(&name), &name).await.unwrap();
        NodeStateFile::open(&store).unwrap().update(|stored| stored.known = BTreeMap::new()).await.unwrap();
        store.close().await;
    }
    world.stop_all(world.start_all().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_does_not_pass_for_a_node() {
    let world = World::new(1);
    let fleets = world.start_all().await;
    let node = fleets[0].endpoint().name().clone();
    let mailbox = Address::new(&node, FLEET_MAILBOX).unwrap();
    for (config, is_answered) in [(EndpointConfig::new(), true), (EndpointConfig::new().as_client(), false)] {
        let any_port = ([127, 0, 0, 1], 0).into();
        let endpoint = Endpoint::bind_with(any_port, world.ca.issue("app").unwrap(), config).await.unwrap();
        endpoint.set_peer(&node, vec![world.addresses[0]]);
        endpoint.connected(&node, DEADLINE).await.unwrap();
        let answer = endpoint.call(&mailbox, &AskHeld { replicas: Vec::new() }, DEADLINE).await;
        assert_eq!(answer.is_ok(), is_answered, "{answer:?}");
        endpoint.shutdown().await;
    }
    let client = Client::connect(world.addresses.clone(), world.ca.issue("app").unwrap()).await.unwrap();
    let command = Command::Drain { node: "n1".into() };
    let bytes = encode_command_as::<Cluster>(Cluster::version_in(1), &command, None, 0).unwrap();
    let refused = client.client().command(CLUSTER_GROUP, bytes.clone(), DEADLINE).await;
    assert!(matches!(refused, Err(CommandError::NotHappened(NotHappened::Malformed(_)))), "{refused:?}");
    fleets[0].client().command(CLUSTER_GROUP, bytes, DEADLINE).await.expect("a node may send this command");
    client.shutdown().await;
    world.stop_all(fleets).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_command_times_out_while_it_waits_for_a_free_request_id() {
    let world = World::new(1);
    let fleets = world.start_all().await;
    let node = fleets[0].node();
    let drain = |timeout| node.access.cluster_command(Command::Drain { node: "nobody".into() }, timeout);
    let mut open = Vec::new();
    for _ in 0..MAX_OPEN_SERIALS {
        open.push(node.access.session.open(node.access.clock.wall(), DEADLINE).await);
    }
    let result = tokio::time::timeout(DEADLINE, drain(Duration::from_millis(50))).await.expect("answered in time");
    assert!(matches!(result, Err(CommandError::NotHappened(NotHappened::Overloaded { .. }))), "{result:?}");
    drop(open);
    assert_eq!(drain(DEADLINE).await.unwrap(), Reply::Refused(Refusal::NodeNotFound));
    world.stop_all(fleets).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_for_good_when_a_copy_of_its_directory_has_registered_a_later_start() {
    let world = World::new(1);
    let fleets = world.start_all().await;
    let node = fleets[0].node();
    let own: Vec<_> = node.store.starts().iter().map(|start| (start.boot, start.number)).collect();
    let (boot, number) = *own.last().unwrap();
    let of_copy = Registration {
        node: node.name.to_string(),
        node_id: node.start.node_id,
        starts: [&own[..], &[(boot + 1, number ^ 1)]].concat(),
        start: 7,
        zone: String::new(),
        address: node.profile.address.to_string(),
        attributes: BTreeMap::new(),
        types: std::collections::BTreeSet::new(),
        replace: false,
    };
    let registered = node.access.cluster_command(Command::Register(of_copy), DEADLINE).await.unwrap();
    assert!(matches!(registered, Reply::Done { .. }), "{registered:?}");
    let failure = tokio::time::timeout(DEADLINE, fleets[0].failed()).await.expect("reported in time");
    let rolled_back = NodeFailure::RolledBack { given: boot, registered: boot + 1 };
    assert_eq!(failure, rolled_back);
    world.stop_all(fleets).await;
    let store = Store::open(world.disk.path().join("n0"), "n0").await.unwrap();
    let refused = NodeStateFile::open(&store).unwrap().get().refused.map(|refused| refused.failure("n0"));
    assert_eq!(refused, Some(rolled_back));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_was_created_but_never_added_to_its_group_is_deleted() {
    let world = World::new(3);
    let ms = Duration::from_millis;
    let config = FleetConfig::default().with_reconcile_interval(ms(300)).unwrap();
    let fleets = world.start_all_with(&config).await;
    let find = || {
        let led = |fleet: &Fleet| {
            let hosted = fleet.node().replicas.of_group(CLUSTER_GROUP)?;
            let status = hosted.replica.status();
            let is_settled = status.members.committed && status.members.voter_ids().len() == fleets.len();
            (hosted.replica.leads() && is_settled).then_some((hosted, status.members.position?))
        };
        fleets.iter().find_map(led)
    };
    let settled = async {
        loop {
            match find() {
                Some(found) => break found,
                None => tokio::time::sleep(ms(20)).await,
            }
        }
    };
    let (leader, position) = tokio::time::timeout(DEADLINE, settled).await.expect("all are voters in time");
    // Create a stray replica, as if a leader had created it and then failed before adding it to the group.
    let other = fleets.iter().find(|fleet| fleet.node().replicas.get(leader.id()).is_none()).unwrap();
    let after = Some(position.into());
    let detail = crate::replicas::ReplicaMetadata { type_name: leader.type_name.to_string(), after };
    let replicas = &other.node().replicas;
    let stray = replicas.get_or_create(CLUSTER_GROUP, leader.incarnation(), &detail).await.unwrap();
    replicas.start(stray).await.unwrap();
    let gone = async {
        while replicas.stored_as(stray).is_some() {
            tokio::time::sleep(ms(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, gone).await.expect("the stray replica is deleted");
    assert_eq!(replicas.all_of_group(CLUSTER_GROUP).len(), 1, "the real replica is kept");
    assert!(leader.replica.status().members.position.unwrap().index > position.index, "a newer membership exists");
    world.stop_all(fleets).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_that_was_declared_dead_rejoins_the_cluster() {
    let world = World::new(4);
    let fleets = world.start_all().await;
    for number in 0..6 {
        fleets[0].add_group::<Cluster>(&format!("g{number}"), 3).await.unwrap();
    }
    let are_placed = || {
        fleets[0].groups().iter().all(|group| {
            let (mut places, mut members) = (fleets[0].places(&group.name, 3), group.members.clone());
            places.sort();
            members.sort();
            group.leader.is_some() && members == places
        })
    };
    eventually("all groups are on their assigned nodes", are_placed).await;
    let node = fleets[0].node();
    let node_id = fleets[3].node_id();
    let state = |fleet: &Fleet| fleet.nodes().into_iter().find(|info| info.name == "n3").unwrap().state;
    // Simulate a partition that lasts longer than `purge_after`. The leader may mark the node as reachable again
    // between the two commands below. So repeat them until `Purge` has declared the node dead.
    let purged = async {
        loop {
            for command in [
                Command::SetReachable { node: "n3".into(), node_id, reachable: false },
                Command::Purge { node: "n3".into(), node_id },
            ] {
                let reply = node.access.cluster_command(command.clone(), DEADLINE).await.unwrap();
                if matches!((command, reply), (Command::Purge { .. }, Reply::Done { .. })) {
                    return;
                }
            }
        }
    };
    tokio::time::timeout(DEADLINE, purged).await.expect("purged in time");
    eventually("n3 is active again", || {
        state(&fleets[3]) == NodeState::Active && state(&fleets[0]) == NodeState::Active
    })
    .await;
    eventually("all groups are on their assigned nodes again", are_placed).await;
    world.stop_all(fleets).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_member_in_the_election_order_takes_over_from_a_restarted_node() {
    let world = World::new(3);
    let seconds = Duration::from_secs;
    let group = rafted_value::GroupConfig::default().with_timing(seconds(1), seconds(12), seconds(24)).unwrap();
    let config = FleetConfig::default().with_sleep_after(None).unwrap().with_group(group);
    let fleets = world.start_all_with(&config).await;
    // Add enough groups so that every node leads some. In each group, one follower is the first to ask for votes when
    // the leader fails. The test needs two groups that n2 leads: one in which n0 asks first, and one in which n1 asks
    // first.
    for number in 0..12 {
        fleets[0].add_group::<Cluster>(&format!("g{number}"), 3).await.unwrap();
    }
    let led_by = |group: &str| {
        let is_led =
            |fleet: &&Fleet| fleet.node().replicas.of_group(group).is_some_and(|hosted| hosted.replica.leads());
        fleets.iter().find(is_led).map(|fleet| fleet.name().as_str().to_owned())
    };
    let groups: Vec<(String, Vec<String>)> =
        (0..12).map(|number| format!("g{number}")).map(|name| (name.clone(), fleets[0].places(&name, 3))).collect();
    eventually("each group is led by its first assigned node", || {
        groups.iter().all(|(group, places)| led_by(group).as_ref() == Some(&places[0]))
    })
    .await;
    let wanted = |elector: &str| -> Vec<&str> {
        let first = groups.iter().filter(|(_, places)| places[0] == "n2" && places[1] == elector);
        first.map(|(group, _)| group.as_str()).collect()
    };
    for (elector, fleet) in [("n0", &fleets[0]), ("n1", &fleets[1])] {
        assert!(!wanted(elector).is_empty(), "choose other group names: {groups:?}");
        crate::failover::leader_failover::fail_over_restarted_node(fleet.node(), "n2".into()).await;
        eventually("the elector leads", || {
            wanted(elector).iter().all(|group| led_by(group).as_deref() == Some(elector))
        })
        .await;
        let others = groups.iter().filter(|(_, places)| places[0] != "n2" || (elector == "n0" && places[1] != elector));
        for (group, places) in others {
            assert_eq!(led_by(group).as_ref(), Some(&places[0]), "{group} must keep its reachable leader");
        }
    }
    world.stop_all(fleets).await;
}

/// A cluster with one running node. Two more nodes are registered in it, but they never ran.
struct Lone {
    fleet: Fleet,
}

impl Lone {
    async fn start() -> Self {
        let ca = Identity::in_memory_ca().unwrap();
        let builder = Fleet::builder("n0").listen(([127, 0, 0, 1], 0).into()).identity(ca.issue("n0").unwrap());
        let fleet = builder.in_memory().register::<Cluster>(TYPE).unwrap().start().await.unwrap();
        tokio::time::timeout(DEADLINE, fleet.ready()).await.expect("ready in time").unwrap();
        let lone = Self { fleet };
        for (name, node_id) in [("x1", 1), ("x2", 2)] {
            lone.done(Command::Register(Registration {
                node: name.into(),
                node_id,
                starts: vec![(1, 1)],
                start: node_id,
                zone: String::new(),
                address: "127.0.0.1:1".into(),
                attributes: BTreeMap::new(),
                types: [TYPE.to_owned()].into(),
                replace: false,
            }))
            .await;
        }
        lone
    }

    async fn done(&self, command: Command) {
        let what = format!("{command:?}");
        assert!(self.is_done(command).await, "{what}");
    }

    /// Runs a command, and waits until the node knows the change. Returns `false` if the command is refused.
    async fn is_done(&self, command: Command) -> bool {
        let node = self.fleet.node();
        let reply = node.access.cluster_command(command, DEADLINE).await.unwrap();
        let Reply::Done { index } = reply else { return false };
        node.view.reach(index).await;
        true
    }

    /// Adds a group and *founds* it: records the group's first replicas. The nodes of these replicas are the group's
    /// *founders*. If a founder is x1 or x2, which never ran, its replica is recorded but does not exist.
    async fn found(&self, group: &str, replicas: u32) {
        self.pass_for_reachable().await;
        self.done(Command::AddGroup { group: group.into(), type_name: TYPE.into(), replicas, value: None }).await;
        let founded = async { while !self.is_founded_now(group, replicas).await {} };
        tokio::time::timeout(DEADLINE, founded).await.expect("founded in time");
        assert_eq!(self.state(group), GroupState::Forming, "{group}");
    }

    /// Marks x1 and x2, the nodes that never ran, as reachable. The effect is temporary, because the running node keeps
    /// marking them as unreachable.
    async fn pass_for_reachable(&self) {
        for (name, node_id) in [("x1", 1), ("x2", 2)] {
            self.done(Command::SetReachable { node: name.into(), node_id, reachable: true }).await;
        }
    }

    /// Makes one attempt to found the group. Returns `false` if the running node has meanwhile marked a founder as
    /// unreachable, or has chosen other founders.
    async fn is_founded_now(&self, group: &str, replicas: u32) -> bool {
        self.pass_for_reachable().await;
        let node = self.fleet.node();
        let view = node.view.get();
        let record = view.group(group).unwrap();
        let GroupPhase::Forming { founders } = &record.phase else { panic!("{record:?}") };
        let incarnation = record.incarnation;
        if *founders != view.places(group, replicas) {
            self.is_done(Command::Reform { group: group.into(), incarnation, without: Vec::new() }).await;
            return false;
        }
        let mut made = Vec::new();
        for name in founders {
            let detail = ReplicaMetadata { type_name: TYPE.into(), after: None };
            let replica = match node.is_here(name) {
                true => node.replicas.get_or_create(group, incarnation, &detail).await.unwrap().get(),
                false => 7,
            };
            made.push((name.clone(), view.node(name).unwrap().node_id, replica));
        }
        self.is_done(Command::Found { group: group.into(), incarnation, replicas: made }).await
    }

    fn state(&self, group: &str) -> GroupState {
        match self.fleet.groups().into_iter().find(|info| info.name == group).unwrap().state {
            GroupState::Hibernating => GroupState::Running,
            state => state,
        }
    }

    async fn until(&self, group: &str, state: GroupState) {
        let waiting = async {
            while self.state(group) != state {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let waited = tokio::time::timeout(DEADLINE, waiting).await;
        assert!(waited.is_ok(), "{group} is {:?}, not {state:?}", self.state(group));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_group_that_lost_founders_is_recovered_or_founded_again_if_all_are_lost() {
    let lone = Lone::start().await;
    let fleet = &lone.fleet;
    let elsewhere = (0..).map(|n| format!("h{n}")).find(|name| fleet.places(name, 1) == ["x1"]).unwrap();
    lone.found("g", 3).await;
    lone.found(&elsewhere, 1).await;
    lone.until("g", GroupState::Leaderless).await;
    lone.until(&elsewhere, GroupState::Leaderless).await;
    let listed: Vec<_> = fleet.leaderless_groups().await.into_iter().map(|group| group.name).collect();
    assert_eq!(listed, ["g", &elsewhere]);
    let plan = fleet.recovery_plan().await.unwrap();
    let planned: Vec<_> = plan.groups.iter().map(|group| (group.group.as_str(), &group.survivors[..])).collect();
    assert_eq!(planned, [("g", &["n0".to_owned()][..])]);
    assert_eq!(plan.hopeless.iter().map(|group| group.group.as_str()).collect::<Vec<_>>(), [&elsewhere]);
    let outcomes = fleet.recover(&plan).await.unwrap();
    assert_eq!(outcomes, [("g".to_owned(), RecoveryOutcome::Recovered)]);
    lone.until("g", GroupState::Running).await;
    assert_eq!(lone.state(&elsewhere), GroupState::Leaderless, "the group waits for its only founder to return");
    lone.done(Command::RemoveNode { node: "x1".into() }).await;
    lone.until(&elsewhere, GroupState::Running).await;
    tokio::time::timeout(DEADLINE, fleet.shutdown()).await.expect("stopped in time");
}
