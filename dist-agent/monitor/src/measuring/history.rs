//! Keeps this node's samples of the last ten minutes, and aligns the samples of all nodes on one time line. A node
//! takes one sample of its requests and resource usage per *step* (two seconds). A *run* is the life of one node
//! process, and each run numbers its samples from 0.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use dist_agent_api::bodies::{Sample, TypeSample};
use dist_agent_core::agents::client_counts::counts_since;
use dist_agent_core::agents::request_counts::{FAILURES, TypeTotals, difference};
use rafted_value::stats::{TIME_BOUNDS_MICROS, TimeCounts};

use super::machine::Usage;

/// The time between two samples.
pub(crate) const STEP: Duration = Duration::from_secs(2);

/// The number of samples that are kept, which covers ten minutes.
pub(crate) const KEPT: usize = 300;

/// A node's cumulative counters since it started.
#[derive(Debug, Clone, Default)]
pub(crate) struct Totals {
    pub(crate) types: Vec<TypeTotals>,
    /// The bytes written to the log. `None` until the node has loaded its log at startup.
    pub(crate) log_bytes: Option<u64>,
    pub(crate) sync_times: TimeCounts,
}

/// The samples of a node.
#[derive(Debug, Default)]
pub(crate) struct History {
    before: Option<(u64, Totals, Usage)>,
    kept: VecDeque<Sample>,
    /// The histogram of sync latencies for each of the last [`SYNCS_KEPT`] samples.
    sync_times: VecDeque<TimeCounts>,
}

/// The number of samples in one minute.
const SYNCS_KEPT: usize = 30;

impl History {
    /// Adds a sample with the difference between `totals` and the previous totals. The first call adds no sample, and
    /// only stores the totals as the baseline.
    pub(crate) fn add(&mut self, number: u64, totals: Totals, usage: &Usage) {
        if let Some((before, earlier, Usage { cpu, tables, .. })) = self.before.take() {
            let passed = STEP.as_secs_f64() * number.saturating_sub(before).max(1) as f64;
            let cpu = usage.cpu.zip(cpu).map(|(now, then)| now.saturating_sub(then).as_secs_f64() / passed);
            let sync_times = difference(&totals.sync_times, &earlier.sync_times);
            self.sync_times.push_back(sync_times);
            if self.sync_times.len() > SYNCS_KEPT {
                self.sync_times.pop_front();
            }
            let log_bytes = totals.log_bytes.zip(earlier.log_bytes).map(|(now, then)| now.saturating_sub(then));
            let (tables, earlier_tables) = (usage.tables.as_ref(), tables.unwrap_or_default());
            self.kept.push_back(Sample {
                at: number,
                types: counts_since(&totals.types, &earlier.types).iter().map(type_sample).collect(),
                cpu: cpu.map(rounded),
                memory: usage.memory,
                disk_free: usage.disk.map(|disk| disk.free),
                disk_size: usage.disk.map(|disk| disk.size),
                log_bytes,
                sync_p99_ms: quantile_ms(&sync_times, 0.99),
                max_memory: tables.map(|tables| tables.max_memory_bytes),
                table_bytes: tables.map(|tables| tables.disk_bytes),
                cache_hits: tables.map(|tables| tables.cache_hits.saturating_sub(earlier_tables.cache_hits)),
                cache_misses: tables.map(|tables| tables.cache_misses.saturating_sub(earlier_tables.cache_misses)),
            });
            if self.kept.len() > KEPT {
                self.kept.pop_front();
            }
        }
        self.before = Some((number, totals, usage.clone()));
    }

    /// The number of the last sample.
    pub(crate) fn last(&self) -> Option<u64> {
        self.before.as_ref().map(|(number, _, _)| *number)
    }

    /// Returns the histogram of the log's sync latencies in the last minute.
    pub(crate) fn sync_times(&self) -> TimeCounts {
        let mut sum = TimeCounts::default();
        for times in &self.sync_times {
            sum.iter_mut().zip(times).for_each(|(sum, count)| *sum += count);
        }
        sum
    }

    /// Returns the samples after sample `number`, oldest first.
    pub(crate) fn after(&self, number: Option<u64>) -> impl Iterator<Item = &Sample> {
        self.kept.iter().filter(move |sample| number.is_none_or(|number| sample.at > number))
    }
}

fn type_sample(new: &TypeTotals) -> (String, TypeSample) {
    let [commands, queries, effects] = new.kinds.map(|kind| kind.count());
    let errors = FAILURES.iter().zip(new.failures).filter(|(_, count)| *count > 0);
    let errors = errors.map(|(error, count)| ((*error).to_owned(), count)).collect();
    let in_bucket = |at: usize| new.kinds.iter().map(|kind| kind.succeeded[at] + kind.failed[at]).sum();
    let buckets = (0..=TIME_BOUNDS_MICROS.len()).map(in_bucket).collect();
    (new.module.clone(), TypeSample { commands, queries, effects, errors, buckets })
}

/// Rounds to three decimals, because more are not worth sending.
fn rounded(number: f64) -> f64 {
    (number * 1_000.0).round() / 1_000.0
}

/// Returns the upper bound, in ms, of the histogram bucket that contains the quantile `part`, such as 0.99. Returns
/// `None` if the histogram is empty. For the overflow bucket, returns twice the last bound.
pub(crate) fn quantile_ms(times: &TimeCounts, part: f64) -> Option<f64> {
    let all: u64 = times.iter().sum();
    let mut left = (all as f64 * part).ceil() as u64;
    let bucket = times.iter().position(|count| {
        let is_it = *count >= left && *count > 0;
        left = left.saturating_sub(*count);
        is_it
    })?;
    let last = TIME_BOUNDS_MICROS.len() - 1;
    let micros = TIME_BOUNDS_MICROS.get(bucket).copied().unwrap_or(2 * TIME_BOUNDS_MICROS[last]);
    Some(micros as f64 / 1_000.0)
}

/// Maps the samples of all nodes to this node's time line. The time line counts the [`STEP`]s since 1970, according to
/// this node's clock. So samples of the same moment line up, even if the nodes' clocks differ.
#[derive(Debug, Default)]
pub(crate) struct TimeLine {
    nodes: BTreeMap<String, Shift>,
    /// The nodes that did not answer the last request for samples, each with the time at which it stopped answering.
    silent: BTreeMap<String, Instant>,
}

/// How long to wait for a node that does not answer. Meanwhile, the other nodes' new samples are held back from
/// clients.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);

/// While a node does not answer, the samples of at most this many steps are held back. Each node keeps only `KEPT`
/// samples, so without a limit, samples could be evicted before they are sent.
const MAX_WAITING: u64 = KEPT as u64 / 2;

/// The offset that converts a node's sample numbers to steps on the time line. It is valid for one run of that node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shift {
    run: u64,
    steps: u64,
}

impl TimeLine {
    /// Converts `step` on the time line to a sample number of `node`. Returns the node's run and that number, or `None`
    /// if the node is not known.
    pub(crate) fn number_at(&self, node: &str, step: u64) -> Option<(u64, u64)> {
        let shift = self.nodes.get(node)?;
        Some((shift.run, step.saturating_sub(shift.steps)))
    }

    /// Returns the offset that converts the sample numbers of `node` to steps on the time line. `taken` is when the
    /// node took its sample `number`, as a duration since 1970.
    ///
    /// Each call computes the offset again, but ignores a change by only one step. Otherwise, a sample that was taken
    /// near the boundary of two steps would jump between those steps.
    pub(crate) fn align(&mut self, node: &str, run: u64, number: u64, taken: Duration) -> u64 {
        let steps = step_at(taken).saturating_sub(number);
        let known = self.nodes.get(node).filter(|known| known.run == run && known.steps.abs_diff(steps) <= 1);
        let shift = known.copied().unwrap_or(Shift { run, steps });
        self.nodes.insert(node.to_owned(), shift);
        shift.steps
    }

    /// Returns the last step to send to a client that already has all steps up to `after`. The result is usually
    /// `settled`, the last step that all nodes should have sampled by now.
    ///
    /// If a node has only just stopped answering, the result is `after`, so no new step is sent yet. The client gets
    /// each step only once. If a step were sent without that node's sample, the client would never get the sample.
    pub(crate) fn last_step_to_send(
        &mut self,
        settled: u64,
        after: Option<u64>,
        missing: &[String],
        now: Instant,
    ) -> u64 {
        self.silent.retain(|node, _| missing.contains(node));
        let since = missing.iter().map(|node| *self.silent.entry(node.clone()).or_insert(now)).max();
        let waits = since.is_some_and(|since| now.saturating_duration_since(since) < SILENCE_TIMEOUT);
        let after = after.filter(|after| waits && settled.saturating_sub(*after) <= MAX_WAITING);
        after.map_or(settled, |after| after.min(settled))
    }

    /// Removes nodes that have left.
    pub(crate) fn retain(&mut self, is_there: impl Fn(&str) -> bool) {
        self.nodes.retain(|node, _| is_there(node));
    }
}

/// Converts a duration to a number of whole steps, rounding down.
pub(crate) fn step_at(time: Duration) -> u64 {
    u64::try_from(time.as_millis() / STEP.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use dist_agent_core::agents::request_counts::{RequestCounts, RequestKind};
    use dist_agent_core::error::AgentError;

    use super::*;
    use crate::measuring::machine::DiskSpace;

    #[test]
    fn a_sample_has_the_increase_since_the_previous_one() {
        let (counts, mut history) = (RequestCounts::default(), History::default());
        let mut add_sample = |number: u64, cpu: u64, log_bytes: u64, sync: usize| {
            let mut sync_times = TimeCounts::default();
            sync_times[3] = 99;
            sync_times[sync] += 1;
            let totals = Totals { types: counts.totals(), log_bytes: Some(log_bytes), sync_times };
            let disk = Some(DiskSpace { free: 1, size: 2 });
            history.add(
                number,
                totals,
                &Usage { cpu: Some(Duration::from_secs(cpu)), memory: Some(7), disk, ..Usage::default() },
            );
        };
        let end = |is_ok: bool| if is_ok { Ok(()) } else { Err(AgentError::not_happened(String::new())) };
        counts.count("room", RequestKind::Command, Duration::ZERO, &end(true));
        add_sample(0, 1, 10, 3);
        counts.count("room", RequestKind::Command, Duration::ZERO, &end(false));
        counts.count("room", RequestKind::Query, Duration::from_millis(1), &end(true));
        add_sample(1, 3, 15, 5);
        add_sample(4, 3, 15, 5);
        let samples: Vec<&Sample> = history.after(None).collect();
        assert_eq!(samples.len(), 2, "the first totals are only a baseline, and yield no sample");
        let room = &samples[0].types["room"];
        assert_eq!(
            (room.commands, room.queries, room.errors["no_leader"], &room.buckets[..3]),
            (1, 1, 1, &[1, 1, 0][..])
        );
        assert_eq!((samples[0].cpu, samples[0].log_bytes, samples[0].disk_free), (Some(1.0), Some(5), Some(1)));
        assert_eq!(samples[0].sync_p99_ms, Some(25.0));
        assert_eq!((samples[1].at, samples[1].types.len(), samples[1].sync_p99_ms), (4, 0, None));
        assert_eq!((history.after(Some(1)).count(), history.last(), history.sync_times()[5]), (1, Some(4), 1));
        for number in 5..KEPT as u64 + 50 {
            history.add(number, Totals::default(), &Usage::default());
        }
        assert_eq!(history.after(None).count(), KEPT);
    }

    #[test]
    fn a_quantile_is_the_upper_bound_of_its_bucket() {
        let times = |counts: &[(usize, u64)]| {
            let mut times = TimeCounts::default();
            counts.iter().for_each(|(bucket, count)| times[*bucket] = *count);
            times
        };
        let rows = [
            (times(&[]), None),
            (times(&[(0, 1)]), Some(0.5)),
            (times(&[(0, 99), (4, 1)]), Some(0.5)),
            (times(&[(0, 98), (4, 2)]), Some(10.0)),
            (times(&[(12, 3)]), Some(10_000.0)),
        ];
        for (times, expected) in rows {
            assert_eq!(quantile_ms(&times, 0.99), expected, "{times:?}");
        }
    }

    #[test]
    fn samples_are_aligned_despite_clock_skew() {
        let (mut line, millis) = (TimeLine::default(), Duration::from_millis);
        assert_eq!(line.number_at("n2", 5), None);
        // Sample 3 of n2 falls into step 50 of this node's time line.
        assert_eq!(line.align("n2", 7, 3, millis(100_010)), 47);
        assert_eq!(line.number_at("n2", 49), Some((7, 2)));
        assert_eq!(line.align("n2", 7, 4, millis(101_990)), 47, "a slightly early sample keeps the offset");
        assert_eq!(line.align("n2", 7, 5, millis(130_000)), 60, "a clock jump changes the offset");
        assert_eq!(line.align("n2", 8, 1, millis(132_000)), 65, "a restart of n2 changes the offset");
        line.retain(|node| node != "n2");
        assert_eq!(line.number_at("n2", 5), None);
    }

    #[test]
    fn samples_wait_for_a_node_that_misses_an_answer_and_not_for_one_that_is_gone() {
        let (mut line, begun) = (TimeLine::default(), Instant::now());
        let (nobody, n2): (&[String], &[String]) = (&[], &["n2".to_owned()]);
        let mut last_step = |settled, after, missing, seconds| {
            line.last_step_to_send(settled, after, missing, begun + Duration::from_secs(seconds))
        };
        assert_eq!(last_step(100, None, n2, 0), 100, "a new client gets all settled steps at once");
        assert_eq!(last_step(101, Some(100), nobody, 2), 101);
        assert_eq!(last_step(102, Some(101), n2, 4), 101, "new steps are held back when n2 misses one answer");
        assert_eq!(last_step(103, Some(101), nobody, 6), 103, "the held steps are sent once n2 answers");
        assert_eq!(
            [8, 13, 14].map(|seconds| last_step(107, Some(103), n2, seconds)),
            [103, 103, 107],
            "steps are sent without n2 after the silence timeout"
        );
        assert_eq!(last_step(108, Some(107), n2, 16), 108);
        assert_eq!(last_step(109, Some(108), nobody, 18), 109, "no step is held back when n2 answers again");
        assert_eq!(last_step(500, Some(109), n2, 20), 500, "a backlog above MAX_WAITING is not held back");
    }
}
