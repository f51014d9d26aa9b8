//! Waits for starting nodes before a restore, and for the indexes after it. Neither wait can make a restore fail.

use std::thread::sleep;
use std::time::{Duration, Instant};

use dist_agent_api::bodies::IndexState;
use dist_agent_api::routes;
use dist_agent_dev::table::for_terminal;

use crate::status_line::StatusLine;
use crate::{Client, CtlError};

/// Each wait lasts at most this many times `--timeout`, which is five minutes by default.
const MAX_TIMEOUTS: u32 = 10;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A shorter wait for the indexes is not announced.
const QUIET_FOR: Duration = Duration::from_secs(3);

/// Waits while the nodes answer, but do not serve yet.
pub(super) fn for_nodes(client: &Client) {
    let (began, limit, mut is_announced) = (Instant::now(), client.timeout.saturating_mul(MAX_TIMEOUTS), false);
    while let Err(error @ CtlError::NoNode { answered: true, .. }) = client.ask(&routes::UNFINISHED_RESTORES.at(&[]))
        && began.elapsed() < limit
    {
        if !std::mem::replace(&mut is_announced, true) {
            eprintln!("waiting for up to {limit:?} until the nodes serve: {}", for_terminal(&error.to_string()));
        }
        sleep(MAX_PAUSE);
    }
}

/// Returns the indexes that are not ready at the limit, or whose build has stood still for `--timeout`. Also returns
/// whether there are indexes, and all are ready. A long wait first shows `result`, so that the operator can continue.
pub(super) fn for_indexes(client: &Client, result: &str) -> (Vec<String>, bool) {
    let (mut status, mut are_ready) = (StatusLine::new(), false);
    let (began, limit) = (Instant::now(), client.timeout.saturating_mul(MAX_TIMEOUTS));
    let (mut building, mut advanced, mut pause, mut is_announced) =
        (Vec::<IndexState>::new(), began, FIRST_PAUSE, false);
    let indexed = |indexes: &[IndexState]| indexes.iter().map(|index| index.indexed).sum::<u64>();
    loop {
        match client.ask(&routes::INDEXES.at(&[])) {
            Ok(list) => {
                let (before, has_indexes) = (indexed(&building), !list.body.indexes.is_empty());
                building = list.body.indexes.into_iter().filter(|index| !index.ready).collect();
                advanced = if indexed(&building) == before { advanced } else { Instant::now() };
                if building.is_empty() {
                    are_ready = has_indexes;
                    break;
                }
            }
            Err(CtlError::NoNode { .. }) => {}
            // The restore has succeeded, even if its indexes cannot be listed.
            Err(_) => break,
        }
        if began.elapsed() >= limit || advanced.elapsed() >= client.timeout {
            break;
        }
        if began.elapsed() >= QUIET_FOR && !std::mem::replace(&mut is_announced, true) {
            let result = for_terminal(result);
            eprintln!("{result}the restore is finished. Waiting for up to {limit:?} until the indexes are built");
        }
        if is_announced && status.is_due() {
            let missing: u64 = building.iter().map(|index| index.missing).sum();
            status.draw(&format!("indexes left: {}, with {missing} entries of agents missing", building.len()));
        }
        sleep(pause);
        pause = MAX_PAUSE.min(pause * 2);
    }
    (building.iter().map(|index| format!("{}.{}", index.module, index.name)).collect(), are_ready)
}
