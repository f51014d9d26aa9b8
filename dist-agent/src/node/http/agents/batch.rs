//! The route that runs many commands in one request. Each command has its own idempotency key and its own result, and
//! passes the same checks as a single command.
//!
//! The commands for one agent run one after another. If one of them fails with a temporary error, the agent's later
//! commands are skipped. The client then sends the failed command and the skipped commands again, so they still run in
//! their original order.
//!
//! Such a batch is *bulk* work: its commands yield to those of other requests.
//!
//! With `"ordered": false`, the commands are independent, like concurrent single requests. Commands for one agent can
//! then share a log entry. The client libraries send concurrent calls in this way.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    CommandItem, CommandResult, Commands, ErrorBody, MAX_BATCH_COMMANDS, RawJson, Reply, Results,
};
use dist_agent_auth::Action;
use dist_agent_core::agents::{Cost, UntypedAgents};
use dist_agent_core::caller::Caller;
use dist_agent_core::error::IdempotencyKey;
use dist_agent_core::id::{AgentId, check_name};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::objects;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use raft_kv::Kv;
use serde_json::value::RawValue;

use super::codec;
use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::leader_hint::LeaderHint;
use crate::node::http::request::{ApiCaller, ApiPath, Options, idempotency};

/// How many commands a request may run concurrently on one shard. Each shard has its own limit, so that a shard without
/// a leader cannot hold up the commands for other shards.
const MAX_RUNNING_PER_SHARD: usize = 128;
/// The same for an end user, so that one user's batches cannot crowd out the quota's other users.
const MAX_RUNNING_FOR_USER: usize = 16;

/// A command's reply is always included in the HTTP answer if it has at most this size.
const MAX_SMALL_REPLY_BYTES: usize = 4 << 10;

/// The maximum total size of the large replies in one answer. A reply is large if it exceeds `MAX_SMALL_REPLY_BYTES`.
const MAX_LARGE_REPLIES_BYTES: usize = 16 << 20;

/// The length at which the message of a command's error is cut off.
const MAX_MESSAGE_CHARS: usize = 1_000;

/// A command that waits for its turn.
struct Waiting {
    /// The position in the request.
    index: usize,
    command: RawJson,
    key: Option<IdempotencyKey>,
    if_exists: bool,
}

const NO_TURN: &str = "the request's deadline passed before the command's turn";

/// The data that all commands of a request share.
struct Batch<'a> {
    shared: &'a Shared,
    agents: UntypedAgents<'a>,
    caller: Caller,
    options: Options,
    is_ordered: bool,
    /// The total size of the large replies so far, including those that did not fit into the answer.
    large_replies_bytes: AtomicUsize,
    /// Whether a command has waited until it was too late. A later one would only get an unknown outcome.
    is_too_late: AtomicBool,
}

pub(in crate::node::http) async fn commands(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    headers: HeaderMap,
    body: Body,
) -> Result<Answer<Results>, ApiError> {
    let serving = shared.serving()?;
    check_name("quota", &quota)?;
    let body = options.json(body).await?;
    UntypedAgents::new(&serving.agents).check_load(&quota, options.timeout())?;
    let Commands { commands, ordered, atomic } = objects::from_slice(&body)
        .map_err(|error| ApiError::invalid(format!("the body is not an object with the list \"commands\": {error}")))?;
    if atomic == Some(true) {
        if ordered == Some(false) {
            return Err(ApiError::invalid("an atomic batch runs in its order: omit \"ordered\""));
        }
        return super::atomic::run(&shared, UntypedAgents::new(&serving.agents), &quota, caller, options, &commands)
            .await;
    }
    refuse_idempotency_headers(&headers)?;
    if commands.len() > MAX_BATCH_COMMANDS {
        let count = commands.len();
        let message = format!(
            "the request has {count} commands, and at most {MAX_BATCH_COMMANDS} are allowed: send several requests"
        );
        return Err(ApiError::new(Code::TooLarge, message));
    }
    let (is_ordered, (large_replies_bytes, is_too_late)) = (ordered.unwrap_or(true), Default::default());
    let (shared, agents) = (&shared, UntypedAgents::new(&serving.agents));
    let batch = Batch { shared, agents, caller, options, is_ordered, large_replies_bytes, is_too_late };
    let (results, hint) = batch.run(&serving.kv, &quota, &commands).await;
    Ok(Answer::json(&Results { results })?.with_hint(hint))
}

/// Refuses a request that has `Idempotency-…` headers. These headers have no effect on a batch. A client that relied on
/// them might repeat the request, and its commands could run twice.
fn refuse_idempotency_headers(headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(name) = headers.keys().find(|name| name.as_str().starts_with("idempotency-")) else { return Ok(()) };
    let field = name.as_str().replace('-', "_");
    Err(ApiError::invalid(format!("the header {name} applies to one command: give each command the field {field:?}")))
}

impl Batch<'_> {
    /// Runs all commands. Returns their results in the order of the request, and the hint for the answer.
    async fn run(&self, kv: &Kv, quota: &str, items: &[RawJson]) -> (Vec<CommandResult>, LeaderHint) {
        let mut results = vec![CommandResult::default(); items.len()];
        let mut by_agent: HashMap<AgentId, Vec<Waiting>> = HashMap::new();
        let mut independent = Vec::new();
        for (index, item) in items.iter().enumerate() {
            match read(&self.options, quota, index, item) {
                Ok((id, waiting)) if self.is_ordered => by_agent.entry(id).or_default().push(waiting),
                Ok((id, waiting)) => independent.push((id, vec![waiting])),
                Err(error) => results[index] = failure(error),
            }
        }
        let mut by_shard: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut hints = Vec::new();
        for (id, commands) in by_agent.into_iter().chain(independent) {
            let of_shard = by_shard.entry(self.agents.shard_of(&id)).or_default();
            if of_shard.is_empty() {
                hints.push(LeaderHint::of_agent(kv, &id, &self.options));
            }
            of_shard.push(Box::pin(self.run_in_order(id, commands)));
        }
        let running = if self.options.user.is_some() { MAX_RUNNING_FOR_USER } else { MAX_RUNNING_PER_SHARD };
        let mut shards = FuturesUnordered::new();
        for agents in by_shard.into_values() {
            shards.push(stream::iter(agents).buffer_unordered(running).concat());
        }
        while let Some(finished) = shards.next().await {
            for (index, result) in finished {
                results[index] = result;
            }
        }
        (results, LeaderHint::of_all(hints))
    }

    /// Runs the commands of one agent. Returns the position and the result of each.
    async fn run_in_order(&self, id: AgentId, commands: Vec<Waiting>) -> Vec<(usize, CommandResult)> {
        let (mut results, mut is_held_back) = (Vec::with_capacity(commands.len()), false);
        // If a command fails because its quota (tenant) is missing, give all later commands the same error. Do not try
        // to run them: if the quota were created meanwhile, they would succeed, and so overtake the failed command.
        let mut no_quota = None;
        for Waiting { index, command, key, if_exists } in commands {
            let reply = match (no_quota, self.reason_not_to_run(is_held_back)) {
                (Some(error), _) => Err(error),
                (None, Some(reason)) => Err(not_run(reason)),
                (None, None) => self.run_one(&id, &command, key, if_exists).await,
            };
            no_quota = reply.as_ref().err().filter(|error| error.code == Code::QuotaNotFound).cloned();
            is_held_back = reply.as_ref().is_err_and(asks_for_retry);
            results.push((index, reply.map_or_else(|error| failure(error.shown_to(&self.caller)), success)));
        }
        results
    }

    fn reason_not_to_run(&self, is_held_back: bool) -> Option<&'static str> {
        if is_held_back {
            Some("an earlier command for the same agent has no outcome yet")
        } else if self.options.timeout().is_zero() || self.is_too_late.load(Ordering::Relaxed) {
            Some(NO_TURN)
        } else if self.large_replies_bytes.load(Ordering::Relaxed) > MAX_LARGE_REPLIES_BYTES {
            Some("the answer has no room for more replies")
        } else {
            None
        }
    }

    /// Runs a command, and returns its reply as JSON.
    async fn run_one(
        &self,
        id: &AgentId,
        command: &RawValue,
        key: Option<IdempotencyKey>,
        if_exists: bool,
    ) -> Result<Reply, ApiError> {
        let Self { shared, agents, caller, options, .. } = self;
        options.user.iter().try_for_each(|user| user.count_in_batch())?;
        let codec = codec(shared, id.module())?;
        let json = command.get().as_bytes();
        let command = codec.command(json, options.integers).map_err(|error| {
            ApiError::invalid(format!("\"command\" is not a command of the module {:?}: {error}", id.module()))
        })?;
        agents.check_admission(id, options.rate_limit, Cost::Command, options.timeout()).await?;
        let bytes = command.len();
        let how = (self.is_ordered, if_exists);
        let details = agents.command_in_detail((caller.clone(), id), (command, key), how, options.timeout()).await?;
        if details.had_no_turn {
            self.is_too_late.store(true, Ordering::Relaxed);
            return Err(not_run(NO_TURN));
        }
        let reply = super::reply_of(&*codec, details, (json.len(), bytes), super::reply_without_json);
        let bytes = reply
            .as_ref()
            .map_or_else(|error| error.refusal.as_ref().map_or(0, String::len), |reply| reply.reply.get().len());
        let is_beyond_limit = bytes > MAX_SMALL_REPLY_BYTES
            && self.large_replies_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_LARGE_REPLIES_BYTES;
        let reply = reply.map_err(|error| ApiError {
            refusal: error.refusal.filter(|_| !(is_beyond_limit && self.is_ordered)),
            ..error
        })?;
        // An independent command keeps its reply, because its caller has not chosen the other commands of the request.
        // The answer is still bounded, because no further command begins.
        if is_beyond_limit && self.is_ordered {
            let reason = format!(
                "of {bytes} bytes is lost, because an answer has room for only {MAX_LARGE_REPLIES_BYTES} bytes of \
                 large replies: send fewer such commands in one request"
            );
            return Err(match reply.refused {
                Some(_) => super::refused_without_reply(&reason),
                None => ApiError::new(Code::AlreadyDone, format!("the command has run, but its reply {reason}")),
            });
        }
        Ok(reply)
    }
}

fn read(options: &Options, quota: &str, index: usize, item: &RawValue) -> Result<(AgentId, Waiting), ApiError> {
    let item: CommandItem = objects::from_str(item.get()).map_err(|error| {
        ApiError::invalid(format!("the item is not an object with \"module\", \"key\" and \"command\": {error}"))
    })?;
    let keep = item.idempotency_keep_ms.map(|millis| millis.to_string());
    let key = item.idempotency_key.as_deref().map(str::trim);
    let key = idempotency(options.user.as_deref(), key, keep.as_deref(), item.idempotency_refusals.as_deref())?;
    let id = AgentId::of(quota, &item.module, &item.key)?;
    let (Some(command), None) = (item.command, item.query) else {
        return Err(ApiError::invalid(
            "the item needs \"command\": only a batch with \"atomic\": true may have a query",
        ));
    };
    options.check_user(&id, Action::Command(command.get().as_bytes()))?;
    Ok((id, Waiting { index, command, key, if_exists: item.if_exists == Some(true) }))
}

fn not_run(reason: &str) -> ApiError {
    ApiError::new(Code::NotRun, format!("{reason}: send this command again"))
}

/// Whether a command may still run after this error, either because it is still in progress or because the client will
/// repeat it.
fn asks_for_retry(error: &ApiError) -> bool {
    matches!(error.code.status(), 429 | 500..) && error.code != Code::AgentFailed
}

fn success(Reply { reply, refused, remembered }: Reply) -> CommandResult {
    CommandResult { reply: Some(reply), refused, remembered, ..CommandResult::default() }
}

/// The result of a failed command: the body of the error, and the status that a single command would have got.
fn failure(mut error: ApiError) -> CommandResult {
    if let Some((end, _)) = error.message.char_indices().nth(MAX_MESSAGE_CHARS) {
        error.message.replace_range(end.., "…");
    }
    let (status, ErrorBody { error, message, retry_after_ms, refusal, detail, remembered, agent }) =
        (Some(error.code.status()), error.counted_body());
    let (error, message) = (Some(error), Some(message));
    CommandResult {
        error,
        message,
        retry_after_ms,
        status,
        detail,
        refusal,
        remembered,
        agent,
        ..CommandResult::default()
    }
}
