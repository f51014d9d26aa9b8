//! Runs the steps of a transaction in the order of a cluster, and takes them all back if one fails.

use std::cell::Cell;
use std::collections::VecDeque;

use raft_kv::limits::MAX_STEPS;
use raft_kv::request::AtomicStep;
use raft_kv::{Decided, KeyedValue, Next, step};

use super::TestShard;
use crate::agent::named_sinks::HttpSinks;
use crate::agents::batch::BatchCall;
use crate::agents::replies::{CallKind, call_error, failed_call, replied};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::released::command::AgentCommand;
use crate::stored::command::{AtomicParts, Call, Command};
use crate::stored::message::{AgentCell, AgentReply};

/// The replies of the given steps, or the place and the reply of the one that has failed.
type Ended = Result<Vec<AgentReply>, (usize, AgentReply)>;

impl TestShard {
    pub(in crate::testing) fn atomically(&mut self, calls: Vec<BatchCall>) -> Result<Vec<Vec<u8>>, AgentError> {
        if let Some(call) = calls.get(MAX_STEPS).or(calls.iter().find(|call| call.id.quota() != calls[0].id.quota())) {
            let reason =
                format!("an atomic batch may have {MAX_STEPS} calls of one tenant: leave out that of {}", call.id);
            return Err(AgentError::malformed(call.id.module(), reason));
        }
        let to_step = |&BatchCall { ref id, module, ref caller, ref bytes, is_query, if_exists }: &BatchCall| {
            let version = match is_query {
                true => module.check_query(bytes, caller).map(|_| module.query_version())?,
                false => module
                    .check_caller(id, (module.version(), bytes), caller, &HttpSinks::default())
                    .map(|()| module.version())?,
            };
            let call = Call::new(caller.clone(), self.user_command(version, bytes.clone(), None));
            let atomic = Some(Box::new(AtomicParts { is_query, ..AtomicParts::default() }));
            Ok(step(id.as_stored(), Command::Call(Call { if_exists, atomic, ..call }).into()))
        };
        let steps = calls.iter().map(to_step).collect::<Result<_, AgentError>>()?;
        let read = |(call, reply): (&BatchCall, _)| match reply {
            AgentReply::Ran { reply, .. } if call.is_query => Ok(reply),
            reply => replied(&call.id, call.module, reply),
        };
        match self.transact(steps, true)? {
            Ok(replies) => calls.iter().zip(replies).map(read).collect(),
            Err((_, AgentReply::CallFailed(call))) => Err(self.call_error(&call)),
            Err((at, reply)) => {
                let (id, kind) = (&calls[at].id, CallKind::in_batch(&reply, calls[at].is_query));
                Err(call_error(&self.modules[id.module()], id, reply, kind))
            }
        }
    }

    pub(super) fn call_error(&self, call: &(String, Vec<u8>)) -> AgentError {
        let to_error = |(id, reply): (AgentId, _)| call_error(&self.modules[id.module()], &id, reply, CallKind::Atomic);
        failed_call(call).map_or_else(|error| error, to_error)
    }

    pub(super) fn transact(
        &mut self,
        steps: Vec<AtomicStep<AgentCommand>>,
        is_batch: bool,
    ) -> Result<Ended, AgentError> {
        let (mut before, mut cells, mut replies) = (None, Vec::new(), Vec::new());
        let (mut count, mut given, mut waiting) = (steps.len(), steps.into_iter().enumerate(), VecDeque::new());
        let ended = loop {
            let is_added = !waiting.is_empty();
            let Some((place, AtomicStep { key, command, .. })) = waiting.pop_front().or_else(|| given.next()) else {
                return Ok(Ok(replies));
            };
            let (command, added) = match self.decide(&key, command, (is_batch || is_added).then_some(count)) {
                Ok(decided) => decided,
                Err(error) => break Err(error),
            };
            if is_batch || is_added || !added.is_empty() {
                before.get_or_insert_with(|| (self.table.clone(), self.told.clone()));
                cells.push((key.clone(), self.agents.get(&key).cloned()));
            }
            let context = if before.is_some() && command.will_fail() {
                self.context(&key).with_trial()
            } else {
                self.context(&key)
            };
            let outcome = AgentCell::command_in(&context, self.agents.get(&key), &key, command);
            self.put(&key, outcome.next);
            if before.is_some() && !matches!(outcome.reply, AgentReply::Ran { .. }) {
                break Ok(Err((place, if is_added { outcome.reply.of_call(&key) } else { outcome.reply })));
            }
            replies.extend((!is_added).then_some(outcome.reply));
            count += added.len();
            waiting.extend(added.into_iter().map(|step| (place, step)));
        };
        if let Some((table, told)) = before {
            self.table = table;
            cells.into_iter().rev().for_each(|(key, cell)| self.put(&key, cell.map_or(Next::Remove, Next::Set)));
            self.told = told;
        }
        ended
    }

    /// Decides a command, as a leader does. For a step, `count` is the number of steps so far.
    fn decide(
        &mut self,
        key: &str,
        command: AgentCommand,
        count: Option<usize>,
    ) -> Result<(AgentCommand, Vec<AtomicStep<AgentCommand>>), AgentError> {
        self.index += 1;
        if AgentId::from_stored(key).is_ok_and(|id| self.module(&id).is_none()) {
            let reason = format!("the module of {key} is not in this test, so it cannot take an atomic call: add it");
            return Err(AgentError::AgentFailed { reason });
        }
        let hands_over = Cell::new(false);
        let mut deciding = self.deciding(key, &hands_over);
        (deciding.is_step, deciding.steps_left) = (count.is_some(), MAX_STEPS - count.unwrap_or(1));
        match AgentCell::decide(&deciding, key, command.clone()) {
            Decided::Command { command, .. } => Ok((command, Vec::new())),
            Decided::WithSteps { command, steps, .. } => Ok((command, steps)),
            Decided::Elsewhere(text) => Err(AgentError::from_code(&text).unwrap_or(AgentError::not_happened(text))),
            _ => Ok((command, Vec::new())),
        }
    }
}
