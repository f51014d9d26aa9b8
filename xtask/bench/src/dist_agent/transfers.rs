//! Compares transactions between two agents with plain commands, with PostgreSQL and with etcd. All sides acknowledge a
//! transfer once two copies are synced.

use std::path::Path;

use anyhow::{Context, Result};

use super::budgets::{POOLED_CONNECTIONS, names};
use super::comparisons::{Comparison, Load, Systems};
use super::{CLIENTS, finds_etcd};
use crate::cluster::{Side, data_folder};
use crate::databases::has_postgres;
use crate::options::Options;
use crate::row::Row;

const OURS: Load = Load { system: "HTTP, one shard", side: Side::HttpAccounts, words: "random 1", batch: 1 };
const PLAIN: Load = Load { words: "plain 1", ..OURS };
const APART: Load = Load { system: "HTTP, two shards", words: "apart 2", ..OURS };
const SPLIT_HOT: Load = Load { system: "HTTP, eight shards", words: "hot 8", ..OURS };
const ETCD: Load = Load { system: "etcd", side: Side::EtcdAccounts, ..OURS };
const POSTGRES: Load =
    Load { system: "PostgreSQL, 256 connections", side: Side::PostgresAccounts { connections: CLIENTS }, ..OURS };
const POOLED: Load = Load {
    system: "PostgreSQL, 16 connections",
    side: Side::PostgresAccounts { connections: POOLED_CONNECTIONS },
    ..OURS
};

pub const TRANSFERS: [Comparison; 10] = [
    (names!["transfer-plain"][0], OURS, PLAIN, None),
    (names!["transfer-plain-apart"][0], APART, PLAIN, None),
    (names!["transfer-postgres"][0], OURS, POSTGRES, Some(2.0)),
    (names!["transfer-postgres-16"][0], OURS, POOLED, Some(2.0)),
    (names!["transfer-etcd"][0], OURS, ETCD, Some(2.0)),
    (names!["transfer-apart-postgres-16"][0], APART, POOLED, None),
    (names!["transfer-hot-postgres"][0], hot(OURS), hot(POSTGRES), Some(2.0)),
    (names!["transfer-hot-postgres-16"][0], hot(OURS), hot(POOLED), Some(2.0)),
    (names!["transfer-hot-etcd"][0], hot(OURS), Load { words: "queued 1", ..ETCD }, Some(2.0)),
    (names!["transfer-hot-shards"][0], SPLIT_HOT, hot(POOLED), Some(2.0)),
];

const fn hot(random: Load) -> Load {
    Load { words: "hot 1", ..random }
}

pub fn measure(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut missing = if has_postgres(data_folder()?.path())? { Vec::new() } else { vec![POSTGRES.side, POOLED.side] };
    missing.extend((!finds_etcd()?).then_some(ETCD.side));
    let mut systems = Systems { tls, missing: &missing, setup: Some("open"), running: Vec::new() };
    let rows = systems.compare(options, &TRANSFERS)?;
    for (system, cluster) in &mut systems.running {
        cluster.command_client("check").with_context(|| format!("{system} has failed its check"))?;
    }
    Ok(rows)
}
