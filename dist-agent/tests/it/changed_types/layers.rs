//! Runs a program in each layer, in virtual time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Address, Endpoint, EndpointConfig, Request};
use dist_agent::{Agent, Agents, AgentsConfig};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use raft_fleet::{FleetBuilder, FleetConfig};
use raft_kv::{KeyedTypes, KeyedValue, Kv, Policy};
use rafted_value::{GroupConfig, Replica, Store, StoreConfig, Value};
use testkit::fleet::{DEADLINE, World, within};

use crate::in_process::{Node, registry};

/// The name of the group, keyspace, module, key and mailbox.
pub const NAME: &str = "table";

/// The virtual time that a node gets for its snapshots, and for switching to a new version.
const SETTLING: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq)]
pub enum Layer {
    Value,
    KeyedValue,
    Agent,
}

/// The place where the next program finds the data.
#[derive(Debug, Clone, Copy)]
pub enum Storage {
    Log,
    Snapshot,
}

/// Starts a node, runs the command, reads the state, and stops the node. An error is the refusal to start.
pub fn run<S>(
    layer: Layer,
    directory: &Path,
    storage: Storage,
    command: Option<S>,
) -> LocalBoxFuture<'_, Result<S, String>>
where
    S: Value<Command = S, Query = (), Answer = S>,
    S: KeyedValue<Command = S, Query = (), Answer = S>,
    S: Agent<Command = S, Query = (), Answer = S>,
{
    let config = match storage {
        Storage::Log => GroupConfig::default(),
        Storage::Snapshot => GroupConfig::default().with_snapshot_after_entries(1).unwrap(),
    };
    let node =
        || World::new(1).builder(0).data_dir(directory).config(FleetConfig::default().with_group(config.clone()));
    match layer {
        Layer::Value => run_value(directory, config, command).boxed_local(),
        Layer::KeyedValue => run_keyed_value(node(), command).boxed_local(),
        Layer::Agent => run_agent(node(), command).boxed_local(),
    }
}

async fn run_value<S>(directory: &Path, config: GroupConfig, command: Option<S>) -> Result<S, String>
where
    S: Value<Command = S, Query = (), Answer = S>,
{
    let (world, takes_snapshots) = (World::new(1), config.snapshot_after_entries() == 1);
    let endpoint = bind(&world, 0).await;
    let store = Store::open_simulated(directory, &world.name(0), StoreConfig::default()).await.unwrap();
    let builder = Replica::<S>::builder(NAME).member(&world.name(0), world.address(0)).config(config);
    let replica = builder.start(&store, &endpoint).await.map_err(|error| error.to_string())?;
    if let Some(command) = command {
        replica.command(command).timeout(DEADLINE).await.unwrap();
    }
    tokio::time::sleep(SETTLING).await;
    assert!(!takes_snapshots || replica.status().snapshot.is_some());
    let state = replica.query(()).timeout(DEADLINE).await.unwrap();
    replica.shutdown().await;
    store.close().await;
    endpoint.shutdown().await;
    Ok(state)
}

async fn run_keyed_value<S>(node: FleetBuilder, command: Option<S>) -> Result<S, String>
where
    S: KeyedValue<Command = S, Query = (), Answer = S>,
{
    let types = KeyedTypes::new().with::<S>();
    let kv = start(types.add_to(node), types).await?;
    if let Some(command) = command {
        kv.put_keyspace(NAME, NAME, Policy::builder().shards(1..=1).build().unwrap()).await.unwrap();
        kv.keyspace::<S>(NAME).command(NAME, command).timeout(DEADLINE).await.unwrap();
    }
    tokio::time::sleep(SETTLING).await;
    let state = kv.keyspace::<S>(NAME).query(NAME, ()).timeout(DEADLINE).await.unwrap();
    kv.shutdown().await;
    kv.fleet().shutdown().await;
    Ok(state)
}

async fn run_agent<S>(node: FleetBuilder, command: Option<S>) -> Result<S, String>
where
    S: Agent<Command = S, Query = (), Answer = S>,
{
    let (registry, config) = (Arc::new(registry::<S>()), AgentsConfig::default().with_shards(1).unwrap());
    let (node, types) =
        Agents::register(node, KeyedTypes::new(), registry.clone(), &config).map_err(|error| error.to_string())?;
    let kv = start(node, types).await?;
    let agents = within("the agents start", Agents::start(kv.clone(), registry, config)).await;
    let agent = agents.agent::<S>("default", NAME).unwrap();
    if let Some(command) = command {
        agent.command(command).timeout(DEADLINE).await.unwrap();
    }
    tokio::time::sleep(SETTLING).await;
    let state = agent.query(()).timeout(DEADLINE).await.unwrap();
    Node { agents, kv }.stop().await;
    Ok(state)
}

async fn start(node: FleetBuilder, types: KeyedTypes) -> Result<Kv, String> {
    let fleet = node.start().await.map_err(|error| error.to_string())?;
    within("the node is ready", fleet.ready()).await.unwrap();
    let kv = Kv::start(fleet, types);
    within("the keyspaces are known", kv.ready()).await;
    Ok(kv)
}

/// Sends an `Old` to a mailbox for `New`. Returns the received message, or the sender's error if none has arrived.
pub async fn send<Old: Request<Reply = ()>, New: Request<Reply = ()>>(message: Old) -> Result<New, String> {
    let (sender, receiver, to) = connect().await;
    let (mut mailbox, mut received) = (receiver.typed_mailbox::<New>(NAME, 1).unwrap(), None);
    let serve = async {
        while let Some((_, message, reply)) = mailbox.recv().await {
            received = Some(message);
            reply.reply(&()).unwrap();
        }
    };
    let call = async { sender.call(&to, &message, DEADLINE).await.map_err(|error| error.to_string()) };
    let outcome = call_while_serving(Box::pin(call), Box::pin(serve)).await;
    assert_eq!(outcome.is_ok(), received.is_some(), "{outcome:?}");
    outcome.map(|()| received.unwrap())
}

async fn call_while_serving(
    call: LocalBoxFuture<'_, Result<(), String>>,
    serve: LocalBoxFuture<'_, ()>,
) -> Result<(), String> {
    tokio::select! {
        outcome = call => outcome,
        () = serve => panic!("the mailbox was closed"),
    }
}

async fn connect() -> (Endpoint, Endpoint, Address) {
    let world = World::new(2);
    let (sender, receiver) = (bind(&world, 0).await, bind(&world, 1).await);
    let name = sender.probe(world.address(1), DEADLINE).await.unwrap();
    (sender, receiver, Address::new(&name, NAME).unwrap())
}

async fn bind(world: &World, node: usize) -> Endpoint {
    let identity = world.identity(&world.name(node));
    Endpoint::bind_in(world.net(), world.address(node), identity, EndpointConfig::new()).await.unwrap()
}
