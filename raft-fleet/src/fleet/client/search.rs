//! Finds a client's cluster, and keeps the client's copy of the cluster's state up to date. The *seeds* are the
//! configured addresses of some of the cluster's nodes.
//!
//! ```text
//! find:    all seeds at the same time --which cluster are you in?--> the cluster's state
//! follow:  one node after another --what has changed?--> its changes
//!          no known node answers ----------------------> the seeds again
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::error::ConnectError;
use checked_locks::Mutex;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until};

use crate::bootstrap::ClusterKey;
use crate::cluster::{CLUSTER_GROUP, Delta};
use crate::discovery::log_backoff::LogBackoff;
use crate::discovery::seeds::{ContactAttempt, Seeds};
use crate::error::ClientError;
use crate::messages::PollAssigned;
use crate::messages::{PollState, PollStateReply};
use crate::routing::client_connections::ClientConnections;

/// The timeout for one round of requests to all seeds.
const SEED_TIMEOUT: Duration = Duration::from_secs(2);
/// How much longer than `SEED_TIMEOUT` a round waits. Without this extra time, the round could end just before its
/// requests time out, and those seeds would be missing from the list of failures.
const SLACK: Duration = Duration::from_millis(50);
/// How long to wait for the other seeds after the first answer. The wait lets the client detect a configuration error:
/// seeds that belong to different clusters.
const OTHER_SEEDS_TIMEOUT: Duration = Duration::from_millis(250);
/// The timeout of a request for changes. The request is a long poll: if nothing changes, the node delays its answer.
/// This timeout is longer than that delay.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(12);
const PAUSE: Duration = Duration::from_millis(100);
/// After this many failed requests in a row, the client asks the seeds again, because all nodes that it knows may have
/// been replaced.
const MAX_FAILED: u32 = 3;
/// When the client picks the next node to poll, it usually picks from the connected nodes. With this probability, it
/// picks from all nodes instead. The probability is low, because a connection costs resources on both sides. But if the
/// probability were 0, the client could keep asking a few nodes that are all cut off from the cluster.
const NEW_SOURCE_PROBABILITY: f64 = 0.1;

/// Finds the cluster and follows its state.
pub(super) struct Search {
    connections: Arc<ClientConnections>,
    seeds: Arc<Seeds>,
    foreign: Mutex<LogBackoff>,
}

/// A node's answer: the cluster that the node belongs to, and the changes of that cluster's state.
type ClusterUpdate = (ClusterKey, Delta);

/// The results of asking all seeds.
#[derive(Default)]
struct SeedAnswers {
    updates: Vec<ClusterUpdate>,
    tried: ContactAttempt,
    /// Whether every seed failed with a certificate error. In that case, a retry does not help.
    is_untrusted: bool,
}

/// Why a seed has failed.
struct SeedFailure {
    reason: String,
    is_untrusted: bool,
}

/// The result of asking a node for changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PollOutcome {
    Changed,
    Unchanged,
    /// The node did not answer, or its answer was unusable.
    Failed,
}

/// How the cluster in a node's answer relates to the client's cluster.
#[derive(Debug, PartialEq, Eq)]
enum ClusterRelation {
    Own,
    /// The node belongs to the client's cluster, but that cluster has been recovered or restored since the client's
    /// last update. The recovery may have lost changes, so the client's copy of the state must be replaced.
    Recovered,
    /// The node missed a recovery of the cluster, so its state is outdated.
    Old,
    Foreign,
}

impl Search {
    pub(super) fn new(connections: Arc<ClientConnections>, seeds: Arc<Seeds>) -> Self {
        Self { connections, seeds, foreign: Mutex::new(LogBackoff::after(Duration::ZERO)) }
    }

    /// Asks the seeds until one of them has sent the state of its cluster.
    pub(super) async fn find(&self, timeout: Duration) -> Result<(), ClientError> {
        let deadline = rafted_value::deadline_in(timeout);
        let left = || deadline.saturating_duration_since(Instant::now());
        loop {
            let SeedAnswers { updates, tried, is_untrusted } = self.ask_seeds(left().min(SEED_TIMEOUT)).await;
            if let Some((one, other)) = two_clusters(&updates) {
                return Err(ClientError::SeveralClusters { one, other });
            }
            if !updates.is_empty() {
                for update in updates {
                    self.apply_update(update);
                }
                return Ok(());
            }
            let tried = if tried.failures.is_empty() { "no seed was found".into() } else { tried.to_string() };
            if is_untrusted {
                return Err(ClientError::Untrusted { tried });
            }
            if left() <= PAUSE {
                return Err(ClientError::NoAnswer { waited: timeout, tried });
            }
            sleep(PAUSE).await;
        }
    }

    /// Keeps the client's copy of the cluster's state up to date. Runs for the lifetime of the client.
    pub(super) async fn follow(&self) {
        let mut last: Option<String> = None;
        let (mut outcome, mut failed) = (PollOutcome::Unchanged, 0);
        loop {
            self.tidy();
            let source = match last {
                // Ask the same node again if it sent changes. Otherwise switch nodes: the last node may be cut off from
                // its cluster without knowing it, and would then never send a change.
                Some(last) if outcome == PollOutcome::Changed => Some(last),
                last if failed < MAX_FAILED => self.choose_source(last.as_deref()),
                _ => None,
            };
            outcome = match &source {
                Some(source) => self.poll_node(source).await,
                None => self.poll_seeds().await,
            };
            failed = if source.is_some() && outcome == PollOutcome::Failed { failed + 1 } else { 0 };
            if outcome == PollOutcome::Failed {
                sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
            }
            last = source;
        }
    }

    async fn poll_node(&self, source: &str) -> PollOutcome {
        let view = self.connections.locator.view.get();
        let poll = PollState { cluster: self.connections.cluster(), since: view.changed_at };
        let has_assignments = !view.assignments.is_unused();
        drop(view);
        match self.connections.ask(source, &PollAssigned { poll, has_assignments }, FOLLOW_TIMEOUT).await {
            Ok(PollStateReply::Assigned(changes)) => self.apply_update((changes.0, changes.1.with(changes.2))),
            Ok(PollStateReply::Changed { cluster, delta }) => self.apply_update((cluster, delta)),
            Ok(PollStateReply::Unchanged) => PollOutcome::Unchanged,
            Ok(PollStateReply::NotHere) => PollOutcome::Failed,
            Err(error) => {
                tracing::debug!(source, error, "cluster state was not updated, asking another node");
                PollOutcome::Failed
            }
        }
    }

    /// Asks the seeds again, because none of the known nodes answers.
    async fn poll_seeds(&self) -> PollOutcome {
        let SeedAnswers { updates, tried, .. } = self.ask_seeds(SEED_TIMEOUT).await;
        self.seeds.record_attempt(&tried);
        let mut outcome = PollOutcome::Failed;
        for update in updates {
            if self.apply_update(update) == PollOutcome::Changed {
                outcome = PollOutcome::Changed;
            }
        }
        outcome
    }

    /// Picks a random node to ask for changes. Skips nodes that are known not to answer. Also skips `last`, the node
    /// that was just asked, unless it is the only node left.
    fn choose_source(&self, last: Option<&str>) -> Option<String> {
        let view = self.connections.locator.view.get();
        let mut names: Vec<&String> = view.nodes().map(|(name, _)| name).collect();
        names.retain(|name| !self.connections.is_silent(name));
        if names.len() > 1 {
            names.retain(|name| Some(name.as_str()) != last);
        }
        let connected: Vec<_> = names.iter().copied().filter(|name| self.connections.has_connection(name)).collect();
        if !connected.is_empty() && !rand::random_bool(NEW_SOURCE_PROBABILITY) {
            names = connected;
        }
        if names.is_empty() { None } else { Some(names[rand::random_range(0..names.len())].clone()) }
    }

    /// Forgets the leaders of removed groups, and closes connections that are not used.
    fn tidy(&self) {
        let view = self.connections.locator.view.get();
        self.connections.locator.leaders.retain(|group, _| group == CLUSTER_GROUP || view.group(group).is_some());
        self.connections.sweep();
    }

    /// Asks all seeds at the same time. After the first answer, waits at most `OTHER_SEEDS_TIMEOUT` for the other
    /// seeds.
    async fn ask_seeds(&self, timeout: Duration) -> SeedAnswers {
        let deadline = Instant::now() + timeout;
        let seeds = self.seeds.get(timeout).await;
        let mut asked: FuturesUnordered<_> = seeds.iter().map(|seed| self.ask_seed(*seed, deadline)).collect();
        let (mut answers, mut distrusted) = (SeedAnswers::default(), 0);
        let mut end = deadline + SLACK;
        loop {
            tokio::select! {
                answer = asked.next() => match answer {
                    Some((_, Ok(update))) => {
                        end = end.min(Instant::now() + OTHER_SEEDS_TIMEOUT);
                        answers.tried.answered = true;
                        answers.updates.push(update);
                    }
                    Some((seed, Err(failure))) => {
                        distrusted += usize::from(failure.is_untrusted);
                        answers.tried.failures.push((seed.to_string(), failure.reason));
                    }
                    None => break,
                },
                () = sleep_until(end) => break,
            }
        }
        drop(asked);
        // Forget the seeds' addresses, which were needed only for these requests. The cluster's state contains the
        // addresses of all its nodes. Addresses are stored by node name, and a seed from another cluster may have the
        // same name as a node of this cluster. If the seed's address were kept, requests for that node would go to the
        // seed.
        let contacts = &self.connections.locator.contacts;
        contacts.get().keys().for_each(|node| contacts.forget(node));
        answers.is_untrusted = !seeds.is_empty() && distrusted == seeds.len();
        answers
    }

    async fn ask_seed(&self, seed: SocketAddr, deadline: Instant) -> (SocketAddr, Result<ClusterUpdate, SeedFailure>) {
        let left = || deadline.saturating_duration_since(Instant::now());
        let asked = async {
            let probed = self.connections.endpoint.probe(seed, left()).await;
            let name = probed.map_err(|error| SeedFailure {
                reason: error.to_string(),
                is_untrusted: matches!(error, ConnectError::Certificate { .. }),
            })?;
            self.connections.locator.contacts.add(name.as_str(), &seed.to_string());
            let request = PollState { cluster: None, since: 0 };
            let reason = match self.connections.ask(name.as_str(), &request, left()).await {
                Ok(PollStateReply::Changed { cluster, delta }) => return Ok((cluster, delta)),
                Ok(_) => format!("{name} is in no cluster yet"),
                Err(reason) => reason,
            };
            Err(SeedFailure { reason, is_untrusted: false })
        };
        (seed, asked.await)
    }

    /// Applies the changes to the client's copy of the cluster's state. Returns `Failed`, and ignores the changes, if
    /// their sender belongs to another cluster or has missed a recovery.
    fn apply_update(&self, (cluster, delta): ClusterUpdate) -> PollOutcome {
        let view = &self.connections.locator.view;
        let relation = self.connections.cluster().map_or(ClusterRelation::Recovered, |own| classify(own, cluster));
        self.log_foreign_cluster((relation == ClusterRelation::Foreign).then_some(cluster));
        match relation {
            ClusterRelation::Own => view.apply(delta),
            ClusterRelation::Recovered => {
                view.reset(delta);
                self.connections.set_cluster(cluster);
            }
            ClusterRelation::Old | ClusterRelation::Foreign => return PollOutcome::Failed,
        }
        PollOutcome::Changed
    }

    fn log_foreign_cluster(&self, foreign: Option<ClusterKey>) {
        let what = foreign.map(|cluster| format!("{:032x}", cluster.id));
        let mut backoff = self.foreign.lock();
        if backoff.next(Instant::now().into_std(), what.as_deref()).is_some() {
            let own = self.connections.cluster().map(|own| format!("{:032x}", own.id));
            tracing::error!(
                client = %self.connections.endpoint.name(), own, other = what,
                "a node and this client belong to different clusters; if the cluster was created again, restart the \
                 client"
            );
        }
    }
}

fn classify(own: ClusterKey, other: ClusterKey) -> ClusterRelation {
    match other.generation.cmp(&own.generation) {
        _ if other.id != own.id => ClusterRelation::Foreign,
        std::cmp::Ordering::Equal => ClusterRelation::Own,
        std::cmp::Ordering::Greater => ClusterRelation::Recovered,
        std::cmp::Ordering::Less => ClusterRelation::Old,
    }
}

/// Returns the ids of two different clusters among the answers, if there are any.
fn two_clusters(updates: &[ClusterUpdate]) -> Option<(u128, u128)> {
    let mut ids = updates.iter().map(|(cluster, _)| cluster.id);
    let one = ids.next()?;
    ids.find(|id| *id != one).map(|other| (one, other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_follows_its_cluster_through_a_recovery_and_no_other_one() {
        let key = |id, generation| ClusterKey { id, generation };
        let table = [
            (key(7, 1), ClusterRelation::Own),
            (key(7, 2), ClusterRelation::Recovered),
            (key(7, 0), ClusterRelation::Old),
            (key(8, 1), ClusterRelation::Foreign),
            (key(8, 2), ClusterRelation::Foreign),
        ];
        for (other, expected) in table {
            assert_eq!(classify(key(7, 1), other), expected, "{other:?}");
        }
    }
}
