//! Waits until agents have carried out their effects, so that deleting them drops none. Pending effects and dead
//! letters may stand for money, so only a forced deletion drops them.

use std::time::Duration;

use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::{KeyAnswer, KeyHash, Keyspace, KvError, PrefixCursor};
use rafted_value::{Backoff, decode};
use tokio::time::Instant;

use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::stored::effects::dead_letter;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// The wait of one deletion.
pub(crate) struct Drain<'a> {
    keyspace: &'a Keyspace<AgentCell>,
    /// The incarnation of the quota. The effects of earlier ones are given up already.
    incarnation: u64,
    /// The end of the wait. The rest of the time is for the deletion, or for the error.
    waits_until: Instant,
    deadline: Instant,
}

impl<'a> Drain<'a> {
    pub(crate) fn new(keyspace: &'a Keyspace<AgentCell>, incarnation: u64, deadline: Instant) -> Self {
        let waits_until = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
        Self { keyspace, incarnation, waits_until, deadline }
    }

    /// Waits until the agent has no pending effects. Fails if they take too long, or if the agent has dead letters.
    pub(crate) async fn agent(&self, key: &str) -> Result<(), AgentError> {
        let mut backoff = BACKOFF;
        loop {
            let Some(AgentAnswer::Effects { outbox: Some(outbox), .. }) = self.ask(key, AgentQuery::Effects).await?
            else {
                return Ok(());
            };
            let (waiting, letters) = (outbox.waiting_count(), dead_letter::count(outbox.kept_letters()));
            let next = Instant::now() + backoff.step();
            if waiting + letters == 0 {
                return Ok(());
            } else if letters == 0 && next < self.waits_until {
                tokio::time::sleep_until(next).await;
            } else if self.is_left_over(key).await? {
                return Ok(());
            } else {
                return Err(has_effects(key, waiting, letters));
            }
        }
    }

    /// Waits for all agents whose keys have this prefix. Callers and timers may cause new effects afterwards.
    pub(crate) async fn agents(&self, prefix: &str) -> Result<(), AgentError> {
        // An effect can cause another one in an agent that a pass has left behind.
        self.pass(prefix).await?;
        while self.pass(prefix).await? {}
        Ok(())
    }

    /// Waits for each agent in turn. Returns whether any had pending effects.
    async fn pass(&self, prefix: &str) -> Result<bool, AgentError> {
        let (mut next, mut has_waited) = (Some(PrefixCursor::AtHash(KeyHash(0))), false);
        while let Some(from) = next {
            if Instant::now() >= self.waits_until {
                return Err(refusal(format!(
                    "nothing was deleted, because the agents in {prefix} keep making effects, or are too many to \
                     check in time: stop their callers, give a longer timeout,"
                )));
            }
            let page = self.keyspace.scan_prefix(prefix, AgentQuery::Effects, from, MAX_KEYS_PER_REQUEST);
            let answers;
            (answers, next) = page.timeout(self.left()).await.map_err(not_happened)?;
            for (key, answer) in answers {
                let answer = if let KeyAnswer::Encoded(bytes) = answer { decode(&bytes).ok() } else { None };
                if !matches!(answer, Some(AgentAnswer::Effects { outbox: None, .. })) {
                    // The effects may be done by now, but they may have caused others.
                    let had_effects = matches!(&answer, Some(AgentAnswer::Effects { outbox: Some(outbox), .. }) if !outbox.waiting.is_empty());
                    self.agent(&key).await?;
                    has_waited |= had_effects && !self.is_left_over(&key).await?;
                }
            }
        }
        Ok(has_waited)
    }

    /// Whether the agent belongs to a deleted quota with the same name.
    async fn is_left_over(&self, key: &str) -> Result<bool, AgentError> {
        let answer = self.ask(key, AgentQuery::Cell).await?;
        Ok(matches!(answer, Some(AgentAnswer::Cell { incarnation, .. }) if incarnation < self.incarnation))
    }

    async fn ask(&self, key: &str, query: AgentQuery) -> Result<Option<AgentAnswer>, AgentError> {
        match self.keyspace.query(key, query).timeout(self.left()).await {
            Err(KvError::KeyNotFound { .. }) => Ok(None),
            answer => answer.map(Some).map_err(not_happened),
        }
    }

    fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

fn has_effects(key: &str, waiting: u64, letters: u64) -> AgentError {
    refusal(match letters {
        0 => format!(
            "nothing was deleted, because the agent {key} has {waiting} pending effects: wait for them (`ctl effects` \
             shows why they wait),"
        ),
        _ => format!(
            "nothing was deleted, because the agent {key} has {letters} dead letters: send or drop them \
             (`ctl dead-letters`),"
        ),
    })
}

fn refusal(start: String) -> AgentError {
    Cause::UnsentEffects.not_happened(start)
}

/// No deletion has been sent, so no outcome is unknown.
fn not_happened(error: KvError) -> AgentError {
    match error.into() {
        AgentError::Unknown { reason, .. } => AgentError::not_happened(reason),
        error => error,
    }
}
