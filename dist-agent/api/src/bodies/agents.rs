//! The bodies for agents, their effects, and quotas.

use super::{RawJson, even_null};

/// The maximum number of commands in one request.
pub const MAX_BATCH_COMMANDS: usize = 1_000;

pub(crate) const RATE_PATTERN: &str = r"^ *[0-9]+(\.[0-9]+)? *, *[0-9]+ *$";

requests! {
    Commands {
        // Each item is parsed separately, so that a malformed item fails alone.
        #[schemars(with = "Vec<CommandItem>", length(max = MAX_BATCH_COMMANDS))]
        commands: Vec<RawJson>,
        /// With `false`, even the commands for one agent run concurrently, and in any order. The default is `true`.
        ordered?: bool,
        /// With `true`, up to 128 commands and queries run as one transaction. The first failure is then the error of
        /// the request, and no agent changes. The `Idempotency-…` headers apply to the whole batch.
        atomic?: bool,
    }
    /// One of many commands. The fields `idempotency_…` replace the `Idempotency-…` headers of a single command.
    CommandItem {
        module: String, key: String,
        #[serde(default, deserialize_with = "even_null")] command?: RawJson,
        /// Replaces `command`, in an atomic batch only. Its result is in `reply`.
        #[serde(default, deserialize_with = "even_null")] query?: RawJson,
        idempotency_key?: String, idempotency_keep_ms?: u64, idempotency_refusals?: String,
        /// With `true`, the command creates no agent, but fails with `agent_not_found`.
        if_exists?: bool,
    }
    WatchQuery {
        /// A query for the agent, in JSON. Without a query, events have no `answer`.
        query?: String,
    }
    ListenQuery {
        /// The id of the event after which the stream begins. With 0, it begins at the oldest message that the agent
        /// keeps. By default, it begins now. `Last-Event-ID` overrides this parameter.
        after?: String,
    }
    RowPageQuery {
        cursor?: String, limit?: u32,
        /// Begins with the highest key, which is the newest item of a list.
        #[serde(default)] reverse: bool,
    }
    AllAgentsQuery { module?: String, cursor?: String, limit?: u32 }
    AgentListQuery {
        module?: String, cursor?: String, limit?: u32,
        /// Lists only agents with dead letters. `limit` then counts the examined agents, so a page may be empty.
        #[serde(default)] dead_letters: bool,
        /// Lists only agents with pending effects.
        #[serde(default)] effects_waiting: bool,
    }
    AgentDeleteQuery {
        module?: String,
        /// Ends the agents of all modules. Either `module` or `all` is required, so that no agent ends by mistake.
        #[serde(default)] all: bool,
        /// Drops pending effects and dead letters. By default, they prevent the deletion.
        #[serde(default)] force: bool,
    }
    QuotaDeleteQuery {
        /// Confirms that the quota's agents are deleted, too. By default, they prevent the deletion.
        #[serde(default)] with_agents: bool,
        /// Like `with_agents`, but also drops pending effects and dead letters, which prevent the deletion otherwise.
        #[serde(default)] force: bool,
    }
    QuotaListQuery {
        cursor?: String, limit?: u32,
        /// Returns objects instead of names. Pages then have at most 100 rows.
        #[serde(default)] details: bool,
    }
    #[schemars(extend("required" = ["limit"]))]
    Limits {
        /// The maximum number of agents; null means unlimited. The field is required, so that it is not forgotten.
        #[serde(deserialize_with = "<Option<u64> as serde::Deserialize>::deserialize")]
        limit: Option<u64>,
        /// The default for the header `X-Rate-Limit`, such as `100,30`; null means none. Without this field, the
        /// rate limit is kept.
        #[schemars(pattern(RATE_PATTERN))]
        #[serde(default, deserialize_with = "even_null")]
        rate_limit?: Option<String>,
        /// The maximum size of all agents, in bytes; null means unlimited. Without this field, the limit is kept.
        #[serde(default, deserialize_with = "even_null")]
        max_bytes?: Option<u64>,
    }
}

answers! {
    Reply {
        reply: RawJson,
        /// Is `true` if a budget, or an agent on the trait, has refused the command with this reply.
        refused?: bool,
        /// Is `true` if the idempotency key has remembered this refusal from an earlier attempt.
        remembered?: bool,
    }
    QueryAnswer { answer: RawJson }
    /// One result for each command, in the given order.
    Results { results: Vec<CommandResult> }
    /// Either `reply`, or the error and the status that a single command would have got.
    CommandResult {
        reply?: RawJson, error?: String, message?: String, retry_after_ms?: u64, status?: u16, detail?: super::Detail,
        /// With the code `refused`, the error that the agent's method has returned.
        #[serde(deserialize_with = "even_null")] refusal?: RawJson,
        /// Is `true` if a budget, or an agent on the trait, has refused the command with this reply.
        refused?: bool,
        /// Is `true` if the idempotency key has remembered this refusal or failure from an earlier attempt.
        remembered?: bool,
        /// If an atomic call of the command has failed, its agent as `QUOTA/MODULE/KEY`.
        agent?: String,
    }
    Answers { agents: Vec<KeyAnswer>, next?: String }
    /// Either `answer`, or `error` and `message`.
    KeyAnswer {
        key: String,
        #[serde(deserialize_with = "even_null")] answer?: RawJson,
        error?: String, message?: String,
        /// With the code `refused`, the error that the agent's method has returned.
        #[serde(deserialize_with = "even_null")] refusal?: RawJson,
    }
    /// The data of the event `agent`.
    AgentEvent {
        active: bool, version?: u64, #[serde(deserialize_with = "even_null")] answer?: RawJson,
        /// In place of `answer`, the error that the agent's method has returned.
        #[serde(deserialize_with = "even_null")] refusal?: RawJson,
    }
    // Unknown parameters are ignored.
    StoredAgentQuery {
        /// If the state's JSON has more bytes than this, the answer has `state_missing` instead of `state`.
        max_state_bytes?: usize,
    }
    /// `active` says whether the agent exists. If it does not, `group`, `leader` and `replicas` say where it would be.
    /// `next_timeout` is when its timeout is due. `effects_waiting` counts its pending effects, and `dead_letters`
    /// counts those that have failed permanently.
    StoredAgent {
        active: bool,
        state?: super::ExactJson,
        /// Why the state of an active agent is not shown.
        state_missing?: String,
        /// The size of the stored state.
        bytes: usize,
        /// A number that changes with each write.
        version: Option<u64>,
        changed_at: Option<String>, next_timeout: Option<String>, effects_waiting: usize, dead_letters: usize,
        /// The Raft group of the agent's shard.
        group: Option<String>,
        leader: Option<String>, replicas: Vec<String>,
        /// The collections, if the agent has any.
        collections?: Vec<CollectionSize>,
        /// `true` if clients may listen to the agents of this module. Otherwise the field is missing.
        allows_listeners?: bool,
    }
    CollectionSize { name: String, rows: u64, bytes: u64 }
    RowPage { rows: Vec<Row>, next?: String }
    Row {
        /// The number of a list's item, or the key of a map.
        key: RawJson,
        value: RawJson,
    }
    AgentList { agents: Vec<AgentRow>, next?: String }
    /// `letters` and `last_reason` need the parameter `dead_letters`. `waiting` and `oldest` need `effects_waiting`.
    AgentRow {
        quota?: String, module: String, key: String,
        letters?: u64, last_reason?: String, waiting?: usize, oldest?: String,
    }
    Effects {
        waiting: Vec<EffectRow>, dead_letters: Vec<EffectRow>,
        /// Up to 100 agents of the same quota whose calls to this agent are being retried, as far as their nodes answer.
        /// Only admins get them.
        incoming?: Vec<WaitingCall>,
    }
    /// `agent` has the form `QUOTA/MODULE/KEY`, and lists the call among its own effects.
    WaitingCall { agent: String, reason: String }
    DeadLetters { dead_letters: Vec<EffectRow> }
    #[schemars(rename = "Effect")]
    EffectRow {
        /// Equal dead letters have the same id.
        id: String,
        /// The kind of the effect, and its target.
        effect: String,
        /// Why the effect waits, or has failed.
        reason: String,
        /// The command as JSON text, or the sink's text. Only admins get it.
        payload?: String,
        /// Replaces `payload` if the payload is not text.
        payload_base64?: String,
        /// The number of deliveries, if this entry is a sink's backlog. A backlog has no payload.
        deliveries?: u64,
    }
    /// `left` counts the letters that found no room among the pending effects.
    Sent { sent: u64, left?: u64 }
    Dropped { dropped: u64 }
    GivenUp { given_up: u64 }
    QuotaList { quotas: Vec<ListedQuota>, next?: String }
    #[schemars(rename = "Quota")]
    QuotaRow {
        limit: Option<u64>, quota: String, rate_limit: Option<String>, count: u64,
        /// The size of all agents.
        bytes?: u64,
        /// The limit for `bytes`, if there is one.
        max_bytes?: u64,
    }
}

#[derive(Debug, Clone, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(untagged)]
pub enum ListedQuota {
    Name(String),
    Details(QuotaRow),
}
