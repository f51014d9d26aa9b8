//! Runs commands and timeouts on the leader ([`KeyedValue::RUNS_ON_LEADER`]), and encodes and decodes their results.

use rafted_value::versioned_types::ConversionError;
use rafted_value::versioned_types::wire::check_sizes;
use rafted_value::{Context, LARGE_VALUE_ADVICE, decode, encode_to_vec};

use super::message::Precondition;
use super::version::{declared, schema_in};
use crate::keyed_value::{
    Basis, Decided, Deciding, KeyOutcome, KeyResult, KeyedValue, Next, NextBytes, OlderForm, OlderForms, Outcome,
};

/// The room that a log entry needs beside a result's value and reply.
const ENTRY_MARGIN_BYTES: usize = 8 << 10;

rafted_value::messages! {
    /// The result of a shard's command: one key for a user's command, or all keys of a tick.
    pub(super) struct Results {
        pub(super) keys: Vec<KeyResult>,
        /// Whether more timeouts are due.
        pub(super) more: bool,
    }

    /// The result of a hop (`transactions.rs`).
    pub(super) enum HopResult {
        /// No step has run, and the sender must retry.
        Wait,
        /// No step has run, because an older transaction has locked one of the keys.
        Yield,
        /// These steps have run, in this order. Only the last one can have failed.
        Ran { steps: Vec<StepResult>, has_failed: bool },
    }

    pub(super) struct StepResult {
        pub(super) place: u32,
        /// Whether another step has added this one.
        pub(super) is_added: bool,
        pub(super) key: String,
        /// `None` for a type that decides.
        pub(super) result: Option<KeyResult>,
        /// The encoded `ShardCommand::Run`. Beside a result, only a lock needs it, so it is empty if the hop commits.
        pub(super) command: Vec<u8>,
    }
}

impl Results {
    /// Returns the results of the current command, if it has run on the leader.
    pub(super) fn of(context: &Context<'_>) -> Option<Self> {
        context.result().map(|bytes| or_stop(context, decode(bytes).map_err(text)))
    }
}

pub(super) fn of_command<K: KeyedValue>(deciding: &Deciding<'_, K>, key: &str, command: K::Command) -> Decided<K> {
    let Basis::Known { value, .. } = deciding.basis else { return Decided::Later };
    let schema = schema_in::<K>(&deciding.context);
    compute(deciding, key, |context| {
        let Outcome { next, reply, load, ran } = K::command_in(context, value, key, command);
        Ok(Outcome { next, reply: write_reply::<K>(schema, &reply)?, load, ran })
    })
}

/// Like [`of_command`], but the command runs only if its precondition holds.
pub(super) fn of_step<K: KeyedValue>(
    deciding: &Deciding<'_, K>,
    key: &str,
    precondition: Precondition,
    command: K::Command,
) -> Decided<K> {
    if precondition.holds(deciding.version) || matches!(deciding.basis, Basis::Unknown) {
        return of_command(deciding, key, command);
    }
    compute(deciding, key, |_| Ok(Outcome::keep(Vec::new())))
}

/// Returns `Later` unless the predicted value is still due.
pub(super) fn of_timeout<K: KeyedValue>(deciding: &Deciding<'_, K>, key: &str) -> Decided<K> {
    let Basis::Known { value: Some(value), .. } = deciding.basis else { return Decided::Later };
    if value.deadline().is_none_or(|deadline| deadline > deciding.context.log_time()) {
        return Decided::Later;
    }
    compute(deciding, key, |context| {
        let Outcome { next, load, ran, .. } = K::timeout(context, value, key);
        // A timeout that does not count as run changes nothing.
        Ok(Outcome { next: if ran { next } else { Next::Keep }, reply: Vec::new(), load, ran })
    })
}

fn compute<K: KeyedValue>(
    deciding: &Deciding<'_, K>,
    key: &str,
    run: impl FnOnce(&Context<'_>) -> Result<Outcome<K, Vec<u8>>, String>,
) -> Decided<K> {
    let encoded = |context: &Context<'_>| {
        if deciding.is_overdue {
            return Err(format!("it has run for more than {:?}", K::decision_limit(&deciding.context)));
        }
        let Outcome { mut next, reply, load, ran } = run(context)?;
        let (bytes, encoded) = match &mut next {
            Next::Keep => (0, NextBytes::Keep),
            Next::Remove => (0, NextBytes::Remove),
            Next::Set(value) => {
                if value.rows().is_some() != value.rows_mut().is_some() {
                    return Err("`rows` and `rows_mut` must return the same field: implement both".to_owned());
                }
                let Some(bytes) = write_value(schema_in::<K>(context), value)? else { return Ok(None) };
                (bytes.len(), NextBytes::Set(bytes))
            }
        };
        let (bytes, max_bytes) = (bytes + reply.len(), deciding.max_bytes.saturating_sub(ENTRY_MARGIN_BYTES));
        if bytes > max_bytes {
            return Err(format!(
                "its result has {bytes} bytes, and at most {max_bytes} are allowed, including the rows that it \
                 writes. {LARGE_VALUE_ADVICE}"
            ));
        }
        Ok(Some((KeyOutcome { next: encoded, reply, load, ran }, next)))
    };
    let (outcome, next) = match deciding.context.on_leader(encoded) {
        Ok(Ok(Some((outcome, next)))) => (Ok(outcome), next),
        Ok(Ok(None)) => return Decided::TooEarly,
        Ok(Err(message)) => (Err(message), Next::Keep),
        Err(reason) => {
            deciding.hands_over.set(true);
            return Decided::Elsewhere(reason);
        }
    };
    Decided::Result(Box::new(KeyResult { key: key.to_owned(), basis: deciding.version, version: 0, outcome }), next)
}

/// Decodes an outcome, except for its reply. If the code has failed on the leader, this fails in the same way.
pub(super) fn read_outcome<K: KeyedValue>(
    context: &Context<'_>,
    outcome: Result<KeyOutcome, String>,
) -> Outcome<K, Vec<u8>> {
    let KeyOutcome { next, reply, load, ran } = outcome.unwrap_or_else(|message| fail(message));
    let next = match next {
        NextBytes::Keep => Next::Keep,
        NextBytes::Remove => Next::Remove,
        NextBytes::Set(bytes) => Next::Set(or_stop(context, read_value(schema_in::<K>(context), &bytes))),
    };
    Outcome { next, reply, load, ran }
}

/// If this program cannot read a logged result, stops the replica. Other replicas may be able to read it.
pub(super) fn or_stop<T>(context: &Context<'_>, read: Result<T, String>) -> T {
    read.unwrap_or_else(|reason| {
        context.cannot_run(&reason);
        fail(reason)
    })
}

/// Ends the command as a panic in the user's code does, but without the panic's output.
fn fail(message: String) -> ! {
    std::panic::resume_unwind(Box::new(message))
}

/// Returns `None` if `schema` would lose a part of the value.
fn write_value<K: KeyedValue>(schema: u32, value: &K) -> Result<Option<Vec<u8>>, String> {
    check_sizes(value).map_err(text)?;
    let bytes = match declared::<K, K>(schema).map(|part| part.write(schema, value)) {
        Some(Err(ConversionError::TooOld { .. })) => None,
        Some(written) => Some(written.map_err(text)?),
        None if schema == K::VERSION => Some(encode_to_vec(value).map_err(text)?),
        None => K::older(schema, WriteValue(value)),
    };
    // An unreadable result would stop all replicas.
    let check = |bytes: Vec<u8>| read_value::<K>(schema, &bytes).map(|_| bytes);
    bytes.map(check).transpose().map_err(|reason| format!("the next value could not be read back: {reason}"))
}

pub(super) fn read_value<K: KeyedValue>(schema: u32, bytes: &[u8]) -> Result<K, String> {
    match declared::<K, K>(schema) {
        Some(part) => part.read(schema, bytes).map_err(text),
        None if schema == K::VERSION => decode(bytes).map_err(text),
        None => K::older(schema, ReadValue(bytes)),
    }
}

pub(super) fn write_reply<K: KeyedValue>(schema: u32, reply: &K::Reply) -> Result<Vec<u8>, String> {
    check_sizes(reply).map_err(text)?;
    let bytes = match declared::<K, K::Reply>(schema) {
        Some(part) => part.write_lossy(schema, reply).map_err(text)?,
        None => encode_to_vec(reply).map_err(text)?,
    };
    read_reply::<K>(schema, &bytes).map(|_| bytes)
}

pub(super) fn read_reply<K: KeyedValue>(schema: u32, bytes: &[u8]) -> Result<K::Reply, String> {
    declared::<K, K::Reply>(schema)
        .map_or_else(|| decode(bytes).map_err(text), |part| part.read(schema, bytes).map_err(text))
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

struct WriteValue<'a, K>(&'a K);

impl<K: KeyedValue> OlderForms<K> for WriteValue<'_, K> {
    type Found = Option<Vec<u8>>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        encode_to_vec(&O::downgrade(self.0)?).ok()
    }

    fn unknown(self) -> Self::Found {
        None
    }
}

struct ReadValue<'a>(&'a [u8]);

impl<K: KeyedValue> OlderForms<K> for ReadValue<'_> {
    type Found = Result<K, String>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        decode::<O>(self.0).map(O::upgrade).map_err(text)
    }

    fn unknown(self) -> Self::Found {
        Err("the value has a version that this program does not know".to_owned())
    }
}
