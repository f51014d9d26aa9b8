//! Creates groups. A group's *founders* are the nodes chosen for its first replicas. The *cluster group* is the Raft
//! group that stores which nodes and groups exist. Its leader asks each founder to create a replica. That leader then
//! *founds* the new group: it records these replicas in the cluster group, with the command `Found`. One founder then
//! *initializes* the group: it writes the recorded replicas into its own log, as the group's first Raft members. If the
//! founders cannot create the group, the command `Reform` chooses new ones. `Reform` also gives the group a new
//! *incarnation*, a number that distinguishes this attempt from earlier ones.
//!
//! ```text
//! Forming --> every founder stores a replica (synced) --> Found (compare-and-set) --> Founded
//!         |-> some founders fail to store one -----> Reform without these founders, as a new incarnation
//!         |-> a founder is drained or removed -----> Reform without this founder, even if too few nodes are left
//!         \-> too few founders --------------------> retry with backoff
//! Founded --> the first founder that still has its data initializes the group --> a leader --> SetRunning (reconciler)
//!         |-> the group has an initial value ------> that founder first fetches the value from the cluster group
//!         \-> all founders have lost their data ---> Reform: the group is created again
//! ```
//!
//! `Found` succeeds at most once per incarnation, and only the replicas that it recorded are ever initialized. Two
//! founders may both initialize the group, if each assumes that the other has lost its data. That is safe, because both
//! write the same first log entry. If the group has an initial value, the founder writes that value and the members in
//! one atomic step ([`Store::found`](rafted_value::Store::found)).

mod retries;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use rafted_value::error::InitializeError;
use rafted_value::{Member, ReplicaId};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::retries::Retries;
use crate::cluster::imports::ImportSource;
use crate::cluster::{self, Answer, Cluster, Command, FirstMember, GroupPhase, GroupRecord, Query, Refusal, Reply};
use crate::groups::imports::found_with_import;
use crate::messages::{CreateReplica, Created};
use crate::node_context::{Node, leadership};

/// The maximum number of groups that are founded or initialized concurrently.
const MAX_CONCURRENT_GROUPS: usize = 16;
/// How long a founder may take to create its replica. After `ATTEMPTS` failures, the founder is replaced.
const CREATE_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(200);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often unfinished groups are checked while the cluster's state does not change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a founded group waits for its first founder to initialize it. After this time, the next founder takes over
/// if the first one is unreachable or does not know the group's type (see `initializer`).
const INITIALIZER_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of one attempt to found a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CreationOutcome {
    /// The group's first members are recorded.
    Founded,
    /// Other founders were chosen.
    Reformed,
    /// The attempt failed, and will be retried.
    Failed,
}

/// Founds new groups while this node leads the cluster group. Runs for the lifetime of the node.
pub(crate) async fn found_groups(node: Arc<Node>) {
    let mut leads = node.cluster_role.leads.subscribe();
    let mut view = node.view.subscribe();
    let mut before = view.get();
    let mut busy: HashSet<String> = HashSet::new();
    let mut retries = Retries::default();
    let mut founding: JoinSet<(String, CreationOutcome)> = JoinSet::new();
    loop {
        leadership(&mut leads).await;
        let cluster = view.get_and_update();
        if !cluster.has_same_nodes(&before) {
            retries.clear();
        }
        before = cluster.clone();
        let unfounded = unfounded(&cluster);
        retries.retain(&unfounded.iter().map(|(name, _)| name.as_str()).collect());
        // Read the clock once, for both `is_due` and `next_at`. With two readings, a retry could become due between
        // them, and both calls would miss it.
        let now = Instant::now();
        for (name, group) in &unfounded {
            if founding.len() >= MAX_CONCURRENT_GROUPS {
                break;
            }
            if !retries.is_due(name, now) || !busy.insert((*name).clone()) {
                continue;
            }
            let (node, name, group) = (node.clone(), (*name).clone(), (*group).clone());
            founding.spawn(async move {
                let outcome = found(&node, &name, &group).await;
                (name, outcome)
            });
        }
        let soon = now + CHECK_INTERVAL;
        let next_check = retries.next_at(now).map_or(soon, |next| next.min(soon));
        tokio::select! {
            Some(done) = founding.join_next() => match done {
                Ok((name, outcome)) => {
                    busy.remove(&name);
                    let (now, jitter) = (Instant::now(), rand::random_range(0.75..1.25));
                    match outcome {
                        CreationOutcome::Founded => {}
                        CreationOutcome::Reformed => retries.changed(name, now, jitter),
                        CreationOutcome::Failed => retries.failed(name, now, jitter),
                    }
                }
                // The task has panicked, which should never happen. The error does not name the task's group, so check
                // all groups again.
                Err(_) => busy.clear(),
            },
            Ok(()) = view.changed() => {}
            () = tokio::time::sleep_until(next_check), if !unfounded.is_empty() => {}
        }
    }
}

/// Returns the groups that must be founded: either their first members are not recorded yet, or all of these members
/// have lost their data.
fn unfounded(cluster: &Cluster) -> Vec<(&String, &GroupRecord)> {
    let mut groups = cluster.new_groups();
    groups.retain(|(_, group)| match &group.phase {
        GroupPhase::Forming { .. } => true,
        GroupPhase::Founded { founders } => cluster.are_all_lost(founders),
        GroupPhase::Running | GroupPhase::Recovering => false,
    });
    groups
}

/// Asks the group's founders to create their replicas, and records the replicas in the cluster group. If the founders
/// cannot create them, chooses other founders.
async fn found(node: &Node, name: &str, group: &GroupRecord) -> CreationOutcome {
    let GroupPhase::Forming { founders } = &group.phase else {
        let outcome = reform(node, name, group, Vec::new()).await;
        if outcome == CreationOutcome::Reformed {
            tracing::warn!(
                group = name,
                "creating a group again, because it never reported a leader and the data directories of all its first \
                 members are gone; any commands that it acknowledged are lost"
            );
        }
        return outcome;
    };
    let view = node.view.get();
    if founders.len() < view.founders_needed(name, group.replicas) || view.has_leaving_founder(group) {
        return reform(node, name, group, Vec::new()).await;
    }
    let incarnation = group.incarnation;
    let mut without = Vec::new();
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        let request = CreateReplica {
            group: name.to_owned(),
            incarnation,
            type_name: group.type_name.clone(),
            after: None,
            known_at: node.view.get().changed_at,
        };
        let (replicas, refused) = create_all(node, founders, &request).await;
        if refused.is_empty() {
            let found = Command::Found { group: name.to_owned(), incarnation, replicas };
            return if record(node, name, found).await { CreationOutcome::Founded } else { CreationOutcome::Failed };
        }
        without = refused;
    }
    for (founder, reason) in &without {
        tracing::warn!(
            group = name,
            type_name = group.type_name,
            node = founder,
            reason,
            "replica of a new group was not created"
        );
    }
    reform(node, name, group, without.into_iter().map(|(founder, _)| founder).collect()).await
}

/// Chooses new founders, excluding the nodes in `without`. The next attempt asks the new founders.
async fn reform(node: &Node, name: &str, group: &GroupRecord, without: Vec<String>) -> CreationOutcome {
    let view = node.view.get();
    // Send `Reform` only if enough founders are available, or if a founder is leaving. Otherwise, `Reform` would be
    // useless: the group would get a new incarnation, but would still lack founders.
    let is_of_use = |group: &GroupRecord| view.has_founders(name, group, &without) || view.has_leaving_founder(group);
    if !view.group(name).is_some_and(is_of_use) {
        tracing::debug!(group = name, "too few nodes can create the group, retrying");
        return CreationOutcome::Failed;
    }
    let reform = Command::Reform { group: name.to_owned(), incarnation: group.incarnation, without };
    if record(node, name, reform).await { CreationOutcome::Reformed } else { CreationOutcome::Failed }
}

/// Sends a command to the cluster group, and waits until this node's copy of the cluster's state shows the change.
/// Returns whether the command was carried out.
async fn record(node: &Node, name: &str, command: Command) -> bool {
    match node.access.cluster_command(command, COMMAND_TIMEOUT).await {
        Ok(Reply::Done { index }) => {
            let _ = tokio::time::timeout(COMMAND_TIMEOUT, node.view.reach(index)).await;
            return true;
        }
        Ok(Reply::Refused(Refusal::TooFewNodes { able, needed })) => {
            tracing::warn!(group = name, able, needed, "too few nodes can host a replica of a new group, retrying");
        }
        Ok(Reply::Refused(refusal)) => {
            tracing::debug!(group = name, %refusal, "group creation was rejected, re-evaluating")
        }
        Err(error) => tracing::debug!(group = name, %error, "group creation failed, retrying"),
    }
    false
}

/// Asks all founders to create a replica. Returns the new replicas as `(node, node_id, replica)`, and the failures as
/// `(node, reason)`.
async fn create_all(
    node: &Node,
    founders: &[String],
    request: &CreateReplica,
) -> (Vec<(String, u64, u64)>, Vec<(String, String)>) {
    let answers = join_all(founders.iter().map(|founder| node.call(founder, request, CREATE_TIMEOUT))).await;
    let (mut replicas, mut refused) = (Vec::new(), Vec::new());
    for (founder, answer) in founders.iter().cloned().zip(answers) {
        match answer {
            Ok(Created::Replica { node_id, replica }) => replicas.push((founder, node_id, replica)),
            Ok(Created::Refused(reason)) => refused.push((founder, reason)),
            Err(error) => refused.push((founder, error.to_string())),
        }
    }
    (replicas, refused)
}

/// Initializes each founded group for which `initializer` picks this node. Runs for the lifetime of the node.
pub(crate) async fn initialize_groups(node: Arc<Node>) {
    let mut view = node.view.subscribe();
    let mut founded_since: BTreeMap<(String, u64), Instant> = BTreeMap::new();
    // Each group with an initial value gets a task, because a large import would delay all other groups. There are at
    // most `MAX_INITIAL_VALUES` such groups.
    let (mut tasks, mut busy) = (JoinSet::<()>::new(), BTreeMap::<u64, AbortHandle>::new());
    loop {
        node.running().await;
        while tasks.try_join_next().is_some() {}
        busy.retain(|_, task| !task.is_finished());
        let cluster = view.get_and_update();
        let mut seen = BTreeMap::new();
        let mut initializing = Vec::new();
        for (name, group) in cluster.new_groups() {
            let GroupPhase::Founded { founders } = &group.phase else { continue };
            let key = (name.clone(), group.incarnation);
            let since = founded_since.get(&key).copied().unwrap_or_else(Instant::now);
            seen.insert(key, since);
            let is_late = since.elapsed() > INITIALIZER_TIMEOUT;
            let first = initializer(&cluster, founders, &group.type_name, is_late);
            if first.is_some_and(|first| node.is_here(&first.node) && first.node_id == node.start.node_id) {
                if !group.has_initial_value {
                    initializing.push(initialize(&node, name, group, founders));
                } else {
                    busy.entry(group.incarnation).or_insert_with(|| {
                        let (node, name, group, founders) =
                            (node.clone(), name.clone(), group.clone(), founders.clone());
                        tasks.spawn(async move { initialize(&node, &name, &group, &founders).await })
                    });
                }
            }
        }
        founded_since = seen;
        futures_util::stream::iter(initializing).buffer_unordered(MAX_CONCURRENT_GROUPS).for_each(|()| async {}).await;
        tokio::select! {
            Ok(()) = view.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if !founded_since.is_empty() => {}
        }
    }
}

/// Returns the founder that should initialize the group: the first one that still has its data. `is_late` means that
/// the group has waited longer than `INITIALIZER_TIMEOUT`. In that case, the founder must also be reachable and know
/// the group's type. A founder may no longer know the type if it has restarted with an older program.
fn initializer<'a>(
    cluster: &Cluster,
    founders: &'a [FirstMember],
    type_name: &str,
    is_late: bool,
) -> Option<&'a FirstMember> {
    founders.iter().find(|founder| {
        let record = cluster.node(&founder.node).filter(|record| record.node_id == founder.node_id);
        let can = |record: &cluster::NodeRecord| record.unreachable_since.is_none() && record.types.contains(type_name);
        record.is_some_and(|record| !is_late || can(record))
    })
}

async fn initialize(node: &Node, name: &str, group: &GroupRecord, founders: &[FirstMember]) {
    let own = founders.iter().find(|founder| node.is_here(&founder.node));
    let Some(id) = own.and_then(|own| ReplicaId::new(own.replica)) else { return };
    let hosted = match node.replicas.start(id).await {
        Ok(hosted) => hosted,
        Err(error) => {
            tracing::warn!(group = name, %error, "first replica of a group did not start, retrying");
            return;
        }
    };
    if hosted.replica.status().members.position.is_some() {
        return;
    }
    let members: BTreeMap<_, _> = founders.iter().filter_map(FirstMember::to_member).collect();
    let initialized = if group.has_initial_value {
        initialize_with_value(node, name, group, id, &members).await
    } else {
        match hosted.replica.initialize(members.clone()).await {
            // This replica has voted for another founder, which may have died before it sent the members. Without
            // them, no other replica can become a candidate.
            Err(InitializeError::AlreadyInitialized) if hosted.replica.status().members.position.is_none() => {
                node.replicas.initialize_after_vote(id, &members).await.map_err(|error| error.to_string())
            }
            Ok(()) | Err(InitializeError::AlreadyInitialized) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    };
    if let Err(reason) = initialized {
        tracing::warn!(group = name, reason, "group was not initialized, retrying");
    }
}

/// Fetches a group's initial value from the cluster group, and initializes the group with it. If the value cannot be
/// fetched, the group stays uninitialized.
async fn initialize_with_value(
    node: &Node,
    name: &str,
    group: &GroupRecord,
    id: ReplicaId,
    members: &BTreeMap<ReplicaId, Member>,
) -> Result<(), String> {
    let request = Query::InitialValue { group: name.to_owned(), incarnation: group.incarnation };
    match node.access.cluster_query(request, COMMAND_TIMEOUT).await {
        Ok(Answer::InitialValue(Some(value))) => {
            if let Some(source) = ImportSource::of(&value.value) {
                return found_with_import(node, group, (id, members), (source, value.log_time_ms)).await;
            }
            let founded = node.replicas.found(id, &group.type_name, members, value).await;
            founded.map_err(|error| error.to_string())
        }
        // The group is already running, or has a new incarnation. This node's copy of the cluster's state will show
        // that soon.
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::cluster_of;

    #[test]
    fn the_first_founder_initializes_unless_it_lost_its_data_or_stays_unavailable() {
        type Row = (&'static str, &'static [(bool, &'static str)], [u64; 3], bool, Option<&'static str>);
        let table: [Row; 7] = [
            ("all can initialize", &[(true, "t"), (true, "t"), (true, "t")], [1, 2, 3], true, Some("n1")),
            ("n1 does not answer yet", &[(false, "t"), (true, "t"), (true, "t")], [1, 2, 3], false, Some("n1")),
            ("n1 stays down", &[(false, "t"), (true, "t"), (true, "t")], [1, 2, 3], true, Some("n2")),
            ("n1 does not know the type yet", &[(true, ""), (true, "t"), (true, "t")], [1, 2, 3], false, Some("n1")),
            ("n1 still does not know the type", &[(true, "u"), (true, "t"), (true, "t")], [1, 2, 3], true, Some("n2")),
            ("n1 lost its data", &[(true, "t"), (true, "t"), (true, "t")], [9, 2, 3], false, Some("n2")),
            ("no founder can initialize", &[(true, "u"), (false, "t"), (true, "")], [1, 2, 3], true, None),
        ];
        for (what, nodes, node_ids, is_late, expected) in table {
            let founder = |(number, node_id)| {
                let (node, zone) = (format!("n{number}"), String::new());
                FirstMember { node, node_id, zone, replica: 7 }
            };
            let founders: Vec<_> = (1..=3).zip(node_ids).map(founder).collect();
            let first = initializer(&cluster_of(nodes), &founders, "t", is_late);
            assert_eq!(first.map(|first| first.node.as_str()), expected, "{what}: {nodes:?}");
        }
    }
}
