//! Answers the reads of a runner during one call, and applies its actions to a private copy of the agent.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dist_agent_core::agent::methods::context::{Times, target};
use dist_agent_core::agent::module::Inputs;
use dist_agent_core::agent::module::dynamic::{self, Command, DynamicCall};
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::state::HandlerError;
use dist_agent_core::{Effect, LogTime};

use super::classes::{Class, Classes, Request};
use super::rows::{self, JsonRows};
use crate::protocol::{Action, Answer, Host, OwnCall, Read, SendAction, When};
use crate::stored::{self, Invocation, JSON_FORM};
use crate::task_call;

pub(super) struct CallHost<'a> {
    classes: &'a Classes,
    class: &'a Class,
    inputs: Inputs<'a>,
    /// The least version in which a command writes. Other calls have `None`, and may only read.
    writing: Option<u32>,
    pub(super) changes: DynamicCall<'a>,
    /// The highest version of the new rows and timers.
    pub(super) needed: u32,
    /// The agent's [`stored::INSTANCE`], if it has ever started a task.
    pub(super) instance: Option<u64>,
}

impl Host for CallHost<'_> {
    fn read(&mut self, actions: Vec<Action>, read: Read, answer: &mut Answer) -> Result<(), HandlerError> {
        self.apply(actions)?;
        let written = match read {
            Read::Get(name, keys) => return self.rows(&name)?.get(&keys, answer),
            Read::Range { collection, from, to, reverse, limit } => {
                return self.rows(&collection)?.range((from, to), reverse, limit, answer);
            }
            Read::Len(name) => {
                let collection = self.rows(&name)?.collection;
                serde_json::to_writer(&mut answer.head, &[collection.rows.len(), collection.rows.counter()])
            }
            Read::Timer(name) => {
                serde_json::to_writer(&mut answer.head, &self.changes.timer(&name).map(|due| due.as_millis()))
            }
            Read::Timers { after, limit } => {
                let after = after.map(|(name, due)| (name, LogTime::from_millis(due)));
                let page = self.changes.timers(after.as_ref(), limit)?.into_iter();
                serde_json::to_writer(
                    &mut answer.head,
                    &Vec::from_iter(page.map(|(name, due)| (name, due.as_millis()))),
                )
            }
        };
        written.map_err(failed)
    }

    fn restart(&mut self) {
        *self = Self { instance: self.instance, ..Self::new(self.classes, self.class, self.inputs, self.writing) };
    }
}

impl<'a> CallHost<'a> {
    pub(super) fn new(classes: &'a Classes, class: &'a Class, inputs: Inputs<'a>, writing: Option<u32>) -> Self {
        Self { classes, class, inputs, writing, changes: DynamicCall::new(inputs), needed: 0, instance: None }
    }

    /// Returns the stored name, the length and the next number of each collection.
    pub(super) fn sizes(&mut self) -> Vec<(&'a str, u64, u64)> {
        let (class, mut sizes) = (self.class, Vec::new());
        for declared in &class.manifest.collections {
            let rows = &self.changes.collection(&declared.stored_name).rows;
            sizes.push((declared.stored_name.as_str(), rows.len(), rows.counter()));
        }
        sizes
    }

    pub(super) fn apply(&mut self, actions: Vec<Action>) -> Result<(), HandlerError> {
        actions.into_iter().try_for_each(|action| self.apply_one(action))
    }

    fn apply_one(&mut self, action: Action) -> Result<(), HandlerError> {
        let writing = self.writing.ok_or_else(|| failed("a query or an index may only read: use a command"))?;
        match action {
            Action::Push(name, row) => {
                let row = self.needs(rows::from_runner(&row)?).1;
                self.rows(&name)?.list()?.push(&row).map_err(|error| HandlerError::Malformed(error.to_string()))?;
            }
            Action::Put(name, key, row) => {
                let row = self.needs(rows::from_runner(&row)?).1;
                self.rows(&name)?.put(&key, &row)?;
            }
            Action::Remove(name, key) => self.rows(&name)?.remove(&key)?,
            Action::Trim(name, number) => self.rows(&name)?.list()?.trim_before(number),
            Action::KeepLast(name, count) => self.rows(&name)?.list()?.keep_last(count),
            Action::Clear(name) => self.rows(&name)?.collection.clear(),
            Action::Timer { name, when, declared, call } => {
                let command = self.own_command(call, None, writing)?;
                let command = self.needs(command);
                self.changes.set_timer(&name, declared, &times(when), command)?;
            }
            Action::Cancel(name) => self.changes.cancel_timer(name),
            Action::Send(send) => {
                let effect = self.send(*send, writing)?;
                self.changes.effect(effect);
            }
            Action::Deliver { sink, text, base64: encoded } => {
                let payload = match encoded {
                    Some(encoded) => STANDARD.decode(encoded).map_err(failed)?,
                    None => text.unwrap_or_default().into_bytes(),
                };
                self.changes.effect(Effect::deliver(&sink, payload));
            }
            Action::Run(run) => {
                let instance = *self.instance.get_or_insert_with(|| RandomState::new().hash_one(0_u8));
                let (sink, payload) = task_call::delivery(run.get(), writing, instance).map_err(failed)?;
                self.changes.effect(Effect::deliver(&sink, payload));
            }
            Action::Tell(message) => self.changes.tell(JSON_FORM, writing, message.get().as_bytes().to_vec()),
            Action::End => self.changes.end(),
            Action::Erase => self.changes.erase(),
            Action::Forget => self.changes.forget(),
        }
        Ok(())
    }

    /// Records the version of a new row or timer.
    fn needs(&mut self, written: (u32, Vec<u8>)) -> (u32, Vec<u8>) {
        self.needed = self.needed.max(written.0);
        written
    }

    fn rows(&mut self, stored_name: &str) -> Result<JsonRows<'_>, HandlerError> {
        let class = self.class;
        let unknown = || failed(format!("the class has no collection `{stored_name:.100}`"));
        let declared = class.collection(stored_name).ok_or_else(unknown)?;
        Ok(JsonRows { declared, collection: self.changes.collection(&declared.stored_name) })
    }

    fn send(&self, send: SendAction, writing: u32) -> Result<Effect, HandlerError> {
        let id = target(send.quota.as_deref().unwrap_or(self.inputs.id.quota()), &send.module, &send.key)?;
        let code = self.inputs.context.environment::<Registry>().and_then(|registry| registry.module(id.module()));
        let command = self.classes.command((id.module(), code), send.command.get().as_bytes(), send.version);
        let command = command.map_err(|reason| failed(format!("its call to {id} is invalid: {reason}")))?;
        let then = send.then.map(|call| self.own_command(call, Some(stored::REPLY), writing)).transpose()?;
        let or_else = send.or_else.map(|call| self.own_command(call, Some(stored::REASON), writing)).transpose()?;
        let effect = dynamic::call(&id, command, then, or_else);
        let effect = if send.atomic { effect.atomic() } else { effect };
        Ok(if send.if_exists { effect.if_exists() } else { effect })
    }

    /// Encodes a later call of this agent. `placeholder` stands for the result that the call is still missing.
    fn own_command(&self, call: OwnCall, placeholder: Option<&str>, writing: u32) -> Result<Command, HandlerError> {
        let mut command = Invocation::new(call.method, call.arguments.get()).map_err(failed)?;
        self.class.method(Request::Command, &command).map_err(failed)?;
        if let Some((placeholder, argument)) = placeholder.zip(call.into) {
            command.await_result(placeholder, &argument).map_err(failed)?;
        }
        Ok((call.version.unwrap_or(writing), command.to_bytes()))
    }
}

fn times(when: When) -> Times {
    match when {
        When::After(delay) => Times::After(Duration::from_millis(delay)),
        When::At(time) => Times::At(LogTime::from_millis(time)),
        When::Every(period) => Times::Every(Duration::from_millis(period)),
        When::EveryFrom(first, period) => Times::EveryFrom(LogTime::from_millis(first), Duration::from_millis(period)),
        When::Cron(expression, zone) => Times::Cron { expression, zone },
    }
}

pub(super) fn failed(reason: impl std::fmt::Display) -> HandlerError {
    HandlerError::Failed(reason.to_string())
}
