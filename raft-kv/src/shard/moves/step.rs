//! The message types for moving keys between shards: the steps of a move, the phases of a shard, and the progress of
//! copying. `ownership.rs` applies the steps.
//!
//! A *workflow* moves a hash range from a *source* shard to a *target* shard. It copies the keys in chunks, in several
//! passes called *rounds*. Round 0 copies all keys, and each later round copies the keys that have changed meanwhile.

use std::fmt;
use std::time::Duration;

use crate::hash::HashRange;

/// The maximum amount by which the source's *log time* (its group's replicated clock) may be ahead of the target's. If
/// it is further ahead, the target refuses `Step::Own`.
pub(super) const MAX_TIME_JUMP: Duration = Duration::from_secs(60);

rafted_value::messages! {
    /// The id of a shard. Each shard belongs to a *keyspace*, a named set of keys. Keyspace numbers and shard numbers
    /// are never reused.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub struct ShardId {
        /// The log index of the command that created the keyspace.
        pub keyspace: u64,
        /// The shard's number in its keyspace.
        pub shard: u64,
    }

    /// The range that a shard owns, and a number, `since`, that shows how recent this ownership is. If a hash has moved
    /// from one shard to another, the later owner has the higher `since`. If two shards have the same `since`, their
    /// ranges do not overlap.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub struct Tenure {
        /// The number of the last workflow that has ended at the shard. If no workflow has ended there yet, this is
        /// `ShardId::keyspace`. That number is lower than all workflow numbers in the keyspace.
        pub since: u64,
        /// The hash range that the shard owns.
        pub range: HashRange,
    }

    /// A hash range that moves from one shard to another.
    #[derive(Copy, Eq)]
    pub struct Transfer {
        /// The number of the workflow. It is higher than the numbers of all earlier workflows in the keyspace.
        pub workflow: u64,
        /// The range that moves.
        pub range: HashRange,
    }

    /// The progress of the target in receiving the keys of a move.
    #[derive(Eq, Default)]
    pub struct Progress {
        /// The current round.
        pub round: u32,
        /// The number of the next chunk.
        pub next_chunk: u32,
        /// The position at which the next chunk begins.
        pub cursor: Cursor,
    }

    /// A position within one round of copying keys.
    #[derive(Eq, Default)]
    pub enum Cursor {
        /// Before the first key.
        #[default]
        Start,
        /// After this key.
        Key(String),
        /// Within a key that is too large for one chunk.
        Within {
            /// The key.
            key: String,
            /// How many bytes of the key's encoded entry have been copied.
            offset: u64,
            /// A fingerprint of the key's encoded entry, to detect that the key has changed between two chunks.
            stamp: u64,
        },
        /// Within the session records, which let the target recognize retried commands. They are copied after the keys
        /// of the last round. The field identifies the last record that was copied, if any.
        Sessions(Option<(u128, u64)>),
        /// At the end.
        End,
        /// Within the receipts, which are the records of requests that have a name but no serial number. They are
        /// copied after the keys and before the session records. The field identifies the next receipt to copy, by its
        /// key and the hash of the request's name. It is `None` before the first receipt.
        Receipts(Option<(String, u128)>),
        /// At this key of the table of rows, which is copied after the receipts.
        Rows(Vec<u8>),
    }

    /// The state of the source when it stopped serving the moving range. Before the target serves the range, it must
    /// receive the whole last round. It must also advance its own `last_version` and log time to at least the values in
    /// this struct.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub struct Frozen {
        /// The last round.
        pub round: u32,
        /// An upper bound for the versions of all keys that the source has ever had.
        pub last_version: u64,
        /// The source's log time in milliseconds. The target must advance its own log time to at least this value, so
        /// that no request runs twice. The source may already have deleted its records of expired requests. With an
        /// earlier log time, the target would not see that those requests have expired, and would run their retries.
        pub log_time: u64,
    }

    /// The hash range that a shard owns, and the shard's role in a move.
    #[derive(Eq, Default)]
    pub enum Phase {
        /// The shard owns nothing yet.
        #[default]
        Fresh,
        /// The shard owns a range and serves it.
        Serving {
            /// The hash range that the shard owns.
            own: HashRange,
        },
        /// The shard is the target of a move, and keeps serving the range that it already owns.
        Receiving {
            /// The range that the shard already owns, if any.
            own: Option<HashRange>,
            /// The range that the shard is receiving.
            transfer: Transfer,
            /// The progress of the copy.
            progress: Progress,
        },
        /// The shard is the source of a move. It still serves its whole range, and records which of the moving keys
        /// change.
        Sending {
            /// The range that the shard owns, including the moving range.
            own: HashRange,
            /// The range that will move.
            transfer: Transfer,
            /// The current round.
            round: u32,
        },
        /// The shard is the source of a move that is about to end. It serves only the keys that do not move.
        Frozen {
            /// The range that the shard owned before the move, including the moving range.
            own: HashRange,
            /// The moving range. The shard gets it back only if the move is aborted.
            transfer: Transfer,
            /// The current round, which is the last one.
            round: u32,
        },
        /// The shard owns nothing any more.
        Dropped,
    }

    /// A step in changing the range that a shard owns. Each step is committed to the shard's log.
    #[derive(Copy, Eq)]
    pub enum Step {
        /// Makes the shard the first owner of a range.
        Serve {
            /// The id of this shard.
            id: ShardId,
            /// The hash range that the shard owns.
            range: HashRange,
        },
        /// Prepares the target for a move.
        Receive {
            /// The id of this shard.
            id: ShardId,
            /// The range that the shard will receive.
            transfer: Transfer,
        },
        /// Makes the target the owner of the range that it has received.
        Own {
            /// The workflow.
            workflow: u64,
            /// The state of the source when it stopped serving the range.
            frozen: Frozen,
        },
        /// Makes the target discard the copied keys, and refuse `Own` for this workflow from now on.
        Abandon {
            /// The workflow.
            workflow: u64,
        },
        /// Makes the source record which keys change.
        Send {
            /// The range that will move.
            transfer: Transfer,
        },
        /// Begins a round that copies the keys that have changed.
        Round {
            /// The workflow.
            workflow: u64,
            /// The number of the new round. The target must have received all of the previous round.
            round: u32,
        },
        /// Makes the source stop serving the range that moves.
        Freeze {
            /// The workflow.
            workflow: u64,
            /// The latest round that the target has received completely.
            finished: u32,
        },
        /// Lets the source serve the range again.
        Unfreeze {
            /// The workflow.
            workflow: u64,
        },
        /// Makes the source remove the range that has moved.
        Drop {
            /// The workflow.
            workflow: u64,
            /// The shard number of the target. The source redirects requests for the moved range to that shard.
            target: Option<u64>,
        },
        /// Frees some of the memory that removed keys still use.
        Sweep,
        /// Closes the shard, because its keyspace was deleted.
        Close {
            /// The id of the keyspace, so that a shard of another keyspace cannot be closed by mistake.
            keyspace: u64,
        },
    }

    /// How a workflow ended at a shard.
    #[derive(Copy, Eq)]
    pub enum Ending {
        /// The shard owns the range that it has received.
        Owned,
        /// The shard has refused the range.
        Abandoned,
        /// The shard keeps the range, because the move was aborted.
        Unfrozen,
        /// The shard has removed the range that had moved.
        Dropped,
    }

    /// Why a step was refused. The shard has not changed.
    #[derive(Eq, thiserror::Error)]
    pub enum StepRefused {
        /// The workflow has ended at this shard, or the shard has seen a newer workflow.
        #[error("workflow {workflow} has ended: the shard has seen workflow {highest}{}", ending_text(*ending))]
        Gone {
            /// The workflow of the step.
            workflow: u64,
            /// The highest workflow number that the shard has seen.
            highest: u64,
            /// How the workflow `highest` ended at this shard; `None` if it is still running.
            ending: Option<Ending>,
        },
        /// The step is not allowed in the shard's current phase.
        #[error("the step `{step}` is not allowed now: the shard {phase}")]
        WrongPhase {
            /// The step.
            step: Step,
            /// The phase of the shard.
            phase: Box<Phase>,
        },
        /// The step is for another shard or keyspace.
        #[error("the step `{step}` is for a different shard than {}", shard_text(*id))]
        WrongShard {
            /// The step.
            step: Step,
            /// The id of this shard.
            id: Option<ShardId>,
        },
        /// The chunk does not begin where the previous chunk ended.
        #[error("chunk {chunk} of round {round} is out of order: the shard {phase}")]
        WrongChunk {
            /// The round of the chunk.
            round: u32,
            /// The number of the chunk.
            chunk: u32,
            /// The phase of the shard.
            phase: Box<Phase>,
        },
        /// The log time of the source is so far ahead that the source's clock must be wrong. The target refuses to
        /// advance its own log time that far.
        #[error(
            "the source shard's log time ({source_time} ms) is more than {MAX_TIME_JUMP:?} ahead of this shard's \
             ({log_time} ms): stop all nodes, then start them, so that their times agree"
        )]
        TooFarAhead {
            /// The shard's log time in milliseconds.
            log_time: u64,
            /// The log time of the source in milliseconds.
            source_time: u64,
        },
        /// The chunk cannot be decoded, or it uses a version of the value type that this program does not know.
        #[error("the chunk cannot be read: {reason}")]
        Unreadable {
            /// The reason.
            reason: String,
        },
        /// The shard has a checkpoint (a copy of its keys at one moment). The shard's keys can move only after all its
        /// checkpoints are deleted.
        #[error("the keys cannot move while a backup reads them")]
        HasCheckpoint,
        /// The range cannot be frozen before another round has copied the changed rows.
        #[error("too many changed rows are left to copy")]
        HasBacklog,
    }
}

impl fmt::Display for Phase {
    /// Writes a phrase that follows the words "the shard" in error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fresh => f.write_str("owns nothing yet"),
            Self::Serving { own } => write!(f, "owns {own}"),
            Self::Receiving { transfer, .. } => write!(f, "is receiving {transfer}"),
            Self::Sending { transfer, .. } => write!(f, "is sending {transfer}"),
            Self::Frozen { transfer, .. } => write!(f, "has stopped serving {transfer}"),
            Self::Dropped => f.write_str("owns nothing any more"),
        }
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in workflow {}", self.range, self.workflow)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Serve { range, .. } => write!(f, "serve {range}"),
            Self::Receive { transfer, .. } => write!(f, "receive {transfer}"),
            Self::Own { workflow, .. } => write!(f, "own the range of workflow {workflow}"),
            Self::Abandon { workflow } => write!(f, "abandon workflow {workflow}"),
            Self::Send { transfer } => write!(f, "send {transfer}"),
            Self::Round { workflow, round } => write!(f, "begin round {round} of workflow {workflow}"),
            Self::Freeze { workflow, .. } => write!(f, "freeze for workflow {workflow}"),
            Self::Unfreeze { workflow } => write!(f, "unfreeze for workflow {workflow}"),
            Self::Drop { workflow, .. } => write!(f, "drop the range of workflow {workflow}"),
            Self::Sweep => f.write_str("sweep"),
            Self::Close { keyspace } => write!(f, "close for keyspace {keyspace}"),
        }
    }
}

/// Returns the last part of the message of the `Gone` error. The text contains the exact name of the `Ending` variant,
/// because programs may search the message for that name.
fn ending_text(ending: Option<Ending>) -> String {
    ending.map(|ending| format!(" ({ending:?})")).unwrap_or_default()
}

fn shard_text(id: Option<ShardId>) -> String {
    id.map_or_else(|| "this one, which has no number yet".to_owned(), |id| format!("this one, {}", id.group()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::KeyHash;

    #[test]
    fn refused_steps_have_readable_messages() {
        let range = HashRange::new(KeyHash(1), KeyHash(2)).unwrap();
        let (step, transfer) = (Step::Unfreeze { workflow: 7 }, Transfer { workflow: 8, range });
        let phase = Box::new(Phase::Sending { own: HashRange::ALL, transfer, round: 0 });
        let id = Some(ShardId { keyspace: 3, shard: 4 });
        let table = [
            (
                StepRefused::Gone { workflow: 7, highest: 8, ending: Some(Ending::Owned) },
                "workflow 7 has ended: the shard has seen workflow 8 (Owned)",
            ),
            (
                StepRefused::WrongPhase { step, phase },
                "the step `unfreeze for workflow 7` is not allowed now: the shard is sending \
                 00000001..=00000002 in workflow 8",
            ),
            (
                StepRefused::WrongShard { step: Step::Sweep, id },
                "the step `sweep` is for a different shard than this one, kv.3.4",
            ),
        ];
        for (refused, text) in table {
            assert_eq!(refused.to_string(), text);
        }
    }
}
