//! Begins and ends restores, and decides whether a restore is refused or starts a *drill*. In a drill, the cluster holds
//! its timers, effects and tasks, so that a copy of live data cannot act.
//!
//! | cluster | whole backup | part |
//! |---|---|---|
//! | has this restore unfinished | continues | continues |
//! | has other data | needs consent | begins |
//! | is empty, or awaits a restore | starts a drill | starts a drill |
//!
//! A cluster's own backup starts no drill. A backup that names no cluster counts as another cluster's.

use dist_agent_api::Code;
use dist_agent_api::bodies::{BeginRestore, EndRestore, RestoreState, UnfinishedRestores};
use dist_agent_core::agents::{Inspector, Restorer};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::quotas::state::{RestoreStep, Restores, UnfinishedRestore};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_fleet::info::NodeState;

use super::Node;

/// A node publishes this attribute if its program has workers, or other code that begins with the node.
pub const OWN_CODE_ATTRIBUTE: &str = "own-code";

const MAX_NAME_BYTES: usize = 200;

/// Under this name, a restore blocks the clients while it makes sure that the cluster is empty. Under its own name, the
/// next attempt would continue without the check.
const CHECKING: &str = "a backup into this new cluster";

/// The record of a whole restore has this suffix if the cluster had data, and accepted the writes of clients. Later
/// attempts find the clients blocked. All data formats can store a name.
const SERVING: &str = " into this serving cluster";

const WITHOUT_DRILL: &str = "If this cluster replaces the one that wrote the backup, add --go-live instead";

pub async fn begin(node: &Node, asked: BeginRestore) -> Result<RestoreState, ApiError> {
    let BeginRestore { name, partial, block_clients, accept_data, cluster, no_drill } = asked;
    let (name, mut known) = (checked_name(name)?, Restorer::new(&node.agents).restores(node.timeout()).await?);
    // A restore that cannot write must not block the clients, who may have to delete data.
    node.agents.nodes().published().check_room()?;
    // In a new cluster, this waits for the newest data formats.
    let formats = Restorer::new(&node.agents).require_drills(node.timeout() / 2).await;
    let has_id = formats.is_ok() && !node.fleet().upgrade().is_held;
    let is_own = cluster.is_some() && cluster == node.cluster();
    let may_drill = !no_drill && !is_own && known.drill_since.is_none();
    let was_open = !known.blocks_clients() || known.unfinished.iter().any(|restore| restore.name.ends_with(SERVING));
    let (mut steps, mut data) = (Vec::new(), None);
    if find(&known, &name).is_none() && (may_drill || !partial) {
        data = any_data(node).await?;
        if may_drill && (data.is_none() || known.is_awaited) {
            let advised =
                |error: ApiError| ApiError { message: format!("{}. {WITHOUT_DRILL}", error.message), ..error };
            formats.map_err(ApiError::from).and_then(|()| check_own_code(node, &known)).map_err(advised)?;
        }
        if data.is_none() && !known.is_awaited {
            let block = RestoreStep::Begin { name: CHECKING.to_owned(), is_whole: false, blocks_clients: true };
            known = Restorer::new(&node.agents).change_restores(&[block], node.timeout()).await?;
            data = any_data(node).await?;
        }
        if let Some(data) = data.as_ref().filter(|_| !partial && !accept_data) {
            if let Some(unblock) = end_of_check(&known) {
                Restorer::new(&node.agents).change_restores(&[unblock], node.timeout()).await?;
            }
            return Err(other_data(data, &known));
        }
        steps.extend((may_drill && (data.is_none() || known.is_awaited)).then_some(RestoreStep::BeginDrill));
    }
    let recorded = match find(&known, &name) {
        Some(earlier) => earlier.name.clone(),
        None if data.is_some() && was_open && !partial => format!("{name}{SERVING}"),
        None => name.clone(),
    };
    let (was_serving, blocks_clients) = (recorded.ends_with(SERVING), block_clients || !partial);
    steps.push(RestoreStep::Begin { name: recorded, is_whole: !partial, blocks_clients });
    steps.extend(end_of_check(&known));
    let after = Restorer::new(&node.agents).change_restores(&steps, node.timeout()).await?;
    let id = find(&after, &name).filter(|_| has_id).map(id_of);
    Ok(RestoreState { was_serving, id, ..state(&after) })
}

pub async fn end(node: &Node, EndRestore { name }: EndRestore) -> Result<RestoreState, ApiError> {
    let (name, known) =
        (name.map(checked_name).transpose()?, Restorer::new(&node.agents).restores(node.timeout()).await?);
    let recorded = name.map(|name| find(&known, &name).map(|restore| restore.name.clone()).unwrap_or(name));
    let step = recorded.map_or(RestoreStep::EndAll, RestoreStep::End);
    Ok(state(&Restorer::new(&node.agents).change_restores(&[step], node.timeout()).await?))
}

pub async fn go_live(node: &Node) -> Result<RestoreState, ApiError> {
    let known = Restorer::new(&node.agents).restores(node.timeout()).await?;
    // Earlier data formats have no drill, and cannot store its end.
    if known.drill_since.is_none() {
        return Ok(state(&known));
    }
    Ok(state(&Restorer::new(&node.agents).change_restores(&[RestoreStep::EndDrill], node.timeout()).await?))
}

pub async fn unfinished(node: &Node) -> Result<UnfinishedRestores, ApiError> {
    let restores = Restorer::new(&node.agents).restores(node.timeout()).await?.unfinished;
    Ok(UnfinishedRestores { names: restores.iter().map(|restore| given_name(restore).to_owned()).collect() })
}

fn checked_name(name: String) -> Result<String, ApiError> {
    match name.len() {
        1..=MAX_NAME_BYTES => Ok(name),
        bytes => Err(ApiError::invalid(format!("the restore's name has {bytes} bytes: use 1 to {MAX_NAME_BYTES}"))),
    }
}

fn state(restores: &Restores) -> RestoreState {
    let (clients_blocked, drill) = (restores.blocks_clients(), restores.drill_since.is_some());
    RestoreState { clients_blocked, drill, ..RestoreState::default() }
}

fn find<'a>(restores: &'a Restores, name: &str) -> Option<&'a UnfinishedRestore> {
    restores.unfinished.iter().find(|restore| given_name(restore) == name)
}

fn given_name(restore: &UnfinishedRestore) -> &str {
    restore.name.strip_suffix(SERVING).unwrap_or(&restore.name)
}

fn id_of(UnfinishedRestore { name, since, .. }: &UnfinishedRestore) -> u32 {
    raft_kv::fingerprint(format!("{since} {name}").as_bytes()) as u32
}

fn end_of_check(restores: &Restores) -> Option<RestoreStep> {
    find(restores, CHECKING).map(|check| RestoreStep::End(check.name.clone()))
}

/// Describes some data of the cluster. Tenants and keyspaces alone do not count, because programs create them at their
/// start.
async fn any_data(node: &Node) -> Result<Option<String>, ApiError> {
    if let Some(id) = Inspector::new(&node.agents).any_used_agent(node.timeout()).await? {
        return Ok(Some(format!("the agent {id}")));
    }
    for name in node.kv.keyspaces().await?.into_iter().map(|it| it.name).filter(|name| name != AGENTS_KEYSPACE) {
        let keys = Vec::from_iter(node.kv.shards(&name).await?.into_iter().map(|it| it.stats.map(|stats| stats.keys)));
        if keys.iter().flatten().any(|keys| *keys > 0) {
            return Ok(Some(format!("the keys in {name:?}")));
        }
        if keys.contains(&None) {
            let message = format!("a shard of {name:?} does not answer, so it is unknown whether it has data: retry");
            return Err(ApiError::new(Code::NoLeader, message));
        }
    }
    Ok(None)
}

/// A program's own code waits for a drill only if it has not begun yet.
fn check_own_code(node: &Node, restores: &Restores) -> Result<(), ApiError> {
    let mut alive = node.fleet().nodes().into_iter().filter(|node| node.state != NodeState::Dead);
    match alive.find(|node| !restores.is_awaited && node.attributes.contains_key(OWN_CODE_ATTRIBUTE)) {
        None => Ok(()),
        Some(running) => Err(ApiError::new(
            Code::WrongState,
            format!(
                "nothing is restored, because a drill cannot stop the workers or other code that your program already \
                 runs on {}: start empty nodes with --await-restore",
                running.name
            ),
        )),
    }
}

fn other_data(data: &str, restores: &Restores) -> ApiError {
    let mut message = format!(
        "nothing is restored, because the cluster already has data, such as {data}. To get exactly the backup, or to \
         rehearse, start empty nodes with --await-restore. Otherwise, add --replace to overwrite existing data, or \
         --keep-existing to add only what is missing, and use the `ctl` of this release. Both bring back the agents \
         that were erased since the backup, and start no drill in a cluster that serves"
    );
    if let Some(other) = restores.unfinished.iter().rfind(|restore| restore.name != CHECKING) {
        message += &format!(". The restore of {} is unfinished: to continue it, give that backup", other.name);
    }
    ApiError::new(Code::WrongState, message)
}
