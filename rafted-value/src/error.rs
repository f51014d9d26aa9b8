//! The error types. If a request fails, its error says whether the request may have been carried out anyway.
//!
//! After [`NotHappened`], the request was not carried out, and will not be: it is safe to send it again. After
//! [`UnknownOutcome`], the request may have been carried out, or may still be carried out later.

mod export;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

pub use self::export::{ExportError, ImportError};
#[doc(inline)]
pub use crate::blocks::FileError;
pub use crate::config::ConfigError;
use crate::status::{LogPosition, ReplicaId};
use crate::value::LogTime;
pub use crate::value::UpgradeError;
pub use crate::value::snapshot_pieces::PieceError;
#[doc(inline)]
pub use crate::value::wire::WireError;

/// Why there is no reply to a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The command did not run and will not run: it is safe to send it again.
    #[error("the command did not happen: {0}")]
    NotHappened(NotHappened),
    /// The command may have run, or may still run.
    #[error("the command may or may not have happened: {0}")]
    Unknown(UnknownOutcome),
    /// The code of your `Value` type did not recognize the command, or panicked. Every replica runs the command, so
    /// such a panic happens on all of them.
    #[error("the value's code failed: {0}")]
    Failed(String),
}

versioned_types::from_causes!(CommandError: NotHappened(NotHappened), Unknown(UnknownOutcome));

/// Why there is no answer to a query. A query changes nothing, so it is always safe to send it again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The query could not be answered now.
    #[error("the query was not answered: {0}")]
    NotHappened(NotHappened),
    /// The value's code panicked, or did not recognize the query.
    #[error("the value's code failed: {0}")]
    Failed(String),
}

versioned_types::from_causes!(QueryError: NotHappened(NotHappened));

/// Rounds a time up to milliseconds, so that a message shows `5s` instead of `4.999322974s`.
fn whole_millis(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

/// Why a request was not carried out, and will not be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotHappened {
    /// No leader was found before the deadline.
    #[error(
        "no leader of group {group} could be reached within {:?}; retry, or see the group's status",
        whole_millis(*.waited)
    )]
    NoLeader {
        /// The group.
        group: String,
        /// How long the client searched for a leader.
        waited: Duration,
    },
    /// The command, the query or its answer is too large.
    #[error(
        "the request or its answer has {bytes} bytes, and at most {max_bytes} are allowed; split it, or see the \
         group's settings"
    )]
    TooLarge {
        /// The size of the request or answer.
        bytes: usize,
        /// The maximum allowed size.
        max_bytes: usize,
    },
    /// Too many requests are waiting for their replies, at the group's leader or in this process.
    #[error(
        "group {group} or this process cannot take the request in time, because {queued} requests are in flight or \
         waiting; retry later"
    )]
    Overloaded {
        /// The group.
        group: String,
        /// How many requests are waiting.
        queued: usize,
    },
    /// The replica has stopped, or this node has no replica of the group.
    #[error("group {group} is not served here: {reason}")]
    Stopped {
        /// The group.
        group: String,
        /// The reason.
        reason: String,
    },
    /// The leader's disk is full. Commands that were already acknowledged are safe.
    #[error("the disk of the leader of group {group} is full; free space there, or move the leader")]
    DiskFull {
        /// The group.
        group: String,
    },
    /// The group does not accept commands of this version yet. A command's *version* identifies its encoding.
    ///
    /// This error has two possible causes. A member may run a program that cannot read this version. Or the upgrade
    /// that introduces the version is not *released* (finalized) yet, and can still be rolled back ([`Forms`]).
    ///
    /// [`Forms`]: crate::Forms
    #[error(
        "group {group}: {}{}",
        match lagging.as_slice() {
            [] => format!(
                "the nodes do not accept commands of version {version} during a hold, or before their upgrade is \
                 released; end the hold if there is one"
            ),
            _ => format!("members {lagging:?} do not support command version {version} yet; upgrade them"),
        },
        readable.map(|readable| format!(", or send version {readable}")).unwrap_or_default()
    )]
    VersionNotReadable {
        /// The group.
        group: String,
        /// The command's version.
        version: u32,
        /// The newest version that every member is known to support, if there is one.
        readable: Option<u32>,
        /// The nodes that may be unable to read the command's version: they run an older program, or have not yet
        /// reported which versions they support. The list is empty if all members can read the version. In that case,
        /// the group accepts the version once the cluster's upgrade is released (finalized).
        lagging: Vec<String>,
    },
    /// The command's expiry time is too far ahead. The sender gives each command an expiry time, and the group
    /// remembers the command until then, to detect retries. This command's expiry time is hours ahead of the group's
    /// own clock, so either the sender's clock or the group's clock is wrong.
    #[error(
        "the command is valid until {not_after}, which is hours ahead of the time of group {group} ({log_time}): \
         an expiry time may be at most 2 h ahead; if you did not choose it, \
         correct the sender's clock, or the clocks of the group's nodes"
    )]
    TooFarAhead {
        /// The group.
        group: String,
        /// The group's time.
        log_time: LogTime,
        /// The time until which the group would have to remember the command.
        not_after: LogTime,
    },
    /// The query set a maximum age for its answer. The query timed out before the member could confirm that its value
    /// is recent enough.
    #[error(
        "this member of group {group} could not confirm within {waited:?} that its data is at most {max:?} \
         old; retry, or accept older data"
    )]
    Stale {
        /// The group.
        group: String,
        /// How old the answer may be.
        max: Duration,
        /// How long the member tried to confirm that its value is recent enough.
        waited: Duration,
    },
    /// The request cannot be encoded, or the caller's types differ from those of the group.
    #[error("{0}")]
    Malformed(String),
}

/// Why it is not known whether a command ran.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownOutcome {
    /// There was no reply before the deadline.
    #[error("no reply within {:?}", whole_millis(*.0))]
    Timeout(Duration),
    /// The group no longer remembers whether the command ran.
    #[error(
        "the group no longer remembers whether the command ran{}",
        log_time.map(|time| format!(" (the group's time is {time})")).unwrap_or_default()
    )]
    Expired {
        /// The group's time, if the group has reported it. A client can use this time to compensate for an error in its
        /// own clock: see [`ClientSession::learn_from`](crate::requests::ClientSession::learn_from).
        log_time: Option<LogTime>,
    },
    /// The command ran, but its reply is no longer kept, or was too large to be kept or sent.
    #[error("the command ran, but its reply is no longer kept or is too large to send; query the value for the result")]
    ReplyGone,
    /// The command was sent, and then the connection was lost or the replica stopped.
    #[error("{0}")]
    Interrupted(String),
}

impl CommandError {
    /// Whether the command may have run.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Whether the command did not run, and may succeed if you send it again later as a new command.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NotHappened(reason) if reason.is_retryable())
    }
}

impl QueryError {
    /// Whether the same query may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NotHappened(reason) if reason.is_retryable())
    }
}

impl NotHappened {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::TooLarge { .. } | Self::Malformed(_))
    }

    pub(crate) fn stopped(group: &str, reason: impl ToString) -> Self {
        Self::Stopped { group: group.to_owned(), reason: reason.to_string() }
    }
}

/// Why a membership change or a leadership transfer failed in a standalone group (one that runs without `raft-fleet`).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The node is already a voting member.
    #[error("{name} is a member already; there is nothing to do")]
    AlreadyJoined {
        /// The node.
        name: String,
    },
    /// The node is not a member.
    #[error("{name} is not a member; the members are {members:?}")]
    NotMember {
        /// The node that was named.
        name: String,
        /// The nodes that are members.
        members: Vec<String>,
    },
    /// The member does not vote yet, so it cannot lead.
    #[error("{name} does not vote yet; wait until it has caught up with the log")]
    NotVoter {
        /// The node.
        name: String,
    },
    /// Another membership change is in progress. That change may have been interrupted because its leader failed. In
    /// that case, the next request for any membership change completes it.
    #[error("another membership change is in progress; retry soon")]
    ChangeInProgress,
    /// After the change, too few voters would be reachable and up to date to form a majority.
    #[error(
        "after the change, only {answering} of {voters} voters would be reachable and up to date, but {needed} are \
         needed; bring the others back first"
    )]
    WouldBreakQuorum {
        /// How many of the future voters are reachable and up to date.
        answering: usize,
        /// How many voters must be reachable and up to date.
        needed: usize,
        /// How many members would vote after the change.
        voters: usize,
    },
    /// The member cannot be removed, because it is the leader or the only member.
    #[error("{name} is the leader; transfer the leadership first")]
    IsLeader {
        /// The node.
        name: String,
    },
    /// The member has not answered for a while, or the node to be added did not answer.
    #[error("{name} does not answer ({}); check that it runs and can be reached", silence(*silent_for))]
    Unresponsive {
        /// The node.
        name: String,
        /// How long the node has been silent, if known.
        silent_for: Option<Duration>,
    },
    /// The target of a leadership transfer did not catch up with the log in time.
    #[error("{name} is missing {entries} entries; retry when it has caught up")]
    Behind {
        /// The node.
        name: String,
        /// How many entries the node is missing.
        entries: u64,
    },
    /// A later request replaced or cancelled this one. This happens in two cases. A leadership transfer is replaced by
    /// a later transfer. A request to add a member is cancelled by a later request that removes that member.
    #[error("a later request replaced or cancelled this one")]
    Superseded,
    /// During a leadership transfer, a different member than the requested one was elected.
    #[error("{name} was elected leader meanwhile; repeat the request")]
    LedByAnother {
        /// The leader.
        name: String,
    },
    /// The members were not changed.
    #[error("the members were not changed: {0}")]
    NotHappened(NotHappened),
    /// The members may or may not have been changed: query the status, or repeat the request.
    #[error("the members may or may not have been changed: {0}; repeat the request")]
    Unknown(UnknownOutcome),
}

versioned_types::from_causes!(MembershipError: NotHappened(NotHappened), Unknown(UnknownOutcome));

fn silence(silent_for: Option<Duration>) -> String {
    silent_for.map_or_else(|| "it has never answered".to_owned(), |silent| format!("for {silent:?}"))
}

impl MembershipError {
    /// Whether the change may have been made, or may still be made later.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Whether the error shows that an earlier request has already made the change.
    pub(crate) fn is_already_done(&self) -> bool {
        matches!(self, Self::AlreadyJoined { .. } | Self::NotMember { .. })
    }

    /// Whether the same change may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::ChangeInProgress | Self::WouldBreakQuorum { .. } | Self::NotVoter { .. } => true,
            Self::Unresponsive { .. } | Self::Behind { .. } | Self::LedByAnother { .. } => true,
            Self::NotHappened(reason) => reason.is_retryable(),
            Self::AlreadyJoined { .. } | Self::NotMember { .. } | Self::IsLeader { .. } => false,
            Self::Superseded | Self::Unknown(_) => false,
        }
    }
}

/// Why the members of a group were not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
    /// Only the leader changes members.
    #[error("this replica is not the leader; the leader is {leader:?}")]
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// The membership differs from the one for which this change was planned, or another change is not complete yet.
    #[error("the change was planned for the membership at {expected:?}, but it is now at {found:?}; plan again")]
    Changed {
        /// The log position of the membership on which the change was based.
        expected: Option<LogPosition>,
        /// The log position of the current membership.
        found: Option<LogPosition>,
    },
    /// The change is outdated: the group has already applied another change, which was planned more recently.
    #[error("the change was planned at index {given}, but a newer change from index {taken} was made; plan again")]
    Outdated {
        /// The log index at which this change was planned. Another Raft group plans this group's membership changes,
        /// and the index refers to that other group's log. In `raft-fleet`, the other group is the one that manages the
        /// cluster.
        given: u64,
        /// The log index at which the most recently applied change was planned. It refers to the same log as `given`.
        taken: u64,
    },
    /// The change would leave no voter, or names a replica that is not a member.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The outcome is not known: check the members.
    #[error("the change may or may not have been made: {0}")]
    Unknown(String),
}

/// Why the data of a member was not deleted.
#[derive(Debug, thiserror::Error)]
pub enum DeleteError {
    /// The member has not been removed from its group, so the group may still need the member's data.
    #[error(
        "this node is still a member of group {group}, as far as it knows; remove it first, through another member"
    )]
    NotRemoved {
        /// The group.
        group: String,
    },
    /// The storage failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Why a group could not be initialized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitializeError {
    /// The replica already has a log.
    #[error("the group has members already")]
    AlreadyInitialized,
    /// The list of members is not allowed.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The storage failed.
    #[error("{0}")]
    Storage(String),
}

/// Why a replica or store did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A snapshot is missing or damaged, and the log no longer has the entries from which it could be rebuilt.
    #[error(
        "group {group}: {reason}; the replica's data is damaged: keep its directory; if other nodes have the data, \
         start with an empty one, so that the node joins as a new member"
    )]
    Damaged {
        /// The group.
        group: String,
        /// A description of the damage.
        reason: String,
    },
    /// This program is too old to read the stored data, has other types, or lacks some code that the data needs.
    #[error(
        "group {group}: this program cannot use the stored data: {reason}. Nothing is damaged: keep the data, and \
         run the program that wrote it. After a rollback, run the newer program again"
    )]
    Unreadable {
        /// The group.
        group: String,
        /// Which log entry or snapshot cannot be read, and which version this program would have to support.
        reason: String,
    },
    /// The replica is already running in this process.
    #[error("replica {replica} of group {group} is already running; shut it down first")]
    Running {
        /// The group.
        group: String,
        /// The replica.
        replica: ReplicaId,
    },
    /// The group has removed this replica, and a removed replica cannot rejoin.
    #[error(
        "replica {replica} was removed from group {group}; delete it with Store::remove_replica, so that the node can \
         join as a new member"
    )]
    Removed {
        /// The group.
        group: String,
        /// The replica.
        replica: ReplicaId,
    },
    /// openraft returned an error.
    #[error("group {group} did not start: {reason}")]
    Raft {
        /// The group.
        group: String,
        /// The error's text.
        reason: String,
    },
    /// A setting or argument is not valid, or the value's types differ from those of the stored data.
    #[error("{0}")]
    Invalid(String),
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The operating system returned an error.
    #[error("{path}: {error}; {advice}", path = path.display(), advice = crate::disk::advice(error))]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error.
        error: io::Error,
    },
    /// Another process uses the directory.
    #[error("{path} is in use by another process; stop that one, or give each node its own directory", path = path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to another node.
    #[error("{path} belongs to node {found}, this node is named {given}; give the node its own directory", path = path.display())]
    WrongName {
        /// The directory.
        path: PathBuf,
        /// The node to which the directory belongs.
        found: String,
        /// The node that tried to open the directory.
        given: String,
    },
    /// The directory was restored from an older copy of itself. So it is missing votes and entries on which other
    /// members rely.
    #[error(
        "{path} was rolled back to an older copy (other members have already received newer data from it); \
         wipe it so that the node joins as a new member",
        path = path.display()
    )]
    RolledBack {
        /// The directory.
        path: PathBuf,
    },
    /// A file is damaged, or a newer program wrote it.
    #[error(
        "{file}, byte {offset}: {reason}; keep this directory; if other nodes have the data, start with an empty one, \
         so that the node joins as a new member",
        file = file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// The position in the file, in bytes.
        offset: u64,
        /// A description of the damage.
        reason: String,
    },
    /// Another version of the program wrote the file.
    #[error("{file} has format {found}, but this program supports {known}: use a matching program; nothing is damaged", file = file.display())]
    OtherFormat {
        /// The file.
        file: PathBuf,
        /// The file's format.
        found: u8,
        /// The format that this program reads.
        known: u8,
    },
    /// The log returned an error.
    #[error("{path}: {reason}", path = path.display())]
    Log {
        /// The log's directory.
        path: PathBuf,
        /// The error's text, with file and offset.
        reason: String,
    },
}
