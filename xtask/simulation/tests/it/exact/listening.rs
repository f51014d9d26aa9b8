//! Checks that a listener gets each message once and in order, and that it is warned of each gap.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use dist_agent::{AgentId, Agents, Position, Received};
use testkit::Random;

use super::requests::{Requests, handle};
use crate::cluster::Cluster;

/// The messages of one agent. An *era* lasts until the agent ends, or is rewound or restored. Then its messages may be
/// dropped.
#[derive(Default)]
pub struct Messages {
    /// Each message with its era. A message is listed before its command is sent.
    told: RefCell<Vec<(u64, u64)>>,
    era: Cell<u64>,
    /// The number of messages that the listener has got or skipped.
    passed: Cell<usize>,
}

impl Messages {
    pub fn expect(&self, message: u64) {
        self.told.borrow_mut().push((message, self.era.get()));
    }

    pub fn end_era(&self) {
        self.era.update(|era| era + 1);
    }

    /// Whether the listener has got all messages of the current era.
    pub fn are_received(&self) -> bool {
        self.told.borrow()[self.passed.get()..].iter().all(|(_, era)| *era < self.era.get())
    }

    /// Listens for ever. The listener often continues in another process.
    pub async fn listen(&self, cluster: &Cluster<'_>, id: &AgentId, random: Random) {
        let (mut requests, mut position, mut was_warned) = (Requests { cluster, random }, Position::START, false);
        loop {
            let time = requests.random.ms(200..4_000);
            let received;
            (received, position) =
                requests.retried("listening", |agents| receive(agents, id.clone(), position, time)).await;
            for received in received {
                if let Received::Message(message) = received {
                    self.check(id, message, std::mem::take(&mut was_warned));
                } else {
                    assert!(self.era.get() > 0, "the listener of {id} has got `missed` without a reason");
                    was_warned = true;
                }
            }
        }
    }

    fn check(&self, id: &AgentId, message: u64, was_warned: bool) {
        let told = self.told.borrow();
        let (passed, rest) = told.split_at(self.passed.get());
        let skipped = rest.iter().position(|(told, _)| *told == message);
        let skipped = skipped.unwrap_or_else(|| panic!("the listener of {id} has got {message}, but awaits {rest:?}"));
        for (missing, era) in &rest[..skipped] {
            // A listener cannot notice an era that begins and ends between two of its reads.
            let is_era_unnoticed = passed.last().is_none_or(|(_, last)| last < era);
            let may_be_missing = *era < self.era.get() && (was_warned || is_era_unnoticed);
            assert!(may_be_missing, "the listener of {id} has skipped {missing}; was it warned: {was_warned}");
        }
        self.passed.update(|passed| passed + skipped + 1);
    }
}

async fn receive(
    agents: Agents,
    id: AgentId,
    after: Position,
    time: Duration,
) -> Result<(Vec<Received<u64>>, Position), dist_agent::AgentError> {
    let (mut listener, mut received) = (handle(&agents, &id).listen(Some(after)).await?, Vec::new());
    let end = tokio::time::Instant::now() + time;
    while let Ok(Ok(message)) = tokio::time::timeout_at(end, listener.next()).await {
        received.push(message);
    }
    Ok((received, listener.position()))
}
