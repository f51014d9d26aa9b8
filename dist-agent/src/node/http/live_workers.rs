//! Lists the live workers of all nodes, by asking each node for its own workers. A *live worker* is a supervised async
//! task that is not replicated. Workers are optional, so a node may have none.
//!
//! ```text
//!   GET /v1/workers on any node --> a call to each node --> its rows after the cursor, as many as fit in one answer
//!   --> one page
//! ```

use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::bodies::WorkerRow;
use futures_util::future::join_all;
use raft_fleet::Fleet;
use raft_fleet::batched_comm::error::SendError;
use raft_fleet::batched_comm::{Address, CallError};
use raft_fleet::info::{NodeInfo, NodeState};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The mailbox that receives the requests to list a node's workers.
const MAILBOX: &str = "dist-agent.workers";

/// The kind of the only request in this mailbox.
const LIST: u32 = 1;

/// The maximum number of queued requests. Further requests are refused.
const MAX_WAITING: usize = 64;

/// The maximum number of requests that are answered concurrently.
const MAX_ANSWERING: usize = 8;

/// The timeout for sending an answer. The requesting node does not wait longer than this.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// The maximum size of the rows in one answer. The first row is sent even if it is larger.
const MAX_ROWS_BYTES: usize = 1 << 20;

/// The live workers of this node.
pub(crate) trait LiveWorkers: Send + Sync {
    /// Returns one row for each worker group and for each registry (a set of named workers). The rows do not include
    /// the node's name.
    fn rows(&self) -> Vec<WorkerRow>;
}

/// A sort key and its row.
pub(crate) type SortedRow = (String, WorkerRow);

/// A request for rows. Requests and rows are sent as JSON, because other versions of the program may have more or fewer
/// fields.
#[derive(Serialize, Deserialize)]
pub(crate) struct WorkerListQuery {
    after: Option<String>,
    limit: usize,
    /// Whether the requesting node understands [`WorkerRows::Part`].
    #[serde(default)]
    in_parts: bool,
}

impl WorkerListQuery {
    pub(crate) fn new(after: Option<String>, limit: usize) -> Self {
        Self { after, limit, in_parts: true }
    }
}

/// The answer of a node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum WorkerRows {
    /// All rows that were asked for.
    All(Vec<WorkerRow>),
    /// Only the first rows, because the rest did not fit in one answer.
    Part { rows: Vec<WorkerRow> },
}

/// The rows of all nodes, ordered by sort key.
#[derive(Default)]
pub(crate) struct WorkerList {
    pub(crate) rows: Vec<SortedRow>,
    /// Whether some node sent only part of its rows. In that case, there may be a next page, even if the current page
    /// is not full.
    pub(crate) is_cut: bool,
    /// The nodes that did not answer.
    pub(crate) unheard: Vec<String>,
}

impl WorkerList {
    /// Merges the answers. If a node sent only part of its rows, the merged list is cut off after the last row from
    /// that node. The next page begins where this list ends, so a longer list would skip that node's remaining rows.
    fn of(answers: impl IntoIterator<Item = (String, Option<WorkerRows>)>) -> Self {
        let (mut gathered, mut end) = (Self::default(), None::<String>);
        for (node, answer) in answers {
            let rows = match answer {
                Some(WorkerRows::All(rows)) => rows,
                Some(WorkerRows::Part { rows }) => {
                    end = end.into_iter().chain(rows.last().map(sort_key)).min();
                    rows
                }
                None => {
                    gathered.unheard.push(node);
                    continue;
                }
            };
            gathered.rows.extend(rows.into_iter().map(|row| (sort_key(&row), row)));
        }
        gathered.rows.retain(|(key, _)| end.as_ref().is_none_or(|end| key <= end));
        gathered.rows.sort_by(|(one, _), (other, _)| one.cmp(other));
        gathered.is_cut = end.is_some();
        gathered
    }
}

/// Answers the list requests of all nodes, until this node stops.
#[cfg_attr(not(feature = "workers"), allow(dead_code, reason = "only a node with workers answers"))]
pub(crate) async fn answer(fleet: Fleet, workers: Arc<dyn LiveWorkers>) {
    let name = fleet.name().to_string();
    let mut mailbox = match fleet.endpoint().mailbox(MAILBOX, MAX_WAITING) {
        Ok(mailbox) => mailbox,
        Err(error) => {
            return tracing::error!(%error, "opening a mailbox failed; lists will omit this node's live workers");
        }
    };
    // Drop the handle, so that this task does not keep the fleet alive.
    drop(fleet);
    let answering = Arc::new(Semaphore::new(MAX_ANSWERING));
    while let Some(incoming) = mailbox.recv().await {
        let Ok(wanted) = serde_json::from_slice::<WorkerListQuery>(incoming.body()) else { continue };
        let Ok(permit) = answering.clone().acquire_owned().await else { return };
        let (name, workers) = (name.clone(), workers.clone());
        tokio::spawn(async move {
            // Use a blocking thread, because collecting the rows is slow if there are very many workers.
            let encoded = tokio::task::spawn_blocking(move || {
                serde_json::to_vec(&select(&name, workers.rows(), &wanted, MAX_ROWS_BYTES)).ok()
            });
            // Wait without a timeout. A blocking job cannot be cancelled, so it must count towards `MAX_ANSWERING`
            // until it finishes.
            if let Ok(Some(encoded)) = encoded.await {
                // Time out, so that a node that does not read its answer cannot delay the answers to other nodes.
                // Ignore errors: the requesting node may have stopped by now.
                let _ = timeout(ANSWER_TIME, incoming.reply_bytes_waiting(&encoded)).await;
            }
            drop(permit);
        });
    }
}

/// Asks all nodes for their workers.
pub(crate) async fn gather(fleet: &Fleet, wanted: &WorkerListQuery, timeout: Duration) -> WorkerList {
    let Ok(query) = serde_json::to_vec(wanted) else { return WorkerList::default() };
    let nodes: Vec<NodeInfo> = fleet.nodes().into_iter().filter(|node| node.state != NodeState::Dead).collect();
    let answers = join_all(nodes.iter().map(|node| ask(fleet, node, &query, timeout))).await;
    WorkerList::of(nodes.into_iter().map(|node| node.name).zip(answers))
}

/// Asks one node for its workers. Returns `None` if the node is unreachable or sends no valid answer.
async fn ask(fleet: &Fleet, node: &NodeInfo, query: &[u8], timeout: Duration) -> Option<WorkerRows> {
    if node.state == NodeState::Unreachable {
        return None;
    }
    let address = Address { node: node.name.parse().ok()?, mailbox: MAILBOX.parse().ok()? };
    match fleet.endpoint().call_bytes(&address, LIST, query, timeout).await {
        Ok(rows) => serde_json::from_slice(&rows).ok(),
        Err(CallError::NotSent(SendError::UnknownMailbox { .. })) => Some(WorkerRows::All(Vec::new())),
        Err(_) => None,
    }
}

/// Selects the requested rows, as many as fit in `max_bytes`, and adds the node's name to each.
fn select(node: &str, mut rows: Vec<WorkerRow>, wanted: &WorkerListQuery, max_bytes: usize) -> WorkerRows {
    rows.iter_mut().for_each(|row| row.node = node.into());
    let mut rows: Vec<SortedRow> = rows.into_iter().map(|row| (sort_key(&row), row)).collect();
    rows.retain(|(key, _)| wanted.after.as_ref().is_none_or(|after| key > after));
    rows.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut rows: Vec<WorkerRow> = rows.into_iter().take(wanted.limit).map(|(_, row)| row).collect();
    let mut bytes = 0;
    let mut fits = |row: &WorkerRow| {
        bytes += serde_json::to_vec(row).map_or(0, |json| json.len());
        bytes <= max_bytes
    };
    let count = rows.iter().take_while(|row| fits(row)).count().max(1);
    if count >= rows.len() || !wanted.in_parts {
        return WorkerRows::All(rows);
    }
    rows.truncate(count);
    WorkerRows::Part { rows }
}

/// Returns the sort key of a row. Keys are unique, and rows with the same name sort next to each other.
fn sort_key(row: &WorkerRow) -> String {
    [&row.name, &row.r#type, &row.kind, &row.node].map(String::as_str).join("\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_list_each_row_once_even_if_a_node_has_too_many_rows_for_one_answer() {
        let rows = |kinds: &[&str]| -> Vec<WorkerRow> {
            let row = |kind: &&str| {
                ["b", "a"].map(|name| WorkerRow { name: name.into(), kind: (*kind).into(), ..WorkerRow::default() })
            };
            kinds.iter().flat_map(row).collect()
        };
        for (max_bytes, pages) in [(1_000, 3), (10, 5)] {
            let (mut after, mut all, mut count) = (None, Vec::new(), 0);
            loop {
                let wanted = WorkerListQuery::new(after.take(), 2);
                let nodes = [("n1", rows(&["x", "y"])), ("n2", rows(&["x"])), ("n3", Vec::new())];
                let answers = nodes.map(|(node, rows)| {
                    let encoded = serde_json::to_vec(&select(node, rows, &wanted, max_bytes)).unwrap();
                    (node.to_owned(), serde_json::from_slice(&encoded).ok())
                });
                let WorkerList { rows: mut page, unheard, .. } = WorkerList::of(answers);
                assert!(unheard.is_empty());
                page.truncate(wanted.limit);
                let Some((last, _)) = page.last() else { break };
                after = Some(last.clone());
                count += 1;
                all.extend(page.into_iter().map(|(key, _)| key.replace('\0', "")));
            }
            assert_eq!(all, ["axn1", "axn2", "ayn1", "bxn1", "bxn2", "byn1"]);
            assert_eq!(count, pages, "wrong number of pages with a limit of {max_bytes} bytes");
        }
        let older = WorkerListQuery { in_parts: false, ..WorkerListQuery::new(None, 9) };
        assert!(matches!(select("n1", rows(&["x"]), &older, 10), WorkerRows::All(rows) if rows.len() == 2));
    }
}
