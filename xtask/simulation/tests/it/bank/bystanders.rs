//! The other features that use the accounts while transactions lock them.

use std::time::Duration;

use dist_agent::agents::Histories;
use dist_agent::stored::history::Rewound;
use dist_agent::{AgentError, Agents, Position, Received};
use rafted_value::LogTime;
use testkit::Random;
use tokio::time::{Instant, timeout_at};

use super::agent::Account;
use super::{Bank, SCRATCH, TENANT, id_of, key};
use crate::exact::TIMEOUT;

impl Bank<'_> {
    /// Deletes histories and remembered replies. That must wait for a lock, and no booking may run again.
    pub(super) async fn forget(&self, mut random: Random) {
        while self.cluster.continues(&mut random, 3_000).await {
            let id = id_of(&key(random.below(super::ACCOUNTS)));
            let forgotten = self.cluster.anywhere(&mut random, async move |agents| agents.forget(&id, TIMEOUT).await);
            let _ = forgotten.await.map_err(|error| self.explained(error));
        }
    }

    /// Erases or rewinds an agent that bookings lock. If either passed a lock, the unlock would stop its replica.
    pub(super) async fn undo_scratch(&self, mut random: Random) {
        while self.cluster.continues(&mut random, 2_000).await {
            let (id, erases) = (id_of(SCRATCH), random.percent(50));
            let undo = async move |agents: Agents| {
                if erases {
                    return agents.erase(&id, true, TIMEOUT).await.map(|()| true);
                }
                let now = agents.fleet().unwrap().store().clock().wall().as_millis();
                let (to, histories) = (LogTime::from_millis(now - 1_500), Histories::new(&agents));
                let Some(newest) = histories.plan_rewind(&id, to, TIMEOUT).await?.newest else { return Ok(false) };
                histories.rewind(&id, to, newest, true, TIMEOUT).await.map(|rewound| rewound == Rewound::Done)
            };
            // An erasure deletes the history that a rewind needs, so the latter may be refused.
            if self.cluster.on_node(&mut random, undo).await == Ok(true) {
                self.cluster.reach(if erases { "an erased participant" } else { "a rewound participant" });
            }
        }
    }

    /// Reads the messages of the first account, long after they were told.
    pub(super) async fn listen(&self, mut random: Random) {
        let mut after = Position::START;
        while self.cluster.continues(&mut random, 4_000).await {
            after = self.hear(&mut random, after).await;
        }
    }

    /// Reads the messages after a position, and returns the next position.
    pub(super) async fn hear(&self, random: &mut Random, after: Position) -> Position {
        let read = async move |agents: Agents| {
            let listening = agents.agent::<Account>(TENANT, &key(0))?.listen(Some(after));
            let (mut listener, mut heard) = (listening.await?, Vec::new());
            let end = Instant::now() + Duration::from_millis(300);
            while let Ok(Ok(received)) = timeout_at(end, listener.next()).await {
                if let Received::Message(told) = received {
                    heard.push((told.id, told.position));
                }
            }
            Ok::<_, AgentError>((heard, listener.position()))
        };
        let Ok((heard, position)) = self.cluster.anywhere(random, read).await else { return after };
        self.heard.borrow_mut().extend(heard);
        position
    }
}
