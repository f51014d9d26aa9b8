//! Renders the metrics that are not recorded through the `metrics` crate. The output is in Prometheus' text format, and
//! is built each time a client reads the metrics.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::SystemTime;

use dist_agent_api::RefusalReason;
use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_app::pool::Stats;
use dist_agent_core::agents::request_counts::{FAILURES, KindTotals, TypeTotals};
use dist_agent_core::error::refusal::Refused;
use dist_agent_core::state_machine::local_state::effect_health::SinkBacklog;
use raft_fleet::info::DiskFault;
use rafted_value::TableStats;
use rafted_value::stats::TIME_BOUNDS_MICROS;

use super::meanings;
use super::state::Serving;
use super::stream_limit::OpenStreams;
use crate::node::measuring::Measurements;
use crate::node::measuring::machine::process_metrics;

/// A histogram, with the labels `module` and `kind`.
const COMMAND_SECONDS: &str = "dist_agent_command_seconds";
/// A counter, with the labels `module` and `code`.
const REQUESTS: &str = "dist_agent_requests_total";
/// A counter, with the labels `reason` and `caller`.
const REFUSED: &str = "dist_agent_refused_requests_total";
/// A gauge, with the labels `code` and `severity`.
const PROBLEMS: &str = "dist_agent_problems";
const LAST_BACKUP: &str = "dist_agent_last_backup_timestamp_seconds";
const DISK_FREE: &str = "dist_agent_disk_free_bytes";
const DISK_SIZE: &str = "dist_agent_disk_size_bytes";
/// A gauge, with the labels `node` and `state`.
const DISK_FAULTS: &str = "raft_fleet_disk_faults";
const MEMORY_LIMIT: &str = "dist_agent_memory_limit_bytes";
const DATA: &str = "dist_agent_data_bytes";
const FILES_VERIFIED: &str = "dist_agent_files_verified_timestamp_seconds";
/// A gauge, with the label `file`.
const CERTIFICATE_END: &str = "dist_agent_certificate_end_timestamp_seconds";
const STUCK_EFFECTS: &str = "dist_agent_stuck_effects";
/// A gauge, with the label `state`.
const RUNNERS: &str = "dist_agent_app_runners";
const STREAMS: &str = "dist_agent_streams";
const LISTENERS: &str = "dist_agent_listeners";
const LISTENED_AGENTS: &str = "dist_agent_listened_agents";

/// The kinds of requests, in the order of `TypeTotals::kinds`.
const KINDS: [&str; 3] = ["command", "query", "effect"];

/// Renders all metrics of this file. The metrics about the cluster and about agents are available only while the node
/// serves requests.
pub(super) fn render(measurements: &Measurements, serving: Option<&Serving>, streams: OpenStreams) -> String {
    let mut text = String::new();
    for (name, kind, value) in process_metrics(measurements.started_at) {
        head(&mut text, name, kind);
        line(&mut text, name, "", value);
    }
    let usage = measurements.usage();
    let (free, size) = usage.disk.map(|disk| (disk.free, disk.size)).unzip();
    for (name, bytes) in [(DISK_FREE, free), (DISK_SIZE, size), (MEMORY_LIMIT, usage.memory_limit), (DATA, usage.data)]
    {
        if let Some(bytes) = bytes {
            head(&mut text, name, "gauge");
            line(&mut text, name, "", bytes as f64);
        }
    }
    if let Some(stats) = &usage.tables {
        // The tables themselves know only the damage that a read has met.
        let damaged = serving.iter().flat_map(|serving| serving.fleet().damaged_replicas());
        tables(&mut text, stats, damaged.filter(|replica| !replica.is_deleted).count());
    }
    let certificates = measurements.certificates();
    if !certificates.is_empty() {
        head(&mut text, CERTIFICATE_END, "gauge");
    }
    for certificate in certificates {
        let end = certificate.end.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let file = escape(&certificate.file.display().to_string());
        line(&mut text, CERTIFICATE_END, &format!("file=\"{file}\""), end as f64);
    }
    if let Some(serving) = serving {
        disk_faults(&mut text, &serving.fleet().disk_faults());
        if let Some(verification) = serving.fleet().file_verification() {
            head(&mut text, FILES_VERIFIED, "gauge");
            line(
                &mut text,
                FILES_VERIFIED,
                "",
                (verification.verified_at.unwrap_or_default().as_millis() / 1_000) as f64,
            );
        }
        let stuck = serving.agents.stuck_effects().map_or(0, |stuck| stuck.agents);
        for (name, count) in [
            (STUCK_EFFECTS, stuck),
            (LISTENERS, streams.listeners),
            (STREAMS, streams.all()),
            (LISTENED_AGENTS, serving.agents.listened_agents()),
        ] {
            head(&mut text, name, "gauge");
            line(&mut text, name, "", count as f64);
        }
        backlogs(&mut text, serving);
        requests(&mut text, &serving.agents.requests().totals());
    }
    refusals(&mut text);
    text
}

/// Renders the gauge of problems. It has no list of codes, so that it cannot miss a new one.
pub(super) fn problems(problems: &[Problem]) -> String {
    let (mut text, mut counts) = (String::new(), BTreeMap::<_, f64>::new());
    for Problem { code, severity, .. } in problems {
        let severity = if *severity == Severity::Critical { "critical" } else { "warning" };
        *counts.entry((code, severity)).or_default() += 1.0;
    }
    head(&mut text, PROBLEMS, "gauge");
    for ((code, severity), count) in counts {
        line(&mut text, PROBLEMS, &format!("code=\"{code}\",severity=\"{severity}\""), count);
    }
    text
}

/// Renders the gauge of the app's runners for methods.
pub(super) fn runners(Stats { wanted, alive, busy }: Stats) -> String {
    let mut text = String::new();
    head(&mut text, RUNNERS, "gauge");
    for (state, count) in
        [("idle", alive.saturating_sub(busy)), ("busy", busy), ("missing", wanted.saturating_sub(alive))]
    {
        line(&mut text, RUNNERS, &format!("state=\"{state}\""), count as f64);
    }
    text
}

/// Renders the gauge of the last backup, unless its time is unknown.
pub(super) fn last_backup(moment_ms: Option<u64>) -> String {
    let mut text = String::new();
    if let Some(moment_ms) = moment_ms {
        head(&mut text, LAST_BACKUP, "gauge");
        line(&mut text, LAST_BACKUP, "", (moment_ms / 1_000) as f64);
    }
    text
}

/// Also writes the series that are 0, because Prometheus does not count the first value of a series as an increase.
fn refusals(text: &mut String) {
    head(text, REFUSED, "counter");
    for &reason in RefusalReason::ALL {
        for (caller, refused) in [("http", Refused::Http), ("program", Refused::Program)] {
            let labels = format!("reason=\"{}\",caller=\"{caller}\"", reason.name());
            line(text, REFUSED, &labels, refused.total(reason) as f64);
        }
    }
}

/// Also writes the series of the sinks for which nothing waits.
fn backlogs(text: &mut String, serving: &Serving) {
    let (registry, now) = (serving.agents.registry(), serving.fleet().store().clock().wall());
    let mut sinks = registry.local.effect_health.backlogs.lock().clone();
    for sink in registry.sink_names() {
        sinks.entry(sink.to_owned()).or_insert_with(|| SinkBacklog { oldest: now, ..SinkBacklog::default() });
    }
    if sinks.is_empty() {
        return;
    }
    let mut gauge = |name: &str, value: &dyn Fn(&SinkBacklog) -> u64| {
        head(text, name, "gauge");
        for (sink, backlog) in &sinks {
            line(text, name, &format!("sink=\"{}\"", escape(sink)), value(backlog) as f64);
        }
    };
    gauge("dist_agent_sink_backlog_effects", &|backlog| backlog.effects);
    gauge("dist_agent_sink_backlog_bytes", &|backlog| backlog.bytes);
    gauge("dist_agent_sink_backlog_age_seconds", &|backlog| {
        now.as_millis().saturating_sub(backlog.oldest.as_millis()) / 1_000
    });
}

fn tables(text: &mut String, tables: &TableStats, damaged_replicas: usize) {
    for (name, kind, value) in [
        ("dist_agent_max_memory_bytes", "gauge", tables.max_memory_bytes),
        ("dist_agent_active_bytes", "gauge", tables.active_bytes),
        ("dist_agent_table_change_bytes", "gauge", tables.change_bytes),
        ("dist_agent_table_cache_bytes", "gauge", tables.cache_bytes),
        ("dist_agent_table_cache_hits_total", "counter", tables.cache_hits),
        ("dist_agent_table_cache_misses_total", "counter", tables.cache_misses),
        ("dist_agent_table_disk_bytes", "gauge", tables.disk_bytes),
        ("dist_agent_disk_reserve_bytes", "gauge", tables.reserve_bytes()),
        ("dist_agent_stalled_tables", "gauge", tables.stalled.len() as u64),
        ("dist_agent_damaged_tables", "gauge", tables.damaged.len().max(damaged_replicas) as u64),
    ] {
        head(text, name, kind);
        line(text, name, "", value as f64);
    }
}

fn disk_faults(text: &mut String, faults: &[DiskFault]) {
    if !faults.is_empty() {
        head(text, DISK_FAULTS, "gauge");
    }
    for fault in faults {
        let state = match fault.failure {
            Some(_) => "failed",
            None if fault.is_full() => "full",
            None => "hung",
        };
        line(text, DISK_FAULTS, &format!("node=\"{}\",state=\"{state}\"", escape(&fault.node)), 1.0);
    }
}

fn requests(text: &mut String, types: &[TypeTotals]) {
    if types.is_empty() {
        return;
    }
    head(text, COMMAND_SECONDS, "histogram");
    for totals in types {
        for (kind, times) in KINDS.iter().zip(&totals.kinds).filter(|(_, times)| times.count() > 0) {
            histogram(text, &format!("module=\"{}\",kind=\"{kind}\"", totals.module), times);
        }
    }
    head(text, REQUESTS, "counter");
    for totals in types {
        let succeeded: u64 = totals.kinds.iter().flat_map(|kind| kind.succeeded).sum();
        let failed = FAILURES.iter().copied().zip(totals.failures).filter(|(_, count)| *count > 0);
        for (code, count) in std::iter::once(("ok", succeeded)).chain(failed) {
            line(text, REQUESTS, &format!("module=\"{}\",code=\"{code}\"", totals.module), count as f64);
        }
    }
}

fn histogram(text: &mut String, labels: &str, times: &KindTotals) {
    let mut sum = 0;
    let bounds = TIME_BOUNDS_MICROS.iter().map(|micros| (*micros as f64 / 1e6).to_string());
    for (at, bound) in bounds.chain(["+Inf".to_owned()]).enumerate() {
        sum += times.succeeded[at] + times.failed[at];
        line(text, &format!("{COMMAND_SECONDS}_bucket"), &format!("{labels},le=\"{bound}\""), sum as f64);
    }
    line(text, &format!("{COMMAND_SECONDS}_sum"), labels, times.micros as f64 / 1e6);
    line(text, &format!("{COMMAND_SECONDS}_count"), labels, sum as f64);
}

// `head` and `line` ignore the result of `writeln!`, because writing to a string cannot fail.
fn head(text: &mut String, name: &str, kind: &str) {
    let _ = writeln!(text, "# HELP {name} {}\n# TYPE {name} {kind}", meanings::of(name));
}

fn line(text: &mut String, name: &str, labels: &str, value: f64) {
    let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
    let _ = writeln!(text, "{name}{labels} {value}");
}

/// Escapes text for a label.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dist_agent_core::agents::request_counts::{RequestCounts, RequestKind};
    use dist_agent_core::error::AgentError;

    use super::*;

    #[test]
    fn requests_are_a_histogram_by_kind_and_a_counter_by_outcome() {
        let counts = RequestCounts::default();
        counts.count("room", RequestKind::Command, Duration::from_millis(2), &Ok(()));
        let late = Err::<(), _>(AgentError::unknown(String::new()));
        counts.count("room", RequestKind::Command, Duration::from_secs(9), &late);
        let mut text = String::new();
        requests(&mut text, &counts.totals());
        for end in [
            "_command_seconds histogram",
            "_command_seconds_bucket{module=\"room\",kind=\"command\",le=\"0.001\"} 0",
            "_command_seconds_bucket{module=\"room\",kind=\"command\",le=\"0.0025\"} 1",
            "_command_seconds_bucket{module=\"room\",kind=\"command\",le=\"+Inf\"} 2",
            "_command_seconds_sum{module=\"room\",kind=\"command\"} 9.002",
            "_command_seconds_count{module=\"room\",kind=\"command\"} 2",
            "_requests_total{module=\"room\",code=\"ok\"} 1",
            "_requests_total{module=\"room\",code=\"unknown_outcome\"} 1",
        ] {
            assert!(text.lines().any(|line| line.ends_with(end)), "{end} is not in\n{text}");
        }
        assert!(!text.contains("query"), "{text}");
    }
}
