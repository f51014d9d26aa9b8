//! The help texts of the metrics. A test checks that docs/reference/metrics.md has the same texts.

/// The name and help text of each metric of a node, in the order of docs/reference/metrics.md.
const MEANINGS: &[(&str, &str)] = &[
    ("dist_agent_problems", "problems that this node knows: its own, and those of the whole cluster"),
    ("dist_agent_last_backup_timestamp_seconds", "the moment of the last backup, or 0 if none is recorded"),
    ("dist_agent_refused_requests_total", "requests that a limit or a temporary condition has refused"),
    ("dist_agent_http_requests_total", "answered HTTP requests"),
    ("dist_agent_http_request_seconds", "time from the request headers to the response headers"),
    (
        "dist_agent_requests_total",
        "requests to agents, counted on the node that first received them, over HTTP or from a program",
    ),
    ("dist_agent_command_seconds", "latency of requests to agents"),
    ("dist_agent_activations_total", "agents created by commands sent through this node"),
    (
        "dist_agent_handlers_on_replicas_total",
        "handler calls that ran on all replicas, not only on the leader; such handlers must be pure (docs/reference/trait.md)",
    ),
    ("dist_agent_stuck_effects", "agents with effects undeliverable for 30 s, in the shards that this node leads"),
    ("dist_agent_sink_backlog_effects", "effects that wait for a sink, in the shards that this node leads"),
    ("dist_agent_sink_backlog_bytes", "size of the effects that wait for a sink, in the shards that this node leads"),
    (
        "dist_agent_sink_backlog_age_seconds",
        "age of the oldest effect that waits for a sink, in the shards that this node leads",
    ),
    ("dist_agent_dead_letters_total", "effects that have failed permanently, counted on the node that tried them"),
    (
        "dist_agent_dropped_refusals_total",
        "refused effects whose dead letters were dropped to make room, or have expired",
    ),
    ("dist_agent_kept_dead_letters", "dead letters that wait for an operator, in the shards that this node leads"),
    ("dist_agent_routine_refusals_total", "refused effects of modules that do not set KEEPS_REFUSED_EFFECTS"),
    ("dist_agent_unindexed_agents", "agents that are missing from an index, in the shards that this node leads"),
    ("dist_agent_backfilled_agents_total", "agents that this node has indexed in the background"),
    ("dist_agent_app_runners", "runners for the methods of --app"),
    ("dist_agent_app_call_seconds", "duration of calls in runners"),
    ("dist_agent_app_memory_bytes", "resident memory of all runners, without shared libraries"),
    ("dist_agent_app_runner_failures_total", "runners that died, were killed, grew too much, or could not start"),
    ("dist_agent_app_task_attempts_total", "attempts of tasks, by their end"),
    ("dist_agent_listeners", "HTTP clients that listen to agents on this node"),
    ("dist_agent_streams", "open HTTP streams on this node: listeners, watches and cluster events"),
    ("dist_agent_listened_agents", "agents that have listeners on this node"),
    ("dist_agent_disk_free_bytes", "free bytes on the node's data disk; absent if the data is in memory"),
    ("dist_agent_disk_size_bytes", "size of the node's data disk; absent if the data is in memory"),
    ("dist_agent_memory_limit_bytes", "memory that the machine and the cgroups allow the process; only on Linux"),
    ("dist_agent_data_bytes", "estimated memory for the data in the node's replicas, which --max-data limits"),
    ("dist_agent_idempotency_bytes", "the part of the node's data that remembers idempotency keys"),
    ("dist_agent_max_memory_bytes", "memory that the node tries to stay within; absent if the data is in memory"),
    ("dist_agent_active_bytes", "estimated memory for recently used agents and keys that can move to the disk"),
    ("dist_agent_table_change_bytes", "estimated memory for changes that are not yet in the files of tables"),
    ("dist_agent_table_cache_bytes", "memory for cached blocks of tables"),
    ("dist_agent_table_cache_hits_total", "blocks of tables that were found in the cache"),
    ("dist_agent_table_cache_misses_total", "blocks of tables that were read from files"),
    ("dist_agent_table_disk_bytes", "size of the files of tables, which hold rows and idle data"),
    ("dist_agent_disk_reserve_bytes", "free disk space below which the disk counts as nearly full"),
    ("dist_agent_stalled_tables", "tables whose files cannot be written or compacted for now"),
    (
        "dist_agent_files_verified_timestamp_seconds",
        "when the last complete verification of the node's files began; 0 before the first",
    ),
    ("dist_agent_damaged_tables", "damaged tables whose replicas are not yet replaced"),
    ("dist_agent_certificate_end_timestamp_seconds", "when the node's certificates expire"),
    ("raft_fleet_nodes", "nodes of the cluster, as this node knows them"),
    ("raft_fleet_groups", "groups of the cluster, as this node knows them"),
    ("raft_fleet_problems", "problems of nodes, groups and this node's replicas"),
    ("raft_kv_shards", "shards of all keyspaces, as this node knows them"),
    ("raft_fleet_disk_faults", "1 for each node whose disk hangs, is full, or has failed in the last ten minutes"),
    ("process_cpu_seconds_total", "processor time that the process has used"),
    ("process_resident_memory_bytes", "memory that the process uses"),
    ("process_virtual_memory_bytes", "address space that the process has reserved"),
    ("process_open_fds", "files that the process has open, including connections; only on Linux"),
    ("process_max_fds", "files that the process may have open"),
    ("process_start_time_seconds", "when the process started, in seconds since 1970"),
    (
        "rafted_value_read_rounds_total",
        "heartbeat rounds that confirmed leadership for queries; one round serves all waiting queries",
    ),
    ("rafted_value_staleness_rounds_total", "checks of how stale a replica is, for queries that allow staleness"),
    ("rafted_value_apply_seconds", "time to apply a batch of entries"),
    (
        "rafted_value_slow_applies_total",
        "batches that are still being applied after 200 ms; the same batch counts again after 400 ms more, and so on",
    ),
    ("rafted_value_failed_commands_total", "commands that panicked on this node"),
    ("rafted_value_snapshots_total", "snapshots taken"),
    ("rafted_value_snapshot_bytes_total", "bytes of the snapshots taken"),
    ("rafted_value_failed_snapshots_total", "snapshots that failed to serialize"),
    ("rafted_value_failed_hook_calls_total", "hook calls that panicked"),
    ("rafted_value_dropped_hook_calls_total", "hook calls dropped because the queue was full"),
    ("rafted_value_unreadable_entries_total", "entries refused because this program is too old for them"),
    (
        "rafted_value_quic_stale_requests_total",
        "requests that waited too long in the node's mailbox: client requests are refused after 0.75 s, \
         replica requests dropped after 2 s",
    ),
    ("rafted_value_log_entries_total", "entries written to the log"),
    ("rafted_value_log_bytes_total", "bytes written to the log"),
    ("rafted_value_log_syncs_total", "syncs of the log's files"),
    ("rafted_value_log_sync_seconds", "time to write and sync a batch of entries"),
    ("rafted_value_log_segments", "segments of the log that are in use"),
    ("rafted_value_log_failures_total", "failures of the log, after which it accepts no more writes"),
    ("batched_comm_messages_sent_total", "messages sent"),
    ("batched_comm_messages_received_total", "messages received"),
    ("batched_comm_batches_sent_total", "batches sent"),
    ("batched_comm_batches_received_total", "batches received"),
    ("batched_comm_raw_bytes_sent_total", "bytes of sent batches, before compression"),
    ("batched_comm_raw_bytes_received_total", "bytes of received batches, after decompression"),
    ("batched_comm_bytes_sent_total", "bytes of sent batches, after compression"),
    ("batched_comm_bytes_received_total", "bytes of received batches, before decompression"),
    (
        "batched_comm_messages_dropped_total",
        "messages that this node dropped; messages to itself or to non-peers are counted under its own name",
    ),
    ("batched_comm_dials_total", "outgoing connection attempts"),
    ("batched_comm_reconnects_total", "connections to a peer after the first one"),
    ("batched_comm_queued_bytes", "bytes that wait to be handed to QUIC"),
    ("batched_comm_queued_messages", "messages that wait to be handed to QUIC"),
    ("batched_comm_pending_calls", "calls without an answer yet"),
    ("batched_comm_round_trip_seconds", "network round-trip time, as QUIC measures it"),
    ("batched_comm_call_seconds", "time from a call to its answer"),
];

/// Returns the help text of a metric, or an empty string for an unknown name.
pub(super) fn of(name: &str) -> &'static str {
    MEANINGS.iter().find(|(known, _)| *known == name).map_or("", |(_, meaning)| meaning)
}

/// Registers the help texts with the global metrics recorder. `describe_counter!` works for gauges and histograms, too,
/// because the recorder ignores the type in a description.
pub(crate) fn describe() {
    for &(name, meaning) in MEANINGS {
        metrics::describe_counter!(name, meaning);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Strips the Markdown syntax from a table cell.
    fn plain(cell: &str) -> String {
        let mut parts = cell.split("](");
        let first = parts.next().unwrap_or_default().to_owned();
        let text = parts.fold(first, |text, part| text + part.split_once(')').map_or("", |(_, rest)| rest));
        text.replace(['`', '['], "").trim().to_owned()
    }

    #[test]
    fn the_manual_has_the_same_help_texts() {
        let page = testkit::page("docs/reference/metrics.md");
        let rows = page.lines().filter_map(|line| {
            let mut cells = line.strip_prefix("| `")?.strip_suffix('|')?.split('|');
            let (name, kind) = (cells.next()?.trim().strip_suffix('`')?, cells.next()?.trim());
            ["counter", "gauge", "histogram"].contains(&kind).then(|| (name, plain(cells.next_back().unwrap())))
        });
        let meanings: Vec<(&str, String)> =
            MEANINGS.iter().map(|(name, meaning)| (*name, (*meaning).to_owned())).collect();
        assert_eq!(rows.collect::<Vec<_>>(), meanings);
    }
}
