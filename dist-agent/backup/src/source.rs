//! Reads a checkpoint of the cluster, for a point.
//!
//! ```text
//!   let splits and merges finish --> take a checkpoint --> read it, while it is renewed --> delete it
//! ```
//!
//! The checkpoint has a short lease, so it soon expires if this process is killed or cut off.

mod lanes;

use std::collections::BTreeMap;
use std::time::Duration;

use dist_agent_api::bodies::{
    BackupQuery, CHECKPOINT_LEASE, KeepCheckpoint, SavedRowsQuery, TakeCheckpoint, TakenCheckpoint,
};

use self::lanes::Lanes;
use crate::Error;
use crate::format::Block;
use crate::nodes::{Nodes, PAUSE, REPORT_AFTER, RETRY_TIMEOUT, Reply, Request, missing_cursor, unexpected};
use crate::points::{Blocks, Marks, Pages};
use crate::repository::Origin;
use crate::value_page::ValuePage;

/// How long a backup waits for splits and merges. Without a limit, one that is stuck would stop all backups.
const MAX_MOVE_WAIT: Duration = Duration::from_secs(300);

/// The pause between two renewals. So the lease outlasts a few failures.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(CHECKPOINT_LEASE.as_secs() / 6);

/// The data of a cluster at one moment.
pub(crate) struct Source<'a> {
    nodes: &'a dyn Nodes,
    checkpoint: &'a str,
    /// The time of the checkpoint, until its block is returned.
    moment: Option<u64>,
    /// The request for the next block. It has no cursor after the last one.
    next: BackupQuery,
    /// The last hash of each shard, by keyspace.
    shards: BTreeMap<String, Vec<u32>>,
    /// The marks of the base. Those of a keyspace are replaced once it is read.
    marks: Marks,
    lanes: Option<Lanes<'a>>,
}

/// Takes a checkpoint of all keyspaces except those in `without`, and keeps it while `work` runs.
pub(crate) fn read<T>(
    nodes: &dyn Nodes,
    without: &[String],
    work: impl FnOnce(Origin, &mut Source<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let TakenCheckpoint { checkpoint, cursor, moment_ms, cluster, epochs, shards, drill, .. } = take(nodes, without)?;
    let keep = |keep: bool| Request::KeepCheckpoint(KeepCheckpoint { checkpoint: checkpoint.clone(), keep });
    nodes.repeat(Some((keep(true), RENEWAL_INTERVAL)));
    let next = BackupQuery {
        cursor: Some(cursor),
        without: Some(without.join(",")).filter(|names| !names.is_empty()),
        without_values: !shards.is_empty(),
        ..BackupQuery::default()
    };
    let lineage = serde_json::json!([cluster, epochs]).to_string();
    let (moment, marks) = (Some(moment_ms), Marks::new());
    let mut source = Source { nodes, checkpoint: &checkpoint, moment, next, shards, marks, lanes: None };
    let result = work(Origin { cluster, lineage, moment: moment_ms, is_drill: drill }, &mut source);
    drop(source);
    nodes.repeat(None);
    // Ignore a failure: the checkpoint then expires.
    let _ = nodes.send(keep(false));
    result
}

impl Blocks for Source<'_> {
    fn compare_with(&mut self, marks: Marks) {
        self.marks = marks;
    }

    fn next_block(&mut self) -> Result<Block, Error> {
        if let Some(time) = self.moment.take() {
            return Ok(Block::Moment { time });
        }
        self.next.cursor.as_ref().ok_or_else(missing_cursor)?;
        let (block, _, next) = self.nodes.ask(&Request::Block(self.next.clone()), RETRY_TIMEOUT)?.into_block()?;
        self.next.cursor = next;
        if let Block::Keyspace { name, .. } = &block
            && self.next.without_values
        {
            let ends = self.shards.get(name).map_or(&[][..], Vec::as_slice);
            let known = self.marks.remove(name).unwrap_or_default();
            self.lanes = Some(Lanes::new(self.nodes, (self.checkpoint, name), ends, &known));
        }
        Ok(block)
    }

    fn next_page(&mut self, marks: &mut Marks) -> Result<Option<ValuePage>, Error> {
        let Some(lanes) = &mut self.lanes else { return Ok(None) };
        let page = lanes.next_page()?;
        if page.is_none() {
            marks.extend(self.lanes.take().map(|lanes| lanes.marks()));
        }
        Ok(page)
    }

    fn rows(&mut self, agent: &str, stamp: u64, page: Pages<'_>) -> Result<(), Error> {
        let mut query =
            SavedRowsQuery { checkpoint: self.checkpoint.to_owned(), agent: agent.to_owned(), stamp, cursor: None };
        loop {
            let (block, _, next) = self.nodes.ask(&Request::Rows(query.clone()), RETRY_TIMEOUT)?.into_block()?;
            let Block::Rows { rows, .. } = block else { return Err(unexpected()) };
            page(rows)?;
            if next.is_none() {
                return Ok(());
            }
            query.cursor = next;
        }
    }
}

fn take(nodes: &dyn Nodes, without: &[String]) -> Result<TakenCheckpoint, Error> {
    let (began, mut is_reported) = (nodes.now(), false);
    loop {
        let before_moves = nodes.now() - began >= MAX_MOVE_WAIT;
        let request = Request::TakeCheckpoint(TakeCheckpoint { without: without.to_vec(), before_moves });
        let Reply::Checkpoint(taken) = nodes.ask(&request, RETRY_TIMEOUT)? else {
            return Err(unexpected());
        };
        if taken.moving.is_empty() {
            return Ok(taken);
        }
        if !is_reported && nodes.now() - began >= REPORT_AFTER {
            let names = taken.moving.join(", ");
            nodes.note(&format!(
                "the backup waits for up to {MAX_MOVE_WAIT:?}, so that a split or merge can finish in: {names}"
            ));
            is_reported = true;
        }
        nodes.sleep(PAUSE);
    }
}
