//! Measures appends to chat histories, and reads of their pages. Our histories are agents of the module `list`, which
//! are called over HTTP. The baseline is a table in PostgreSQL with a synchronous standby. Both sides acknowledge a
//! message once two copies are synced, and answer reads with all acknowledged messages.

use std::path::Path;

use anyhow::{Context, Result};

use super::budgets::{Names, POOLED_CONNECTIONS, add_round, names, rows};
use super::{CLIENTS, work};
use crate::cluster::{Cluster, Side, data_folder};
use crate::databases::has_postgres;
use crate::options::Options;
use crate::row::Row;
use crate::side::Measured;

/// For each operation, the rows against each number of connections.
pub static NAMES: [Names; 4] = names!["chat-page", "chat-page-16", "chat-append", "chat-append-16"];
/// Pages come first, so that all sides have the same data then.
const OPERATIONS: [&str; 2] = ["page", "append"];
const CONNECTIONS: [usize; 2] = [CLIENTS, POOLED_CONNECTIONS];

struct Running {
    label: String,
    cluster: Cluster,
    /// The rounds of each operation.
    measured: [Measured; 2],
}

pub fn measure(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let mut sides = vec![start("HTTP".to_owned(), Side::HttpChats, tls)?];
    if has_postgres(data_folder()?.path())? {
        for connections in CONNECTIONS {
            let label = format!("PostgreSQL with a standby, {connections} connections");
            sides.push(start(label, Side::PostgresChats { connections }, tls)?);
        }
    }
    let mut all = Vec::new();
    for (at, (operation, names)) in OPERATIONS.into_iter().zip(NAMES.chunks(CONNECTIONS.len())).enumerate() {
        options.name_profile(names[0][0]);
        let (prefix, work) = (format!("{operation} "), work(options, CLIENTS));
        for _ in 0..options.rounds {
            for Running { label, cluster, measured } in &mut sides {
                let round = || Ok(cluster.round_with(&prefix, work)?.0);
                add_round(options, &format!("{operation}, {label}"), &mut measured[at], round)?;
            }
        }
        let (ours, databases) = (&sides[0].measured[at], &sides[1..]);
        if databases.is_empty() {
            all.push(Row::alone(names[0][0], "1/s", &ours.per_second, None));
        }
        for (names, database) in names.iter().zip(databases) {
            all.extend(rows(*names, ours, &database.label, &database.measured[at]));
        }
    }
    for side in &mut sides {
        side.cluster.command_client("check").with_context(|| format!("{} has failed its check", side.label))?;
    }
    Ok(all)
}

fn start(label: String, side: Side, tls: &Path) -> Result<Running> {
    let mut cluster = Cluster::start(side, tls).with_context(|| format!("the side {side:?} does not start"))?;
    cluster.command_client("fill")?;
    Ok(Running { label, cluster, measured: Default::default() })
}
