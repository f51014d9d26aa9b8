//! A client process that sends its requests to chosen nodes. It works in the same way for dist-agent and for etcd.
//! Nodes are numbered from 0, in the order of `--member`.
//!
//! ```text
//!   "leader"                 --> {"node"}: the number of the leader's node
//!   "at 0,2 work KIND ..."   --> "begin", {"operations", ...}: the tasks are divided among the nodes 0 and 2
//!   "work KIND ..."          --> "begin", {"operations", ...}: the tasks are divided among all nodes
//! ```
//!
//! Instead of numbers, `at` also takes `leader` or `all`. Further words before `work` go to [`NodeClient::for_round`].

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use serde_json::{Value as Json, json};

use super::budget_load::Tally;
use super::{Client, input, split_at_work};

/// A client that sends all its requests to the same node.
pub trait NodeClient: Client {
    /// Whether the node is the leader of the Raft group that gets the writes.
    fn leads(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Returns the client for one round. The words select the form of its requests, if it has several.
    fn for_round(&self, _words: &[&str]) -> Self {
        self.clone()
    }
}

/// Runs the command loop. `nodes` has a client for each node.
pub async fn run<E: NodeClient>(nodes: Vec<E>) -> Result<()> {
    println!("ready");
    let mut input = input();
    while let Some(line) = input.recv().await {
        println!("{}", answer(&nodes, &line).await.with_context(|| format!("command {line:?} failed"))?);
    }
    Ok(())
}

async fn answer<E: NodeClient>(nodes: &[E], line: &str) -> Result<Json> {
    let words = Vec::from_iter(line.split_whitespace());
    let (before, work) = split_at_work(&words);
    let (place, form) = match *before {
        ["leader"] => return leader(nodes).await.map(|number| json!({ "node": number })),
        ["at", place, ref form @ ..] => (place, form),
        [] => ("all", before),
        _ => bail!("unknown command for a client of chosen nodes"),
    };
    let chosen = choose(nodes, place).await?;
    let spread =
        Spread { nodes: chosen.into_iter().map(|node| node.for_round(form)).collect(), tally: Tally::default() };
    spread.tally.measure(&spread, work).await
}

/// Returns the nodes that `place` names: `leader`, `all`, or numbers with commas between them.
pub async fn choose<'a, E: NodeClient>(nodes: &'a [E], place: &str) -> Result<Vec<&'a E>> {
    match place {
        "leader" => Ok(vec![&nodes[leader(nodes).await?]]),
        "all" => Ok(nodes.iter().collect()),
        _ => place
            .split(',')
            .map(|number| nodes.get(number.parse::<usize>()?).context("there is no such node"))
            .collect(),
    }
}

async fn leader<E: NodeClient>(nodes: &[E]) -> Result<usize> {
    for (number, node) in nodes.iter().enumerate() {
        if node.leads().await? {
            return Ok(number);
        }
    }
    bail!("no node is the leader")
}

/// Gives each task one of the nodes, to which the task sends all its requests.
#[derive(Clone)]
struct Spread<E> {
    nodes: Arc<[E]>,
    tally: Tally,
}

impl<E: NodeClient> Client for Spread<E> {
    async fn write(&self, task: u64, body: &[u8]) -> Result<()> {
        self.nodes[task as usize % self.nodes.len()].write(task, body).await?;
        self.tally.acknowledge(0);
        Ok(())
    }

    async fn read(&self, task: u64, body: &[u8]) -> Result<()> {
        self.nodes[task as usize % self.nodes.len()].read(task, body).await?;
        self.tally.acknowledge(0);
        Ok(())
    }
}
