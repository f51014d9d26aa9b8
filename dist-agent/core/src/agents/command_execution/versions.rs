//! Converts a command to a version of its module that all nodes can run, or refuses the command.

use dist_agent_api::RefusalReason;

use super::CommandExecution;
use crate::agents::nodes::{ClusterModules, UPGRADE_HOLD};
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::state_machine::results::unreadable;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery};

impl CommandExecution<'_> {
    /// Converts a command for a built-in module to the module's newest version.
    pub(super) fn convert_to_newest(&mut self) {
        if let Some(command) = self.module.raised_command(self.version, &self.command) {
            (self.version, self.command) = (self.module.version(), command);
        }
    }

    /// Fails with the leader's refusal during a hold. If the hold has just ended, pauses until the next attempt.
    pub(super) async fn check_hold(&mut self, error: Box<AgentError>) -> Result<Box<AgentError>, AgentError> {
        if self.agents.nodes.latest(self.left()).await.in_use(self.id.module()).is_held {
            return Err(*error);
        }
        self.pause().await;
        Ok(error)
    }

    /// Repeats a failed conversion with the nodes' latest versions, because an upgrade or its hold may just have ended.
    pub(super) async fn convert_after_upgrade(&mut self, error: AgentError) -> Result<(), AgentError> {
        if error.refusal_reason() != Some(RefusalReason::UpgradePending) {
            return Err(error);
        }
        let published = self.agents.nodes.latest(self.left()).await;
        self.convert_for_all_nodes(&published)
    }

    /// Refuses a command for an unknown module. If it reached the log, it would stop the replicas.
    pub(super) fn check_module(&mut self, published: &ClusterModules) -> Result<(), AgentError> {
        published.known(self.id.module()).ok_or_else(|| self.agents.nodes.unknown_module(self.id.module()))?;
        let tick_interval = published.tick_interval.ok_or_else(|| {
            AgentError::not_happened("no node of the cluster has published its tick interval yet".to_owned())
        })?;
        self.tick_millis = u64::try_from(tick_interval.as_millis()).unwrap_or(u64::MAX);
        Ok(())
    }

    /// Converts the command to a version that every node can read.
    pub(super) fn convert_for_all_nodes(&mut self, published: &ClusterModules) -> Result<(), AgentError> {
        self.check_module(published)?;
        let (module, version) = (self.id.module(), self.version);
        let known = published.known(module).ok_or_else(|| self.agents.nodes.unknown_module(module))?;
        let oldest_state = published.oldest_state(module);
        let oldest_state = oldest_state.filter(|(oldest, _)| published.retirement(module).oldest < *oldest);
        self.oldest_state = oldest_state.filter(|_| !self.agents.recent.contains(self.hash)).cloned().map(Box::new);
        let refused = |cause: Cause, why: String| {
            cause.not_happened(format!("the command uses version {version} of module {module:?}, {why}"))
        };
        let is_upgrade = known.newest.0 < version && self.module.code_for(known.newest.0).version() < version;
        // Builds the error for a command that is too new for some nodes. The error does not advise the caller to try
        // another node. No other node would help: older nodes do not know this command, and newer nodes would refuse
        // it, too.
        let too_new = |node: &str, runs: String| match node {
            UPGRADE_HOLD if is_upgrade => refused(
                Cause::Held,
                "which is new, and upgrades are on hold. An `Upgrade` has no way back, unlike `#[changed]` and \
                 `#[removed]`: use these attributes,"
                    .to_owned(),
            ),
            UPGRADE_HOLD => refused(Cause::Held, "which is new, and upgrades are on hold:".to_owned()),
            _ => refused(Cause::UPGRADE_PENDING, format!("and node {node} {runs}: upgrade that node first, or")),
        };
        let ((oldest, oldest_node), (newest, newest_node)) = (&known.oldest, &known.newest);
        match *newest {
            0 => return Err(too_new(newest_node, "does not know the module".to_owned())),
            newest if newest < version => {
                let older = self.module.downgrade(version, newest, &self.command);
                let older = older.ok_or_else(|| too_new(newest_node, format!("runs version {newest}")))?;
                (self.version, self.command) = (newest, older);
            }
            _ => {}
        }
        if self.version < *oldest {
            let cause = Cause::Refused(RefusalReason::OtherVersion);
            return Err(refused(cause, format!("and node {oldest_node} reads none before {oldest}:")));
        }
        Ok(())
    }

    /// Refuses the command if some node cannot read the agent's state. Such a command must stay out of the log. The
    /// replicas would skip it, and the caller would be told that it failed. But a future program might be able to read
    /// the state, and would then run the command when it replays the log.
    ///
    /// The check is skipped in two cases. Either all nodes can read every version of the module's state, or the agent
    /// recently ran a command from this process, which shows that its state is readable.
    pub(super) async fn check_state(&self, incarnation: u64, (oldest, node): (u32, String)) -> Result<(), AgentError> {
        let asked = self.agents.keyspace.query(self.id.as_stored(), AgentQuery::Cell).timeout(self.left()).await;
        // If the stored agent cannot be fetched, send the command anyway. The replicas also check the state.
        let Ok(AgentAnswer::Cell { incarnation: found, cell }) = asked else { return Ok(()) };
        let version = AgentCell::from_saved(&cell).ok().filter(|cell| cell.state.is_some()).map(|cell| cell.version);
        match version.filter(|version| found == incarnation && *version < oldest) {
            None => Ok(()),
            Some(version) => {
                let reason = format!("it has version {version}, and node {node} reads no version before {oldest}");
                let reason = unreadable(self.id, &reason);
                // Return a retryable error for an effect, so that the effect is retried until the nodes run a program
                // that can read the state.
                let waits = self.is_from_effect();
                Err(if waits { AgentError::not_happened(reason) } else { AgentError::AgentFailed { reason } })
            }
        }
    }
}
