//! A client process that sends its writes to chosen nodes. It works in the same way for dist-agent and for etcd. Nodes
//! are numbered from 0, in the order of `--member`.
//!
//! ```text
//!   "leader"                 --> {"node"}: the number of the leader's node
//!   "at 0,2 work KIND ..."   --> "begin", {"operations", ...}: the tasks are divided among the nodes 0 and 2
//! ```

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use serde_json::{Value as Json, json};

use super::budget_load::Tally;
use super::{Client, input};

/// A client that sends all its requests to the same node.
pub trait NodeClient: Client {
    /// Whether the node is the leader of the Raft group that gets the writes.
    fn leads(&self) -> impl Future<Output = Result<bool>> + Send;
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
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["leader"] => {
            for (number, node) in nodes.iter().enumerate() {
                if node.leads().await? {
                    return Ok(json!({ "node": number }));
                }
            }
            bail!("no node is the leader")
        }
        ["at", numbers, ref work @ ..] => {
            let node = |number: &str| nodes.get(number.parse::<usize>()?).cloned().context("there is no such node");
            let spread =
                Spread { nodes: numbers.split(',').map(node).collect::<Result<_>>()?, tally: Tally::default() };
            spread.tally.measure(&spread, work).await
        }
        _ => bail!("unknown command for a client of chosen nodes"),
    }
}

/// Gives each task one of the nodes, to which the task sends all its writes.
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
}
