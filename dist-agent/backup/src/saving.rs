//! Saves all user data of a cluster: to a file, or as a point of a repository.

use std::io::Write;
use std::path::Path;

use dist_agent_api::bodies::BackupQuery;
use dist_agent_core::agents::{self, MAX_RESTORED_BYTES};

use crate::format::{Block, Sealer};
use crate::nodes::{Nodes, RETRY_TIMEOUT, Request, missing_cursor};
use crate::repository::{self, Added, Origin};
use crate::store::Store;
use crate::{Counts, Error, file_error, source};

/// The content of a finished file.
#[derive(Debug, Default)]
pub struct Saved {
    /// The time of the backup in ms since 1970, if all shards were saved as of the same moment.
    pub moment: Option<u64>,
    pub counts: Counts,
    /// The number of idempotency keys. All numbered keys of one client count as one.
    pub requests: u64,
    /// The agents that are too large to be restored, each with the reason.
    pub too_large: Vec<String>,
}

/// Writes a backup file to `out`, which has the name `path`. `progress` gets each block with its size.
pub fn write_file(
    nodes: &dyn Nodes,
    (path, out): (&Path, &mut dyn Write),
    without: &[String],
    progress: &mut dyn FnMut(&Block, usize),
) -> Result<Saved, Error> {
    let mut write = |bytes: &[u8]| out.write_all(bytes).map_err(|error| file_error(path, &error));
    let (mut saved, mut sealer, mut has_begun) = (Saved::default(), Sealer::default(), false);
    for_each_block(nodes, without, true, &mut |block, bytes| {
        if !std::mem::replace(&mut has_begun, true) {
            saved.moment = if let Block::Moment { time } = block { Some(time) } else { None };
            let start;
            (sealer, start) = Sealer::begin(saved.moment);
            write(&start)?;
        }
        match &block {
            Block::Agents { agents, .. } => {
                let large = agents.iter().filter(|(_, cell)| cell.is_empty() || cell.len() > MAX_RESTORED_BYTES);
                saved.too_large.extend(large.map(|(key, cell)| format!("{key}: {}", agents::too_large(cell.len()))));
            }
            // Most keyspaces send an empty block, which would cost a restore one request.
            Block::Requests { requests, .. } if requests.0.is_empty() => return Ok(()),
            Block::Requests { requests, .. } => saved.requests += requests.iter().count() as u64,
            // The sealer writes these blocks.
            Block::Moment { .. } | Block::End => return Ok(()),
            _ => {}
        }
        saved.counts.add(&block, None);
        progress(&block, bytes.len());
        sealer.add(&bytes);
        write(&bytes)
    })?;
    write(&sealer.finish())?;
    Ok(saved)
}

/// Passes each block of a cluster to `take`, with its encoding. `idempotency` includes the idempotency keys.
pub(crate) fn for_each_block(
    nodes: &dyn Nodes,
    without: &[String],
    idempotency: bool,
    take: &mut dyn FnMut(Block, Vec<u8>) -> Result<(), Error>,
) -> Result<(), Error> {
    let get = |cursor: Option<String>, (moment, idempotency): (bool, bool)| {
        let without = Some(without.join(",")).filter(|names| !names.is_empty());
        let query = BackupQuery { cursor, without, moment, idempotency, ..BackupQuery::default() };
        nodes.ask(&Request::Block(query), RETRY_TIMEOUT)
    };
    let mut reply = get(None, (true, idempotency))?;
    loop {
        let (block, bytes, next) = reply.into_block()?;
        let is_last = block == Block::End;
        take(block, bytes)?;
        if is_last {
            return Ok(());
        }
        reply = get(Some(next.ok_or_else(missing_cursor)?), (false, false))?;
    }
}

/// Adds a point without these keyspaces. `cluster` gets the cluster's id as soon as that is known.
pub fn add_point(
    nodes: &dyn Nodes,
    store: &dyn Store,
    (wanted, without): (repository::Wanted, &[String]),
    cluster: &mut Option<String>,
) -> Result<Added, Error> {
    repository::add(store, wanted, &mut |write| {
        source::read(nodes, without, |origin: Origin, source| {
            *cluster = Some(origin.cluster.clone());
            write(origin, source)
        })
    })
}
