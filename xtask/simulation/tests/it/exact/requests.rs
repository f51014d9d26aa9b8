//! Sends the requests of one pair, each from a random place, until their outcome is known.

use std::time::Duration;

use dist_agent::IdempotencyKey;
use dist_agent::agents::history::Change;
use dist_agent::agents::{Histories, Inspector};
use dist_agent::stored::history::Rewound;
use dist_agent::{AgentError, AgentHandle, AgentId, Agents, LogTime};
use testkit::Random;
use testkit::faults::Nodes as _;

use super::model::Command;
use super::subject::{Reply, Subject, SubjectHandle, View};
use crate::cluster::{Cluster, PATIENT, explained};

/// The timeout of a request that the driver does not abandon on purpose.
pub const TIMEOUT: Duration = Duration::from_secs(10);

pub struct Requests<'a> {
    pub cluster: &'a Cluster<'a>,
    pub random: Random,
}

/// The outcome of a command with an idempotency key.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    Replied(Reply),
    Refused,
    /// The command has run before, but its reply is no longer kept.
    Forgotten,
    /// The command was refused before, but the refusal is no longer kept.
    RefusedBefore,
    /// The agent no longer remembers the key's serial.
    TooOld,
}

pub fn handle(agents: &Agents, id: &AgentId) -> SubjectHandle<AgentHandle<Subject>> {
    agents.get::<Subject>(id.quota(), id.key()).unwrap()
}

impl Requests<'_> {
    /// Retries a request that may arrive twice, and also late.
    pub async fn retried<T: Send + 'static, F: Future<Output = Result<T, AgentError>> + Send + 'static>(
        &mut self,
        what: &str,
        request: impl Fn(Agents) -> F,
    ) -> T {
        PATIENT.until(what, async || self.cluster.anywhere(&mut self.random, &request).await.map_err(explained)).await
    }

    /// Like [`Self::retried`], for the modules of an app, which clients do not have.
    pub async fn on_node<T: Send + 'static, F: Future<Output = Result<T, AgentError>> + Send + 'static>(
        &mut self,
        what: &str,
        request: impl Fn(Agents) -> F,
    ) -> T {
        PATIENT.until(what, async || self.cluster.on_node(&mut self.random, &request).await.map_err(explained)).await
    }

    /// Retries an operator's request on a node. The request may arrive twice, but would do harm if it arrived late.
    pub async fn operate<T: Send + 'static, F: Future<Output = Result<T, AgentError>> + Send + 'static>(
        &mut self,
        what: &str,
        request: impl Fn(Agents) -> F,
    ) -> T {
        let mut may_be_in_flight = false;
        let attempt = async || {
            let result = self.cluster.on_node(&mut self.random, &request).await;
            may_be_in_flight |= result.as_ref().is_err_and(AgentError::is_unknown);
            result.map_err(explained).inspect_err(|error| self.cluster.note(format!("{what}: {error}")))
        };
        let result = PATIENT.until(what, attempt).await;
        if may_be_in_flight {
            self.cluster.calm().await;
        }
        result
    }

    /// Sends a command. Some attempts time out early, and some callers go away without waiting for the timeout.
    pub async fn send(&mut self, id: &AgentId, command: &Command, key: &IdempotencyKey) -> Outcome {
        let attempt = async || {
            let mut limit = || if self.random.percent(15) { self.random.ms(1..60) } else { TIMEOUT };
            let (timeout, abandon_after) = (limit(), limit());
            let request = |agents| {
                let request = handle(&agents, id).act(command.id, command.secret, command.action.clone());
                let request = request.run_once(key.clone()).timeout(timeout);
                let abandoned = Err(AgentError::unknown("the caller has gone away".into()));
                async move { tokio::time::timeout(abandon_after, request).await.unwrap_or(abandoned) }
            };
            match self.cluster.anywhere(&mut self.random, request).await {
                Ok(reply) => Ok(reply.map_or(Outcome::Refused, Outcome::Replied)),
                Err(AgentError::AlreadyDone { .. }) => Ok(Outcome::Forgotten),
                Err(AgentError::AlreadyRefused { .. }) => Ok(Outcome::RefusedBefore),
                Err(AgentError::SerialTooOld { .. }) => Ok(Outcome::TooOld),
                Err(error) => Err(explained(error)),
            }
        };
        PATIENT.until(&format!("{command:?} for {id}"), attempt).await
    }

    pub async fn read(&mut self, id: &AgentId) -> Option<(Vec<u64>, View)> {
        let request = |agents| {
            let query = handle(&agents, id).view();
            async {
                match query.await {
                    Err(AgentError::AgentNotFound { .. }) => Ok(None),
                    view => view.map(Some),
                }
            }
        };
        self.retried(&format!("a read of {id}"), request).await
    }

    /// Returns the numbers of waiting effects and of dead letters.
    pub async fn outbox(&mut self, id: &AgentId) -> (usize, usize) {
        let request = |agents: Agents| {
            let id = id.clone();
            async move {
                Inspector::new(&agents)
                    .stored(&id, TIMEOUT)
                    .await
                    .map(|stored| (stored.effects_waiting, stored.dead_letters))
            }
        };
        self.retried("a read of the effects", request).await
    }

    /// Undoes the changes after `to`, despite their effects.
    pub async fn rewind(&mut self, id: &AgentId, to: LogTime, newest: u64) {
        let rewind = |agents: Agents| {
            let id = id.clone();
            async move {
                match Histories::new(&agents).rewind(&id, to, newest, true, TIMEOUT).await? {
                    Rewound::Running => Err(AgentError::not_happened("the rewind is still running".into())),
                    outcome => Ok(outcome),
                }
            }
        };
        assert_eq!(self.operate("a rewind", rewind).await, Rewound::Done);
    }

    /// Returns the whole history, the oldest change first.
    pub async fn history(&mut self, id: &AgentId) -> Vec<Change> {
        let (mut changes, mut before) = (Vec::new(), None);
        loop {
            let limit = 1 + self.random.below(100) as u32;
            let request = |agents: Agents| {
                let id = id.clone();
                async move { agents.history(&id, before, limit, TIMEOUT).await }
            };
            let page = self.retried("a read of the history", request).await;
            changes.extend(page.changes);
            before = page.next;
            if before.is_none() {
                changes.reverse();
                return changes;
            }
        }
    }
}
