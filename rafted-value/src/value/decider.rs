//! A *decider* is code that runs only on the leader, before a command is appended to the log.
//!
//! ```text
//!   command ---> decider, on the leader ---> log ---> Value::command, on every replica
//!                   ^                                    |
//!                   '------ Context::decide_again -------'
//! ```
//!
//! [`Value::command`] runs on every replica, and again after a restart, so it must be pure. A decider runs only on the
//! leader, so it may read a clock or draw random numbers. It *decides* a command: it computes the result in advance,
//! and replaces the command with a *decided command* that contains the result. The commands of one batch are decided
//! together, in a *round*.
//!
//! Some time passes before a decided command is applied, and other commands may change the value meanwhile. The value
//! must detect such a change. So a decided command must identify the state from which its result was computed, and
//! [`Value::command`] must compare that state with the current one. If the states differ, `Value::command` must change
//! nothing and call [`Context::decide_again`].

pub(crate) mod progress;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::progress::Progress;
use crate::codec::{Coded, Malformed, Reader, Writer};
use crate::value::conversions::write_command;
use crate::value::hook::ReadValue;
use crate::value::wire::encode_to_vec;
use crate::value::{Context, LogTime, Value, read_command};

/// The maximum size of an encoded command that a [`Decider`] produces: 8 MiB minus 64 KiB. The 64 KiB
/// leave room for the headers of a message between replicas.
pub const MAX_DECIDED_BYTES: usize = (8 << 20) - (64 << 10);

/// Decides a group's commands on the leader: computes the result of a command before the command is appended to the
/// log. Each replica has its own decider.
///
/// If you add a decider to an existing value, you must raise [`Value::VERSION`], because older programs cannot read
/// decided commands.
pub trait Decider<V: Value>: Send + Sync + 'static {
    /// Decides the commands of one round, and calls [`Round::decided`] for each command. The commands are in the order
    /// in which they will be appended to the log.
    ///
    /// Wrap code that may be slow in [`Round::run`]. If that code takes too long, the replica does not wait for it, but
    /// calls `decide` again with the remaining commands. When the slow code finally ends, `run` returns [`Late`]. Your
    /// call of `decide` should then return immediately.
    fn decide(&self, round: &Round<'_, V>, commands: Vec<Candidate<V::Command>>);

    /// Called when no round is pending, which means that the outcomes of all commands in all rounds are known. `round`
    /// is the number of the latest round. You can then drop any state that you have kept about pending commands, such
    /// as their predicted results.
    fn all_ended(&self, round: u64) {
        let _ = round;
    }

    /// Whether the program of the older `version` already had this decider. If so, commands are also decided while the
    /// group still writes that version, and [`Value::downgrade_command`] must convert the decided commands. Otherwise,
    /// commands bypass the decider during that time.
    fn decides_in(&self, version: u32) -> bool {
        let _ = version;
        false
    }
}

/// A command that waits for a decision.
#[derive(Debug)]
#[non_exhaustive]
pub struct Candidate<C> {
    /// The command's position in the round. Pass it to [`Round::run`] and [`Round::decided`].
    pub place: usize,
    /// Identifies the command. If the caller sent the command with a `CommandId`, this number is the same each time the
    /// command is decided, even after a retry by the caller.
    pub id: u128,
    /// The command, as its caller sent it.
    pub command: C,
    /// If an earlier decision on this command did not take effect, this is the number of the round that made that
    /// decision.
    pub rejected_in: Option<u64>,
}

/// The decision on a command.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision<C> {
    /// The command is written to the log as it is.
    Unchanged,
    /// The contained command is written to the log in place of the caller's command.
    Decided(C),
    /// The command cannot be decided yet. It is retried in a later round. By then, the commands before it may have been
    /// applied.
    Later,
    /// The command must wait for slow code that is still running in `Round::run`. That code may belong to this command
    /// or to an earlier one. The command is retried after a pause.
    Busy,
    /// The command cannot be decoded, so it does not run. The string is the reason.
    Malformed(String),
    /// This node cannot decide the command, so the command does not run. The string is the reason. To let another node
    /// try, call [`Round::hand_over`].
    Elsewhere(String),
    /// The command has run on the leader. It is written to the log together with this result.
    #[doc(hidden)]
    Result(LeaderResult),
    /// The command has run on the leader, but the round's version cannot hold its result.
    #[doc(hidden)]
    TooEarly,
}

/// The result of a command that has run on the leader ([`Value::RUNS_ON_LEADER`]).
///
/// Results of whole values form a chain, because each is based on its predecessor. If one does not take effect, for
/// instance as a duplicate, its successors are rejected. A container checks the basis of its results itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderResult {
    /// The version in which `bytes` are written.
    pub(crate) version: u32,
    /// The term in which the command has run. The result is rejected in an entry of another term.
    pub(crate) term: u64,
    /// For a whole value: the number of the preceding result, and the higher number of this one.
    pub(crate) chain: Option<(u64, u64)>,
    pub(crate) bytes: Bytes,
}

impl Coded for LeaderResult {
    fn write(&self, writer: &mut Writer) {
        writer.u32(self.version);
        writer.u64(self.term);
        self.chain.write(writer);
        writer.slice(&self.bytes);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self { version: reader.u32()?, term: reader.u64()?, chain: Coded::read(reader)?, bytes: reader.slice()? })
    }
}

impl LeaderResult {
    /// The size in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }
}

impl<C> Decision<C> {
    /// Converts the command in `Decided`, and keeps all other decisions as they are.
    pub(crate) fn try_map<D, E>(self, convert: impl FnOnce(C) -> Result<D, E>) -> Result<Decision<D>, E> {
        Ok(match self {
            Self::Unchanged => Decision::Unchanged,
            Self::Decided(command) => Decision::Decided(convert(command)?),
            Self::Later => Decision::Later,
            Self::Busy => Decision::Busy,
            Self::Malformed(reason) => Decision::Malformed(reason),
            Self::Elsewhere(reason) => Decision::Elsewhere(reason),
            Self::Result(result) => Decision::Result(result),
            Self::TooEarly => Decision::TooEarly,
        })
    }
}

/// A round, in which one batch of commands is decided. The resulting commands are written to the log together.
pub struct Round<'a, V> {
    pub(crate) basis: &'a RoundBasis,
    pub(crate) value: PhantomData<fn() -> V>,
}

/// The data of a round that does not depend on the type of the value.
#[derive(Clone)]
pub(crate) struct RoundBasis {
    pub(crate) source: Arc<dyn ReadValue>,
    pub(crate) number: u64,
    pub(crate) ended: u64,
    pub(crate) term: u64,
    /// The version in which the decided commands are written.
    pub(crate) version: u32,
    pub(crate) log_time: LogTime,
    pub(crate) is_current: bool,
    pub(crate) progress: Arc<Progress>,
    /// Identifies this call of `Decider::decide` within the round. If a call is too slow, the round continues with a
    /// new call that has the next number.
    pub(crate) call: u32,
}

/// The result of code that took too long in `Round::run`. The round has already continued without the command for which
/// the code ran.
#[derive(Debug)]
pub struct Late<T>(pub T);

impl<V: Value> Round<'_, V> {
    /// Returns the number of this round. Each replica counts its rounds from 1.
    pub fn number(&self) -> u64 {
        self.basis.number
    }

    /// Returns the number of the last round that has ended. All commands of that round and of earlier rounds have been
    /// applied or refused, so [`Round::read`] sees their results.
    pub fn ended(&self) -> u64 {
        self.basis.ended
    }

    /// Whether this decider has seen every command that is still waiting to be applied. If so, only those commands can
    /// change the value that [`Round::read`] sees. This is `false` if there may be unapplied commands that the decider
    /// has not seen, such as commands from earlier terms.
    pub fn is_current(&self) -> bool {
        self.basis.is_current
    }

    /// Returns the time on a monotonic clock. Use it only to measure durations.
    pub fn monotonic(&self) -> Duration {
        self.basis.progress.monotonic()
    }

    /// Returns a context for this round's commands. It has the value's environment, a term and a log time. The commands
    /// will get this term and log time, unless the leader changes.
    pub fn context(&self) -> Context<'_> {
        let RoundBasis { source, term, log_time, version, .. } = self.basis;
        Context::new(*log_time, 0, source.environment()).with_term(*term).with_version(*version)
    }

    /// Draws a random number.
    pub fn random(&self) -> u64 {
        crate::runtime::random()
    }

    /// Runs code that may be slow, for the command at position `place`. If the code takes too long, the round continues
    /// without the command, which is retried in a later round. In that case, the code still runs to its end, and this
    /// function returns [`Late`].
    pub fn run<T>(&self, place: usize, code: impl FnOnce() -> T) -> Result<T, Late<T>> {
        self.basis.progress.begin(self.basis.call, place);
        let result = code();
        if self.basis.progress.end(self.basis.call) { Ok(result) } else { Err(Late(result)) }
    }

    /// Records the decision on the command at position `place`.
    pub fn decided(&self, place: usize, decision: Decision<V::Command>) {
        let encoded = decision.try_map(|command| match self.basis.version {
            version if version == V::VERSION => encode_to_vec(&command).map_err(|error| error.to_string()),
            older => write_command::<V>(older, &command).ok_or_else(|| format!("version {older} cannot express it")),
        });
        let decision =
            encoded.unwrap_or_else(|error| Decision::Elsewhere(format!("the decision cannot be encoded: {error}")));
        self.basis.progress.decided(self.basis.call, place, decision);
    }

    /// Returns the decision for a container's result, which its command gets from [`Context::result`].
    #[doc(hidden)]
    pub fn result(&self, bytes: Vec<u8>) -> Decision<V::Command> {
        let RoundBasis { version, term, .. } = *self.basis;
        Decision::Result(LeaderResult { version, term, chain: None, bytes: bytes.into() })
    }

    /// Requests a transfer of the leadership to another replica. Use it when this program cannot decide a command.
    pub fn hand_over(&self) {
        self.basis.progress.hand_over();
    }

    /// Reads the replica's value. No command can be applied while `read` runs, so only copy the data that you need, and
    /// process it afterwards.
    pub fn read<T>(&self, read: impl FnOnce(&V) -> T) -> Option<T> {
        let (mut read, mut found) = (Some(read), None);
        self.basis.source.read_value(&mut |value, _| {
            if let (Some(value), Some(read)) = (value.downcast_ref(), read.take()) {
                found = Some(read(value));
            }
        })?;
        found
    }
}

/// A type-erased [`Decider`].
pub(crate) trait AnyDecider: Send + Sync {
    fn decide(&self, basis: &RoundBasis, commands: Vec<EncodedCandidate>);
    fn all_ended(&self, round: u64);
    fn decides_in(&self, version: u32) -> bool;
}

/// An encoded command that waits for a decision.
#[derive(Debug, Clone)]
pub(crate) struct EncodedCandidate {
    pub(crate) place: usize,
    pub(crate) id: u128,
    /// The `Value::VERSION` in whose format `payload` is encoded.
    pub(crate) schema: u32,
    pub(crate) payload: Bytes,
    pub(crate) rejected_in: Option<u64>,
}

pub(crate) struct TypedDecider<V>(pub(crate) Box<dyn Decider<V>>);

impl<V: Value> AnyDecider for TypedDecider<V> {
    fn decide(&self, basis: &RoundBasis, commands: Vec<EncodedCandidate>) {
        let round = Round { basis, value: PhantomData };
        let candidates = commands.into_iter().filter_map(|encoded| {
            let EncodedCandidate { place, id, schema, payload, rejected_in } = encoded;
            match read_command::<V>(schema, &payload) {
                Ok(command) => Some(Candidate { place, id, command, rejected_in }),
                Err(error) => {
                    round.decided(place, Decision::Malformed(error.to_string()));
                    None
                }
            }
        });
        let candidates = candidates.collect();
        self.0.decide(&round, candidates);
    }

    fn all_ended(&self, round: u64) {
        self.0.all_ended(round);
    }

    fn decides_in(&self, version: u32) -> bool {
        version == V::VERSION || self.0.decides_in(version)
    }
}
