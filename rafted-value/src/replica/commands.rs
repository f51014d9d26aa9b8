//! Checks the commands that arrive at a replica, and queues them for the task that proposes them (`proposer.rs`).
//!
//! A replica refuses a command that it cannot read. If such a command got into the log, the replica would have to stop
//! when it applies the command, or when an upgraded program replays the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::{mpsc, oneshot};

use super::UntypedReplica;
use crate::config::GroupConfig;
use crate::error::{NotHappened, UnknownOutcome};
use crate::raft::state_machine::Shared;
use crate::replica::hibernation::Sleeper;
use crate::replica::peers::leads;
use crate::replica::proposal::{Limits, Proposal, ProposeError, Reply, refused, unknown, unreadable};
use crate::sessions::command_envelope::{self, Command, HEADER_BYTES, Recipient};
use crate::sessions::shared_entry;
use crate::storage::store::Store;
use crate::storage::wal::Purpose;
use crate::value::UpgradeError;
use crate::value::decider::MAX_DECIDED_BYTES;

/// Admits the commands of one replica.
pub(crate) struct Commands {
    pub(super) shared: Arc<Shared>,
    pub(super) store: Store,
    pub(super) sleeper: Arc<Sleeper>,
    /// The channel to the *proposer*, the task that passes commands to openraft. It is unbounded, but `limits`
    /// restricts the number and size of the proposals in it.
    pub(super) proposals: mpsc::UnboundedSender<Proposal>,
    pub(super) limits: Limits,
    /// Held while an idempotency key is checked against the group's limit.
    pub(super) key_check: tokio::sync::Mutex<()>,
}

impl UntypedReplica {
    pub(crate) fn commands(&self) -> &Commands {
        &self.inner.commands
    }

    /// The maximum size of an encoded command that the group may accept, not counting the command's header. This is the
    /// larger of two limits: the current limit, and the limit with which this replica was started. The second limit
    /// matters because the group may have switched back to it, in an entry that this replica has not applied yet.
    pub(crate) fn max_command_bytes(&self) -> usize {
        self.inner.shared.config().max_command_bytes().max(self.inner.spec.config.max_command_bytes())
    }

    /// Proposes an encoded command. Only the leader accepts it. The reply comes once the command is durable on a
    /// majority and applied on this replica.
    pub fn propose(
        &self,
        command: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, ProposeError>> + Send {
        self.inner.commands.run(command, timeout).boxed()
    }
}

impl Commands {
    /// Whether the value exempts this encoded command from the group's size limit.
    ///
    /// Decoding a large command takes long, so it must not block a network thread. Otherwise other nodes would report
    /// this node as silent, and retry the command. Each retry would block the thread again.
    pub(crate) async fn accepts_large(&self, command: &Bytes) -> bool {
        if command.len() > MAX_DECIDED_BYTES {
            return false;
        }
        let Ok(Command { schema, payload, .. }) = Command::decode(command.clone()) else { return false };
        let factory = self.shared.factory().clone();
        self.store.threads().run(move || factory.may_be_large(schema, &payload)).await.unwrap_or(false)
    }

    /// Like [`UntypedReplica::propose`], without a box. Keep this future small, because thousands of them exist at the
    /// same time.
    pub(crate) async fn run(&self, command: Bytes, timeout: Duration) -> Result<Bytes, ProposeError> {
        self.sleeper.wake_leader_for_command();
        let (max_bytes, max_queued) = {
            let config = self.shared.config();
            (config.max_command_bytes(), config.max_queued_commands())
        };
        let version = command_envelope::schema(&command);
        let is_own_version = version == Some(self.shared.factory().version());
        if is_own_version && command.len() <= HEADER_BYTES + max_bytes {
            self.check_own_version(&decode(&command)?)?;
        } else {
            Box::pin(self.check_unusual(&command, max_bytes)).await?;
        }
        if command_envelope::has_key(&command) && self.shared.is_key_limit_reached() && leads(&self.sleeper.raft) {
            Box::pin(self.check_key(&command, timeout)).await?;
        }
        let replied = self.queue(command, max_queued)?;
        match tokio::time::timeout(timeout, replied).await {
            Ok(Ok(outcome)) => self.reply_in(version, outcome?),
            Ok(Err(_)) => Err(unknown(UnknownOutcome::Interrupted("the replica stopped".into()))),
            Err(_) => Err(unknown(UnknownOutcome::Timeout(timeout))),
        }
    }

    /// Converts a reply to the version of its request. The command may have run in another version, if the request is
    /// a retry, or if the decider has replaced it.
    fn reply_in(&self, version: Option<u32>, reply: Bytes) -> Result<Bytes, ProposeError> {
        let converter = self.shared.factory().types().and_then(|types| types.converter);
        let Some((version, converter)) = version.zip(converter) else { return Ok(reply) };
        let version = self.shared.factory().version_parts().content(version);
        converter.reply_in(version, reply).map_err(|error| {
            tracing::warn!(group = %self.shared.group(), version, error, "reply dropped: it cannot be converted");
            unknown(UnknownOutcome::ReplyGone)
        })
    }

    /// Queues a checked command, and returns the channel for its outcome.
    fn queue(
        &self,
        command: Bytes,
        queued: usize,
    ) -> Result<oneshot::Receiver<Result<Bytes, ProposeError>>, ProposeError> {
        let group = self.shared.group();
        // If the disk is full, refuse the command before openraft gets it. Any storage error would stop openraft's
        // core. A follower must name the leader instead, whose disk may have room.
        if !self.store.wal().has_room(Purpose::Command, command.len()) && leads(&self.sleeper.raft) {
            return Err(refused(NotHappened::DiskFull { group: group.to_owned() }));
        }
        let overloaded = || refused(NotHappened::Overloaded { group: group.to_owned(), queued });
        let room = self.limits.take(command.len(), queued).ok_or_else(overloaded)?;
        let (caller, replied) = oneshot::channel();
        let proposal = Proposal::new(command, Reply { caller, _reservation: room, decision_bytes: None });
        let stopped = |_| refused(NotHappened::stopped(group, "the replica was stopped"));
        self.proposals.send(proposal).map_err(stopped)?;
        Ok(replied)
    }

    /// Refuses a new idempotency key if the group has no room for it.
    async fn check_key(&self, command: &Bytes, timeout: Duration) -> Result<(), ProposeError> {
        let Some(id) = decode(command)?.id else { return Ok(()) };
        let (group, shared) = (self.shared.group(), self.shared.clone());
        let check = async {
            // A burst must not occupy all threads while a slow command holds the state.
            let _turn = self.key_check.lock().await;
            self.store.threads().run(move || shared.admit_key(&id)).await
        };
        match tokio::time::timeout(timeout, check).await {
            Ok(Ok(admitted)) => admitted.map_err(refused),
            Ok(Err(error)) => Err(refused(NotHappened::stopped(group, error))),
            Err(_) => Err(unknown(UnknownOutcome::Timeout(timeout))),
        }
    }

    /// Checks a command that has this program's version. A command's *version* identifies its encoding.
    fn check_own_version(&self, command: &Command) -> Result<(), ProposeError> {
        let factory = self.shared.factory();
        // Skip the check if the value has a `Decider` (user code that computes a command's result on the leader). The
        // `Decider` decodes each command anyway before the command is appended to the log.
        if factory.decides() {
            return Ok(());
        }
        factory.admit(&command.payload).map_err(|error| refused(unreadable(&error)))
    }

    /// Checks a command that is large, has another version, or changes the group's settings.
    async fn check_unusual(&self, encoded: &Bytes, max_bytes: usize) -> Result<(), ProposeError> {
        if shared_entry::is_shared(encoded) {
            return Err(refused(unreadable(&"its version is reserved for log entries with several commands")));
        }
        let bytes = encoded.len().saturating_sub(HEADER_BYTES);
        // Exempt a settings change from the size limit, so that even a very low limit can be raised again. A valid
        // settings change is always short.
        if bytes > max_bytes && command_envelope::schema(encoded).is_some() && !self.accepts_large(encoded).await {
            return Err(refused(NotHappened::TooLarge { bytes, max_bytes }));
        }
        let command = decode(encoded)?;
        match command.to {
            Recipient::Group => {
                let settings = GroupConfig::decode(command.schema, &command.payload);
                settings.map(drop).map_err(|error| refused(unreadable(&error)))
            }
            Recipient::Value if command.schema == self.shared.factory().version() => self.check_own_version(&command),
            Recipient::Value => self.check_other_version(command).await,
        }
    }

    /// Checks a command that the user's code must convert from another version. That code must not block a network
    /// thread, so it runs on one of the threads that apply commands.
    async fn check_other_version(&self, command: Command) -> Result<(), ProposeError> {
        let (group, factory) = (self.shared.group(), self.shared.factory().clone());
        let (own, parts) = (factory.version(), factory.version_parts());
        // A leader decides only by today's rules. Older ones exist to replay logs.
        if factory.decides() && !parts.covers(command.schema, factory.floor()) {
            let reason = "the command has the format of an old release: upgrade its sender".to_owned();
            return Err(refused(NotHappened::Malformed(reason)));
        }
        let checked = self.store.threads().run(move || factory.check(command.schema, &command.payload)).await;
        checked.map_err(|error| refused(NotHappened::stopped(group, error)))?.map_err(|error| match error {
            UpgradeError::UnknownVersion { found: version, .. } if !parts.covers(own, version) => {
                refused(NotHappened::VersionNotReadable {
                    group: group.to_owned(),
                    version,
                    readable: Some(parts.older(own, version)),
                    lagging: vec![self.store.node().name],
                })
            }
            error => refused(unreadable(&error)),
        })
    }
}

fn decode(command: &Bytes) -> Result<Command, ProposeError> {
    match Command::decode(command.clone()) {
        Ok(Command { result: Some(_), .. }) => Err(refused(unreadable(&"only a leader may add a result"))),
        decoded => decoded.map_err(|error| refused(NotHappened::Malformed(error.to_string()))),
    }
}
