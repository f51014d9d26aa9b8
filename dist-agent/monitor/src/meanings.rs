//! The table of the metrics of a node. It gives them their help texts, and generates docs/reference/metrics.md.

use self::Kind::{Counter, Gauge, Histogram};

#[derive(Debug, Clone, Copy)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// A metric's name, its type, its labels in Markdown, and its help text.
type Metric = (&'static str, Kind, &'static str, &'static str);

/// The metrics of the node and its agents.
#[rustfmt::skip]
const NODE: &[Metric] = &[
    ("dist_agent_problems", Gauge,
        "[`code`](http-admin.md#problems), `severity`; a series exists only while its problem does",
        "problems that this node knows: its own, and those of the whole cluster"),
    ("dist_agent_last_backup_timestamp_seconds", Gauge, "", "the moment of the last backup, or 0 if none is recorded"),
    ("dist_agent_refused_requests_total", Counter,
        "[`reason`](refusals.md), `caller` (`http`, or `program` for your own code in the node)",
        "requests that a limit or a temporary condition has rejected"),
    ("dist_agent_http_requests_total", Counter, "`method`, `path` (the route, such as `/v1/quotas/{quota}`), `status`",
        "answered HTTP requests"),
    ("dist_agent_http_request_seconds", Histogram, "`method`, `path`",
        "time from the request headers to the response headers"),
    ("dist_agent_requests_total", Counter, "`module`, `code`",
        "requests to agents, counted on the node that first received them, over HTTP or from a program"),
    ("dist_agent_command_seconds", Histogram,
        "`module`, `kind` (`command`, `query`, or `effect` for a command sent by an agent)",
        "latency of requests to agents"),
    ("dist_agent_activations_total", Counter, "", "agents created by commands sent through this node"),
    ("dist_agent_handlers_on_replicas_total", Counter, "`module`",
        "handler calls that ran on all replicas, not only on the leader; such handlers must be pure"),
    ("dist_agent_stuck_effects", Gauge, "",
        "agents with effects undeliverable for 30 s, in the shards that this node leads"),
    ("dist_agent_sink_backlog_effects", Gauge, "`sink`",
        "effects that wait for a sink, in the shards that this node leads"),
    ("dist_agent_sink_backlog_bytes", Gauge, "`sink`",
        "size of the effects that wait for a sink, in the shards that this node leads"),
    ("dist_agent_sink_backlog_age_seconds", Gauge, "`sink`",
        "age of the oldest effect that waits for a sink, in the shards that this node leads"),
    ("dist_agent_dead_letters_total", Counter, "",
        "effects that have failed permanently, counted on the node that tried them"),
    ("dist_agent_dropped_refusals_total", Counter, "",
        "refused effects whose dead letters were dropped to make room, or have expired"),
    ("dist_agent_kept_dead_letters", Gauge, "",
        "dead letters that wait for an operator, in the shards that this node leads"),
    ("dist_agent_routine_refusals_total", Counter, "",
        "refused effects of modules with KEEPS_REFUSED_EFFECTS = false"),
    ("dist_agent_unindexed_agents", Gauge, "",
        "agents that are missing from an index, in the shards that this node leads"),
    ("dist_agent_backfilled_agents_total", Counter, "`module`", "agents that this node has indexed in the background"),
    ("dist_agent_app_runners", Gauge, "`state`: `idle`, `busy`, `missing`", "runners for the methods of --app"),
    ("dist_agent_app_call_seconds", Histogram, "", "duration of calls in runners"),
    ("dist_agent_app_memory_bytes", Gauge, "", "resident memory of all runners, without shared libraries"),
    ("dist_agent_app_runner_failures_total", Counter, "`cause`",
        "runners that died, were killed, grew too much, or could not start"),
    ("dist_agent_app_task_attempts_total", Counter, "`task`, `end`", "attempts of tasks, by their end"),
    ("dist_agent_listeners", Gauge, "", "HTTP clients that listen to agents on this node"),
    ("dist_agent_streams", Gauge, "", "open HTTP streams on this node: listeners, watches and cluster events"),
    ("dist_agent_listened_agents", Gauge, "", "agents that have listeners on this node"),
    ("dist_agent_disk_free_bytes", Gauge, "", "free bytes on the node's data disk; absent if the data is in memory"),
    ("dist_agent_disk_size_bytes", Gauge, "", "size of the node's data disk; absent if the data is in memory"),
    ("dist_agent_memory_limit_bytes", Gauge, "",
        "memory that the machine and the cgroups allow the process; only on Linux"),
    ("dist_agent_data_bytes", Gauge, "",
        "estimated memory for the data in the node's replicas, which --max-data limits"),
    ("dist_agent_idempotency_bytes", Gauge, "", "the part of the node's data that remembers idempotency keys"),
    ("dist_agent_max_memory_bytes", Gauge, "",
        "memory that the node tries to stay within; absent if the data is in memory"),
    ("dist_agent_active_bytes", Gauge, "",
        "estimated memory for recently used agents and keys that can move to the disk"),
    ("dist_agent_table_change_bytes", Gauge, "",
        "estimated memory for changes that are not yet in the files of tables"),
    ("dist_agent_table_cache_bytes", Gauge, "", "memory for cached blocks of tables"),
    ("dist_agent_table_cache_hits_total", Counter, "", "blocks of tables that were found in the cache"),
    ("dist_agent_table_cache_misses_total", Counter, "", "blocks of tables that were read from files"),
    ("dist_agent_table_disk_bytes", Gauge, "", "size of the files of tables, which contain rows and idle data"),
    ("dist_agent_disk_reserve_bytes", Gauge, "", "free disk space below which the disk counts as nearly full"),
    ("dist_agent_stalled_tables", Gauge, "", "tables whose files cannot be written or compacted for now"),
    ("dist_agent_files_verified_timestamp_seconds", Gauge, "",
        "when the last complete verification of the node's files began; 0 before the first"),
    ("dist_agent_damaged_tables", Gauge, "", "damaged tables whose replicas are not yet replaced"),
    ("dist_agent_certificate_end_timestamp_seconds", Gauge, "`file`", "when the node's certificates expire"),
    ("raft_fleet_nodes", Gauge, "`state`: `active`, `unreachable`, `draining`, `dead`",
        "nodes of the cluster, as this node knows them"),
    ("raft_fleet_groups", Gauge, "`state`: `active`, `hibernating`, `leaderless`",
        "groups of the cluster, as this node knows them"),
    ("raft_fleet_problems", Gauge, "`severity`: `critical`, `warning`",
        "problems of nodes, groups and this node's replicas"),
    ("raft_kv_shards", Gauge, "", "shards of all keyspaces, as this node knows them"),
    ("raft_kv_transactions_total", Counter, "`outcome`: `committed`, `refused`, `contended`, `unknown`, `failed`",
        "transactions that this process has sent"),
    ("raft_kv_transaction_restarts_total", Counter, "",
        "transactions that released or lost their locks, and began again"),
    ("raft_kv_transaction_recoveries_total", Counter, "",
        "this node's attempts to finish a transaction whose sender is slow or unreachable"),
    ("raft_fleet_disk_faults", Gauge, "`node`; `state`: `hung`, `full`, `failed`",
        "1 for each node whose disk hangs, is full, or has failed in the last ten minutes"),
    ("process_cpu_seconds_total", Counter, "", "processor time that the process has used"),
    ("process_resident_memory_bytes", Gauge, "", "memory that the process uses"),
    ("process_virtual_memory_bytes", Gauge, "", "address space that the process has reserved"),
    ("process_open_fds", Gauge, "", "files that the process has open, including connections; only on Linux"),
    ("process_max_fds", Gauge, "", "files that the process may have open"),
    ("process_start_time_seconds", Gauge, "", "when the process started, in seconds since 1970"),
];

/// The metrics of Raft groups and their log.
#[rustfmt::skip]
const GROUPS: &[Metric] = &[
    ("rafted_value_read_rounds_total", Counter, "`type`",
        "heartbeat rounds that confirmed leadership for queries; one round serves all waiting queries"),
    ("rafted_value_staleness_rounds_total", Counter, "`type`",
        "checks of how stale a replica is, for queries that allow staleness"),
    ("rafted_value_apply_seconds", Histogram, "`type`", "time to apply a batch of entries"),
    ("rafted_value_slow_applies_total", Counter, "`type`",
        "batches that are still being applied after 200 ms; the same batch counts again after 400 ms more, and so on"),
    ("rafted_value_failed_commands_total", Counter, "`type`", "commands that panicked on this node"),
    ("rafted_value_snapshots_total", Counter, "`type`", "snapshots taken"),
    ("rafted_value_snapshot_bytes_total", Counter, "`type`", "bytes of the snapshots taken"),
    ("rafted_value_failed_snapshots_total", Counter, "`type`", "snapshots that failed to serialize"),
    ("rafted_value_failed_hook_calls_total", Counter, "`type`", "hook calls that panicked"),
    ("rafted_value_dropped_hook_calls_total", Counter, "`type`", "hook calls dropped because the queue was full"),
    ("rafted_value_unreadable_entries_total", Counter, "`type`",
        "entries rejected because this program is too old for them"),
    ("rafted_value_quic_stale_requests_total", Counter, "`from`",
        "requests that waited too long in the node's mailbox: client requests are rejected after 0.75 s, replica \
         requests dropped after 2 s"),
    ("rafted_value_log_entries_total", Counter, "", "entries written to the log"),
    ("rafted_value_log_bytes_total", Counter, "", "bytes written to the log"),
    ("rafted_value_log_syncs_total", Counter, "", "syncs of the log's files"),
    ("rafted_value_log_sync_seconds", Histogram, "", "time to write and sync a batch of entries"),
    ("rafted_value_log_segments", Gauge, "", "segments of the log that are in use"),
    ("rafted_value_log_failures_total", Counter, "", "failures of the log, after which it accepts no more writes"),
];

/// The metrics of the transport. All have the label `peer`.
#[rustfmt::skip]
const TRANSPORT: &[Metric] = &[
    ("batched_comm_messages_sent_total", Counter, "", "messages sent"),
    ("batched_comm_messages_received_total", Counter, "", "messages received"),
    ("batched_comm_batches_sent_total", Counter, "", "batches sent"),
    ("batched_comm_batches_received_total", Counter, "", "batches received"),
    ("batched_comm_raw_bytes_sent_total", Counter, "", "bytes of sent batches, before compression"),
    ("batched_comm_raw_bytes_received_total", Counter, "", "bytes of received batches, after decompression"),
    ("batched_comm_bytes_sent_total", Counter, "", "bytes of sent batches, after compression"),
    ("batched_comm_bytes_received_total", Counter, "", "bytes of received batches, before decompression"),
    ("batched_comm_messages_dropped_total", Counter,
        "`reason`: `no_connection`, `queue_full`, `unknown_mailbox`, `mailbox_full`, `late_reply`, `unsendable`",
        "messages that this node dropped; messages to itself or to non-peers are counted under its own name"),
    ("batched_comm_dials_total", Counter, "`outcome`: `ok`, `failed`", "outgoing connection attempts"),
    ("batched_comm_reconnects_total", Counter, "", "connections to a peer after the first one"),
    ("batched_comm_queued_bytes", Gauge, "", "bytes that wait to be handed to QUIC"),
    ("batched_comm_queued_messages", Gauge, "", "messages that wait to be handed to QUIC"),
    ("batched_comm_pending_calls", Gauge, "", "calls without an answer yet"),
    ("batched_comm_round_trip_seconds", Gauge, "", "network round-trip time, as QUIC measures it"),
    ("batched_comm_call_seconds", Histogram, "", "time from a call to its answer"),
];

fn all() -> impl Iterator<Item = &'static Metric> {
    [NODE, GROUPS, TRANSPORT].into_iter().flatten()
}

/// Returns the type and the help text of a metric.
pub(crate) fn of(name: &str) -> Option<(String, &'static str)> {
    all().find(|(known, ..)| *known == name).map(|&(_, kind, _, meaning)| (format!("{kind:?}").to_lowercase(), meaning))
}

/// Registers the help texts with the global metrics recorder.
pub(crate) fn describe() {
    for &(name, kind, _, meaning) in all() {
        match kind {
            Counter => metrics::describe_counter!(name, meaning),
            Gauge => metrics::describe_gauge!(name, meaning),
            Histogram => metrics::describe_histogram!(name, meaning),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Path, PathBuf};

    use super::*;

    /// Returns all files in a folder and below it.
    fn files(folder: &Path) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
    }

    #[test]
    fn the_table_has_the_metrics_that_the_code_records() {
        let folder = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("..");
        let mut sources = ["src", "app/src", "core/src", "monitor/src"].map(|part| files(&folder.join(part))).concat();
        sources.retain(|path| !path.ends_with("meanings.rs"));
        let lower = [
            "rafted-value/src/stats.rs",
            "batched-comm/src/stats.rs",
            "raft-fleet/src/fleet/health.rs",
            "raft-kv/src/kv.rs",
            "raft-kv/src/kv/keyspace/driving.rs",
            "raft-kv/src/routing/transactions.rs",
        ];
        sources.extend(lower.map(|path| folder.join("..").join(path)));
        let texts = Vec::from_iter(sources.iter().map(|path| std::fs::read_to_string(path).unwrap()));
        let prefixes = ["dist_agent_", "raft_kv_", "raft_fleet_", "rafted_value_", "batched_comm_", "process_"];
        let is_ours = |name: &&str| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let recorded = BTreeSet::from_iter(texts.iter().flat_map(|text| text.split('"')).filter(is_ours));
        assert_eq!(BTreeSet::from_iter(all().map(|(name, ..)| *name).filter(is_ours)), recorded);
    }

    #[test]
    fn generate_the_tables_of_metrics() {
        for (table, metrics) in [("node", NODE), ("groups", GROUPS), ("transport", TRANSPORT)] {
            let rows = metrics.iter().map(|&(name, kind, labels, meaning)| {
                [format!("`{name}`"), format!("{kind:?}").to_lowercase(), labels.to_owned(), meaning.to_owned()]
            });
            testkit::generated_table("docs/reference/metrics.md", table, ["name", "type", "labels", "meaning"], rows);
        }
    }
}
