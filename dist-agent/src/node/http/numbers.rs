//! The routes for statistics: the nodes' samples, the busiest keys, and all shards. This node asks the other nodes for
//! their statistics only when a client calls one of these routes.
//!
//! Each node takes one sample of its load per *step*, which is two seconds.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use axum::extract::State;
use dist_agent_api::bodies::{AllShards, Hot, HotKey, NodeSamples, Sample, ShardOfAll, Stats, StatsQuery};
use dist_agent_core::node_support::http_error::ApiError;
use rafted_value::stats::TIME_BOUNDS_MICROS;

use super::Shared;
use super::peers::{
    HotKeys, LedShard, MAX_HOT, MAX_SAMPLES_BYTES, MovingRange, NodeAnswer, NodeQuery, Samples, ask_all,
};
use super::request::{ApiQuery, Options, Page};
use crate::node::http::answer::Answer;
use crate::node::measuring::history::{STEP, TimeLine, step_at};

/// This long after the end of a step, every node is assumed to have taken its sample for that step.
const SETTLED: Duration = Duration::from_millis(500);

/// The minimum space for one node's samples in a response. Each node gets an equal share of `MAX_SAMPLES_BYTES`, but at
/// least this many bytes.
const MIN_SAMPLES_BYTES: usize = 64 << 10;

/// Returns the samples of all nodes, up to the last step that all nodes have sampled. Each response has that step in
/// its field `next`. If a client passes this value as `after` in its following request, it gets each sample exactly
/// once.
///
/// If another node stops answering, `next` does not advance for a few seconds, and the responses contain no new
/// samples. So the client misses none of that node's samples if the node answers again in time.
pub(super) async fn stats(
    State(shared): State<Shared>,
    ApiQuery(StatsQuery { after }): ApiQuery<StatsQuery>,
    options: Options,
) -> Result<Answer<Stats>, ApiError> {
    let serving = shared.serving()?;
    let fleet = serving.fleet();
    let settled = step_at(since_1970(SystemTime::now()).saturating_sub(SETTLED)).saturating_sub(1);
    let nodes = fleet.watch_nodes().borrow().clone();
    let max_bytes = (MAX_SAMPLES_BYTES / nodes.nodes.len().max(1)).max(MIN_SAMPLES_BYTES);
    let known = |node: &str| after.and_then(|after| shared.time_line.lock().number_at(node, after));
    let query = |node: &str| {
        let (run, after) = known(node).map_or((0, None), |(run, after)| (run, Some(after)));
        NodeQuery::Samples { run, after, max_bytes }
    };
    let (answers, missing) = ask_all::<Samples>(&shared, fleet, options.timeout(), query).await;
    let mut line = shared.time_line.lock();
    line.retain(|node| nodes.get(node).is_some());
    let next = line.last_step_to_send(settled, after, &missing, Instant::now());
    let rows = answers.into_iter().map(|reply| aligned_samples(&mut line, reply, after, next)).collect();
    drop(line);
    let bounds: Vec<f64> = TIME_BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1_000.0).collect();
    let step = u64::try_from(STEP.as_millis()).unwrap_or(u64::MAX);
    Answer::json(&Stats { step_ms: step, bounds_ms: bounds, next, nodes: rows, missing })
}

/// Each node numbers its samples from its own start. This function converts the sample numbers in `reply` to steps
/// since 1970, according to this node's clock. It returns the samples with `after < step <= last`.
fn aligned_samples(line: &mut TimeLine, reply: NodeAnswer<Samples>, after: Option<u64>, last: u64) -> NodeSamples {
    let NodeAnswer { node, at, answer } = reply;
    let taken = since_1970(at).saturating_sub(Duration::from_millis(answer.age_ms));
    let shift = line.align(&node, answer.run, answer.last, taken);
    let samples = answer.samples.into_iter().map(|sample| Sample { at: sample.at.saturating_add(shift), ..sample });
    let samples: Vec<Sample> =
        samples.filter(|sample| sample.at <= last && after.is_none_or(|after| sample.at > after)).collect();
    NodeSamples { node, samples }
}

fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Returns the busiest keys of all keyspaces.
pub(super) async fn hot(State(shared): State<Shared>, options: Options) -> Result<Answer<Hot>, ApiError> {
    let serving = shared.serving()?;
    let query = |_: &str| NodeQuery::Hot;
    let (answers, missing) = ask_all::<HotKeys>(&shared, serving.fleet(), options.timeout(), query).await;
    let known = serving.kv.known_shards();
    let keyspaces: BTreeMap<&str, &str> = known
        .iter()
        .flat_map(|keyspace| keyspace.shards.iter().map(|(group, _)| (&**group, keyspace.keyspace.as_str())))
        .collect();
    let per_second: f64 = answers.iter().map(|reply| reply.answer.per_second).sum();
    let mut keys: Vec<(&str, &(String, String, f64))> =
        answers.iter().flat_map(|reply| reply.answer.keys.iter().map(|key| (reply.node.as_str(), key))).collect();
    keys.sort_by(|(_, (_, _, one)), (_, (_, _, other))| other.total_cmp(one));
    let row = |(leader, (group, key, load)): (&str, &(String, String, f64))| {
        // The keyspace may have been deleted a moment ago.
        let keyspace = keyspaces.get(group.as_str())?;
        let share = share(*load, per_second);
        let [keyspace, key, group, leader] = [*keyspace, key, group, leader].map(str::to_owned);
        Some(HotKey { keyspace, key, share, per_second: rounded(*load), group, leader })
    };
    let keys = keys.into_iter().filter_map(row).take(MAX_HOT).collect();
    Answer::json(&Hot { keys, per_second: rounded(per_second), missing })
}

/// Returns `part / whole`, capped at 1 and rounded to three decimals.
fn share(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { ((part / whole).min(1.0) * 1_000.0).round() / 1_000.0 } else { 0.0 }
}

fn rounded(load: f64) -> f64 {
    (load * 10.0).round() / 10.0
}

/// Lists the shards of all keyspaces, sorted by keyspace and hash. This node knows which shards exist, and asks their
/// leaders for the details.
pub(super) async fn shards(
    State(shared): State<Shared>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<AllShards>, ApiError> {
    let serving = shared.serving()?;
    let query = |_: &str| NodeQuery::Shards;
    let (answers, missing) = ask_all::<Vec<LedShard>>(&shared, serving.fleet(), options.timeout(), query).await;
    let led: BTreeMap<&str, (&str, &LedShard)> = answers
        .iter()
        .flat_map(|reply| reply.answer.iter().map(|shard| (shard.group.as_str(), (reply.node.as_str(), shard))))
        .collect();
    let arrived = arrived(led.values().map(|(_, shard)| *shard));
    let mut rows = Vec::new();
    for keyspace in serving.kv.known_shards() {
        for (group, range) in &keyspace.shards {
            let (lower, upper) = (range.lower().0, range.upper().0);
            let found = led.get(&**group);
            let moving = found.and_then(|(_, shard)| shard.moving.as_ref()).filter(|moving| !moving.is_target);
            let copied = |moving: &MovingRange| match moving.keys {
                0 => 1.0,
                keys => share(arrived.get(&moving.id).copied().unwrap_or(0) as f64, keys as f64),
            };
            let row = ShardOfAll {
                keyspace: keyspace.keyspace.clone(),
                group: group.to_string(),
                lower,
                upper,
                leader: found.map(|(node, _)| (*node).to_owned()),
                phase: found.map_or_else(|| "unknown".to_owned(), |(_, shard)| shard.phase.clone()),
                keys: found.map(|(_, shard)| shard.keys),
                bytes: found.map(|(_, shard)| shard.bytes),
                load_per_second: found.map(|(_, shard)| rounded(shard.load_per_second)),
                moving: moving.map(|moving| moving.range),
                copied: moving.map(copied),
            };
            rows.push((format!("{}\0{lower:08x}", keyspace.keyspace), row));
        }
    }
    rows.sort_by(|(one, _), (other, _)| one.cmp(other));
    let (rows, next) = page.of(rows, |(sort_key, _)| sort_key)?;
    Answer::json(&AllShards { shards: rows.into_iter().map(|(_, row)| row).collect(), missing, next })
}

/// For each hash range that is moving between shards, returns the number of keys that the target shard has received.
fn arrived<'a>(led: impl Iterator<Item = &'a LedShard>) -> BTreeMap<(u64, u64), u64> {
    let moving = led.filter_map(|shard| shard.moving.as_ref()).filter(|moving| moving.is_target);
    moving.map(|moving| (moving.id, moving.keys)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_sent_once_up_to_the_last_step_that_all_nodes_have() {
        let sample = |at| Sample { at, ..Sample::default() };
        let mut line = TimeLine::default();
        let mut aligned_samples = |after, last| {
            let answer = Samples { run: 1, last: 9, age_ms: 1_000, samples: (5..10).map(sample).collect() };
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs(201);
            let row = super::aligned_samples(&mut line, NodeAnswer { node: "n1".into(), at, answer }, after, last);
            let samples = row.samples.iter().map(|sample| sample.at);
            samples.collect::<Vec<_>>()
        };
        // The last sample was taken 200 s after the Unix epoch, which is step 100.
        assert_eq!(aligned_samples(None, 99), [96, 97, 98, 99]);
        assert_eq!(aligned_samples(Some(97), 99), [98, 99]);
        assert!(aligned_samples(Some(99), 99).is_empty());
        assert_eq!(aligned_samples(Some(99), 100), [100]);
    }

    #[test]
    fn a_share_is_between_0_and_1() {
        for (part, whole, expected) in [(1.0, 3.0, 0.333), (4.0, 3.0, 1.0), (0.0, 0.0, 0.0)] {
            assert_eq!(share(part, whole), expected);
        }
    }
}
