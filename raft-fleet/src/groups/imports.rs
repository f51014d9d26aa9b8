//! Carries out imports. An imported group is created like any group with an initial value (`creation.rs`), but its
//! founder fetches the value from the importing node.
//!
//! ```text
//! AddGroup --> a founder fetches and stores the value --> a majority has its snapshot --> SetRunning
//!          \-> the caller gives up, its node is silent, or the founder refuses the value --> CancelImport
//! ```
//!
//! The cluster group accepts only the first of these two commands. So the group has the whole value, or is removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rafted_value::encoded::ExportedValue;
use rafted_value::{Backoff, Member, ReplicaId};
use tokio::time::Instant;

use crate::cluster::imports::ImportSource;
use crate::cluster::{CLUSTER_GROUP, Cluster, Command, GroupRecord, InitialValue, Reply};
use crate::messages::{AskImport, ImportAnswer, ImportStep};
use crate::node_context::{Node, leadership};

/// If the importing node is silent for this time, its import is cancelled.
const MAX_IMPORT_SILENCE: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Fetches an imported value, and initializes the replica `id` with it.
pub(super) async fn found_with_import(
    node: &Node,
    group: &GroupRecord,
    (id, members): (ReplicaId, &BTreeMap<ReplicaId, Member>),
    (source, log_time_ms): (ImportSource, u64),
) -> Result<(), String> {
    let founding = async {
        let factory = node.replicas.factory(&group.type_name).map_err(|error| error.to_string())?.clone();
        let exported = fetch(node, &source, group.incarnation).await.ok_or("the transfer was interrupted")?;
        let value = exported.into_value(factory).await.map_err(|error| error.to_string())?;
        let founded = node.replicas.found(id, &group.type_name, members, InitialValue { value, log_time_ms }).await;
        founded.map_err(|error| error.to_string())
    };
    let founded: Result<(), String> = founding.await;
    if let Err(reason) = &founded {
        ask(node, &source, ImportStep::Fail(format!("{} has not stored the value: {reason}", node.name))).await;
    }
    founded
}

async fn fetch(node: &Node, source: &ImportSource, incarnation: u64) -> Option<ExportedValue> {
    let mut blocks = Vec::new();
    loop {
        match ask(node, source, ImportStep::Block { incarnation, number: blocks.len() as u64 }).await {
            ImportAnswer::Block(Some(body)) => blocks.push(body),
            ImportAnswer::Block(None) => return Some(ExportedValue(blocks.into())),
            ImportAnswer::Running | ImportAnswer::Ended => return None,
        }
    }
}

/// Repeats a request until the importing node answers. If that node stays silent, the import counts as ended.
async fn ask(node: &Node, source: &ImportSource, step: ImportStep) -> ImportAnswer {
    let (request, began, mut pauses) = (AskImport { id: source.id, step }, Instant::now(), PAUSES);
    while began.elapsed() < MAX_IMPORT_SILENCE {
        match node.call(&source.node, &request, CALL_TIMEOUT).await {
            Ok(answer) => return answer,
            Err(_) => tokio::time::sleep(pauses.step()).await,
        }
    }
    ImportAnswer::Ended
}

/// Removes the groups of interrupted imports while this node leads the cluster group. Runs for the node's lifetime.
pub(crate) async fn cancel_interrupted_imports(node: Arc<Node>) {
    let mut leads = node.cluster_role.leads.subscribe();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        leadership(&mut leads).await;
        let imports = node
            .replicas
            .of_group(CLUSTER_GROUP)
            .and_then(|hosted| hosted.replica.read_local::<Cluster, _>(|cluster, _| cluster.imports()));
        join_all(imports.unwrap_or_default().into_iter().map(|import| cancel_if_ended(&node, import))).await;
    }
}

async fn cancel_if_ended(node: &Node, (group, incarnation, source): (String, u64, ImportSource)) {
    if !matches!(ask(node, &source, ImportStep::Check).await, ImportAnswer::Ended) {
        return;
    }
    let cancel = Command::CancelImport { group: group.clone(), incarnation };
    if let Ok(Reply::Done { .. }) = node.access.cluster_command(cancel, CALL_TIMEOUT).await {
        tracing::warn!(group, from = source.node, "import was interrupted, and its group is removed; import again");
    }
}
