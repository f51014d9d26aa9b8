//! Tries and stores one step of a transaction (`transactions.rs`). A step is either a result of the leader, or a decided
//! command. Such a command always runs with the log time and the term of its hop, so its trial and its unlock agree.

use std::num::NonZeroU8;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rafted_value::{Context, LogTime, Table};

use super::Shard;
use super::keys::Record;
use super::locks::Postponed;
use super::message::{Run, ShardCommand};
use super::requests::Admitted;
use super::results::{or_stop, read_outcome, read_reply};
use super::schema_upgrade::upgrade;
use super::version::{join, schema_in};
use crate::forms::FORMAT;
use crate::hash::KeyHash;
use crate::history::Recorder;
use crate::keyed_value::{KeyOutcome, KeyResult, KeyedValue, Next, NextBytes, Outcome, recording};

/// One command of a transaction on its way into a shard.
pub(super) struct Transacting<'a, K: KeyedValue> {
    pub(super) shard: &'a mut Shard<K>,
    pub(super) context: &'a Context<'a>,
    /// The root's name, if a first hop has found it unused. A hop that also ends the transaction needs no second lookup.
    pub(super) admitted: Option<Admitted>,
}

impl<'a, K: KeyedValue> Transacting<'a, K> {
    pub(super) fn new(shard: &'a mut Shard<K>, context: &'a Context<'a>) -> Self {
        Self { shard, context, admitted: None }
    }
}

/// The hook gets this message with each change of a key that a step has made.
pub(crate) struct StepRan<K: KeyedValue> {
    pub(crate) command: K::Command,
    pub(crate) reply: K::Reply,
}

impl Postponed {
    /// Returns a step of the hop that has this context.
    pub(super) fn new<K: KeyedValue>(context: &Context<'_>, result: Option<KeyResult>, command: Vec<u8>) -> Self {
        let version = context.written_version().unwrap_or(join(FORMAT, K::VERSION));
        Self {
            entry: (version, context.log_time().as_millis(), context.term(), context.index()),
            seed: 0,
            result,
            command,
        }
    }

    /// Returns `context` as it was in the step's hop.
    fn context<'a>(&self, context: &Context<'a>) -> Context<'a> {
        let (version, time, term, index) = self.entry;
        let time = if is_planted!(UnlockAtPresentTime) { context.log_time().as_millis() } else { time };
        context.with_version(version).with_log_time(LogTime::from_millis(time)).with_term(term).with_index(index)
    }

    pub(super) fn run<K: KeyedValue>(&self) -> Result<Run<K::Command>, String> {
        match upgrade::<K>(self.entry.0, &self.command).map_err(|error| error.to_string())? {
            ShardCommand::Run(run) => Ok(run),
            _ => Err("a step of a transaction has no command".to_owned()),
        }
    }
}

/// The value of a key after the decided commands of a transaction so far. Its writes to rows stay in the value.
pub(super) struct Trial<'a, K> {
    table: &'a Table,
    stored: Option<&'a K>,
    pub(super) next: Next<K>,
    /// The seed of the last step.
    pub(super) seed: u64,
}

impl<'a, K: KeyedValue> Trial<'a, K> {
    /// Begins with the steps that the key's lock already has.
    pub(super) fn new(context: &Context<'_>, table: &'a Table, stored: Option<&'a K>, steps: &[Postponed]) -> Self {
        let mut this = Self { table, stored, next: Next::Keep, seed: 0 };
        steps.iter().for_each(|step| drop(this.run(context, step, or_stop(context, step.run::<K>()))));
        this
    }

    /// Runs a command. Returns its outcome without the next value, and its `Recorder::refusal`.
    pub(super) fn run(
        &mut self,
        context: &Context<'_>,
        step: &Postponed,
        Run { key, command, .. }: Run<K::Command>,
    ) -> (Outcome<(), K::Reply>, Option<NonZeroU8>) {
        self.seed = step.seed;
        let context = step.context(context).with_table(self.table, step.seed);
        let context = if is_planted!(PublishTrials) { context } else { context.with_trial() };
        let value = match &self.next {
            Next::Keep => self.stored,
            Next::Set(value) => Some(value),
            Next::Remove => None,
        };
        let mut recorder = Recorder::default();
        let Outcome { next, reply, load, ran } =
            recording::<K>().command(&context, value, &key, command, &mut recorder);
        if !matches!(next, Next::Keep) {
            self.next = next;
        }
        (Outcome { next: Next::Keep, reply, load, ran }, recorder.refusal)
    }
}

impl<K: KeyedValue> Shard<K> {
    /// Runs all code that could panic when a result is stored. `context` has the version of the result's entry.
    pub(super) fn try_result(&self, context: &Context<'_>, result: KeyResult) -> Outcome<K, K::Reply> {
        let KeyResult { key, version, outcome, .. } = result;
        let (Outcome { next, reply, load, ran }, hash) = (read_outcome::<K>(context, outcome), KeyHash::of(&key));
        let current = self.cells.get(hash, &key).map(|record| &record.value);
        self.rows.assert_present(&context.with_table(self.table(), version), hash, current, &next);
        self.size_check.assert_storable(context, &next);
        let next = if let Next::Set(value) = next { Next::Set(Record::tried(&key, value)) } else { next };
        Outcome { next, reply: or_stop(context, read_reply::<K>(schema_in::<K>(context), &reply)), load, ran }
    }

    /// Stores a step that has passed its trial. `version` replaces that of a result. `request` gets the step's reply.
    pub(super) fn store_step(
        &mut self,
        context: &Context<'_>,
        (key, mut step): (&str, Postponed),
        version: Option<u64>,
        request: Option<Admitted>,
    ) {
        let mut change = self.prepare(context, KeyHash::of(key), key);
        (change.version, change.request) = (version.unwrap_or(change.version), request);
        // Only the leader converts a command for the hook, so a panic of that code must not affect the key.
        let for_hook = AssertUnwindSafe(|| step.run::<K>().ok());
        let command = context.is_hooked().then(|| catch_unwind(for_hook).ok()?).flatten().map(|run| run.command);
        change.is_hooked = command.is_some();
        let (stored, ran) = match step.result.take() {
            Some(result) => {
                if let Ok(KeyOutcome { next: NextBytes::Set(value), .. }) = &result.outcome {
                    change.logged_bytes = Some(value.len());
                }
                let outcome = self.try_result(&step.context(context), result);
                self.commit(context, change, |_, _, _| outcome)
            }
            None => self.commit(context, change, |context, value, recorder| {
                let command = or_stop(context, step.run::<K>()).command;
                let table = context.table().expect("a commit has a table");
                recording::<K>().command(
                    &step.context(context).with_table(table, step.seed),
                    value,
                    key,
                    command,
                    recorder,
                )
            }),
        };
        assert!(ran, "a step of the key {key:?} has failed after its trial");
        if let Some(command) = command {
            context.tell_hook(StepRan::<K> { command, reply: stored.reply }, size_of::<StepRan<K>>() as u64);
        }
    }
}
