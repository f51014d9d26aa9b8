//! Measures appends to chat histories, and reads of their pages. Our histories are agents of the module `list`, which
//! are called over HTTP. The baseline is a table in PostgreSQL with a synchronous standby. Both sides acknowledge a
//! message once two copies are synced, and answer reads with all acknowledged messages.

use std::path::Path;

use anyhow::{Context, Result};

use super::CLIENTS;
use super::budgets::{POOLED_CONNECTIONS, names};
use super::comparisons::{Comparison, Load, Systems};
use crate::cluster::{Side, data_folder};
use crate::databases::has_postgres;
use crate::options::Options;
use crate::row::Row;

const OURS: Load = Load { system: "HTTP", side: Side::HttpChats, words: "page leader", batch: 1 };
const SPREAD: Load = Load { words: "page all", ..OURS };
const POSTGRES: Load =
    Load { system: "PostgreSQL, 256 connections", side: Side::PostgresChats { connections: CLIENTS }, ..OURS };
const POOLED: Load = Load {
    system: "PostgreSQL, 16 connections",
    side: Side::PostgresChats { connections: POOLED_CONNECTIONS },
    ..OURS
};

pub const PAGES: [Comparison; 5] = [
    (names!["chat-page"][0], OURS, POSTGRES, None),
    (names!["chat-page-16"][0], OURS, POOLED, Some(0.8)),
    (names!["chat-page-spread"][0], SPREAD, POOLED, None),
    (names!["chat-page-max-age"][0], Load { words: "page leader max-age", ..OURS }, OURS, Some(1.0)),
    (names!["chat-page-max-age-spread"][0], Load { words: "page all max-age", ..OURS }, SPREAD, Some(1.0)),
];
pub const APPENDS: [Comparison; 2] = [
    (names!["chat-append"][0], appends(OURS), appends(POSTGRES), None),
    (names!["chat-append-16"][0], appends(OURS), appends(POOLED), None),
];

const fn appends(pages: Load) -> Load {
    Load { words: "append leader", ..pages }
}

pub fn measure(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let missing = if has_postgres(data_folder()?.path())? { Vec::new() } else { vec![POSTGRES.side, POOLED.side] };
    let mut systems = Systems { tls, missing: &missing, setup: Some("fill"), running: Vec::new() };
    // Pages come first, so that all sides have the same data then.
    let rows = [systems.compare(options, &PAGES)?, systems.compare(options, &APPENDS)?].concat();
    for (system, cluster) in &mut systems.running {
        cluster.command_client("check").with_context(|| format!("{system} has failed its check"))?;
    }
    Ok(rows)
}
