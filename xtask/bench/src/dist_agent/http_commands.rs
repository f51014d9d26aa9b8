//! Compares commands over HTTP with etcd's put, and with the commands of another node program. Both sides of a row have
//! their clients at the same nodes.

use std::path::Path;

use anyhow::Result;

use super::budgets::{add_round, names};
use super::comparisons::{Comparison, Load, Systems};
use super::finds_etcd;
use crate::child::{Round, with_node_program};
use crate::cluster::{Cluster, Side};
use crate::options::Options;
use crate::protocols::BATCH_COMMANDS;
use crate::row::Row;
use crate::side::{Measured, at_most};

const KEYS: Load = Load { system: "HTTP with keys", side: Side::HttpZones, words: "at leader keys", batch: 1 };
const SPREAD: Load = Load { words: "at all keys", ..KEYS };
const BATCHES: Load = Load { words: "at leader keys batches", batch: BATCH_COMMANDS, ..KEYS };
/// Commands without idempotency keys have their own cluster, so that they do not pay for the stored keys.
const KEYLESS: Load = Load { system: "HTTP", words: "at leader", ..KEYS };
const KEYLESS_BATCHES: Load = Load { words: "at leader batches", batch: BATCH_COMMANDS, ..KEYLESS };
const ETCD: Load = Load { system: "etcd", side: Side::EtcdZones, ..KEYLESS };

pub const AGAINST_ETCD: [Comparison; 5] = [
    (names!["http-durable-256"][0], KEYS, ETCD, Some(1.5)),
    (names!["http-durable-keyless"][0], KEYLESS, ETCD, Some(1.8)),
    (names!["http-durable-batches-keyless"][0], KEYLESS_BATCHES, ETCD, Some(3.5)),
    (names!["http-durable-batches"][0], BATCHES, ETCD, Some(3.0)),
    (names!["http-durable-spread"][0], SPREAD, Load { words: "at all", ..ETCD }, None),
];
pub const AGAINST_OLD: [&str; 1] = ["http-old-cpu"];

pub fn against_etcd(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let missing = if finds_etcd()? { Vec::new() } else { vec![ETCD.side] };
    Systems { tls, missing: &missing, setup: None, running: Vec::new() }.compare(options, &AGAINST_ETCD)
}

/// Measures the nodes' CPU time per command. The client's time is left out, because it would dilute the ratio.
pub fn against_old(options: &Options, tls: &Path) -> Result<Vec<Row>> {
    let start = || Cluster::start(KEYLESS.side, tls);
    let mut sides = vec![("this program", start()?, Measured::default())];
    if let Some(old) = &options.disk.old_program {
        sides.push(("the old program", with_node_program(old, start)?, Measured::default()));
    }
    for _ in 0..options.rounds {
        for (label, cluster, measured) in &mut sides {
            add_round(options, label, measured, || {
                let (round, client_us) = KEYLESS.round(options, cluster)?;
                Ok(Round { cpu_us: round.cpu_us - client_us, ..round })
            })?;
        }
    }
    let ours = sides[0].2.cpu();
    Ok(vec![match sides.get(1) {
        Some((label, _, old)) => Row::against(AGAINST_OLD[0], "us", ours, (*label, old.cpu()), at_most(1.0)),
        None => Row::alone(AGAINST_OLD[0], "us", ours, None).with_reference("pass --old-program to compare"),
    }])
}
