//! Applies committed entries to the value, command by command. This code runs on the threads for user code.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::EntryResponder;

use super::{SLOW_APPLY, Shared};
use crate::codec::Malformed;
use crate::config::{GroupConfig, UnreadableConfig};
use crate::raft::snapshot_schedule::Amount;
use crate::raft_types::{Applied, Entry, LogId, StoredMembership, Types, decode_payload, entry};
use crate::sessions::command_envelope::{Command, HEADER_BYTES, Recipient};
use crate::sessions::command_requests::CommandRequests;
use crate::sessions::session_table::SessionDecision;
use crate::sessions::shared_entry;
use crate::stats;
use crate::status::LogPosition;
use crate::storage::snapshot::Content;
use crate::storage::wal::LogEntry;
use crate::value::decider::LeaderResult;
use crate::value::erased_value::CommandFault;
use crate::value::hook::{Call, Told};
use crate::value::{Context, Host as _, kept_outcome};

/// A batch ends once it has this many commands. The lock on the state is released between two batches.
pub(super) const FULL_BATCH: usize = 512;
/// Replaces [`FULL_BATCH`] while a starting replica replays its log.
const FULL_REPLAY_BATCH: usize = 64;

/// A large command counts as one command for each of this many bytes, so that a batch needs little memory.
const BYTES_PER_COMMAND: usize = 8 << 10;

/// Returns an upper bound on the number of commands in an entry, without reading them. The result is at least 1.
pub(super) fn weight(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(data) if shared_entry::is_shared(&data.0) => data.0.len() / HEADER_BYTES,
        EntryPayload::Normal(data) => 1 + data.0.len() / BYTES_PER_COMMAND,
        _ => 1,
    }
}

/// The results of an entry's commands; `None` if no caller waits for them, as on a follower.
struct Results(Option<Vec<Applied>>);

impl Results {
    fn add(&mut self, result: impl FnOnce() -> Applied) {
        if let Some(results) = &mut self.0 {
            results.push(result());
        }
    }
}

impl Shared {
    pub(super) fn apply_batch(&self, batch: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let Some(last) = batch.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
        let started = self.clock.monotonic();
        {
            let mut state = self.state.write();
            let mut amount = Amount::default();
            for (entry, responder) in batch {
                let mut results = Results(responder.is_some().then(Vec::new));
                let index = entry.log_id.index;
                let applied = self.apply(&mut state, entry, &mut results)?;
                self.guard(&state, index)?;
                self.commands_per_entry.store(applied.entries, Ordering::Relaxed);
                amount = amount.plus(applied);
                if let Some((responder, results)) = responder.zip(results.0) {
                    let (now, mut summary) = (self.clock.monotonic(), self.summary.lock());
                    (summary.last_result_at, summary.answered) = (now, index + 1);
                    drop(summary);
                    responder.send(results);
                }
            }
            self.summary.lock().backlog.add(amount, last);
            self.update_key_limit(&state);
            if self.tidy_locked(&mut state) {
                self.table().inspect(|table| table.wake().notify_one());
            }
        }
        if self.is_snapshot_due() {
            self.build_requests.wake();
        }
        let took = self.clock.monotonic().saturating_sub(started);
        metrics::histogram!(stats::APPLY_SECONDS, "type" => self.factory.type_name().clone())
            .record(took.as_secs_f64());
        self.applied.send_replace(last + 1);
        Ok(())
    }

    /// Replays `entries`, the next part of the log, while the replica starts. Stops after the last entry that is known
    /// to be committed, or when the table must be flushed. openraft applies the rest.
    ///
    /// The entries are applied in small batches, so that the next snapshot does not purge too much of the log.
    /// `snapshot_schedule.rs` chooses the index up to which the log is purged, and it can choose only the end of a
    /// batch. With large batches, that index could be far later than intended.
    pub(crate) fn replay(&self, entries: Vec<LogEntry>, committed: Option<LogPosition>) -> io::Result<()> {
        let is_next = entries.first().is_some_and(|first| first.index == self.applied.get());
        let committed = committed.filter(|_| is_next).map(|position| position.index);
        let read = |found: LogEntry| Ok((entry(found.term, found.index, decode_payload(found.payload)?), None));
        let known = entries.into_iter().filter(|found| Some(found.index) <= committed);
        let mut known = known.map(read).peekable();
        while known.peek().is_some() && !self.must_flush() {
            let (mut batch, mut commands) = (Vec::new(), 0);
            while commands < FULL_REPLAY_BATCH
                && let Some(next) = known.next()
            {
                let next = next.map_err(|error: Malformed| io::Error::other(error))?;
                commands += weight(&next.0);
                batch.push(next);
            }
            let started = self.clock.monotonic();
            self.apply_batch(batch)?;
            let took = self.clock.monotonic().saturating_sub(started);
            if took > SLOW_APPLY {
                stats::count(stats::SLOW_APPLIES, self.factory.type_name());
                tracing::warn!(group = %self.group, ?took, "replaying the log is slow and delays the start of the replica");
            }
        }
        Ok(())
    }

    /// Applies one entry, and adds one result for each of its commands.
    fn apply(&self, state: &mut Content, entry: Entry, results: &mut Results) -> io::Result<Amount> {
        let (next, index) = (state.meta.last_log_id.map_or(0, |last| last.index + 1), entry.log_id.index);
        if index != next {
            // A restart repairs the replica, because it rebuilds the value from the stored snapshot and the log.
            let reason = format!("got entry {index} to apply, but the next entry is {next}");
            tracing::error!(group = %self.group, reason, "replica stopped, so that it does not diverge; it must restart");
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        let mut amount = Amount::of_entry(0);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                state.meta.last_membership = StoredMembership::new(Some(entry.log_id), membership);
                self.note_membership(&state.meta.last_membership);
            }
            EntryPayload::Normal(data) => {
                amount = Amount::default();
                for (position, command) in shared_entry::commands(data.0).enumerate() {
                    amount = amount.plus(Amount::of_entry(command.len()));
                    match Command::decode(command) {
                        Ok(command) => self.apply_command(state, (entry.log_id, position), command, results)?,
                        Err(error) => return Err(self.unsupported(index, "read a command", &error)),
                    }
                }
            }
        }
        state.meta.last_log_id = Some(entry.log_id);
        if let Some(hooks) = self.hooks.get() {
            hooks.note_entry(**entry.log_id.committed_leader_id());
        }
        Ok(amount)
    }

    /// `at` is the command's entry, and its position in that entry.
    fn apply_command(
        &self,
        state: &mut Content,
        at: (LogId, usize),
        command: Command,
        results: &mut Results,
    ) -> io::Result<()> {
        let index = at.0.index;
        if command.stamp > state.log_time {
            state.log_time = command.stamp;
            self.remember_stamp(command.stamp);
        }
        let now = state.log_time;
        if command.to == Recipient::Value {
            self.use_version(state, command.version());
        }
        state.sessions.expire(now);
        let not_run = command.id.as_ref().and_then(|id| match state.sessions.check(id, now) {
            SessionDecision::Run => None,
            SessionDecision::Ran(kept) => Some(kept.as_deref().map_or(Applied::ReplyGone, Applied::from_kept)),
            SessionDecision::Expired => Some(Applied::Expired { log_time: now }),
            SessionDecision::TooFarAhead => Some(Applied::TooFarAhead { log_time: now, not_after: id.not_after }),
            SessionDecision::Crowded => Some(Applied::Crowded),
        });
        if let Some(result) = not_run {
            results.add(|| result);
            return Ok(());
        }
        let outcome = match command.to {
            Recipient::Value => self.run(state, at, &command)?,
            Recipient::Group => Some((self.apply_config(state, index, &command)?, true)),
        };
        results.add(|| outcome.as_ref().map_or(Applied::Undecided, |(kept, _)| Applied::from_kept(kept)));
        if let (Some(id), Some((kept, ran))) = (&command.id, outcome) {
            state.sessions.record(id, command.key_hash, kept, ran);
        }
        Ok(())
    }

    /// Raises the version in use to at least `version`, the version of the command that is being applied.
    fn use_version(&self, state: &mut Content, version: u32) {
        let before = state.sessions.version_in_use();
        let in_use = before.map_or(version, |before| self.factory.version_parts().newer(before, version));
        if before != Some(in_use) {
            // Before the first command, new fields have the values of `Default`. If that command is old, they must have
            // the defaults of their attributes, as on a replica that starts from an old snapshot.
            match state.value.settle(before.unwrap_or(in_use)) {
                Ok(Some(field)) if before.is_some() => self.note_reset(Ok(field)),
                Err(error) => self.note_reset(Err(error.to_string())),
                _ => {}
            }
            state.sessions.use_version(in_use);
            self.remember_version(state);
        }
    }

    /// Runs a command on the value. Returns the outcome to keep, and whether the sessions must record the command as
    /// having run. Returns `None` if the leader must decide the command again.
    fn run(
        &self,
        state: &mut Content,
        (at, position): (LogId, usize),
        command: &Command,
    ) -> io::Result<Option<(Bytes, bool)>> {
        let (term, now) = (**at.committed_leader_id(), state.log_time);
        let index = super::context_index(&self.factory, state, at.index, position);
        let hooks = self.hooks.get().filter(|hooks| hooks.leading_term() == term);
        let group_requests = CommandRequests::new(hooks.is_some());
        let context = Context::new(now, index, self.factory.environment()).with_term(term);
        let context = context.with_host(&group_requests).with_version(command.version());
        let context = context.with_version_in_use(state.sessions.version_in_use());
        let result = match command.result.as_deref() {
            None => state.value.command(&context, command.schema, &command.payload),
            Some(result) if result.term != term => return Ok(None),
            Some(LeaderResult { chain: None, bytes, .. }) => {
                state.value.command(&context.with_result(Some(bytes)), command.schema, &command.payload)
            }
            Some(LeaderResult { chain: Some((last, _)), .. }) if *last != state.sessions.last_result() => {
                return Ok(None);
            }
            Some(result) => state.value.apply_result(result),
        };
        self.check_table()?;
        #[cfg(any(test, feature = "test-store"))]
        if let (Some(record), Ok((reply, _))) = (crate::value::recording::RECORDER.get(), &result) {
            record(&self.group, self.factory.type_name(), &context, &command.payload, reply);
        }
        let mut asked = group_requests.take();
        if let Some(reason) = asked.unsupported_reason {
            return Err(self.unsupported(at.index, "run a command", &reason));
        }
        if asked.is_undecided {
            return Ok(None);
        }
        if let Some(result) = &command.result {
            state.sessions.note_result(result.chain.map_or(1, |(_, number)| number));
            self.guards.has_results.store(true, Ordering::Release);
            self.guards.note_size(result.size());
            if self.guards.code_entries.load(Ordering::Acquire) > 0 {
                self.guards.switched.notify_one();
            }
            if let Some((hooks, (_, number))) = hooks.zip(result.chain) {
                Told { messages: asked.hook_messages, bytes: asked.hook_message_bytes } = hooks.take_told(number);
            }
        } else if self.factory.runs_on_leader() && (asked.runs_code || !self.factory.has_table()) {
            self.guards.note_code(at.index + 1);
        }
        asked.reset.into_iter().for_each(|reset| self.note_reset(reset));
        let (kept, ran) = match result {
            Ok((kept, ran)) => {
                if asked.keeps_log {
                    self.needs_log.store(true, Ordering::Release);
                }
                asked.sessions.into_iter().for_each(|moved| state.sessions.adopt(moved));
                if asked.log_time > state.log_time {
                    state.log_time = asked.log_time;
                    self.remember_stamp(asked.log_time);
                }
                (kept, ran)
            }
            Err(CommandFault::Unreadable(error)) => return Err(self.unsupported(at.index, "read a command", &error)),
            Err(CommandFault::Failed(message)) => {
                tracing::error!(group = %self.group, index = at.index, message, "command failed in the value's code");
                stats::count(stats::FAILED_COMMANDS, self.factory.type_name());
                (kept_outcome::of_failure(&message), true)
            }
        };
        if let Some(hooks) = hooks
            && let Some(Ok(reply)) = kept_outcome::read(&kept)
        {
            let (schema, command) = (command.schema, command.payload.clone());
            let (messages, message_bytes) = (asked.hook_messages, asked.hook_message_bytes);
            hooks.push(Call::Applied { term, index, log_time: now, schema, command, reply, messages, message_bytes });
        }
        Ok(Some((kept, ran)))
    }

    /// Creates the error that stops this replica when its program cannot apply an entry. If the replica continued, its
    /// value would diverge from the replicas whose program can apply the entry.
    fn unsupported(&self, index: u64, what: &str, error: &dyn std::fmt::Display) -> io::Error {
        tracing::error!(group = %self.group, index, %error, "replica stopped: this program cannot {what} in the log");
        io::Error::new(io::ErrorKind::Unsupported, format!("entry {index}: {error}"))
    }

    /// Applies new settings. If the settings are invalid, the command fails but the replica continues, because every
    /// replica rejects them in the same way. If the settings have an unknown version, this replica stops. If it
    /// continued, it would diverge from the replicas that can apply them.
    fn apply_config(&self, state: &mut Content, index: u64, command: &Command) -> io::Result<Bytes> {
        match GroupConfig::decode(command.schema, &command.payload) {
            Ok(config) => {
                tracing::info!(group = %self.group, index, ?config, "group settings changed");
                self.summary.lock().config = Arc::new(config.clone());
                state.config = Some(config);
                Ok(kept_outcome::of_reply(&[]))
            }
            Err(error @ UnreadableConfig::Version(_)) => {
                Err(self.unsupported(index, "read the group settings", &error))
            }
            Err(error) => Ok(kept_outcome::of_failure(&error.to_string())),
        }
    }
}
