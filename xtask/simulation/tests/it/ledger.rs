//! The workload for agents with methods. A timer sends each transfer, whose target credits or refuses it.

use std::collections::BTreeMap;

use dist_agent::AgentError;
use testkit::Random;

pub use self::agent::Ledger;
use crate::accounts::{MAX_PAUSE_MS, TIMEOUT};
use crate::cluster::{Cluster, PATIENT, explained};

const MINUTE_MS: u64 = 60_000;

#[dist_agent::agent("ledger")]
mod agent {
    use dist_agent::{Context, List};

    use super::MINUTE_MS;

    #[derive(Default)]
    pub struct Ledger {
        /// The id of a transfer, and what has happened to it here.
        statement: List<(u64, String)>,
        /// The minute in which the cron timer was set, and those in which it has fired.
        minutes: Vec<u64>,
    }

    impl Ledger {
        pub fn transfer(&mut self, cx: &mut Context<Self>, id: u64, to: String) {
            self.note(id, "begun".into());
            cx.timer(id.to_string()).after(std::time::Duration::from_millis(300)).send(id, to);
            if self.minutes.is_empty() {
                self.chime(cx);
                cx.timer("chime").cron("* * * * *", "Asia/Kolkata").chime();
            }
        }

        #[internal]
        pub fn chime(&mut self, cx: &mut Context<Self>) {
            self.minutes.push(cx.now().as_millis() / MINUTE_MS);
        }

        /// Also returns the current minute, and when the cron timer is due.
        pub fn minutes(&self, cx: &Context<Self>) -> (Vec<u64>, u64, Option<u64>) {
            let due = cx.timers().find(|(name, _)| name == "chime").map(|(_, due)| due.as_millis());
            (self.minutes.clone(), cx.now().as_millis() / MINUTE_MS, due)
        }

        #[internal]
        pub fn send(&mut self, cx: &mut Context<Self>, id: u64, to: String) {
            cx.to::<Self>(&to).credit(id).then(|me| me.note(id)).or_else(|me| me.note(id, "refunded".into()));
        }

        pub fn credit(&mut self, id: u64) -> Result<String, ()> {
            self.note(id, "credited".into());
            // The outcome depends on the moment, so a call that runs twice may be both credited and refunded.
            if (id + self.statement.len()).is_multiple_of(3) { Err(()) } else { Ok("confirmed".into()) }
        }

        pub fn note(&mut self, id: u64, #[reply] event: String) {
            self.statement.push((id, event));
        }

        pub fn statement(&self) -> Vec<(u64, String)> {
            self.statement.iter().collect()
        }
    }
}

/// Checks that each transfer is either credited and confirmed once, or refunded once.
pub async fn answered_transfers(cluster: &Cluster<'_>, mut random: Random) {
    let (keys, mut acknowledged) = (["ann", "bob", "cy"], Vec::new());
    let ledger = |key| cluster.clients[0].get::<Ledger>("default", key).unwrap();
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        let ([from, to], id) = ([(); 2].map(|()| keys[random.below(keys.len())]), random.number() / 2);
        acknowledged.extend(ledger(from).transfer(id, to.into()).timeout(TIMEOUT).await.map(|()| id));
    }
    let check = async || {
        let mut events = BTreeMap::from_iter(acknowledged.iter().map(|id| (*id, Vec::new())));
        for key in keys {
            let statement = match ledger(key).statement().await {
                Err(AgentError::AgentNotFound { .. }) => Vec::new(),
                statement => statement.map_err(explained)?,
            };
            statement.into_iter().for_each(|(id, event)| events.entry(id).or_default().push(event));
        }
        events.values_mut().for_each(|events| events.sort());
        events.retain(|_, events| *events != ["begun", "confirmed", "credited"] && *events != ["begun", "refunded"]);
        if events.is_empty() { Ok(()) } else { Err(format!("{events:?}")) }
    };
    PATIENT.until("all transfers are answered", check).await;
    for key in keys {
        check_chimes(cluster, key).await;
    }
}

/// Checks that the cron timer has fired at most once a minute, has caught up, and waits for the next minute.
async fn check_chimes(cluster: &Cluster<'_>, key: &str) {
    let ledger = cluster.clients[0].get::<Ledger>("default", key).unwrap();
    let check = async || {
        let (minutes, now, due) = match ledger.minutes().await {
            Err(AgentError::AgentNotFound { .. }) => return Ok(0),
            answer => answer.map_err(explained)?,
        };
        assert!(minutes.is_sorted_by(|one, next| one < next), "a cron timer has fired twice: {minutes:?}");
        let is_right = minutes.last().is_none_or(|last| *last >= now && due == Some((last + 1) * MINUTE_MS));
        if is_right { Ok(minutes.len()) } else { Err(format!("{minutes:?} in the minute {now}, due at {due:?}")) }
    };
    if PATIENT.until("the cron timer catches up", check).await > 1 {
        cluster.reach("a cron timer that has fired");
    }
}
