//! Turns a batch of commands into log entries, and later delivers the result of each command to its caller.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::WriteResult;
use tokio::sync::mpsc;

use crate::config::MAX_ANSWER_BYTES;
use crate::error::{CommandError, NotHappened, UnknownOutcome};
use crate::raft::state_machine::Shared;
use crate::raft_types::{Applied, EntryData, Types};
use crate::replica::proposal::{Proposal, ProposeError, Reply, refused, unknown};
use crate::sessions::session_table::MAX_REMEMBERED;
use crate::sessions::{command_envelope, shared_entry};
use crate::status::ReplicaId;
use crate::value::LogTime;

/// The commands that were passed to openraft together, and whose outcomes are not known yet.
pub(super) struct Sent {
    /// The field `command` of each proposal is empty, because the entries have the commands now.
    proposals: Vec<Proposal>,
    /// The number of commands in each entry.
    counts: Vec<usize>,
}

impl Sent {
    pub(super) fn fail(self, error: &ProposeError) {
        self.proposals.into_iter().for_each(|proposal| proposal.reply.send(Err(error.clone())));
    }
}

/// Encodes the commands as log entries with the timestamp `now`. `may_share` says whether a command of a given version
/// may share an entry with other commands.
pub(super) fn into_entries(
    mut proposals: Vec<Proposal>,
    now: LogTime,
    may_share: impl Fn(u32) -> bool,
) -> (Vec<EntryData>, Sent) {
    let (mut entries, mut counts) = (Vec::new(), Vec::new());
    let mut rest = &mut proposals[..];
    while !rest.is_empty() {
        let count = shared_entry::count_for_entry(rest.iter().map(|proposal| &proposal.command[..]), &may_share);
        let (of_entry, after) = rest.split_at_mut(count);
        entries.push(EntryData(match of_entry {
            [single] => command_envelope::stamped(std::mem::take(&mut single.command), now),
            _ => shared_entry::encode(of_entry.iter().map(|proposal| &proposal.command[..]), now),
        }));
        of_entry.iter_mut().for_each(|proposal| proposal.command = Bytes::new());
        counts.push(count);
        rest = after;
    }
    (entries, Sent { proposals, counts })
}

/// Waits for the result of each entry, and answers the callers of its commands. The leader may have computed a
/// command's result in advance, and the value may have rejected that result as outdated. Such a command gets no answer
/// yet: it is sent to the channel `again` for another attempt. `round` is the number of this batch.
///
/// Returns how long this task has waited for the processor after the first entry was applied; `None` if the last
/// entry has failed.
pub(super) async fn deliver(
    shared: &Shared,
    mut results: impl Stream<Item = Result<WriteResult<Types>, Fatal<Types>>> + Unpin,
    Sent { proposals, counts }: Sent,
    (round, again): (u64, &mpsc::WeakUnboundedSender<Proposal>),
) -> Option<Duration> {
    let (mut proposals, mut delay) = (proposals.into_iter(), None);
    for count in counts {
        let (error, failed) = match results.next().await {
            Some(Ok(Ok(written))) => {
                // Measure only once: later readings would include the time that answering takes.
                delay.get_or_insert_with(|| shared.since_last_result());
                for (proposal, applied) in proposals.by_ref().take(count).zip(written.response) {
                    answer(shared, proposal, applied, (round, again));
                }
                continue;
            }
            Some(Ok(Err(error))) => (write_error(error), count),
            Some(Err(fatal)) => (interrupted(&fatal), proposals.len()),
            None => (unknown(UnknownOutcome::Interrupted("the replica stopped".into())), proposals.len()),
        };
        proposals.by_ref().take(failed).for_each(|proposal| proposal.reply.send(Err(error.clone())));
        if proposals.len() == 0 {
            return None;
        }
    }
    delay
}

fn answer(
    shared: &Shared,
    Proposal { reply, original, .. }: Proposal,
    applied: Applied,
    (round, again): (u64, &mpsc::WeakUnboundedSender<Proposal>),
) {
    if applied == Applied::Undecided
        && let Some((command, again)) = original.zip(again.upgrade())
    {
        let reply = Reply { decision_bytes: None, ..reply };
        // Sending fails only while the replica is stopping. The caller then gets an error that reports the stop.
        let _ = again.send(Proposal { rejected_in: Some(round), ..Proposal::new(command, reply) });
        return;
    }
    reply.send(outcome_of(shared, applied));
}

fn outcome_of(shared: &Shared, applied: Applied) -> Result<Bytes, ProposeError> {
    match applied {
        // The reply is too large to send to another node. For consistency, callers on the leader's node get the same
        // error as remote callers.
        Applied::Reply(reply) if reply.len() > MAX_ANSWER_BYTES => Err(unknown(UnknownOutcome::ReplyGone)),
        Applied::Reply(reply) => Ok(reply),
        Applied::Expired { log_time } => Err(unknown(UnknownOutcome::Expired { log_time: Some(log_time) })),
        Applied::ReplyGone => Err(unknown(UnknownOutcome::ReplyGone)),
        Applied::TooFarAhead { log_time, not_after } => {
            Err(refused(NotHappened::TooFarAhead { group: shared.group().to_owned(), log_time, not_after }))
        }
        Applied::Crowded => {
            let (group, queued) = (shared.group().to_owned(), MAX_REMEMBERED);
            Err(refused(NotHappened::Overloaded { group, queued }))
        }
        Applied::Failed(message) => Err(CommandError::Failed(message).into()),
        Applied::Undecided => {
            Err(refused(NotHappened::stopped(shared.group(), "the replica stopped before a decision")))
        }
    }
}

fn write_error(error: ClientWriteError<Types>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(to) => {
            let leader = to.leader_id.and_then(ReplicaId::new).zip(to.leader_node);
            ProposeError::NotLeader { leader }
        }
        other => unknown(UnknownOutcome::Interrupted(other.to_string())),
    }
}

pub(super) fn interrupted(fatal: &Fatal<Types>) -> ProposeError {
    unknown(UnknownOutcome::Interrupted(format!("the replica stopped: {fatal}")))
}
