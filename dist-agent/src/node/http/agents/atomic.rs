//! A batch with `"atomic": true`. It has one outcome, so its first failure is the error of the request.

use std::sync::Arc;

use dist_agent_api::Code;
use dist_agent_api::bodies::{CommandItem, CommandResult, RawJson, Results};
use dist_agent_auth::Action;
use dist_agent_core::agent::module::Module;
use dist_agent_core::agents::UntypedAgents;
use dist_agent_core::agents::batch::BatchCall;
use dist_agent_core::caller::Caller;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::codec::{Codec, Integers};
use dist_agent_json::objects;
use raft_kv::limits::MAX_STEPS;

use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::request::Options;

/// The codec for the result of a call, and whether the call is a query.
pub(in crate::node) type Shape = (Arc<dyn Codec>, bool);

pub(super) async fn run(
    shared: &Shared,
    agents: UntypedAgents<'_>,
    quota: &str,
    caller: Caller,
    options: Options,
    items: &[RawJson],
) -> Result<Answer<Results>, ApiError> {
    let (calls, shapes) = read((quota, &caller, options.integers), items, |id, action| {
        options.check_user(id, action)?;
        options.user.iter().try_for_each(|user| user.count_in_batch())?;
        Ok((super::codec(shared, id.module())?, agents.module_of(id)?))
    })?;
    let timeout = options.timeout();
    match agents.atomically(&calls, options.idempotency, options.rate_limit, timeout).await {
        (Ok(results), _) => Answer::json(&write(&shapes, &results)?),
        (Err(error), true) => Err(ApiError::from(error).remembered()),
        (Err(error), false) => Err(error.into()),
    }
}

/// Encodes the items of a batch. `admit` checks each call, and returns the code for its agent.
pub(in crate::node) fn read(
    (quota, caller, integers): (&str, &Caller, Integers),
    items: &[RawJson],
    admit: impl Fn(&AgentId, Action<'_>) -> Result<(Arc<dyn Codec>, &'static dyn Module), ApiError>,
) -> Result<(Vec<BatchCall>, Vec<Shape>), ApiError> {
    if items.len() > MAX_STEPS {
        let message =
            format!("the atomic batch has {} items, and at most {MAX_STEPS} are allowed: split it", items.len());
        return Err(ApiError::new(Code::TooLarge, message));
    }
    let read = |(index, item): (usize, &RawJson)| {
        let invalid =
            |reason: &dyn std::fmt::Display| ApiError::invalid(format!("commands[{index}] is not valid: {reason}"));
        let item: CommandItem = objects::from_str(item.get()).map_err(|error| invalid(&error))?;
        if item.idempotency_key.is_some() || item.idempotency_keep_ms.is_some() || item.idempotency_refusals.is_some() {
            return Err(invalid(&"an atomic batch has one idempotency key: send it in the header Idempotency-Key"));
        }
        let (id, caller) = (AgentId::of(quota, &item.module, &item.key)?, caller.clone());
        match (item.command, item.query) {
            (Some(json), None) => {
                let (codec, module) = admit(&id, Action::Command(json.get().as_bytes()))?;
                let bytes = codec.command(json.get().as_bytes(), integers).map_err(|error| invalid(&error))?;
                Ok((BatchCall::command(id, module, caller, bytes, item.if_exists == Some(true)), (codec, false)))
            }
            (None, Some(json)) => {
                let (codec, module) = admit(&id, Action::Query(json.get().as_bytes()))?;
                let bytes = codec.query(json.get().as_bytes(), integers).map_err(|error| invalid(&error))?;
                Ok((BatchCall::query(id, module, caller, bytes), (codec, true)))
            }
            _ => Err(invalid(&"give it either \"command\" or \"query\"")),
        }
    };
    items.iter().enumerate().map(read).collect()
}

/// Converts the results of a batch that has committed.
pub(in crate::node) fn write(shapes: &[Shape], results: &[Vec<u8>]) -> Result<Results, ApiError> {
    let write = |((codec, is_query), bytes): (&Shape, &Vec<u8>)| {
        let json = if *is_query { codec.answer(bytes) } else { codec.reply(bytes) };
        Ok(CommandResult { reply: Some(json.map_err(super::reply_without_json)??), ..CommandResult::default() })
    };
    Ok(Results { results: shapes.iter().zip(results).map(write).collect::<Result<_, ApiError>>()? })
}
