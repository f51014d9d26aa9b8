//! A proposal is a command in flight at the leader. It carries the channel for its reply, and a reservation. The
//! reservation counts towards the replica's limits on the number and size of commands in flight.
//!
//! A value may have a `Decider`: user code on the leader that can compute a command's result in advance. The leader
//! then proposes a *decision*, which contains that result, in place of the command. The decider handles the commands in
//! numbered *rounds* (`decisions.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use checked_locks::AtomicUsize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::error::{CommandError, NotHappened, UnknownOutcome};
use crate::status::{Member, ReplicaId};

/// Why a proposal did not return a reply.
#[derive(Debug, Clone, PartialEq)]
pub enum ProposeError {
    /// This replica does not lead, and did not append the command.
    NotLeader {
        /// The leader that this replica knows.
        leader: Option<(ReplicaId, Member)>,
    },
    /// The command was refused or has failed, or its outcome is unknown.
    Command(CommandError),
}

impl From<CommandError> for ProposeError {
    fn from(error: CommandError) -> Self {
        Self::Command(error)
    }
}

pub(super) fn refused(reason: NotHappened) -> ProposeError {
    CommandError::NotHappened(reason).into()
}

pub(super) fn unknown(reason: UnknownOutcome) -> ProposeError {
    CommandError::Unknown(reason).into()
}

/// Returns the error for a command that this program cannot read.
pub(super) fn unreadable(error: &dyn std::fmt::Display) -> NotHappened {
    NotHappened::Malformed(format!("this node cannot read the command: {error}"))
}

pub(crate) struct Proposal {
    pub(crate) command: Bytes,
    pub(crate) reply: Reply,
    /// The term in which the leader verified that all members can read this command.
    pub(crate) admitted_in: Option<u64>,
    /// The command that the caller sent, if `command` has been replaced with a decision.
    pub(crate) original: Option<Bytes>,
    /// If the command's previous decision was rejected, this is the round of that decision. The command must then be
    /// decided again. The value rejects a decision that is outdated by the time it is applied. The leader rejects a
    /// decision that would exceed the limit on the bytes in flight.
    pub(crate) rejected_in: Option<u64>,
    /// If the command has no id of its own, this number is passed to the decider as its id. The number is 0 until the
    /// command first reaches the decider.
    pub(crate) number: u128,
}

impl Proposal {
    pub(crate) fn new(command: Bytes, reply: Reply) -> Self {
        Self { command, reply, admitted_in: None, original: None, rejected_in: None, number: 0 }
    }
}

/// The channel for the outcome of a command, and the reservations that are held until the outcome is sent.
pub(crate) struct Reply {
    pub(crate) caller: oneshot::Sender<Result<Bytes, ProposeError>>,
    pub(crate) _reservation: Reservation,
    /// The bytes reserved for the decision, which is kept in memory in addition to the original command.
    pub(crate) decision_bytes: Option<OwnedSemaphorePermit>,
}

impl Reply {
    pub(crate) fn send(self, outcome: Result<Bytes, ProposeError>) {
        let Self { caller, _reservation: room, decision_bytes } = self;
        // Release the reservations first, because the caller may send its next command immediately.
        drop((room, decision_bytes));
        // This fails if the caller has cancelled the command.
        let _ = caller.send(outcome);
    }

    /// Reports that the command has not run.
    pub(crate) fn refuse(self, reason: NotHappened) {
        self.send(Err(refused(reason)));
    }
}

/// One command's reservation in a replica's [`Limits`]. Dropping it releases the reservation.
pub(crate) struct Reservation {
    in_flight: Arc<AtomicUsize>,
    _bytes: OwnedSemaphorePermit,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Limits the number and total size of the commands in flight at one replica. A command is in flight from its arrival
/// until its reply. The maximum number is an argument of [`Limits::take`], because the group's settings can change it.
pub(crate) struct Limits {
    in_flight: Arc<AtomicUsize>,
    bytes: Arc<Semaphore>,
}

/// The maximum total size of the commands in flight at one replica.
const MAX_BYTES_IN_FLIGHT: usize = 64 << 20;

impl Limits {
    pub(crate) fn new() -> Self {
        Self { in_flight: Arc::default(), bytes: Arc::new(Semaphore::new(MAX_BYTES_IN_FLIGHT)) }
    }

    /// Returns the semaphore for the byte limit, which has one permit per free byte.
    pub(crate) fn bytes(&self) -> Arc<Semaphore> {
        self.bytes.clone()
    }

    /// Whether any command is in flight.
    pub(crate) fn has_in_flight(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) > 0
    }

    /// Reserves room for one command of `bytes` bytes. Returns `None` if a limit is reached.
    pub(crate) fn take(&self, bytes: usize, max_commands: usize) -> Option<Reservation> {
        let bytes = u32::try_from(bytes).ok()?;
        let bytes = self.bytes.clone().try_acquire_many_owned(bytes).ok()?;
        let one_more = |count: usize| (count < max_commands).then(|| count + 1);
        self.in_flight.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more).ok()?;
        Some(Reservation { in_flight: self.in_flight.clone(), _bytes: bytes })
    }
}
