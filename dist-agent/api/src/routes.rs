//! The table of routes.
//!
//! A *quota* is a tenant, and a *module* is an agent type. A client that is limited to certain quotas may use only
//! [`WHO_AM_I`] and the routes with `{quota}`.

use serde_json::Value;

use crate::bodies::*;
use crate::headers::{Header::*, LEADER, NEXT_CURSOR};
use crate::role::Role;
use crate::route::{BYTES, EVENTS, Endpoint, Route};

const ANYONE: Option<Role> = None;
const READ: Option<Role> = Some(Role::Read);
const WRITE: Option<Role> = Some(Role::Write);
const ADMIN: Option<Role> = Some(Role::Admin);

/// A row is `NAME = METHOD PATH, ROLE, handler(Query, Body) -> Answer`, and then any other fields of [`Route`]. The
/// handler is a function in the node's module `http`. The row's comment becomes the route's OpenAPI description.
macro_rules! routes {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident = $method:ident $path:literal, $role:ident,
        $($handler:ident)::+($query:ty, $body:ty) -> $answer:ty $(, $field:ident: $value:expr)*;
    )*) => {
        $(
            #[doc = concat!("`", stringify!($method), " ", $path, "`:")]
            $(#[doc = $doc])+
            pub const $name: Endpoint<$query, $body, $answer> = Endpoint {
                route: &Route {
                    name: stringify!($name),
                    $($field: $value,)*
                    ..Route::new::<$query, $body, $answer>((stringify!($method), $path), $role, concat!($($doc),+))
                },
                types: std::marker::PhantomData,
            };
        )*

        /// All routes.
        pub const ALL: &[&Route] = &[$($name.route),*];

        /// Calls `$router.add(endpoint, handler)` for each route. So a node without a route's handler does not compile.
        #[macro_export]
        macro_rules! add_routes {
            ($router:ident) => { $($router.add($crate::routes::$name, $($handler)::+);)* };
        }
    };
}

routes! {
    /// Runs a command once. The command may create the agent.
    COMMAND = POST "/v1/agents/{quota}/{module}/{key}/command", WRITE, agents::command((), Value) -> Reply,
        headers: &[IdempotencyKey, Keep, Refusals, RateLimit, ExactIntegers], errors: &[500], is_for_users: true,
        answer_headers: &[LEADER];
    /// Runs many commands. By default, the commands for one agent run in the given order.
    COMMANDS = POST "/v1/agents/{quota}", WRITE, agents::commands((), Commands) -> Results,
        headers: &[IdempotencyKey, Keep, Refusals, RateLimit, ExactIntegers], errors: &[500], is_for_users: true,
        answer_headers: &[LEADER];
    /// Runs a query, which is linearizable by default. A query never creates an agent.
    QUERY = POST "/v1/agents/{quota}/{module}/{key}/query", READ, agents::query((), Value) -> QueryAnswer,
        headers: &[RateLimit, ExactIntegers, MaxAge], errors: &[409, 500], is_for_users: true,
        answer_headers: &[LEADER];
    /// Sends a query to all agents of one module in a quota. Each page is read at a different moment. A page may be
    /// empty although more pages follow.
    QUERY_ALL = POST "/v1/query_all/{quota}/{module}", READ, agents::query_all(PageQuery, Value) -> Answers,
        headers: &[ExactIntegers], errors: &[409];
    /// Streams the changes of an agent. The node sends the event `agent` immediately, and again after each change. Its
    /// data is `{"active": true, "version": V, "answer": A}`, or `{"active": false}`. Of several rapid changes, you may
    /// get only the last.
    WATCH = GET "/v1/agents/{quota}/{module}/{key}/watch", READ, agents::watch(WatchQuery, ()) -> (),
        headers: &[ExactIntegers, LastEventId], media: Some(EVENTS), is_for_users: true;
    /// Streams the messages that an agent sends to its listeners. The first event is `ready`. Each message follows once
    /// and in order, as an event without a name. After the event `missed`, query the agent, and keep reading. A new
    /// stream can continue at the id of any event, on any node.
    LISTEN = GET "/v1/agents/{quota}/{module}/{key}/listen", READ, agents::listen(ListenQuery, ()) -> (),
        headers: &[LastEventId], media: Some(EVENTS), errors: &[409], is_for_users: true;
    /// Reads the state of an agent linearizably, without running the agent's code. A missing agent is not an error.
    AGENT = GET "/v1/agents/{quota}/{module}/{key}", READ, agents::inspect(StoredAgentQuery, ()) -> StoredAgent;
    /// Reads a page of one collection of an agent, in the order of its keys. Unless the module shows its state, the
    /// status is 403.
    ROWS = GET "/v1/agents/{quota}/{module}/{key}/collections/{name}", READ, agents::rows(RowPageQuery, ()) -> RowPage;
    /// Ends an agent: deletes its state, rows, timers and messages. Its history stays. The request waits for pending
    /// effects. If they take too long, or the agent has dead letters, the status is 409. A missing agent gives 404.
    END_AGENT = DELETE "/v1/agents/{quota}/{module}/{key}", WRITE, agents::end(ForceQuery, ()) -> (),
        headers: &[IdempotencyKey, Keep], errors: &[409], statuses: &[204];
    /// Lists the agents of all quotas. A page may be empty although more pages follow.
    ALL_AGENTS = GET "/v1/agents", READ, agents::list_all(AllAgentsQuery, ()) -> AgentList;
    /// Lists the agents of a quota. With `dead_letters=true` or `effects_waiting=true`, only those with dead letters or
    /// pending effects.
    AGENTS = GET "/v1/agents/{quota}", READ, agents::list(AgentListQuery, ()) -> AgentList;
    /// Ends a quota's agents of one `module`, or with `all=true` those of all modules.
    END_AGENTS = DELETE "/v1/agents/{quota}", ADMIN, agents::delete(AgentDeleteQuery, ()) -> (),
        errors: &[409], statuses: &[204];

    /// Finds agents by an index. The rows are sorted by value, and then by key. Each page reflects all commands that
    /// were acknowledged before its request. A page may be empty although more pages follow.
    FIND = POST "/v1/find/{quota}/{module}/{index}", READ, agents::indexes::find(PageQuery, Find) -> FoundAgents,
        headers: &[ExactIntegers], errors: &[409];
    /// Counts entries of an index, without reading the agents. Add up the counts of all pages.
    COUNT = POST "/v1/find/{quota}/{module}/{index}/count", READ,
        agents::indexes::count(CursorQuery, Count) -> Counted, errors: &[409];
    /// Lists the indexes of this node's program, and how far they are built.
    INDEXES = GET "/v1/indexes", READ, agents::indexes::list((), ()) -> IndexList, errors: &[409];
    /// Computes the index entries of a page of agents again, and compares them with the stored ones. It changes
    /// nothing.
    CHECK_INDEXES = GET "/v1/indexes/{quota}/{module}/check", READ,
        agents::indexes::check(CursorQuery, ()) -> CheckedIndexes, errors: &[409];

    /// Lists an agent's pending effects and dead letters, the oldest first. Only admins get the reason, and `payload`,
    /// or `payload_base64` if it is not text. A backlog is one entry, with the number `deliveries` and no payload.
    /// For an admin, `incoming` lists the agents whose calls wait for this one.
    EFFECTS = GET "/v1/agents/{quota}/{module}/{key}/effects", READ, agents::effects::list((), ()) -> Effects;
    /// Turns one pending effect into a dead letter.
    GIVE_UP = POST "/v1/agents/{quota}/{module}/{key}/effects/{id}/give_up", ADMIN,
        agents::effects::give_up((), ()) -> GivenUp, headers: &[IdempotencyKey, Keep];
    /// Lists an agent's permanently failed effects, the oldest first.
    LETTERS = GET "/v1/agents/{quota}/{module}/{key}/dead_letters", READ,
        agents::effects::list_letters((), ()) -> DeadLetters;
    /// Turns an agent's dead letters into pending effects again.
    SEND_LETTERS = POST "/v1/agents/{quota}/{module}/{key}/dead_letters", ADMIN,
        agents::effects::send((), ()) -> Sent, headers: &[IdempotencyKey, Keep];
    /// Drops an agent's dead letters.
    DROP_LETTERS = DELETE "/v1/agents/{quota}/{module}/{key}/dead_letters", ADMIN,
        agents::effects::delete((), ()) -> Dropped, headers: &[IdempotencyKey, Keep];
    /// Turns one dead letter into a pending effect again.
    SEND_LETTER = POST "/v1/agents/{quota}/{module}/{key}/dead_letters/{id}", ADMIN,
        agents::effects::send_one((), ()) -> Sent, headers: &[IdempotencyKey, Keep];
    /// Drops one dead letter.
    DROP_LETTER = DELETE "/v1/agents/{quota}/{module}/{key}/dead_letters/{id}", ADMIN,
        agents::effects::delete_one((), ()) -> Dropped, headers: &[IdempotencyKey, Keep];

    /// Lists how long the history of each module is kept.
    HISTORY_SETTINGS = GET "/v1/history", ADMIN, agents::history::settings((), ()) -> HistorySettings, errors: &[409];
    /// Measures the history of each quota and module. This reads all histories, so it may need a long timeout.
    HISTORY_USAGE = GET "/v1/history_usage", ADMIN,
        agents::history::usage(HistoryUsageQuery, ()) -> HistoryUsage, errors: &[409];
    /// Sets how long the changes of a module's agents are kept, such as `30d`. `off` deletes them. The module `*`
    /// stands for all without a setting. A shorter time and `off` need `shorten=true`.
    KEEP_HISTORY = PUT "/v1/history/{module}", ADMIN,
        agents::history::keep(KeepHistoryQuery, KeepHistory) -> (), statuses: &[204], errors: &[409];
    /// Reads a page of an agent's changes, the newest first. Values are included only if the module shows its state.
    HISTORY = GET "/v1/agents/{quota}/{module}/{key}/history", ADMIN,
        agents::history::read(PageQuery, ()) -> HistoryPage, errors: &[409];
    /// Lists the failures of agents' code in the last hour, by cause, the newest first.
    FAILURES = GET "/v1/failures", ADMIN, monitoring::failures((), ()) -> FailureList;
    /// Lists the failures of one agent's code in the last hour, by cause, the newest first.
    AGENT_FAILURES = GET "/v1/agents/{quota}/{module}/{key}/failures", ADMIN,
        monitoring::failures_of_agent((), ()) -> FailureList;
    /// Lists the agents that have changed or ended since a time. A page may be empty although more pages follow.
    CHANGED = GET "/v1/changed/{quota}/{module}", ADMIN,
        agents::history::changed(ChangedQuery, ()) -> ChangedAgents, errors: &[409];
    /// Returns the plan for rewinding an agent to an earlier time. It changes nothing.
    REWIND_PLAN = GET "/v1/agents/{quota}/{module}/{key}/rewind", ADMIN,
        agents::history::plan(RewindQuery, ()) -> RewindPlan, errors: &[409];
    /// Rewinds an agent, unless it has changed since the plan. It is safe to retry.
    REWIND = POST "/v1/agents/{quota}/{module}/{key}/rewind", ADMIN,
        agents::history::rewind((), Rewind) -> RewindResult;
    /// Erases an agent with its rows, history, messages and remembered replies. The request waits for pending effects,
    /// and is rejected while dead letters remain; an admin's `force=true` drops both. A missing agent is
    /// not an error.
    ERASE = POST "/v1/agents/{quota}/{module}/{key}/erase", WRITE,
        agents::erasure::erase(ForceQuery, ()) -> (), statuses: &[204];
    /// Deletes an agent's history, kept messages and remembered replies. The agent stays. A retry forgets again.
    FORGET = POST "/v1/agents/{quota}/{module}/{key}/forget", WRITE,
        agents::erasure::forget((), ()) -> (), statuses: &[204];
    /// Starts to remove deleted data from the files of all nodes. Repeat the request with `since` from the answer,
    /// until `running` is empty.
    PURGE = POST "/v1/purge", ADMIN, agents::erasure::purge((), Purge) -> Purged;
    /// Lists the modules whose program still reads older versions.
    CONVERTIBLE = GET "/v1/convert", READ, upgrade::convertible((), ()) -> Convertible;
    /// Takes one step in converting a module's data to its newest version. Repeat the request with the answer as
    /// `progress`, until the stage is `ended`.
    CONVERT = POST "/v1/convert", ADMIN, upgrade::convert((), Convert) -> Conversion;

    /// Lists the quotas, sorted by name.
    QUOTAS = GET "/v1/quotas", READ, quotas::list(QuotaListQuery, ()) -> QuotaList;
    /// Returns a quota. Its count of agents may be a few seconds old.
    QUOTA = GET "/v1/quotas/{quota}", READ, quotas::read((), ()) -> QuotaRow;
    /// Creates a quota, or changes its limits. Omitted limits stay.
    PUT_QUOTA = PUT "/v1/quotas/{quota}", ADMIN, quotas::put((), Limits) -> (), statuses: &[204];
    /// Deletes a quota. Commands get 404 immediately. Its agents end within a minute, or later if they are millions.
    DELETE_QUOTA = DELETE "/v1/quotas/{quota}", ADMIN, quotas::delete(QuotaDeleteQuery, ()) -> (),
        errors: &[409], statuses: &[204];

    /// Lists the keys of a keyspace, sorted bytewise, or watches them.
    KEYS = GET "/v1/kv/{keyspace}", READ, kv::list(KeyListQuery, ()) -> KeyList,
        media: Some(EVENTS), errors: &[409, 413];
    /// Returns the value of a key, with an ETag. If the ETag matches `If-None-Match`, the status is 304.
    KEY = GET "/v1/kv/{keyspace}/{key}", READ, kv::read((), ()) -> (), answer_headers: &["etag", LEADER],
        headers: &[IfMatch, IfNoneMatch, MaxAge], media: Some(BYTES), statuses: &[200, 304], errors: &[412];
    /// Writes the value of a key, and returns its ETag. Send the whole value, unencoded.
    PUT_KEY = PUT "/v1/kv/{keyspace}/{key}", WRITE, kv::put((), ()) -> (), takes_bytes: true,
        headers: &[IfMatch, IfNoneMatch, IdempotencyKey, Keep, ExpiresIn], statuses: &[204], errors: &[412, 415],
        answer_headers: &["etag", ExpiresIn.name(), LEADER];
    /// Removes a key. A missing key is not an error.
    DELETE_KEY = DELETE "/v1/kv/{keyspace}/{key}", WRITE, kv::delete((), ()) -> (),
        headers: &[IfMatch, IfNoneMatch, IdempotencyKey, Keep], statuses: &[204], errors: &[412],
        answer_headers: &[LEADER];
    /// Lists the keyspaces, sorted by name.
    KEYSPACES = GET "/v1/keyspaces", READ, keyspaces::list(PageQuery, ()) -> KeyspaceList;
    /// Returns a keyspace with its sharding policy.
    KEYSPACE = GET "/v1/keyspaces/{keyspace}", READ, keyspaces::read((), ()) -> KeyspaceRow;
    /// Creates a keyspace (201), or changes the given fields of its sharding policy (204). The node answers when the
    /// shards are ready.
    PUT_KEYSPACE = PUT "/v1/keyspaces/{keyspace}", ADMIN, keyspaces::put((), Policy) -> (), statuses: &[201, 204];
    /// Deletes a keyspace with all its keys.
    DELETE_KEYSPACE = DELETE "/v1/keyspaces/{keyspace}", ADMIN, keyspaces::delete((), ()) -> (), statuses: &[204];
    /// Lists the shards of a keyspace, sorted by hash range.
    SHARDS = GET "/v1/keyspaces/{keyspace}/shards", READ, keyspaces::shards(PageQuery, ()) -> ShardList;
    /// Lists the shards of all keyspaces, sorted by keyspace and hash range.
    ALL_SHARDS = GET "/v1/shards", READ, monitoring::shards(PageQuery, ()) -> AllShards;

    /// Lists the nodes, sorted by name.
    NODES = GET "/v1/nodes", READ, cluster::nodes(PageQuery, ()) -> NodeList;
    /// Removes a stopped or lost node.
    REMOVE_NODE = DELETE "/v1/nodes/{node}", ADMIN, cluster::remove(Force, ()) -> (), statuses: &[204], is_early: true;
    /// Drains a node: its replicas move to other nodes, and then it leaves. `GET /v1/nodes` shows the progress.
    DRAIN = POST "/v1/nodes/{node}/drain", ADMIN, cluster::drain(Force, ()) -> (), statuses: &[202];
    /// Cancels the drain of a node, so that the node gets replicas again.
    CANCEL_DRAIN = DELETE "/v1/nodes/{node}/drain", ADMIN, cluster::activate((), ()) -> (), statuses: &[204];
    /// Pauses or resumes the balancing of replicas and leaders. Drains and repairs continue during a pause.
    BALANCING = PUT "/v1/balancing", ADMIN, cluster::balancing((), Balancing) -> (), statuses: &[204];
    /// Lists the Raft groups, sorted by name.
    GROUPS = GET "/v1/groups", READ, cluster::groups(PageQuery, ()) -> GroupList;
    /// Returns whether you can safely stop any one node now. That is safe if every Raft group has all its replicas, and
    /// all replicas are voters and have caught up. A group with fewer than 3 replicas can become unavailable even then.
    REDUNDANCY = GET "/v1/redundancy", READ, cluster::redundancy((), ()) -> Redundancy;
    /// Lists the groups and registries of live workers (supervised async tasks), with one row per node.
    WORKERS = GET "/v1/workers", READ, workers::workers(PageQuery, ()) -> Workers;
    /// Lists the modules, sorted by name.
    MODULES = GET "/v1/modules", READ, about::modules((), ()) -> ModuleList;
    /// Returns the name and rights of the calling client, and the answering node. A client that is limited to certain
    /// quotas may call it, too.
    WHO_AM_I = GET "/v1/whoami", READ, about::whoami((), ()) -> WhoAmI;

    /// Lists the problems of the cluster, with commands to fix them. The status is 200 even if there are problems.
    HEALTH = GET "/v1/health", READ, monitoring::health((), ()) -> Health;
    /// Returns each node's statistics for the last ten minutes, with a sample every 2 s.
    STATS = GET "/v1/stats", READ, monitoring::stats(StatsQuery, ()) -> Stats;
    /// Lists the keys with the most requests in the last few seconds.
    HOT = GET "/v1/hot", READ, monitoring::hot((), ()) -> Hot;
    /// Streams the events of the cluster, as soon as this node notices them. The first event is `listening`. If you
    /// fetch lists such as `/v1/nodes` after it, you miss no change. A slow client gets the event `missed`.
    CLUSTER_EVENTS = GET "/v1/events", READ, monitoring::events(EventsQuery, ()) -> RecentEvents,
        headers: &[LastEventId], media: Some(EVENTS);

    /// Returns whether the nodes can be downgraded, and until when.
    UPGRADE = GET "/v1/upgrade", ADMIN, upgrade::read((), ()) -> Upgrade;
    /// Puts upgrades on hold, or ends the hold. A hold keeps an upgrade reversible, unless it is already final.
    HOLD_UPGRADE = PUT "/v1/upgrade", ADMIN, upgrade::hold((), Hold) -> Upgrade;
    /// Finalizes the upgrade, so that no node can be downgraded. Waits until the agents' shards use the new format.
    /// After a 504, repeat the request.
    RELEASE_UPGRADE = POST "/v1/upgrade/release", ADMIN, upgrade::release((), ()) -> Upgrade;
    /// Returns a plan to recover the Raft groups that lost their majority. It contacts every node, and changes nothing.
    RECOVERY_PLAN = GET "/v1/recovery", ADMIN, recovery::plan((), ()) -> Recovery, is_early: true, errors: &[504];
    /// Carries out a plan from `GET /v1/recovery`. Any data that was stored only on the lost nodes is lost.
    RECOVER = POST "/v1/recovery", ADMIN, recovery::apply((), Apply) -> Recovered, is_early: true;
    /// Takes a checkpoint, unless a split or merge should finish first. It expires after 20 s without a renewal.
    TAKE_CHECKPOINT = POST "/v1/backup/checkpoint", ADMIN,
        backup::take((), TakeCheckpoint) -> TakenCheckpoint;
    /// Renews or deletes a checkpoint. An expired checkpoint is not an error.
    KEEP_CHECKPOINT = POST "/v1/backup/checkpoint/keep", ADMIN, backup::keep((), KeepCheckpoint) -> (),
        statuses: &[204];
    /// Returns one block with rows of a large agent from a checkpoint. If more rows have the same stamp, the header
    /// `Next-Cursor` has their cursor.
    SAVED_ROWS = GET "/v1/backup/rows", ADMIN, backup::rows(SavedRowsQuery, ()) -> (), media: Some(BYTES),
        errors: &[409], answer_headers: &[NEXT_CURSOR];
    /// Returns a page of the agents or plain keys of a checkpoint, each with its version, in a format for `ctl backups`.
    SAVED_VALUES = GET "/v1/backup/values", ADMIN, backup::values(SavedValuesQuery, ()) -> (), media: Some(BYTES),
        errors: &[409];
    /// Returns one block of a backup, in the format of `ctl backup`. Unless the block is the last, the header
    /// `Next-Cursor` has the cursor of the next block. If an error has the `detail` `not_paused`, retry. With
    /// `back_up_again`, begin a new backup. The first request pauses all shards briefly. An unfinished backup delays
    /// splits and merges for three minutes.
    BACKUP = GET "/v1/backup", ADMIN, backup::read(BackupQuery, ()) -> (), media: Some(BYTES), errors: &[409],
        answer_headers: &[NEXT_CURSOR];
    /// Compares the types in a backup with those of this node's program. It changes nothing.
    CHECK_TYPES = POST "/v1/restore/types", ADMIN, backup::check_types((), CheckTypes) -> TypeConflicts;
    /// Records that a restore begins. Until its end, it is a problem in `GET /v1/health`. It is safe to retry.
    BEGIN_RESTORE = POST "/v1/restore/begin", ADMIN, backup::begin((), BeginRestore) -> RestoreState, errors: &[409];
    /// Records that a restore has ended, and lifts its block on clients. Without `name`, all restores end. It is safe
    /// to retry.
    END_RESTORE = POST "/v1/restore/end", ADMIN, backup::end((), EndRestore) -> RestoreState;
    /// Ends a drill, so that the waiting timers, effects and tasks run. It is safe to retry.
    GO_LIVE = POST "/v1/restore/go-live", ADMIN, backup::go_live((), ()) -> RestoreState;
    /// Lists the restores that have begun and not ended.
    UNFINISHED_RESTORES = GET "/v1/restore/unfinished", ADMIN, backup::unfinished((), ()) -> UnfinishedRestores;
    /// Restores one block of a backup. It is safe to retry after any error.
    RESTORE = POST "/v1/restore", ADMIN, backup::restore(RestoreQuery, ()) -> RestoreCounts,
        takes_bytes: true, errors: &[404];
    /// Starts the timers and effects of agents that were restored with `hold=true`. Send it after all blocks. It is
    /// safe to retry.
    RELEASE_AGENTS = POST "/v1/restore/release", ADMIN, backup::release((), Release) -> (), statuses: &[204];
    /// Lists, sends or drops the dead letters that were pending effects in a restored backup. Each request examines a
    /// page of all agents. It is safe to retry.
    RESTORED_LETTERS = POST "/v1/restore/letters", ADMIN, backup::letters((), HandleRestored) -> RestoredLetters,
        errors: &[409];
    /// Records a backup for `GET /v1/health`. Send it only after the backup is durable. It is safe to retry.
    RECORD_BACKUP = POST "/v1/backup/stored", ADMIN, last_backup::stored((), RecordBackup) -> (), statuses: &[204],
        errors: &[409];
    /// Announces regular backups. If they stop, `GET /v1/health` has a problem. A repeat postpones no deadline.
    SCHEDULE_BACKUPS = POST "/v1/backup/schedule", ADMIN, last_backup::schedule((), ScheduleBackups) -> (),
        statuses: &[204], errors: &[409];
    /// Ends a schedule of backups, and its problems.
    END_BACKUP_SCHEDULE = POST "/v1/backup/schedule/end", ADMIN, last_backup::end_schedule((), EndBackupSchedule) -> (),
        statuses: &[204], errors: &[404, 409];

    /// Returns the OpenAPI description of all routes.
    OPENAPI = GET "/v1/openapi.json", READ, openapi((), ()) -> (), media: Some("application/json");
    /// Returns 200 while the process runs, even while it replays its log.
    ALIVE = GET "/healthz", ANYONE, healthz((), ()) -> (), is_early: true;
    /// Returns 200 if this node serves requests, and it is safe to restart another node. The node's replicas must be
    /// voters and have caught up, or have made no progress for 60 s. Until then, the error names the missing replicas.
    READY = GET "/readyz", ANYONE, readyz((), ()) -> (), is_early: true, errors: &[503];
    /// Returns the metrics, in Prometheus's text format.
    METRICS = GET "/metrics", READ, monitoring::metrics((), ()) -> (), is_early: true;
    /// Returns the state of the cluster as plain HTML. Clients that explicitly accept `text/html`, such as browsers,
    /// get the interactive web page instead, even without a token.
    PAGE = GET "/", READ, page((), ()) -> (), is_early: true, media: Some("text/html"), errors: &[503];
    /// Returns a file of the web page. The files contain no data.
    PAGE_FILE = GET "/dashboard/{file}", ANYONE, dashboard::file((), ()) -> (), is_early: true;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_encodes_its_parts_and_omits_unset_parameters() {
        let query = KeyListQuery { prefix: Some("a&b ü".into()), limit: Some(5), ..KeyListQuery::default() };
        let call = KEYS.at(&["x/{y}?"]).query(&query);
        assert_eq!(call.target, "/v1/kv/x%2F%7By%7D%3F?limit=5&prefix=a%26b%20%C3%BC");
        let matching = ALL.iter().filter(|route| route.matches("GET", &call.target));
        assert_eq!(matching.map(|route| route.path).collect::<Vec<_>>(), [KEYS.route.path]);
    }
}
