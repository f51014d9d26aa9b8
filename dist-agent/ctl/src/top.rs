//! `ctl top`: shows the busiest agent types and keys. This file also fetches problems and resources for `ctl status`.

use std::collections::BTreeMap;

use dist_agent_api::bodies::{Health, NodeSamples, Problem, Sample, Stats};
use dist_agent_api::routes;
use dist_agent_core::agents::data_limit::Size;
use serde::Serialize;
use serde_json::json;

use super::{Answer, Client, CtlError};
use crate::table::{render, table};

/// The number of recent metric samples that are summed up for each node. Together, these samples cover the last minute.
const STEPS: u64 = 30;

/// The request counts of one agent type.
#[derive(Default)]
struct Sum {
    commands: u64,
    queries: u64,
    effects: u64,
    errors: u64,
    buckets: Vec<u64>,
}

#[derive(Serialize)]
struct TypeRow {
    r#type: String,
    commands_per_second: f64,
    queries_per_second: f64,
    effects_per_second: f64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
    errors: u64,
}

/// The memory and the disk of one node, in bytes.
#[derive(Serialize)]
pub(super) struct Resources {
    node: String,
    memory: Option<u64>,
    max_memory: Option<u64>,
    table_bytes: Option<u64>,
    disk_free: Option<u64>,
    /// The share of the last minute's reads of blocks that the cache has answered.
    cache_hit_percent: Option<u64>,
}

impl Resources {
    fn of(NodeSamples { node, samples }: NodeSamples) -> Option<Self> {
        let (last, recent) = (samples.last()?, samples.iter().rev().take(STEPS as usize));
        let hits: u64 = recent.clone().filter_map(|sample| sample.cache_hits).sum();
        let misses: u64 = recent.filter_map(|sample| sample.cache_misses).sum();
        let Sample { memory, max_memory, table_bytes, disk_free, .. } = *last;
        let cache_hit_percent = (hits * 100).checked_div(hits + misses);
        Some(Self { node, memory, max_memory, table_bytes, disk_free, cache_hit_percent })
    }
}

/// Returns the resources of the nodes that answer, and a table of them. Both are empty before the first samples.
pub(super) fn resources(client: &Client) -> (Vec<Resources>, String) {
    let nodes = client.ask(&routes::STATS.at(&[])).map(|stats| stats.body.nodes).unwrap_or_default();
    let mut nodes: Vec<Resources> = nodes.into_iter().filter_map(Resources::of).collect();
    nodes.sort_by(|one, other| one.node.cmp(&other.node));
    let size = |bytes: Option<u64>| json!(bytes.map(|bytes| Size(bytes).to_string()));
    let row = |of: &Resources| {
        let hits = json!(of.cache_hit_percent.map(|percent| format!("{percent} %")));
        vec![json!(of.node), size(of.memory), size(of.max_memory), size(of.table_bytes), size(of.disk_free), hits]
    };
    let heads = ["node", "memory", "max memory", "tables", "disk free", "cache hits"];
    let text = if nodes.is_empty() { String::new() } else { render(&heads, nodes.iter().map(row).collect()) + "\n" };
    (nodes, text)
}

pub(super) fn run(client: &Client) -> Result<Answer, CtlError> {
    let (stats, hot) = (client.ask(&routes::STATS.at(&[]))?.body, client.ask(&routes::HOT.at(&[]))?);
    let types = types(&stats);
    let mut text =
        table!(types; r#type, commands_per_second, queries_per_second, effects_per_second, p50_ms, p99_ms, errors);
    text += &format!("\n{}", table!(hot.body.keys; keyspace, key, share, per_second, group, leader));
    if !stats.missing.is_empty() {
        text += &format!("\nThe numbers exclude {}, which did not answer.\n", stats.missing.join(", "));
    }
    Ok(Answer::new(text, json!({"types": types, "keys": hot.rows(), "missing": stats.missing})))
}

/// Returns one row per agent type, the busiest type first.
fn types(stats: &Stats) -> Vec<TypeRow> {
    let (first, samples) = (stats.next.saturating_sub(STEPS), stats.nodes.iter().flat_map(|node| &node.samples));
    let mut sums = BTreeMap::<String, Sum>::new();
    for (name, counts) in samples.filter(|sample| sample.at > first).flat_map(|sample| &sample.types) {
        let sum = sums.entry(name.clone()).or_default();
        sum.commands += counts.commands;
        sum.queries += counts.queries;
        sum.effects += counts.effects;
        sum.errors += counts.errors.values().sum::<u64>();
        sum.buckets.resize(counts.buckets.len().max(sum.buckets.len()), 0);
        sum.buckets.iter_mut().zip(&counts.buckets).for_each(|(sum, count)| *sum += count);
    }
    let seconds = STEPS as f64 * stats.step_ms as f64 / 1_000.0;
    let rate = |count: u64| (count as f64 / seconds * 10.0).round() / 10.0;
    let mut sums: Vec<(String, Sum)> = sums.into_iter().collect();
    sums.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.buckets.iter().sum::<u64>()));
    let row = |(name, sum): (String, Sum)| TypeRow {
        r#type: name,
        commands_per_second: rate(sum.commands),
        queries_per_second: rate(sum.queries),
        effects_per_second: rate(sum.effects),
        p50_ms: percentile(&sum.buckets, &stats.bounds_ms, 50),
        p99_ms: percentile(&sum.buckets, &stats.bounds_ms, 99),
        errors: sum.errors,
    };
    sums.into_iter().map(row).collect()
}

/// Returns a latency percentile as the upper bound of the histogram bucket that contains it. Returns `None` if the
/// percentile is above the last bound.
fn percentile(buckets: &[u64], bounds: &[f64], percent: u64) -> Option<f64> {
    let needed = (buckets.iter().sum::<u64>() * percent).div_ceil(100);
    let mut sum = 0;
    let bucket = buckets.iter().position(|count| {
        sum += count;
        sum >= needed
    });
    bounds.get(bucket?).copied()
}

/// The health that a node reports, for `ctl status`, and the text of its problems.
pub(super) fn health(client: &Client) -> (Option<Health>, String) {
    let Ok(health) = client.ask(&routes::HEALTH.at(&[])) else {
        return (None, String::new());
    };
    let text = |problem: &Problem| {
        let command = problem.command.as_ref().map(|command| format!("         {command}\n"));
        format!("Problem: {}\n{}", problem.message, command.unwrap_or_default())
    };
    let lines = health.body.problems.iter().map(text).collect();
    (Some(health.body), lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_of_all_nodes_is_summed_by_type() {
        let sample = |at: u64, commands: u64| {
            let room = json!({"commands": commands, "queries": 0, "effects": 0, "errors": {"overloaded": 1}, "buckets": [commands - 1, 1, 0]});
            json!({"at": at, "types": {"room": room}})
        };
        let nodes = json!([{"samples": [sample(70, 9), sample(71, 300)]}, {"samples": [sample(100, 300)]}]);
        let stats = json!({"step_ms": 2_000, "next": 100, "bounds_ms": [0.5, 1.0], "nodes": nodes});
        let stats: Stats = serde_json::from_value(stats).unwrap();
        let rows = types(&stats);
        assert_eq!((rows.len(), rows[0].r#type.as_str(), rows[0].commands_per_second), (1, "room", 10.0));
        assert_eq!((rows[0].p99_ms, rows[0].errors), (Some(0.5), 2));
        assert_eq!(percentile(&[0, 0, 1], &stats.bounds_ms, 50), None);
    }
}
