//! Writes the metrics in Prometheus' text format.
//!
//! The recorder has the metrics that count events. The others are read for each request, and written with the
//! exporter's formatting functions. The recorder cannot hold them: it has no counter with fractions, takes no finished
//! histogram, and keeps a series after its problem has ended.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::SystemTime;

use dist_agent_api::RefusalReason;
use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_app::pool::Stats;
use dist_agent_core::agents::LocalAgents;
use dist_agent_core::agents::request_counts::{FAILURES, TypeTotals};
use dist_agent_core::error::refusal::Refused;
use dist_agent_core::state_machine::local_state::effect_health::SinkBacklog;
use metrics::{Key, Label};
use metrics_exporter_prometheus::formatting::{write_help_line, write_metric_line, write_type_line};
use metrics_exporter_prometheus::{BuildError, LabelSet, Matcher, PrometheusBuilder, PrometheusHandle};
use rafted_value::stats::TIME_BOUNDS_MICROS;

use crate::health::known_here;
use crate::measuring::Measurements;
use crate::measuring::machine::process_metrics;
use crate::serving::Serving;
use crate::{Monitor, meanings};

/// The kinds of requests, in the order of `TypeTotals::kinds`.
const KINDS: [&str; 3] = ["command", "query", "effect"];

/// Installs the recorder of the process, with the buckets and help texts of all metrics. Fails if there already is one.
pub fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let seconds = TIME_BOUNDS_MICROS.map(|micros| micros as f64 / 1e6);
    let metrics = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &seconds)?
        .install_recorder()?;
    meanings::describe();
    Ok(metrics)
}

impl Monitor {
    /// Returns all metrics. Those about the cluster and about agents exist only while the node serves requests.
    pub async fn metrics(&self, recorder: &PrometheusHandle) -> String {
        let (problems, serving) = (known_here(self).await, self.serving());
        if let Some(serving) = &serving {
            serving.kv.record_metrics();
        }
        let mut page = Page { text: recorder.render(), metric: "" };
        page.machine(&self.measurements, serving.as_deref());
        if let Some(serving) = &serving {
            let streams = self.streams.open();
            let agents = LocalAgents::new(&serving.agents);
            page.put("dist_agent_stuck_effects", &[], agents.stuck_effects().map_or(0, |stuck| stuck.agents));
            page.put("dist_agent_listeners", &[], streams.listeners);
            page.put("dist_agent_streams", &[], streams.all());
            page.put("dist_agent_listened_agents", &[], agents.listened_agents());
            page.disks(serving);
            page.backlogs(serving);
            page.requests(&agents.requests().totals());
        }
        page.refusals();
        if let Some(Stats { wanted, alive, busy }) = self.app.as_ref().map(|pool| pool.stats()) {
            let (idle, missing) = (alive.saturating_sub(busy), wanted.saturating_sub(alive));
            for (state, count) in [("idle", idle), ("busy", busy), ("missing", missing)] {
                page.put("dist_agent_app_runners", &[("state", state)], count);
            }
        }
        page.problems(&problems);
        if let Some(moment_ms) = self.lasting.last_backup_ms() {
            page.put("dist_agent_last_backup_timestamp_seconds", &[], moment_ms / 1_000);
        }
        page.text
    }
}

/// The text so far. The series of one metric must be added without others between them.
#[derive(Default)]
struct Page {
    text: String,
    /// The name of the latest metric.
    metric: &'static str,
}

impl Page {
    /// Writes the help text and the type of a metric, unless it is the latest one.
    fn begin(&mut self, name: &'static str) {
        if std::mem::replace(&mut self.metric, name) != name
            && let Some((kind, meaning)) = meanings::of(name)
        {
            write_help_line(&mut self.text, name, None, None, meaning);
            write_type_line(&mut self.text, name, None, None, &kind);
        }
    }

    fn put(&mut self, name: &'static str, labels: &[(&'static str, &str)], value: impl Display) {
        self.begin(name);
        self.line(None, labels, value);
    }

    /// Adds a series to the latest metric.
    fn line(&mut self, suffix: Option<&'static str>, labels: &[(&'static str, &str)], value: impl Display) {
        let labels = Vec::from_iter(labels.iter().map(|&(name, value)| Label::new(name, value.to_owned())));
        let labels = LabelSet::from_key_and_global(&Key::from_parts(self.metric, labels), &Default::default());
        write_metric_line::<&str, _>(&mut self.text, self.metric, suffix, &labels, None, value, None);
    }

    fn machine(&mut self, measurements: &Measurements, serving: Option<&Serving>) {
        for (name, value) in process_metrics(measurements.started_at) {
            self.put(name, &[], value);
        }
        let usage = measurements.usage();
        for (name, bytes) in [
            ("dist_agent_disk_free_bytes", usage.disk.map(|disk| disk.free)),
            ("dist_agent_disk_size_bytes", usage.disk.map(|disk| disk.size)),
            ("dist_agent_memory_limit_bytes", usage.memory_limit),
            ("dist_agent_data_bytes", usage.data),
        ] {
            bytes.into_iter().for_each(|bytes| self.put(name, &[], bytes));
        }
        if let Some(tables) = &usage.tables {
            // The tables themselves know only the damage that a read has met.
            let damaged = serving.iter().flat_map(|serving| serving.fleet().damaged_replicas());
            let damaged = damaged.filter(|replica| !replica.is_deleted).count();
            self.put("dist_agent_max_memory_bytes", &[], tables.max_memory_bytes);
            self.put("dist_agent_active_bytes", &[], tables.active_bytes);
            self.put("dist_agent_table_change_bytes", &[], tables.change_bytes);
            self.put("dist_agent_table_cache_bytes", &[], tables.cache_bytes);
            self.put("dist_agent_table_cache_hits_total", &[], tables.cache_hits);
            self.put("dist_agent_table_cache_misses_total", &[], tables.cache_misses);
            self.put("dist_agent_table_disk_bytes", &[], tables.disk_bytes);
            self.put("dist_agent_disk_reserve_bytes", &[], tables.reserve_bytes());
            self.put("dist_agent_stalled_tables", &[], tables.stalled.len());
            self.put("dist_agent_damaged_tables", &[], tables.damaged.len().max(damaged));
        }
        for certificate in measurements.certificates() {
            let end = certificate.end.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
            let file = certificate.file.display().to_string();
            self.put("dist_agent_certificate_end_timestamp_seconds", &[("file", file.as_str())], end);
        }
    }

    fn disks(&mut self, serving: &Serving) {
        for fault in serving.fleet().disk_faults() {
            let state = match fault.failure {
                Some(_) => "failed",
                None if fault.is_full() => "full",
                None => "hung",
            };
            self.put("raft_fleet_disk_faults", &[("node", fault.node.as_str()), ("state", state)], 1);
        }
        if let Some(verification) = serving.fleet().file_verification() {
            let seconds = verification.verified_at.unwrap_or_default().as_millis() / 1_000;
            self.put("dist_agent_files_verified_timestamp_seconds", &[], seconds);
        }
    }

    /// There is no list of codes, so that the gauge cannot miss a new one.
    fn problems(&mut self, problems: &[Problem]) {
        let mut counts = BTreeMap::<_, u64>::new();
        for Problem { code, severity, .. } in problems {
            let severity = if *severity == Severity::Critical { "critical" } else { "warning" };
            *counts.entry((code.as_str(), severity)).or_default() += 1;
        }
        self.begin("dist_agent_problems");
        for ((code, severity), count) in counts {
            self.line(None, &[("code", code), ("severity", severity)], count);
        }
    }

    /// Also writes the series that are 0, because Prometheus does not count a series' first value as an increase.
    fn refusals(&mut self) {
        self.begin("dist_agent_refused_requests_total");
        for &reason in RefusalReason::ALL {
            for (caller, refused) in [("http", Refused::Http), ("program", Refused::Program)] {
                self.line(None, &[("reason", reason.name()), ("caller", caller)], refused.total(reason));
            }
        }
    }

    /// Also writes the series of the sinks for which nothing waits.
    fn backlogs(&mut self, serving: &Serving) {
        let (registry, now) = (serving.agents.registry(), serving.fleet().store().clock().wall());
        let mut sinks = registry.local.effect_health.backlogs.lock().clone();
        for sink in registry.sink_names() {
            sinks.entry(sink.to_owned()).or_insert_with(|| SinkBacklog { oldest: now, ..SinkBacklog::default() });
        }
        let mut gauge = |name: &'static str, value: &dyn Fn(&SinkBacklog) -> u64| {
            sinks.iter().for_each(|(sink, backlog)| self.put(name, &[("sink", sink.as_str())], value(backlog)));
        };
        gauge("dist_agent_sink_backlog_effects", &|backlog| backlog.effects);
        gauge("dist_agent_sink_backlog_bytes", &|backlog| backlog.bytes);
        gauge("dist_agent_sink_backlog_age_seconds", &|backlog| {
            now.as_millis().saturating_sub(backlog.oldest.as_millis()) / 1_000
        });
    }

    fn requests(&mut self, types: &[TypeTotals]) {
        for totals in types {
            self.begin("dist_agent_command_seconds");
            for (kind, times) in KINDS.into_iter().zip(&totals.kinds).filter(|(_, times)| times.count() > 0) {
                let (module, kind, mut sum) = (("module", totals.module.as_str()), ("kind", kind), 0);
                let bounds = TIME_BOUNDS_MICROS.iter().map(|micros| (*micros as f64 / 1e6).to_string());
                for (at, bound) in bounds.chain(["+Inf".to_owned()]).enumerate() {
                    sum += times.succeeded[at] + times.failed[at];
                    self.line(Some("bucket"), &[module, kind, ("le", bound.as_str())], sum);
                }
                self.line(Some("sum"), &[module, kind], times.micros as f64 / 1e6);
                self.line(Some("count"), &[module, kind], sum);
            }
        }
        for totals in types {
            let succeeded: u64 = totals.kinds.iter().flat_map(|kind| kind.succeeded).sum();
            let failed = FAILURES.iter().copied().zip(totals.failures).filter(|(_, count)| *count > 0);
            for (code, count) in std::iter::once(("ok", succeeded)).chain(failed) {
                self.put("dist_agent_requests_total", &[("module", totals.module.as_str()), ("code", code)], count);
            }
        }
    }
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
        let mut page = Page::default();
        page.requests(&counts.totals());
        let text = page.text;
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
