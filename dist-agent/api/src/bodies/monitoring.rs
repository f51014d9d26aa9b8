//! The bodies for health, statistics and events.

use std::collections::BTreeMap;

use super::last_backup::BackupStatus;

requests! {
    StatsQuery {
        /// To get only new samples, pass the value of `next` from the previous answer.
        after?: u64,
    }
}

answers! {
    Health {
        /// The problems, the worst first; at most 20 for each `code`.
        problems: Vec<Problem>,
        /// The node that answers.
        node: String,
        /// The worst severity of all problems.
        status: Severity,
        /// The number of problems that are not listed.
        omitted: usize,
        /// The nodes that did not answer within a second.
        missing: Vec<String>,
        /// How often agents' code has failed in the last hour, on the nodes that answer. It does not affect `status`.
        failures: u64,
        /// The last backup and the schedules. The field is missing if the node has been unable to read them since its
        /// start.
        backups?: BackupStatus,
    }
    #[derive(PartialEq, Eq)]
    Problem {
        severity: Severity,
        /// The kind of the problem, such as `node_unreachable`.
        code: String,
        /// The node or group that has the problem.
        subject: String,
        since: Option<String>, message: String,
        /// A command that helps to solve the problem.
        command: Option<String>,
        /// The text of a failure, which may quote users' data. Only nodes get this field. An admin gets the text at the
        /// end of `message`.
        #[schemars(skip)] cause?: String,
    }
    /// `missing` has the nodes that did not answer.
    FailureList { failures: Vec<FailureGroup>, missing: Vec<String> }
    /// The failures with one cause. The message and the traceback are those of the latest one.
    FailureGroup {
        /// Identifies the cause.
        id: String,
        /// `command`, `query`, `timer` or `task`.
        kind: String,
        /// The method or task of an app.
        method?: String,
        message: String, traceback?: String, count: u64, first: String, last: String,
        /// The agents that have failed last, as `QUOTA/MODULE/KEY`, the newest first.
        agents: Vec<String>,
        nodes: Vec<String>,
    }
    /// One sample per node every `step_ms`, which is 2 s. If one node stops answering, you get no new samples from any
    /// node for up to 6 s. After that, the answers omit the silent node until it is back.
    Stats { nodes: Vec<NodeSamples>, step_ms: u64, bounds_ms: Vec<f64>, next: u64, missing: Vec<String> }
    NodeSamples { node: String, samples: Vec<Sample> }
    /// A node's activity since the previous sample, and its current resource usage. Sizes are in bytes, and unknown
    /// values are null. `log_bytes` counts the bytes written to the log, and `sync_p99_ms` is the p99 latency of its
    /// syncs. If a sample is missing or late, its counts are added to the next sample.
    #[derive(PartialEq)]
    Sample {
        /// When the sample was taken, in units of `step_ms` since 1970, by the answering node's clock. Between nodes,
        /// it counts from the node's start.
        at: u64,
        /// The requests by module. Modules without requests are left out.
        types: BTreeMap<String, TypeSample>,
        /// The CPU usage, in cores.
        cpu: Option<f64>,
        memory: Option<u64>, disk_free: Option<u64>, disk_size: Option<u64>,
        log_bytes: Option<u64>, sync_p99_ms: Option<f64>,
        /// The node's `--max-memory`. This field and the next three are missing if it keeps all data in memory.
        max_memory?: u64,
        /// The size of the files with rows and idle data.
        table_bytes?: u64,
        /// How many blocks of these files were found in the cache.
        cache_hits?: u64,
        /// How many blocks were read from these files.
        cache_misses?: u64,
    }
    /// A request is counted on completion, by the node that first received it. Clients that use the Rust library count
    /// their own requests, and report the counts to a node.
    #[derive(PartialEq)]
    TypeSample {
        commands: u64, queries: u64,
        /// The number of commands that other agents sent.
        effects: u64,
        /// The number of failed requests for each error code, as in the metric `dist_agent_requests_total`.
        errors: BTreeMap<String, u64>,
        /// `buckets[i]` counts the requests with `bounds_ms[i-1] < latency <= bounds_ms[i]`. The last has no bound.
        buckets: Vec<u64>,
    }
    /// Up to 20 of the busiest keys of the last few seconds, the busiest first. `per_second` counts the requests to all
    /// keys. All numbers are estimates. Nodes measure the load of small hash ranges, not of single keys. So a key is
    /// listed only if it causes most of the load in its range.
    Hot { keys: Vec<HotKey>, per_second: f64, missing: Vec<String> }
    /// The `key` of an agent is `QUOTA/MODULE/KEY`. `share` is this key's fraction of all requests.
    HotKey { keyspace: String, key: String, share: f64, per_second: f64, group: String, leader: String }
    // Unknown parameters are ignored, because some clients add one to bypass caches.
    EventsQuery {
        /// The number of recent events to return as JSON, instead of a stream.
        last?: u32,
    }
    /// To stream the events that follow this list, send `last_event_id` in the header `Last-Event-ID`.
    RecentEvents { events: Vec<EventBody>, node: String, last_event_id: String }
    EventBody {
        /// When this node noticed the change.
        time: String,
        /// The name of the event, such as `node_joined`. The other fields depend on it.
        event: String,
        id?: String,
        #[serde(flatten)] fields: BTreeMap<String, serde_json::Value>,
    }
}

#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// There is no problem.
    #[default]
    Ok,
    /// The cluster serves requests, but an operator should act.
    Warning,
    /// A part of the cluster is unavailable, or soon will be.
    Critical,
}
