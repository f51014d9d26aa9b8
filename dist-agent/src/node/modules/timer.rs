//! Version 2 of the module (agent type) `timer`. A timer stores *notes*, which are JSON values that fire after a delay.
//! In version 2, a note that fires can be sent to a *sink* (an external system).
//!
//! The types of version 1, such as [`Timer`], are public, so adding fields to them would be a breaking change. Version
//! 2 therefore has its own types. Both versions run the code in this file.
//!
//! Never change how this code handles notes without a sink. During an upgrade, replicas with earlier releases of
//! dist-agent run the same commands, and must get the same results.

use dist_agent_core::agent::effects::Effect;
use dist_agent_core::agent::methods::description::Description;
use dist_agent_core::agent::module::BuiltIn;
use dist_agent_core::agent::{Agent, Outcome};
use dist_agent_core::generated::schemars::{self, JsonSchema};
use dist_agent_core::id::{AgentId, check_name};
use dist_agent_core::stored::effects::outbox::{FORMER_MAX_EFFECTS, MAX_EFFECT_BYTES};
use dist_agent_core::stored::timers::{Moment, OnTick};
use dist_agent_json::Json;
use dist_agent_json::methods::{command, described, query};
use rafted_value::LogTime;
use serde::de::{Deserialize, Deserializer, Error as _};

use super::{After, Pending, Timer, TimerCommand};

/// The maximum size of a note for a sink, as JSON. It is below the 100 kB that common web frameworks accept by default.
const MAX_NOTE_BYTES: usize = 64 << 10;

/// The maximum number of notes that one timeout sends to sinks. The other due notes wait for the next tick. The notes
/// of one tick fill at most half of the agent's queue of outgoing messages. So the notes of the next tick fit, too,
/// even if the previous ones are still being delivered.
const MAX_NOTES_PER_TICK: usize = FORMER_MAX_EFFECTS / 2;

/// Like [`MAX_NOTES_PER_TICK`], but for the size of the notes.
const MAX_BYTES_PER_TICK: usize = MAX_EFFECT_BYTES / 2;

crate::messages! {
    /// Version 2 of [`Timer`].
    #[derive(Default)]
    pub(crate) struct SinkTimer {
        pending: Vec<Scheduled>,
        fired: Vec<Json>,
    }

    /// Version 2 of [`Pending`].
    struct Scheduled {
        due: u64,
        note: Json,
        #[since(2)]
        #[serde(skip_serializing_if = "Option::is_none")]
        sink: Option<String>,
    }

    /// Version 2 of [`TimerCommand`].
    #[derive(JsonSchema)]
    pub(crate) enum SinkTimerCommand {
        /// Schedules a note, which fires after this many ticks.
        After(#[serde(deserialize_with = "deliverable")] SinkAfter),
    }

    /// Version 2 of [`After`].
    #[derive(JsonSchema)]
    #[schemars(inline, description = "")]
    pub(crate) struct SinkAfter {
        #[schemars(example = 10)]
        ticks: u64,
        note: Json,
        /// The sink that gets the note when it fires. Without a sink, the note is added to the fired notes.
        #[since(2)]
        sink: Option<String>,
    }

    /// The fired notes. This wrapper exists because `versions!` needs a type that is declared in `messages!`. The
    /// wrapper is encoded like the list inside it.
    pub(crate) struct Fired(Vec<Json>);
}

/// Reads the arguments of `after`, and refuses a note that could never be sent. This check runs when JSON is parsed. No
/// command can bypass it, because commands of version 2 are always made from JSON.
fn deliverable<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SinkAfter, D::Error> {
    let after = SinkAfter::deserialize(deserializer)?;
    let Some(sink) = &after.sink else { return Ok(after) };
    check_name("sink", sink).map_err(D::Error::custom)?;
    match payload(&after.note).len() {
        ..=MAX_NOTE_BYTES => Ok(after),
        bytes => Err(D::Error::custom(format!(
            "a note for a sink may have {MAX_NOTE_BYTES} bytes, and this one has {bytes}: store the data elsewhere, \
             and put its key into the note"
        ))),
    }
}

fn payload(note: &Json) -> Vec<u8> {
    // This cannot fail, because all keys are strings.
    serde_json::to_vec(note).unwrap_or_default()
}

impl Agent for SinkTimer {
    crate::versions!();
    const MODULE: &'static str = Timer::MODULE;
    const METHODS_DESCRIBED: Option<&'static Description> =
        Some(&described::<SinkTimerCommand, super::TimerQuery>(&[command::<()>("after"), query::<Vec<Json>>("fired")]));
    type Command = SinkTimerCommand;
    type Reply = ();
    type Query = super::TimerQuery;
    type Answer = Fired;

    fn handle_command_at(
        moment: Moment,
        _: &AgentId,
        state: Option<&Self>,
        SinkTimerCommand::After(after): SinkTimerCommand,
    ) -> Outcome<Self, ()> {
        state.cloned().unwrap_or_default().schedule(moment, after)
    }

    fn handle_timeout_at(&self, moment: Moment, _: &AgentId) -> Outcome<Self, ()> {
        self.clone().fire(moment)
    }

    fn handle_query(&self, _: &AgentId, _: super::TimerQuery) -> Fired {
        Fired(self.fired.clone())
    }

    const BUILT_IN: BuiltIn<Self> = BuiltIn {
        raises_commands: true,
        named_sinks: |SinkTimerCommand::After(after)| Vec::from_iter(after.sink.as_deref()),
        ..BuiltIn::NONE
    };
}

impl SinkTimer {
    fn schedule<S: From<Self>>(mut self, moment: Moment, SinkAfter { ticks, note, sink }: SinkAfter) -> Outcome<S, ()> {
        let due = moment.after(ticks.max(1)).as_millis();
        let at = self.pending.partition_point(|pending| pending.due <= due);
        self.pending.insert(at, Scheduled { due, note, sink });
        self.wait(moment)
    }

    fn fire<S: From<Self>>(mut self, moment: Moment) -> Outcome<S, ()> {
        let now = moment.log_time().as_millis();
        let later = self.pending.split_off(self.pending.partition_point(|pending| pending.due <= now));
        let (mut effects, mut bytes) = (Vec::new(), 0);
        for scheduled in std::mem::take(&mut self.pending) {
            match &scheduled.sink {
                None => self.fired.push(scheduled.note),
                Some(sink) if effects.len() < MAX_NOTES_PER_TICK && bytes < MAX_BYTES_PER_TICK => {
                    let payload = payload(&scheduled.note);
                    bytes += payload.len();
                    effects.push(Effect::deliver(sink, payload));
                }
                Some(_) => self.pending.push(scheduled),
            }
        }
        self.pending.extend(later);
        effects.into_iter().fold(self.wait(moment), Outcome::effect)
    }

    /// Returns an outcome that stores the timer, and sets a timeout for the next pending note. If the timer has neither
    /// pending nor fired notes, the outcome removes it.
    fn wait<S: From<Self>>(self, moment: Moment) -> Outcome<S, ()> {
        let on_tick = match self.pending.first() {
            Some(next) => OnTick::Timeout { ticks: moment.ticks_until(LogTime::from_millis(next.due)) },
            None if self.fired.is_empty() => return Outcome::remove(()),
            None => OnTick::None,
        };
        Outcome::set(self.into(), ()).on_tick(on_tick)
    }
}

impl Agent for Timer {
    const MODULE: &'static str = "timer";
    type Command = TimerCommand;
    type Reply = ();
    type Query = super::TimerQuery;
    type Answer = Vec<Json>;

    /// Never called. The commands need the current time, so `handle_command_at` handles them instead.
    fn handle_command(_: &AgentId, _: Option<&Self>, _: TimerCommand) -> Outcome<Self, ()> {
        Outcome::keep(())
    }

    fn handle_command_at(
        moment: Moment,
        _: &AgentId,
        state: Option<&Self>,
        TimerCommand::After(After { ticks, note }): TimerCommand,
    ) -> Outcome<Self, ()> {
        state.cloned().map(SinkTimer::from).unwrap_or_default().schedule(moment, SinkAfter { ticks, note, sink: None })
    }

    fn handle_timeout_at(&self, moment: Moment, _: &AgentId) -> Outcome<Self, ()> {
        SinkTimer::from(self.clone()).fire(moment)
    }

    fn handle_query(&self, _: &AgentId, _: super::TimerQuery) -> Vec<Json> {
        self.fired.clone()
    }
}

impl From<Timer> for SinkTimer {
    fn from(Timer { pending, fired }: Timer) -> Self {
        let pending = pending.into_iter().map(|Pending { due, note }| Scheduled { due, note, sink: None });
        Self { pending: pending.collect(), fired }
    }
}

/// This conversion drops the notes' sinks. Nothing is lost, because it is used only for states that came from a
/// [`Timer`], and those have no sinks.
impl From<SinkTimer> for Timer {
    fn from(SinkTimer { pending, fired }: SinkTimer) -> Self {
        Self { pending: pending.into_iter().map(|Scheduled { due, note, .. }| Pending { due, note }).collect(), fired }
    }
}

#[cfg(test)]
mod tests;
