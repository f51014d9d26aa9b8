//! Restores agents from a backup. A backup contains each agent's whole encoded cell (`AgentCell`), which
//! includes its state, timer and effects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dist_agent_api::Code;
use futures_util::stream::{self, StreamExt as _};
use raft_kv::{Keyspace, Precondition, run_blocking};
use rafted_value::Gate;

use super::nodes::Nodes;
use super::replies::refusal;
use super::retiring::Retirements;
use super::saved_versions::{check_conversions, modules_in};
use super::{Agents, Inner, malformed, unexpected_answer};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;
use crate::forms::CELL;
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::state_machine::registry::Registry;
use crate::stored::command::Command;
pub use crate::stored::message::MAX_RESTORED_BYTES;
use crate::stored::message::{AgentCell, AgentReply, MAX_SENT_BYTES, Refusal, Restore, Restored};

/// A shard's clock may be behind the one that has given a backup's moment.
const MOMENT_MARGIN_MS: u64 = 5_000;

/// The version of the encoded cells in new backups.
pub const CELL_VERSION: u64 = CELL.at(5) as u64;

/// The versions of encoded cells that can be restored.
pub const CELL_VERSIONS: [u64; 3] = [CELL.at(1) as u64, CELL.at(4) as u64, CELL_VERSION];

/// Older nodes cannot join the parts of an agent that is too large for one command.
const RESTORES_IN_PARTS: Gate = Gate::new(7);

/// How many agents of a block may wait for their quotas or modules concurrently.
const CHECKED_AT_ONCE: usize = 256;

/// An agent that can be restored, and the modules of which it has data.
type Checked = (AgentId, BTreeSet<String>);

/// Explains why an agent of this size cannot be restored. The size is 0 if the agent was too large to be saved.
pub fn too_large(bytes: usize) -> String {
    match bytes {
        0 => "it was too large for the program that made the backup: upgrade all nodes, and back up again".to_owned(),
        bytes => format!("it has {bytes} bytes, and at most {MAX_RESTORED_BYTES} can be restored"),
    }
}

/// Explains why agents that were saved in this format version cannot be restored.
pub fn other_cell_version(version: u64) -> String {
    format!(
        "the agents were saved in format version {version}, but this program reads only {CELL_VERSIONS:?}: \
         restore them with the program that saved them, and then upgrade"
    )
}

/// Checks that a program with the modules in `registry` can restore an agent. If it cannot, the error is the reason.
pub fn check_readable(registry: &Registry, id: &AgentId, cell: &[u8]) -> Result<(), String> {
    if cell.is_empty() || cell.len() > MAX_RESTORED_BYTES {
        return Err(too_large(cell.len()));
    }
    let cell = AgentCell::from_saved(cell).map_err(|error| error.to_string())?;
    let Some(module) = registry.module(id.module()) else {
        return Err(format!("this program has no module {:?}: check with the program of the nodes", id.module()));
    };
    let Some(state) = cell.stored() else { return Ok(()) };
    let (found, oldest, newest) = (cell.version, registry.oldest_state(id.module()), module.version());
    if !(oldest..=newest).contains(&found) {
        let remedy = if found > newest {
            "use a newer program"
        } else {
            "use the program that still has the attributes, or implement `Agent::upgrade` for that version"
        };
        return Err(format!("its state has version {found}, and this program reads {oldest} to {newest}: {remedy}"));
    }
    module.check(id, state).map_err(|error| format!("its state cannot be read: {error}"))
}

/// Returns the agents to which a saved agent must still send commands.
pub fn targets_of(cell: &[u8]) -> Vec<String> {
    let outbox = AgentCell::from_saved(cell).ok().and_then(|cell| cell.outbox);
    let kinds = outbox.into_iter().flat_map(|outbox| outbox.waiting).map(|effect| effect.kind);
    kinds.filter(|kind| kind.command().is_some()).map(|kind| kind.target()).collect()
}

/// Returns how many commands to other agents wait in a saved agent, and how many deliveries.
pub fn waiting_in(cell: &[u8]) -> (u64, u64) {
    let outbox = AgentCell::from_saved(cell).ok().and_then(|cell| cell.outbox);
    let Some(outbox) = outbox else { return (0, 0) };
    let commands = outbox.waiting.iter().filter(|effect| effect.kind.command().is_some()).count() as u64;
    (commands, outbox.waiting_count() - commands)
}

/// Writes the agents of a backup, and keeps the cluster's record of restores. It works only on a node.
#[derive(Clone, Copy)]
pub struct Restorer<'a> {
    pub(super) keyspace: &'a Keyspace<AgentCell>,
    pub(super) quotas: &'a Quotas,
    pub(super) nodes: &'a Arc<Nodes>,
    pub(super) registry: &'a Arc<Registry>,
    pub(super) retirements: Retirements<'a>,
}

impl<'a> Restorer<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, quotas, nodes, registry, .. } = &*agents.inner;
        Self { keyspace, quotas, nodes, registry, retirements: Retirements::new(agents) }
    }

    /// Returns an error if this agent cannot be restored in this cluster, for instance because some node cannot read
    /// its state.
    pub async fn check_restorable(self, key: &str, cell: &[u8]) -> Result<(), AgentError> {
        if (MAX_SENT_BYTES + 1..=MAX_RESTORED_BYTES).contains(&cell.len()) {
            let feature = format!("an agent of {} bytes", cell.len());
            self.nodes.require(RESTORES_IN_PARTS, &feature, DEFAULT_TIMEOUT).await.map_err(|error| {
                // The other agents can still be restored.
                if error.code() == Code::UpgradePending {
                    AgentError::TooLarge { reason: error.to_string() }
                } else {
                    error
                }
            })?;
        }
        let module = AgentCell::history_group(key).unwrap_or_default();
        let Some(gate) = self.registry.runner_gates.get(module).copied() else {
            return check_saved_agent(self.nodes, self.registry, key, cell);
        };
        let permit = gate.enter_query("", module).await;
        let (nodes, registry, key, cell) = (self.nodes.clone(), self.registry.clone(), key.to_owned(), cell.to_vec());
        let checked = run_blocking(move || (check_saved_agent(&nodes, &registry, &key, &cell), drop(permit)).0).await;
        // During an outage, a valid agent would seem malformed.
        gate.check().map_err(AgentError::not_happened).and(checked)
    }

    /// Restores one agent. Its quota must exist. If the agent already exists and `replace` is `false`, keeps the
    /// existing agent and returns `false`.
    pub async fn restore(self, key: &str, cell: Vec<u8>, replace: bool, timeout: Duration) -> Result<bool, AgentError> {
        let mut ends = self.restore_block(vec![(key.to_owned(), cell)], (replace, false), None, timeout).await;
        Ok(ends.pop().ok_or_else(unexpected_answer)??.is_written)
    }

    /// Lets the timeout and the effects of a held agent continue. Does nothing if the agent is not held. With the id of a
    /// `restore`, this needs [`Restorer::require_drills`].
    pub async fn release(
        self,
        id: &AgentId,
        (sends_effects, restore): (bool, Option<u32>),
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let command = Command::Release { sends_effects, restore };
        self.keyspace.command(id.as_stored(), command.into()).timeout(timeout).await?;
        Ok(())
    }

    /// Like [`Restorer::restore`], for a block of a backup. Returns one result for each agent, in the same order. With
    /// `hold`, the timeouts and effects of the agents are paused until [`Restorer::release`] is called.
    ///
    /// With the backup's `moment`, the written agents forget their later idempotency keys, because these commands are
    /// undone. Afterwards, restore the backup's idempotency keys.
    pub async fn restore_block(
        self,
        agents: Vec<(String, Vec<u8>)>,
        (replace, hold): (bool, bool),
        moment: Option<u64>,
        timeout: Duration,
    ) -> Vec<Result<Restored, AgentError>> {
        let undoes_after = moment.map(|time| time.saturating_sub(MOMENT_MARGIN_MS));
        let checks = Vec::from_iter(agents.into_iter().map(|agent| self.before_restore(agent, replace, timeout)));
        let checks: Vec<_> = stream::iter(checks).buffered(CHECKED_AT_ONCE).collect().await;
        let (mut commands, mut checked) = (Vec::new(), Vec::new());
        for check in checks {
            checked.push(check.map(|(agent, key, saved)| {
                commands.push((key, Command::Restore { saved, is_held: hold, undoes_after }.into()));
                agent
            }));
        }
        let mut replies = self.keyspace.restore_by_commands(commands, Precondition::None, timeout).await.into_iter();
        let mut ends = Vec::new();
        for agent in checked {
            let sent = agent.and_then(|agent| {
                let reply = replies.next().transpose()?.flatten().ok_or_else(unexpected_answer)?;
                Ok((agent, reply))
            });
            ends.push(self.after_restore(sent));
        }
        stream::iter(ends).buffered(CHECKED_AT_ONCE).collect().await
    }

    async fn before_restore(
        self,
        (key, cell): (String, Vec<u8>),
        replace: bool,
        timeout: Duration,
    ) -> Result<(Checked, String, Restore), AgentError> {
        let id = AgentId::from_stored(&key)?;
        self.check_restorable(&key, &cell).await?;
        let incarnation = self.quotas.incarnation(id.quota(), timeout).await?;
        let mut decoded = AgentCell::from_saved(&cell).map_err(|error| malformed(&id, error.to_string()))?;
        let (modules, saved_bytes) = (modules_in(&id, &decoded), cell.len());
        let letters = decoded.outbox.iter_mut().flat_map(|outbox| &mut outbox.dead);
        let cell = match letters.fold(false, |has_changed, letter| letter.mark_as_earlier() | has_changed) {
            true => decoded.into_saved().map_err(|error| malformed(&id, error.to_string()))?,
            false => cell,
        };
        for module in &modules {
            self.retirements.expect_old_data(module).await?;
        }
        // Use the size that has passed the gate. A command has room for the marks of the letters, too.
        let cell = match saved_bytes {
            ..=MAX_SENT_BYTES => cell,
            _ => Restore::staged_cell(self.keyspace.stage_value(&key, &cell, timeout).await?),
        };
        Ok(((id, modules), key, Restore { incarnation, cell, replace }))
    }

    async fn after_restore(self, sent: Result<(Checked, AgentReply), AgentError>) -> Result<Restored, AgentError> {
        let ((id, modules), reply) = sent?;
        for module in &modules {
            self.retirements.expect_old_data(module).await?;
        }
        let has_retired = self.registry.module(id.module()).is_some_and(|module| module.retired_before() > 1);
        match reply {
            AgentReply::Restored { is_written } => Ok(Restored { is_written, was_changed: false, is_held: false }),
            AgentReply::RestoredHeld(restored) => Ok(restored),
            // `restore_rows` may have refused a page.
            AgentReply::Refused(Refusal::Malformed(reason)) if has_retired => {
                let advice = "Rows of a retired version are refused, and need the program that has the attributes";
                Err(malformed(&id, format!("{reason}. {advice}")))
            }
            reply => Err(refusal(self.quotas, &id, reply)),
        }
    }
}

/// Runs the module's code, which may block.
fn check_saved_agent(nodes: &Nodes, registry: &Registry, key: &str, cell: &[u8]) -> Result<(), AgentError> {
    let id = &AgentId::from_stored(key)?;
    let malformed = |reason| malformed(id, reason);
    if cell.is_empty() || cell.len() > MAX_RESTORED_BYTES {
        return Err(AgentError::TooLarge { reason: too_large(cell.len()) });
    }
    let published = nodes.published();
    let saved = cell;
    let cell = AgentCell::from_saved(cell).map_err(|error| malformed(error.to_string()))?;
    let found = cell.version;
    let known = published.known(id.module()).map_or(0, |known| known.newest.0);
    if known == 0 {
        return Err(nodes.unknown_module(id.module()));
    }
    let Some(state) = cell.stored() else { return Ok(()) };
    if found > known {
        return Err(malformed(format!(
            "its state has version {found}, but some node only runs version {known}: upgrade that node first"
        )));
    }
    if let Some((oldest, node)) = published.oldest_state(id.module()).filter(|(oldest, _)| found < *oldest) {
        return Err(malformed(format!(
            "its state has version {found}, and node {node} cannot read versions before {oldest}: start the \
                 program that still has the attributes, or implement `Agent::upgrade` for version {found}"
        )));
    }
    let module = registry.module(id.module()).ok_or_else(|| nodes.unknown_module(id.module()))?;
    // A new state may still have rows and timers of a retired version.
    if module.retired_before() > 1 && module.code_for(found).version() == module.version() {
        check_conversions(registry, id, saved, &mut std::iter::empty()).map_err(malformed)?;
    }
    let read = module.check(id, state);
    read.map_err(|error| malformed(format!("its state cannot be read: {error}")))
}

#[cfg(test)]
mod tests {
    use rafted_value::encode;

    use super::*;
    use crate::agent::{Agent, Outcome};
    use crate::released::command::AgentCommand;
    use crate::stored::message::{Activation, UserCommand};
    use crate::stored::timers::Schedule;

    rafted_value::messages! { struct Note { text: String } }

    impl Agent for Note {
        const MODULE: &'static str = "note";
        const VERSION: u32 = 3;
        type Command = String;
        type Reply = ();
        type Query = ();
        type Answer = String;

        fn handle_command(_: &AgentId, _: Option<&Self>, text: String) -> Outcome<Self, ()> {
            Outcome::set(Self { text }, ())
        }

        fn handle_query(&self, _: &AgentId, (): ()) -> String {
            self.text.clone()
        }
    }

    #[tokio::test]
    async fn an_agent_that_cannot_be_read_is_not_restored_and_another_is() {
        let timeout = Duration::from_secs(20);
        let agents = Agents::builder("n1").in_memory().agent::<Note>().start().await.unwrap();
        agents.agent::<Note>("default", "a").unwrap().command("hi".to_owned()).timeout(timeout).await.unwrap();
        let at = (agents.kv().unwrap().take_checkpoint(Vec::new(), timeout).await.unwrap().unwrap().id, None);
        let (saved, _) = crate::agents::Saver::new(&agents).save_at(at, None, timeout).await.unwrap().unwrap();
        let cell = AgentCell::from_saved(&saved[0].1).unwrap();
        let with = |version, state: Option<Vec<u8>>| AgentCell { version, state, ..cell.clone() }.to_saved().unwrap();
        let rows = [
            ("default/note/old", with(1, cell.state.clone()), "version 1"),
            ("default/note/new", with(4, cell.state.clone()), "version 4"),
            ("default/note/bad", with(3, Some(vec![1])), "cannot be read"),
            ("default/note/big", vec![0; MAX_RESTORED_BYTES + 1], "can be restored"),
            ("default/other/b", with(3, cell.state.clone()), "\"other\" is not known"),
        ];
        for (key, cell, expected) in rows {
            let error = Restorer::new(&agents).restore(key, cell, false, timeout).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{key}: {error}");
        }
        assert_eq!(
            Restorer::new(&agents).restore("default/note/c", saved[0].1.clone(), false, timeout).await,
            Ok(true)
        );
        let keys = ["default/note/d", "none/note/e", "default/note/c", "default/other/f", "default/note/g"];
        let block = Vec::from(keys.map(|key| (key.to_owned(), saved[0].1.clone())));
        let results = Restorer::new(&agents).restore_block(block, (false, false), None, timeout).await;
        let written = Vec::from_iter(results.into_iter().map(|result| result.ok().map(|done| done.is_written)));
        assert_eq!(written, [Some(true), None, Some(false), None, Some(true)]);
        let note = agents.agent::<Note>("default", "c").unwrap();
        assert_eq!(note.query(()).timeout(timeout).await, Ok("hi".to_owned()));
        agents.shutdown().await;
    }

    /// Earlier releases of dist-agent restored an agent even if its state could not be read. All replicas then stopped
    /// at the agent's first command or timeout.
    #[tokio::test]
    async fn an_unreadable_restored_agent_does_not_block_other_agents() {
        let timeout = Duration::from_secs(20);
        let agents = Agents::builder("n1").in_memory().agent::<Note>().start().await.unwrap();
        let inner = &agents.inner;
        let incarnation = inner.quotas.incarnation("default", timeout).await.unwrap();
        let activation = Activation { incarnation, reservation: 1 };
        let (schedule, state) = (Schedule::Timeout { due: 1 }, Some(vec![1, 2, 3]));
        let cell = AgentCell {
            activation,
            version: 1,
            tick_millis: 1_000,
            schedule,
            state,
            outbox: None,
            name: 0,
            form: 0,
            extras: None,
            rows: Default::default(),
        };
        let cell = cell.to_saved().unwrap();
        let key = "default/note/old";
        let restore = AgentCommand::Restore(Restore { incarnation, cell, replace: false });
        let restored = inner.keyspace.command(key, restore).timeout(timeout).await;
        assert_eq!(restored, Ok(AgentReply::Restored { is_written: true }));

        // Send the command twice. First, send it directly to the keyspace, as earlier releases do. Then send it through
        // an agent handle, which checks the version of the agent's state before it sends the command.
        let command = encode(&"hi".to_owned()).unwrap().to_vec();
        let (grant, origin) = (None, None);
        let command = UserCommand { incarnation, version: 3, tick_millis: 1_000, grant, origin, command };
        let reply = inner.keyspace.command(key, AgentCommand::User(command)).timeout(timeout).await;
        assert!(matches!(&reply, Ok(AgentReply::Failed(reason)) if reason.contains("version 1")), "{reply:?}");
        let failed = agents.agent::<Note>("default", "old").unwrap().command("hi".to_owned()).timeout(timeout).await;
        assert!(
            matches!(&failed, Err(AgentError::AgentFailed { reason }) if reason.contains("version 1")),
            "{failed:?}"
        );

        let failed_timeouts = || inner.registry.local.failed_timeouts.recent(rafted_value::LogTime::default(), timeout);
        let fails = async {
            while !failed_timeouts().contains_key(key) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(timeout, fails).await.expect("the failed timeout is recorded");
        let other = agents.agent::<Note>("default", "a").unwrap();
        assert_eq!(other.command("hi".to_owned()).timeout(timeout).await, Ok(()));
        agents.shutdown().await;
    }
}
