//! Passes each batch of commands through the value's [`Decider`](crate::Decider) before the batch is proposed. One such
//! pass is a *round*. A round has *ended* when the outcomes of all its proposed commands are known.
//!
//! The decider runs only on the leader. It is user code that may compute the result of a caller's command in advance.
//! It then replaces the command with a *decided command* (or *decision*), which contains this result. When the decision
//! is applied, the value may reject it as outdated and request a new one. So the original command is kept until the
//! outcome is known.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::AtomicBool;
use tokio::sync::Semaphore;

use crate::error::NotHappened;
use crate::raft::state_machine::Shared;
use crate::replica::proposal::{Proposal, unreadable};
use crate::replica::result_gate::Results;
use crate::runtime::threads::Threads;
use crate::sessions::command_envelope::{self, Command, CommandId};
use crate::value::LogTime;
use crate::value::decider::progress::Progress;
use crate::value::decider::{AnyDecider, Decision, EncodedCandidate, LeaderResult, MAX_DECIDED_BYTES, RoundBasis};
use crate::value::size::LARGE_VALUE_ADVICE;

/// An upper bound on the log time between the start of a round and the stamps of its commands.
const MAX_STAMP_DELAY: Duration = Duration::from_secs(10);
/// How long the decider may take for one command. After this time, the round continues without that command.
const COMMAND_TIMEOUT: Duration = Duration::from_millis(100);

/// Replaces [`COMMAND_TIMEOUT`] for the rest of a round once a command has timed out. Otherwise many slow commands
/// would delay the round for a long time.
const TIMEOUT_AFTER_SLOW_COMMAND: Duration = Duration::from_millis(10);

/// The decider of one replica.
pub(crate) struct Decisions {
    decider: Arc<dyn AnyDecider>,
    shared: Arc<Shared>,
    threads: Threads,
    /// Limits the total size of the commands in flight. Has one permit per free byte.
    bytes: Arc<Semaphore>,
    /// The number of the last round.
    round: u64,
    /// The last number assigned to a proposal. The decider needs an id for each command. If the caller gave a command
    /// no id, the proposal's number is used instead.
    last_number: u128,
    /// The last round in which a command bypassed the decider. This happens during an upgrade, while the group still
    /// writes a version that has no decisions. A command's *version* identifies its encoding.
    last_bypass: u64,
    /// Set when openraft has refused the entries of a round, for example because the leader's lease had expired.
    pub(crate) was_refused: Arc<AtomicBool>,
    /// A term, and the newest version that all members can read, as the leader has verified in that term.
    admitted: Option<(u64, u32)>,
    /// For a value whose commands run on the leader: whether the next round may log results.
    pub(crate) results: Option<Results>,
}

/// The leader's Raft state at the start of a round.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// Whether the replica has applied an entry of its own term.
    pub(crate) is_current: bool,
}

/// The commands of a batch that are postponed to a later round.
#[derive(Default)]
pub(crate) struct Undecided {
    /// The commands that wait until earlier commands have been applied.
    pub(crate) later: Vec<Proposal>,
    /// The commands that wait because user code in the decider is slow and still running.
    pub(crate) busy: Vec<Proposal>,
    /// Set if this replica's program cannot decide one of the commands. The leadership is then transferred, because
    /// another member's program may be able to decide the command.
    pub(crate) hands_over: bool,
}

impl Decisions {
    /// Returns the decider of the replica's value; `None` if it has none.
    pub(crate) fn new(shared: &Arc<Shared>, threads: &Threads, bytes: Arc<Semaphore>) -> Option<Self> {
        let decider = Arc::from(shared.factory().decider()?);
        let (shared, threads) = (shared.clone(), threads.clone());
        Some(Self {
            decider,
            shared,
            threads,
            bytes,
            round: 0,
            last_number: 0,
            last_bypass: 0,
            was_refused: Arc::default(),
            admitted: None,
            results: None,
        })
    }

    /// Notifies the decider that all rounds have ended.
    pub(crate) fn all_ended(&self) {
        self.decider.all_ended(self.round);
    }

    /// Returns the number of the last round.
    pub(crate) fn round(&self) -> u64 {
        self.round
    }

    /// Runs one round. Afterwards, `batch` contains only the commands to append to the log. The other commands are
    /// either refused or returned as postponed. All rounds up to and including the number `ended` have ended.
    pub(crate) async fn decide(
        &mut self,
        batch: &mut Vec<Proposal>,
        Leadership { term, is_current }: Leadership,
        log_time: LogTime,
        ended: u64,
    ) -> Undecided {
        let have_all_rounds_ended = ended == self.round;
        // Further results would build on the refused ones, and be logged in vain. So wait as after a bypass.
        if self.was_refused.swap(false, Ordering::AcqRel) && self.results.is_some() {
            self.last_bypass = self.round;
        }
        self.round += 1;
        if matches!(self.results, Some(Results::Unknown)) {
            return Undecided { busy: std::mem::take(batch), ..Undecided::default() };
        }
        let version = self.accepted_version(batch, term);
        let mut commands = self.commands(batch, version);
        // Commands that bypassed the decider may change any part of the value. So while such commands are in flight,
        // the decider's view of the value is not current.
        let is_current = is_current && self.last_bypass <= ended;
        if commands.is_empty() {
            return Undecided::default();
        }
        let prefetch = self.shared.prefetch(&self.threads, batch.iter().map(|proposal| proposal.command.clone()));
        if let Some(prefetch) = prefetch {
            prefetch.await;
        }
        let places: Vec<usize> = commands.iter().map(|(_, candidate)| candidate.place).collect();
        let progress = Arc::new(Progress::new(self.shared.clone(), batch.len()));
        let (source, number) = (self.shared.clone(), self.round);
        let mut basis = RoundBasis {
            source,
            number,
            ended,
            term,
            version,
            log_time,
            is_current,
            progress: progress.clone(),
            call: 0,
        };
        let mut slow = BTreeSet::new();
        loop {
            let (decider, shared) = (self.decider.clone(), self.shared.clone());
            let (round, rest) = (basis.clone(), commands.clone());
            let call = self.threads.run_short(shared.replica, move || {
                shared.processor_time.count(|| decider.decide(&round, skip_duplicates(&shared, &round, rest)));
            });
            let timeout = if slow.is_empty() { COMMAND_TIMEOUT } else { TIMEOUT_AFTER_SLOW_COMMAND };
            let watched = progress.watch(call, timeout);
            match if self.results.is_some() { self.shared.report_slow(watched).await } else { watched.await } {
                Ok(()) => break,
                Err(place) => {
                    slow.insert(place);
                    commands.retain(|(_, candidate)| candidate.place > place);
                    basis.call += 1;
                }
            }
        }
        if let Err(error) = self.shared.check_table() {
            batch
                .drain(..)
                .for_each(|proposal| proposal.reply.refuse(NotHappened::stopped(self.shared.group(), &error)));
            return Undecided::default();
        }
        let mut undecided = Undecided { hands_over: progress.hands_over(), ..Undecided::default() };
        let (mut decisions, mut places) = (progress.take(), places.into_iter().peekable());
        for (place, mut proposal) in std::mem::take(batch).into_iter().enumerate() {
            if places.next_if_eq(&place).is_none() {
                batch.push(proposal);
                continue;
            }
            let decided = match decisions.get_mut(place).and_then(Option::take) {
                Some(Decision::Decided(payload)) => self.with_payload(&proposal, version, log_time, &payload),
                Some(Decision::Result(result)) => with_result(&proposal, log_time, &result),
                Some(Decision::Unchanged) => {
                    batch.push(proposal);
                    continue;
                }
                Some(Decision::Later) => {
                    undecided.later.push(proposal);
                    continue;
                }
                Some(Decision::TooEarly) => {
                    let Some(refusal) = self.too_early() else {
                        undecided.busy.push(proposal);
                        continue;
                    };
                    // A member with the older program can still run the command.
                    undecided.hands_over |= matches!(refusal, NotHappened::Stopped { .. });
                    Err(refusal)
                }
                Some(Decision::Elsewhere(reason)) => Err(NotHappened::stopped(self.shared.group(), reason)),
                Some(Decision::Malformed(reason)) => Err(unreadable(&reason)),
                None if !slow.contains(&place) => {
                    Err(NotHappened::stopped(self.shared.group(), "its decider made no decision"))
                }
                Some(Decision::Busy) | None => {
                    undecided.busy.push(proposal);
                    continue;
                }
            };
            let (decided, bytes) = match decided {
                Ok(decided) => decided,
                Err(refusal) => {
                    proposal.reply.refuse(refusal);
                    continue;
                }
            };
            let room = self.bytes.clone().try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX)).ok();
            // Postpone the command if its decision would exceed the limit on the bytes in flight. There is one
            // exception: once all earlier rounds have ended, the first command of a batch is always proposed. Without
            // this exception, the postponed commands could use up the limit themselves, and none of them would ever be
            // proposed.
            if room.is_none() && !(have_all_rounds_ended && batch.is_empty()) {
                proposal.rejected_in = Some(self.round);
                undecided.later.push(proposal);
                continue;
            }
            proposal.original = Some(std::mem::replace(&mut proposal.command, decided));
            proposal.reply.decision_bytes = room;
            batch.push(proposal);
        }
        undecided
    }

    fn with_payload(&self, proposal: &Proposal, version: u32, now: LogTime, payload: &[u8]) -> Decided {
        // A foreign value may be written, and yet be unreadable.
        if self.shared.factory().types().is_some_and(|types| types.needs_decoding) {
            self.shared.factory().check(version, payload).map_err(|error| unreadable(&error))?;
        }
        Ok((command_envelope::with_payload(&proposal.command, version, now, payload), payload.len()))
    }

    /// Returns the refusal for a result that needs a newer version; `None` while the members are being asked. The
    /// sender must not retry in an older version.
    fn too_early(&self) -> Option<NotHappened> {
        let Some(Results::Allowed { obstacle, .. }) = &self.results else { return None };
        Some(match obstacle.clone()? {
            NotHappened::VersionNotReadable { group, version, lagging, .. } if lagging.is_empty() => {
                NotHappened::VersionNotReadable { group, version, readable: None, lagging }
            }
            NotHappened::VersionNotReadable { group, lagging, .. } => {
                let reason = format!("the command's result needs the new version of the types: upgrade {lagging:?}");
                NotHappened::Stopped { group, reason }
            }
            other => other,
        })
    }

    /// Returns the newest version that this program can write, and that the group is known to accept. The commands of
    /// `batch` have passed `version_gate.rs`, so the group accepts their versions.
    fn accepted_version(&mut self, batch: &[Proposal], term: u64) -> u32 {
        let (own, parts) = (self.shared.factory().version(), self.shared.factory().version_parts());
        let admitted = self.admitted.filter(|(known, _)| *known == term).map(|(_, version)| version);
        let sent = batch.iter().filter_map(|proposal| command_envelope::schema(&proposal.command));
        let for_results = if let Some(Results::Allowed { version, .. }) = self.results { version } else { None };
        let newest = sent
            .chain(admitted)
            .chain(for_results)
            .chain(self.shared.version_in_use())
            .reduce(|a, b| parts.newer(a, b));
        self.admitted = newest.map(|version| (term, version));
        newest.map_or(own, |newest| parts.older(newest, own))
    }

    /// Returns the commands that the decider must see. Skips settings changes. Skips all commands if `version` has no
    /// decisions (see `last_bypass`).
    fn commands(&mut self, batch: &mut [Proposal], version: u32) -> Vec<Numbered> {
        let decides = match self.results {
            Some(ref results) => matches!(results, Results::Allowed { .. }),
            None => self.decider.decides_in(version),
        };
        let mut commands = Vec::with_capacity(batch.len());
        for (place, proposal) in batch.iter_mut().enumerate() {
            let Some(schema) = command_envelope::schema(&proposal.command) else { continue };
            if !decides {
                self.last_bypass = self.round;
                continue;
            }
            // The header was checked before the command was queued.
            let Ok(command) = Command::decode(proposal.command.clone()) else { continue };
            let Command { id: of_caller, payload, .. } = command;
            if proposal.number == 0 {
                self.last_number += 1;
                proposal.number = self.last_number;
            }
            let id = of_caller.map_or(proposal.number, |id| id.number());
            let rejected_in = proposal.rejected_in;
            commands.push((of_caller, EncodedCandidate { place, id, schema, payload, rejected_in }));
        }
        commands
    }
}

/// A command for the decider, with the id that its caller gave it.
type Numbered = (Option<CommandId>, EncodedCandidate);

/// Filters out duplicates of commands that have already run. A duplicate needs no decision: it goes into the log
/// unchanged, and gets the reply of the first run.
fn skip_duplicates(shared: &Shared, round: &RoundBasis, mut commands: Vec<Numbered>) -> Vec<EncodedCandidate> {
    let ids = commands.iter().map(|(id, _)| id.as_ref());
    let mut have_run = shared.have_run(ids, round.log_time.saturating_add(MAX_STAMP_DELAY)).into_iter();
    commands.retain(|(_, candidate)| {
        let has_run = have_run.next().unwrap_or_default();
        if has_run {
            let decision = match shared.factory().check(candidate.schema, &candidate.payload) {
                Ok(()) => Decision::Unchanged,
                Err(error) => Decision::Malformed(error.to_string()),
            };
            round.progress.decided(round.call, candidate.place, decision);
        }
        !has_run
    });
    commands.into_iter().map(|(_, candidate)| candidate).collect()
}

/// An encoded command with its decision, and the memory to reserve for it.
type Decided = Result<(Bytes, usize), NotHappened>;

fn with_result(proposal: &Proposal, now: LogTime, result: &LeaderResult) -> Decided {
    let decided = command_envelope::with_result(proposal.command.clone(), now, result);
    let decided = decided.map_err(|error| unreadable(&error))?;
    match decided.len() {
        bytes if bytes > MAX_DECIDED_BYTES => Err(NotHappened::Malformed(format!(
            "the command and the value after it have {bytes} bytes, and at most {MAX_DECIDED_BYTES} are allowed. \
             {LARGE_VALUE_ADVICE}"
        ))),
        bytes => Ok((decided, bytes)),
    }
}
