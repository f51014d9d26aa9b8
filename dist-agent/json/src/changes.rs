//! Converts the changes in an agent's history to JSON. A value that cannot be shown never hides the other values.
//!
//! Commands, replies, rows, effects and the names of timers reveal the state. So they all need `show_state`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use dist_agent_api::bodies::{
    ChangeRow, ChangedCollection, ChangedRow, ChangedTimer, ExactJson, RawJson, RewindPlan, SentEffectRow,
};
use dist_agent_api::name_in;
use dist_agent_api::time::rfc3339;
use dist_agent_core::agent::methods::description::Collection;
use dist_agent_core::agents::history::{Change, Plan};
use dist_agent_core::caller::Caller;
use dist_agent_core::stored::history::{Cause, Encoded, RowChange, SentEffect, TimerChange};
use dist_agent_core::stored::state::StoredState;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::codec::{Codecs, not_shown};

/// Replaces the name of a timer if the module does not show its state.
const HIDDEN_NAME: &str = "(hidden)";

/// A value with more levels is not shown. Parsers such as serde_json read 127 levels, and an answer adds up to five.
const MAX_SHOWN_LEVELS: usize = 122;

/// Converts the changes of one module.
pub struct ChangeWriter<'a> {
    codecs: &'a Codecs,
    module: &'a str,
    /// Why values of the current change are not shown.
    missing: Vec<String>,
}

impl<'a> ChangeWriter<'a> {
    /// Makes a writer for the agents of `module`.
    pub fn new(codecs: &'a Codecs, module: &'a str) -> Self {
        Self { codecs, module, missing: Vec::new() }
    }

    /// Converts a plan. The caller sets `to` and `key`.
    pub fn plan(&mut self, plan: &Plan) -> RewindPlan {
        RewindPlan {
            newest: plan.newest,
            changes: plan.changes,
            undone: plan.undone.iter().map(|change| self.change(change)).collect(),
            effects_sent: plan.effects_sent,
            effects_received: plan.effects_received,
            exists: plan.now.is_some(),
            will_exist: plan.then.is_some(),
            before: self.state("current state", plan.now.as_ref()),
            after: self.state("state after the rewind", plan.then.as_ref()),
            missing: std::mem::take(&mut self.missing),
            ..RewindPlan::default()
        }
    }

    /// Converts one change.
    pub fn change(&mut self, change: &Change) -> ChangeRow {
        let (codecs, module) = (self.codecs, self.module);
        let rows = Vec::from_iter(change.rows.iter().filter_map(|row| self.row(row)));
        ChangeRow {
            id: change.id,
            time: rfc3339(change.time),
            cause: cause_name(change.cause).to_owned(),
            to: if let Cause::Rewind(to) = change.cause { Some(rfc3339(to)) } else { None },
            caller: (change.caller != Caller::Unknown).then(|| change.caller.to_string()),
            together: (!change.together.is_empty()).then(|| change.together.iter().map(ToString::to_string).collect()),
            method: change.command.as_ref().and_then(|command| self.method(command)),
            command: self.command("command", module, change.command.as_ref()),
            reply: self.value("reply", change.reply.as_ref(), |_, bytes| codecs.get(module)?.stored_reply(bytes)),
            existed: change.before.is_some(),
            exists: change.after.is_some(),
            before: self.state("state before the change", change.before.as_ref()),
            after: self.state("state after the change", change.after.as_ref()),
            effects: change.effects.iter().map(|effect| self.effect(effect)).collect(),
            timers: change.timers.iter().map(|timer| self.timer(timer)).collect(),
            collections: change.collections.iter().map(|sizes| self.sizes(sizes)).collect(),
            more_rows: change.more_rows + (change.rows.len() - rows.len()) as u64,
            rows,
            missing: std::mem::take(&mut self.missing),
        }
    }

    /// Returns the name of a command, if this program can read it.
    pub fn method(&self, command: &Encoded) -> Option<String> {
        let codec = self.codecs.get(self.module)?;
        let name = name_in(&guarded(|| codec.stored_command(command.version, command.bytes.as_ref()?))?)?;
        // If the command is a string or a map, the apparent name is a user's data.
        (self.codecs.shows(self.module) || codec.command_names().contains(&name.as_str())).then_some(name)
    }

    fn state(&mut self, what: &str, state: Option<&Encoded>) -> Option<ExactJson> {
        let (codecs, module) = (self.codecs, self.module);
        self.value(what, state, |version, bytes| codecs.state(module, StoredState { version, form: 0, bytes })?.ok())
    }

    /// Converts a command for an agent of the module `target`.
    fn command(&mut self, what: &str, target: &str, command: Option<&Encoded>) -> Option<RawJson> {
        let codec = self.codecs.get(target);
        let command = command.filter(|_| self.may_show(target));
        self.value(what, command, |version, bytes| RawValue::from_string(codec?.stored_command(version, bytes)?).ok())
    }

    fn effect(&mut self, SentEffect { target, is_for_sink, content, .. }: &SentEffect) -> SentEffectRow {
        let (what, sender) = (format!("effect for {target}"), self.codecs.get(self.module));
        let content = match target.split('/').nth(1).filter(|_| !is_for_sink) {
            Some(module) => self.command(&what, module, Some(content)),
            None => self.value(&what, Some(content), |_, bytes| {
                let text = sender?.stored_payload(bytes)?;
                // In valid JSON, a line break is only layout.
                match serde_json::from_str::<&RawValue>(&text) {
                    Ok(json) => RawValue::from_string(json.get().replace(['\n', '\r'], " ")).ok(),
                    Err(_) => to_raw_value(&text).ok(),
                }
            }),
        };
        SentEffectRow { target: target.clone(), content }
    }

    fn timer(&mut self, TimerChange { name, before, after, .. }: &TimerChange) -> ChangedTimer {
        let name = if name.is_empty() || self.may_show(self.module) { name } else { HIDDEN_NAME };
        ChangedTimer { name: name.to_owned(), before: before.map(rfc3339), after: after.map(rfc3339) }
    }

    fn sizes(&self, (stored_name, before, after): &(String, u64, u64)) -> ChangedCollection {
        let name = self.collection(stored_name).map_or(stored_name.as_str(), |collection| collection.name);
        ChangedCollection { name: name.to_owned(), before: *before, after: *after }
    }

    /// Returns `None` if either value cannot be shown, because the row would seem to be new or deleted.
    fn row(&mut self, row: &RowChange) -> Option<ChangedRow> {
        let collection = self.collection(&row.collection);
        let name = collection.map_or(row.collection.as_str(), |collection| collection.name);
        let mut shown = ChangedRow { collection: name.to_owned(), ..ChangedRow::default() };
        for (stored, side) in [(&row.before, &mut shown.before), (&row.after, &mut shown.after)] {
            if stored.is_some() {
                let show = |_, bytes: &[u8]| (collection?.show)(&row.key, bytes).ok();
                let (key, value) = self.value(&format!("value of a row of {name}"), stored.as_ref(), show)?;
                (shown.key, *side) = (key, Some(value));
            }
        }
        (shown.before.is_some() || shown.after.is_some()).then_some(shown)
    }

    fn collection(&self, stored_name: &str) -> Option<&'static Collection> {
        self.codecs.get(self.module)?.description()?.collections.iter().find(|known| known.stored_name == stored_name)
    }

    /// Converts a value with `read`, or notes why it is not shown.
    fn value<T: Serialize>(
        &mut self,
        what: &str,
        value: Option<&Encoded>,
        read: impl FnOnce(u32, &[u8]) -> Option<T>,
    ) -> Option<T> {
        let Encoded { version, size, bytes, .. } = value.filter(|_| self.may_show(self.module))?;
        let shown = bytes.as_ref().and_then(|bytes| guarded(|| read(*version, bytes)));
        if let Some(levels) = shown.as_ref().map(levels).filter(|levels| *levels > MAX_SHOWN_LEVELS) {
            self.note(format!("the {what} has {levels} levels, and at most {MAX_SHOWN_LEVELS} are shown"));
            return None;
        }
        match bytes {
            _ if shown.is_some() => {}
            None => self.note(format!("the {what} has {size} bytes, and is too large to be shown")),
            Some(_) => {
                self.note(format!("this program cannot show the {what} as JSON ({size} bytes, version {version})"))
            }
        }
        shown
    }

    fn may_show(&mut self, module: &str) -> bool {
        let shows = self.codecs.shows(module);
        if !shows {
            self.note(not_shown(module));
        }
        shows
    }

    fn note(&mut self, reason: String) {
        if !self.missing.contains(&reason) {
            self.missing.push(reason);
        }
    }
}

/// Returns how deeply the arrays and objects of a value are nested. Raw JSON has no tree, so this reads the text.
fn levels(value: &impl Serialize) -> usize {
    let mut bytes = serde_json::to_vec(value).unwrap_or_default().into_iter();
    let (mut level, mut deepest, mut is_in_string) = (0, 0, false);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string => level += 1,
            b']' | b'}' if !is_in_string => level -= 1,
            _ => {}
        }
        deepest = usize::max(deepest, level);
    }
    deepest
}

/// Runs a conversion. For an older version, this is the user's code, which may panic on a damaged value.
fn guarded<T>(convert: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(convert)).ok()?
}

/// Returns the name that a cause has in JSON.
pub fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Command => "command",
        Cause::Timer => "timer",
        Cause::Expiry => "expiry",
        Cause::End => "end",
        Cause::Restore => "restore",
        Cause::Conversion => "conversion",
        Cause::Forget => "forget",
        Cause::Rewind(_) => "rewind",
        _ => "other",
    }
}
