//! The routes for an agent's *effects* (outgoing messages): those that wait, and the *dead letters*, which have failed
//! permanently.

use std::collections::BTreeMap;

use axum::extract::State;
use base64::Engine as _;
use dist_agent_api::Code;
use dist_agent_api::bodies::{AgentRow, DeadLetters, Dropped, EffectRow, Effects, GivenUp, Sent, WaitingCall};
use dist_agent_core::agents::Outboxes;
use dist_agent_core::caller::Caller;
use dist_agent_core::error::AgentError;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::command::Command;
use dist_agent_core::stored::effects::EffectKind;
use dist_agent_core::stored::effects::dead_letter::NO_ROOM;
use dist_agent_core::stored::effects::outbox::{EffectId, Outbox, PendingEffect};
use dist_agent_core::stored::message::{AgentReply, Repair};
use futures_util::future::OptionFuture;
use serde::Deserialize;

use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::request::{AgentPath, ApiCaller, ApiPath, ApiQuery, Options};

/// The quota, module and key of an agent, and the id of one of its effects or letters.
type EffectPath = (String, String, String, String);

/// No id of an effect or a letter is longer.
const MAX_ID_BYTES: usize = 64;

/// The URL parameters of a request that changes all letters.
#[derive(Deserialize)]
pub(in crate::node::http) struct AllLetters {
    id: Option<String>,
}

impl AllLetters {
    /// Refuses `?id=`, because that caller means a single letter.
    fn check(&self) -> Result<(), ApiError> {
        let message = "this route has no parameter `id`: to change one letter, use the path …/dead_letters/ID";
        if self.id.is_some() { Err(ApiError::invalid(message)) } else { Ok(()) }
    }
}

/// Lists the waiting effects and the dead letters, both as of the same moment, and the calls that wait for the agent.
pub(in crate::node::http) async fn list(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<Answer<Effects>, ApiError> {
    let (serving, id) = (shared.serving()?, id?);
    let outboxes = Outboxes::new(&serving.agents);
    // Only an admin may make all nodes work.
    let incoming = caller.is_admin().then(|| shared.monitor.waiting_calls(&serving, id.as_stored(), options.timeout()));
    let (outbox, failures, incoming) = tokio::join!(
        outboxes.outbox(&id, options.timeout()),
        outboxes.effect_failures(&id, options.timeout()),
        OptionFuture::from(incoming)
    );
    let call = |(agent, reason)| WaitingCall { agent, reason };
    let incoming = Some(Vec::from_iter(incoming.into_iter().flatten().map(call))).filter(|calls| !calls.is_empty());
    let Some(outbox) = outbox? else { return Answer::json(&Effects { incoming, ..Effects::default() }) };
    let mut reasons = BTreeMap::from_iter(failures);
    let waiting = |PendingEffect { serial, kind, .. }: &PendingEffect| {
        let first = reasons.insert(kind.lane(), "an earlier effect to this target goes first".to_owned());
        let reason = match outbox.held_since() {
            Some(_) => "the restore of a backup has not ended",
            None => first.as_deref().unwrap_or("it is being sent, or waits for its turn or for a paused sink"),
        };
        row(
            (&shared, &id),
            &caller,
            &EffectId { epoch: outbox.epoch, serial: *serial }.name(id.as_stored()),
            kind,
            reason,
        )
    };
    let waiting = outbox.waiting.iter().map(waiting).collect();
    Answer::json(&Effects { waiting, dead_letters: letters((&shared, &id), &caller, &outbox), incoming })
}

pub(in crate::node::http) async fn list_letters(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<Answer<DeadLetters>, ApiError> {
    let id = id?;
    let outbox = Outboxes::new(&shared.serving()?.agents).outbox(&id, options.timeout()).await?;
    let dead_letters = outbox.map(|outbox| letters((&shared, &id), &caller, &outbox)).unwrap_or_default();
    Answer::json(&DeadLetters { dead_letters })
}

fn letters(agent: (&Shared, &AgentId), caller: &Caller, outbox: &Outbox) -> Vec<EffectRow> {
    outbox.dead.iter().map(|letter| row(agent, caller, &letter.id(), &letter.kind, &letter.reason)).collect()
}

/// Describes an effect. Only an admin gets its payload and its reason, which may contain data that no query reveals.
fn row((shared, sender): (&Shared, &AgentId), caller: &Caller, id: &str, kind: &EffectKind, reason: &str) -> EffectRow {
    let reason = super::reason_for(caller, reason);
    let mut row = EffectRow { id: id.into(), effect: kind.to_string(), reason, ..EffectRow::default() };
    row.deliveries = kind.is_backlog().then(|| kind.count());
    if kind.is_backlog() || !caller.is_admin() {
        return row;
    }
    let (target, bytes) = (kind.target(), kind.payload());
    let text = match kind.command().zip(target.split('/').nth(1)) {
        Some(((version, _), module)) => {
            shared.codecs.get(module).and_then(|codec| codec.stored_command(version, bytes))
        }
        None => match shared.codecs.get(sender.module()) {
            Some(codec) => codec.stored_payload(bytes),
            None => str::from_utf8(bytes).ok().map(str::to_owned),
        },
    };
    match text {
        Some(text) => row.payload = text.into(),
        None => row.payload_base64 = base64::engine::general_purpose::STANDARD.encode(bytes).into(),
    }
    row
}

/// The row of an agent in the list of agents with waiting effects.
pub(super) fn waiting_summary(id: AgentId, outbox: Outbox) -> Option<AgentRow> {
    let oldest = outbox.waiting.first()?.kind.to_string();
    Some(AgentRow { waiting: Some(outbox.waiting_count() as usize), oldest: Some(oldest), ..super::row(&id) })
}

pub(in crate::node::http) async fn give_up(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<EffectPath>,
    options: Options,
) -> Result<Answer<GivenUp>, ApiError> {
    repair(&shared, path, (Repair::GiveUpAndKeepId, "given_up"), options).await?;
    Answer::json(&GivenUp { given_up: 1 })
}

pub(in crate::node::http) async fn send_one(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<EffectPath>,
    options: Options,
) -> Result<Answer<Sent>, ApiError> {
    let sent = repair(&shared, path, (Repair::Send, "sent"), options).await?;
    Answer::json(&Sent { sent, left: None })
}

pub(in crate::node::http) async fn delete_one(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<EffectPath>,
    options: Options,
) -> Result<Answer<Dropped>, ApiError> {
    let dropped = repair(&shared, path, (Repair::Drop, "dropped"), options).await?;
    Answer::json(&Dropped { dropped })
}

/// Changes one effect or letter, and returns the number of removed letters, which is the length of a backlog.
/// `done` is part of the request's fingerprint.
async fn repair(
    shared: &Shared,
    (quota, module, key, id): EffectPath,
    (repair, done): (Repair, &str),
    options: Options,
) -> Result<u64, ApiError> {
    let (serving, agent) = (shared.serving()?, AgentId::new(quota, module, key).map_err(AgentError::from)?);
    super::codec(shared, agent.module())?;
    if id.len() > MAX_ID_BYTES {
        let message = format!("the id has {} bytes, and ids have at most {MAX_ID_BYTES}: see `ctl effects`", id.len());
        return Err(ApiError::invalid(message));
    }
    let (outboxes, deadline) = (Outboxes::new(&serving.agents), rafted_value::deadline_in(options.timeout()));
    let command = |incarnation| Command::Repair { incarnation, repair, id: Some(id.clone()) };
    let request = format!("{done} {id}");
    match outboxes.change_outbox(&agent, command, (options.idempotency, &request), deadline).await? {
        AgentReply::Buried { buried, .. } if buried.letters == 0 => {
            return Err(ApiError::new(Code::WrongState, NO_ROOM));
        }
        AgentReply::Buried { buried, .. } => outboxes.count_letters(&agent, &buried),
        AgentReply::DeadLetters { removed: removed @ 1.., .. } => return Ok(removed),
        _ => {
            let kind = if repair == Repair::GiveUpAndKeepId { "effect that is being sent" } else { "dead letter" };
            let message = format!("the agent {agent} has no {kind} with the id {id:?}: `ctl effects` lists the ids");
            return Err(ApiError::new(Code::NotFound, message));
        }
    }
    Ok(0)
}

pub(in crate::node::http) async fn send(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<AgentPath>,
    ApiQuery(all): ApiQuery<AllLetters>,
    options: Options,
) -> Result<Answer<Sent>, ApiError> {
    all.check()?;
    let (sent, left) = remove(&shared, path, true, options).await?;
    Answer::json(&Sent { sent, left: Some(left) })
}

pub(in crate::node::http) async fn delete(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<AgentPath>,
    ApiQuery(all): ApiQuery<AllLetters>,
    options: Options,
) -> Result<Answer<Dropped>, ApiError> {
    all.check()?;
    let (dropped, _) = remove(&shared, path, false, options).await?;
    Answer::json(&Dropped { dropped })
}

async fn remove(
    shared: &Shared,
    AgentPath(id): AgentPath,
    send: bool,
    options: Options,
) -> Result<(u64, u64), ApiError> {
    let (serving, id, timeout) = (shared.serving()?, id?, options.timeout());
    super::codec(shared, id.module())?;
    Ok(Outboxes::new(&serving.agents).remove_dead_letters(&id, send, options.idempotency, timeout).await?)
}
