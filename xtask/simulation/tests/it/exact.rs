//! The workload with an exact model. Agents come in *pairs*, which call each other. Each pair has one driver, which
//! takes one step at a time, and retries it until its outcome is known. So the model knows every byte of both agents.
//! Only the moment at which a timer or a call arrives is open, and the model learns that from the agent's journal.

mod findings;
mod plain_keys;
mod deploys;
mod errands;
mod diary;
mod app;
mod backlogs;
mod cards;
mod driver;
mod backups;
mod listening;
mod filters;
mod searching;
mod requests;
mod model;
mod subject;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dist_agent::{AgentError, Agents, Delivery, NotDelivered, Sink};
use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_fleet::PurgeReport;
use rafted_value::LogTime;
use testkit::Random;
use testkit::faults::Nodes as _;

pub use self::app::App;
pub use self::backlogs::{Backlogs, Tray};
pub use self::backups::Backup;
pub use self::cards::{Card, Cards};
pub use self::deploys::Deploys;
pub use self::diary::Diary;
pub use self::errands::run_errands;
pub use self::requests::{Requests, TIMEOUT};
pub use self::subject::{HOUR, SINK, Subject};
use crate::cluster::{Cluster, PATIENT};

/// The duration of a call of the sink. It is so long that backups often contain deliveries.
const CALL_TIME: Duration = Duration::from_millis(150);

/// The sink of all nodes. For the id of each command, it notes the id of its delivery, which must never change.
#[derive(Clone, Default)]
pub struct Deliveries(Arc<Mutex<BTreeMap<u64, String>>>);

impl Sink for Deliveries {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        let command = u64::from_le_bytes(delivery.payload.try_into().unwrap());
        let first = self.0.lock().entry(command).or_insert_with(|| delivery.id.clone()).clone();
        assert_eq!(delivery.id, first, "the delivery of the command {command} has got another id");
        tokio::time::sleep(CALL_TIME).await;
        Ok(())
    }
}

/// Drives all pairs until the faults end. Returns the secrets that were erased, and not restored since.
pub async fn run(cluster: &Cluster<'_>, deliveries: &Deliveries, mut random: Random) -> Vec<u64> {
    let keys = plain_keys::run(cluster, Random(random.number()));
    let pairs = (0..cluster.plan.pairs).map(|pair| driver::drive(cluster, deliveries, pair, Random(random.number())));
    let (erased, deleted) = tokio::join!(join_all(pairs), keys);
    [erased.concat(), deleted].concat()
}

/// Requests a purge, or returns the progress of the one that was requested at the time `since`.
pub async fn purge(cluster: &Cluster<'_>, since: Option<LogTime>, random: &mut Random) -> Result<PurgeReport, String> {
    let request = async move |agents: Agents| {
        let report = agents.fleet().unwrap().purge(since, Duration::from_secs(3)).await;
        report.map_err(|error| AgentError::unknown(error.to_string()))
    };
    cluster.on_node(random, request).await.map_err(|error| error.to_string())
}

/// Purges all nodes, and then searches all their files for the erased secrets.
pub async fn check_purge(cluster: &Cluster<'_>, erased: &[u64], mut random: Random) {
    let since = PATIENT.until("a purge begins", async || purge(cluster, None, &mut random).await).await.since;
    let is_done = async || match purge(cluster, Some(since), &mut random).await? {
        report if report.done.len() == cluster.world.count() => Ok(()),
        report => Err(format!("{report:?}")),
    };
    PATIENT.until("the purge ends", is_done).await;
    let mut has_found_others = false;
    for node in 0..cluster.world.count() {
        for (path, bytes) in cluster.faults.disk(node).files() {
            for secret in subject::secrets_in(&bytes) {
                assert!(!erased.contains(&secret), "the secret {secret} has survived the purge in {}", path.display());
                has_found_others = true;
            }
        }
    }
    assert!(has_found_others, "the search is blind, because each pair has ended with a note");
    cluster.note(format!("no file has one of the {} erased secrets", erased.len()));
}
