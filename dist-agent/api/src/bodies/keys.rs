//! The bodies for keys, keyspaces and shards.

const PHASES: [&str; 7] = ["fresh", "serving", "receiving", "sending", "frozen", "dropped", "unknown"];

requests! {
    KeyListQuery {
        prefix?: String, cursor?: String, limit?: u32,
        /// Answers with server-sent events: `put` with `key` and `etag` for each key, then `ready`, and then `put` or
        /// `removed` for each change. A watch has no `cursor` or `limit`.
        #[serde(default)] watch: bool,
    }
}

answers! {
    /// The rules by which a keyspace's shards are split and merged. Omitted fields stay, or get their defaults in a
    /// new keyspace. A keyspace that is created without any field begins with one shard, and adapts to the load.
    #[schemars(deny_unknown_fields)]
    Policy {
        #[schemars(range(min = 1, max = 4_096))] min_shards?: u32,
        max_shards?: u32, replicas?: u32, max_keys_per_shard?: u64, max_bytes_per_shard?: u64,
        /// If true, a shard is split if it uses 70 % of a core, every node gets a share of the shards, and `min_shards`
        /// of a new keyspace is 1. Only requests have this field. Answers show it as a `max_load_per_shard` of 700000.
        follows_cluster?: bool,
        /// A shard that gets more commands and queries per second is split. 700000 stands for `follows_cluster`.
        max_load_per_shard?: u64,
        missing_query_load?: u32, merge_ratio?: f64,
        /// The minimum time before a shard is split or merged again, unless it exceeds twice a limit.
        cool_down_ms?: u64,
    }
    KeyList { keys: Vec<String>, next?: String }
    /// The data of the events `put`, `removed` and `ready`.
    KeyEvent { key?: String, etag?: String }
    KeyspaceList { keyspaces: Vec<KeyspaceRow>, next?: String }
    /// `state` is `creating` or `serving`. `moves` counts the hash ranges that are moving between shards.
    KeyspaceRow { policy: Policy, name: String, r#type: String, state: String, shards: u32, moves: u32 }
    ShardList { shards: Vec<ShardRow>, next?: String }
    /// A shard with the hashes from `lower` to `upper`. Its numbers are null while it has no leader.
    ShardRow {
        group: String, lower: u32, upper: u32, keys: Option<u64>, bytes: Option<u64>,
        /// The cumulative load. An ordinary command or query adds 1. The total drops when the leader changes.
        load: Option<u64>,
        #[schemars(extend("enum" = PHASES))] phase: String,
        /// The hashes that are moving to or from the shard.
        moving?: RangeRow,
    }
    /// `missing` names the nodes that did not answer within a second.
    AllShards { shards: Vec<ShardOfAll>, missing: Vec<String>, next?: String }
    /// A shard with the hashes from `lower` to `upper`, both included. `load_per_second` counts recent commands and
    /// queries. If the leader does not answer within a second, `phase` is `unknown`, and the numbers are null.
    ShardOfAll {
        keyspace: String, group: String, lower: u32, upper: u32, leader: Option<String>,
        #[schemars(extend("enum" = PHASES))] phase: String,
        keys: Option<u64>, bytes: Option<u64>, load_per_second: Option<f64>,
        /// The hashes that are moving to another shard.
        moving?: RangeRow,
        /// The fraction of the moving keys that has been copied.
        copied?: f64,
    }
    /// A range of hashes, both ends included.
    #[derive(Copy)]
    RangeRow { lower: u32, upper: u32 }
}
