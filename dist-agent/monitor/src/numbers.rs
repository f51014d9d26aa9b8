//! Statistics: the nodes' samples, the busiest keys, and all shards. This node asks the other nodes for
//! their statistics only when a client requests them.
//!
//! Each node takes one sample of its load per *step*, which is two seconds.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use dist_agent_api::bodies::{Hot, HotKey, NodeSamples, Sample, ShardOfAll, Stats};
use rafted_value::stats::TIME_BOUNDS_MICROS;

use crate::Monitor;
use crate::measuring::history::{STEP, TimeLine, step_at};
use crate::peers::{
    HotKeys, LedShard, MAX_HOT, MAX_SAMPLES_BYTES, MovingRange, NodeAnswer, NodeQuery, Samples, ask_all,
};
use crate::serving::Serving;

/// This long after the end of a step, every node is assumed to have taken its sample for that step.
const SETTLED: Duration = Duration::from_millis(500);

/// The minimum space for one node's samples in a response. Each node gets an equal share of `MAX_SAMPLES_BYTES`, but at
/// least this many bytes.
const MIN_SAMPLES_BYTES: usize = 64 << 10;

impl Monitor {
    /// Returns the samples of all nodes, up to the last step that all nodes have sampled. Each response has that
    /// step in its field `next`. If a client passes this value as `after` in its following request, it gets each
    /// sample exactly once.
    ///
    /// If another node stops answering, `next` does not advance for a few seconds, and the responses contain no new
    /// samples. So the client misses none of that node's samples if the node answers again in time.
    pub async fn stats(&self, serving: &Serving, after: Option<u64>, timeout: Duration) -> Stats {
        let fleet = serving.fleet();
        let settled = step_at(since_1970(SystemTime::now()).saturating_sub(SETTLED)).saturating_sub(1);
        let nodes = fleet.subscribe_nodes().get();
        let max_bytes = (MAX_SAMPLES_BYTES / nodes.nodes.len().max(1)).max(MIN_SAMPLES_BYTES);
        let known = |node: &str| after.and_then(|after| self.time_line.lock().number_at(node, after));
        let query = |node: &str| {
            let (run, after) = known(node).map_or((0, None), |(run, after)| (run, Some(after)));
            NodeQuery::Samples { run, after, max_bytes }
        };
        let (answers, missing) = ask_all::<Samples>(self, fleet, timeout, query).await;
        let mut line = self.time_line.lock();
        line.retain(|node| nodes.get(node).is_some());
        let next = line.last_step_to_send(settled, after, &missing, Instant::now());
        let rows = answers.into_iter().map(|reply| aligned_samples(&mut line, reply, after, next)).collect();
        drop(line);
        let bounds: Vec<f64> = TIME_BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1_000.0).collect();
        let step = u64::try_from(STEP.as_millis()).unwrap_or(u64::MAX);
        Stats { step_ms: step, bounds_ms: bounds, next, nodes: rows, missing }
    }

    /// Returns the busiest keys of all keyspaces.
    pub async fn hot(&self, serving: &Serving, timeout: Duration) -> Hot {
        let query = |_: &str| NodeQuery::Hot;
        let (answers, missing) = ask_all::<HotKeys>(self, serving.fleet(), timeout, query).await;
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
        Hot { keys, per_second: rounded(per_second), missing }
    }

    /// Lists the shards of all keyspaces, sorted by keyspace and hash. This node knows which shards exist, and asks
    /// their leaders for the details. Each row comes with its sort key. Also returns the nodes that did not answer.
    pub async fn shards(&self, serving: &Serving, timeout: Duration) -> (Vec<(String, ShardOfAll)>, Vec<String>) {
        let query = |_: &str| NodeQuery::Shards;
        let (answers, missing) = ask_all::<Vec<LedShard>>(self, serving.fleet(), timeout, query).await;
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
        (rows, missing)
    }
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

/// Returns `part / whole`, capped at 1 and rounded to three decimals.
fn share(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { ((part / whole).min(1.0) * 1_000.0).round() / 1_000.0 } else { 0.0 }
}

fn rounded(load: f64) -> f64 {
    (load * 10.0).round() / 10.0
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
