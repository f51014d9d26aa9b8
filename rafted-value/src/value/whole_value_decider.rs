//! Runs the commands of a value on the leader ([`Value::RUNS_ON_LEADER`]). Each result has the whole next value.
//!
//! A command runs on a *prediction*: the value after all results that are not applied yet. So commands need not wait
//! for each other. If a result is rejected, so are its successors, and the prediction begins again at the applied value.

use bytes::Bytes;
use checked_locks::Mutex;
use versioned_types::ConversionError;

use crate::codec::{Coded, Malformed, Reader, Writer};
use crate::value::conversions::{catch_panic, keep_reply, write_snapshot};
use crate::value::decider::{AnyDecider, Decision, EncodedCandidate, LeaderResult, MAX_DECIDED_BYTES, RoundBasis};
use crate::value::encoded_value::EncodedValue;
use crate::value::on_leader::LeaderHost;
use crate::value::snapshot_pieces::{PieceReader, PieceWriter};
use crate::value::{Context, UpgradeError, Value, read_command};

/// Further commands wait while the results that are not applied yet have this size.
const MAX_PENDING_BYTES: usize = 16 << 20;

/// The content of a [`LeaderResult`].
struct Outcome {
    /// The reply in the form of `kept_outcome.rs`, or the message of a failure.
    kept: Bytes,
    ran: bool,
    /// The pieces of the next value; `None` after a failure.
    pieces: Option<Vec<Bytes>>,
}

impl Coded for Outcome {
    fn write(&self, writer: &mut Writer) {
        writer.slice(&self.kept);
        self.ran.write(writer);
        writer.option(self.pieces.as_ref(), |writer, pieces| {
            writer.length(pieces.len());
            pieces.iter().for_each(|piece| writer.slice(piece));
        });
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let (kept, ran) = (reader.slice()?, Coded::read(reader)?);
        let pieces = reader.option(|reader| (0..reader.count(size_of::<u32>())?).map(|_| reader.slice()).collect())?;
        Ok(Self { kept, ran, pieces })
    }
}

/// Applies a result. Returns its kept reply and whether its command counts as run, or the message of its failure.
pub(super) fn apply<V: Value>(
    value: &mut V,
    result: &LeaderResult,
) -> Result<Result<(Bytes, bool), String>, UpgradeError> {
    let outcome = Outcome::read(&mut Reader::new(result.bytes.clone(), "result of a command"));
    let Outcome { kept, ran, pieces } = outcome.map_err(|error| UpgradeError::Failed(error.to_string()))?;
    let Some(pieces) = pieces else { return Ok(Err(String::from_utf8_lossy(&kept).into_owned())) };
    let next = catch_panic(|| read::<V>(result.version, pieces.into_iter().map(Vec::from).collect()));
    let old = std::mem::replace(value, next.map_err(UpgradeError::Failed)??);
    // A destructor that panics does no harm.
    let _ = catch_panic(|| drop(old));
    Ok(Ok((kept, ran)))
}

fn read<V: Value>(version: u32, pieces: Vec<Vec<u8>>) -> Result<V, UpgradeError> {
    let encoded = EncodedValue::of_pieces(version, pieces);
    encoded.read(|version, pieces| V::read_pieces(version, &mut PieceReader::new(pieces)))
}

pub(super) struct WholeValueDecider<V>(Mutex<State<V>>);

struct State<V> {
    prediction: Option<Prediction<V>>,
    /// The highest number that a result has got. A rejected result's number is never used again.
    last_number: u64,
    /// The rounds that have not ended, each with the size of its results.
    pending: Vec<(u64, usize)>,
}

struct Prediction<V> {
    value: V,
    /// The number of the last result in `value`.
    number: u64,
    /// The term and the round in which the prediction has begun.
    term: u64,
    since: u64,
}

impl<V> Default for WholeValueDecider<V> {
    fn default() -> Self {
        Self(Mutex::new(State { prediction: None, last_number: 0, pending: Vec::new() }))
    }
}

impl<V: Value> AnyDecider for WholeValueDecider<V> {
    fn decide(&self, round: &RoundBasis, commands: Vec<EncodedCandidate>) {
        let state = &mut *self.0.lock();
        state.pending.retain(|(number, _)| *number > round.ended);
        let rejected_in = commands.iter().filter_map(|command| command.rejected_in).max();
        let is_idle = state.pending.is_empty();
        state.prediction.take_if(|it| is_idle || it.term != round.term || rejected_in >= Some(it.since));
        if state.prediction.is_none() && round.is_current {
            round.source.read_value(&mut |value, context| {
                state.last_number = state.last_number.max(context.last_result()).max(context.index());
                let (number, term, since) = (context.last_result(), round.term, round.number);
                state.prediction =
                    value.downcast_ref::<V>().cloned().map(|value| Prediction { value, number, term, since });
            });
        }
        let (earlier_bytes, mut bytes) = (state.pending.iter().map(|(_, bytes)| bytes).sum::<usize>(), 0);
        for command in commands {
            let decision = match &mut state.prediction {
                Some(prediction) if round.is_current && earlier_bytes + bytes < MAX_PENDING_BYTES => {
                    state.last_number += 1;
                    prediction.run(round, &command, state.last_number)
                }
                _ => Decision::Later,
            };
            if let Decision::Result(result) = &decision {
                bytes += result.bytes.len();
            }
            round.progress.decided(round.call, command.place, decision);
        }
        state.pending.extend((bytes > 0).then_some((round.number, bytes)));
    }

    fn all_ended(&self, _: u64) {}

    fn decides_in(&self, _: u32) -> bool {
        true
    }
}

impl<V: Value> Prediction<V> {
    /// Runs a command, whose result gets `number`.
    fn run(&mut self, round: &RoundBasis, command: &EncodedCandidate, number: u64) -> Decision<Vec<u8>> {
        let decoded = catch_panic(|| read_command::<V>(command.schema, &command.payload).map_err(|it| it.to_string()));
        let decoded = match decoded.and_then(|decoded| decoded) {
            Ok(decoded) => decoded,
            Err(reason) => return Decision::Malformed(reason),
        };
        let (version, term, hooks) = (round.version, round.term, round.source.hook_queue());
        let host = LeaderHost { is_hooked: hooks.is_some(), ..LeaderHost::default() };
        let context = Context::new(round.log_time, number, round.source.environment());
        let run = |context: &Context<'_>| -> Result<Option<(V, Outcome)>, String> {
            let mut next = self.value.clone();
            let reply = next.command_in(context, decoded);
            let (kept, ran) = (keep_reply::<V>(command.schema, &reply)?, V::ran(&reply));
            Ok(write(&next, version)?.map(|(next, pieces)| (next, Outcome { kept, ran, pieces: Some(pieces) })))
        };
        let (next, outcome) = match host.run(&context.with_term(term).with_version(version), run) {
            Err(reason) => {
                round.progress.hand_over();
                return Decision::Elsewhere(reason);
            }
            Ok(Ok(None)) => return Decision::TooEarly,
            Ok(Ok(Some((next, outcome)))) => (Some(next), outcome),
            Ok(Err(message)) => (None, Outcome { kept: message.into(), ran: true, pieces: None }),
        };
        let mut bytes = Writer::default();
        outcome.write(&mut bytes);
        let result = LeaderResult { version, term, chain: Some((self.number, number)), bytes: bytes.into_bytes() };
        // A larger result is refused, so the next command must not build on it.
        if result.bytes.len() + command.payload.len() <= MAX_DECIDED_BYTES {
            self.number = number;
            if let Some(next) = next {
                self.value = next;
                hooks.inspect(|hooks| hooks.keep_told(number, host.told.into_inner()));
            }
        }
        Decision::Result(result)
    }
}

/// Encodes the next value, and also returns it as the replicas will read it. Returns `None` if `version` would lose a
/// part of it.
fn write<V: Value>(value: &V, version: u32) -> Result<Option<(V, Vec<Bytes>)>, String> {
    let parts = V::PARTS.filter(|parts| parts.covers(version) && version < parts.state.facts().changed);
    if parts.is_some_and(|parts| matches!(parts.state.write(version, value), Err(ConversionError::TooOld { .. }))) {
        return Ok(None);
    }
    let mut pieces = Vec::new();
    match write_snapshot(value, version, &mut PieceWriter::to_list(&mut pieces)) {
        Ok(true) => {}
        Err(error) if version == V::VERSION => return Err(error.to_string()),
        _ => return Ok(None),
    }
    // An unreadable result would stop all replicas.
    let unreadable = |error| format!("the next value could not be read back: {error}");
    let next = read::<V>(version, pieces.clone()).map_err(unreadable)?;
    Ok(Some((next, pieces.into_iter().map(Bytes::from).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_has_these_bytes() {
        let mut writer = Writer::default();
        Outcome { kept: "ok".into(), ran: true, pieces: Some(vec!["a".into(), "bc".into()]) }.write(&mut writer);
        let bytes = writer.into_bytes();
        assert_eq!(bytes, &b"\x02\0\0\0ok\x01\x01\x02\0\0\0\x01\0\0\0a\x02\0\0\0bc"[..]);
        let read = Outcome::read(&mut Reader::new(bytes, "test")).unwrap();
        assert_eq!((read.kept, read.pieces), ("ok".into(), Some(vec!["a".into(), "bc".into()])));
    }
}
