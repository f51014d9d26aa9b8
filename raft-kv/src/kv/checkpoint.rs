//! Takes a *checkpoint*: a copy of several keyspaces as they were at one moment.
//!
//! ```text
//!   ask each shard whether it has a leader --> pause all shards --> resume all shards --> list the keyspaces again
//! ```
//!
//! Each shard copies its keys when it pauses (`shard/checkpoints.rs`). No shard resumes before all have paused. So
//! there is a moment at which all shards are paused, and all copies show the keys at that moment. This does not depend
//! on clocks.
//!
//! A shard with a lock refuses to pause, so no checkpoint has half a transaction. The next attempt then first delays
//! new transactions across shards.
//!
//! The command that resumes a shard has a second use: `Kv::switch_format` sends it to finish an upgrade.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use rafted_value::LogTime;
use rafted_value::routing::BoxFuture;
use tokio::time::Instant;

use super::Kv;
use crate::error::KvError;
use crate::hash::{HashRange, fingerprint};
use crate::keyspaces::drafts::final_name;
use crate::routing::Route;
use crate::routing::request::{DEFAULT_TIMEOUT, Request, TimeLimit};
use crate::shard::MAX_PAUSE;
use crate::types::shard_groups::ShardGroups;

/// How long a backup's checkpoint is kept after its last renewal. So an abandoned backup holds memory for this long.
pub const CHECKPOINT_KEPT_FOR: Duration = Duration::from_secs(180);
/// A backup renews its checkpoint if the last renewal is this old.
pub const CHECKPOINT_RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of shards that get a request at the same time.
const MAX_SHARDS_AT_ONCE: usize = 1_024;
/// The time limit for pausing all shards. A shard stays paused for at most [`MAX_PAUSE`]. Pausing may use half of that
/// time, and the other half is left for resuming the shards.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(MAX_PAUSE.as_millis() as u64 / 2);
/// The maximum number of attempts to take a checkpoint.
const MAX_ATTEMPTS: u32 = 5;
/// After a failed attempt, the shards run undisturbed for `REST_FACTOR * duration of the attempt + MIN_REST`.
const REST_FACTOR: u32 = 3;
const MIN_REST: Duration = Duration::from_millis(100);
const UNLOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// An id that no checkpoint has, except with a probability of 2^-64.
const NO_CHECKPOINT: u64 = 0;

/// Identifies a checkpoint. Any node can read a checkpoint, not only the node that took it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpoint {
    /// A hash that distinguishes this checkpoint from others.
    pub id: u64,
    /// The time at which all shards were paused, by the clock of the node that paused them.
    pub time: LogTime,
    /// The highest id of a keyspace at that time. A keyspace with a higher id was created later.
    pub newest_keyspace: u64,
}

/// A new checkpoint, the number of its keyspaces, and the result of a read at its moment.
type Taken<T> = (Checkpoint, usize, T);

/// The keyspaces of a checkpoint.
#[derive(Clone)]
pub(super) enum Selection {
    /// All keyspaces except these, and except unfinished imports.
    Without(Vec<String>),
    Only(String),
}

impl Selection {
    fn has(&self, route: &Route) -> bool {
        match self {
            Self::Without(names) => !names.contains(&route.name) && final_name(&route.name).is_none(),
            Self::Only(name) => *name == route.name,
        }
    }
}

/// The shards of one keyspace.
struct Shards {
    route: Arc<Route>,
    groups: Box<dyn ShardGroups>,
}

impl Kv {
    /// Takes a checkpoint of all keyspaces except those in `without`. The checkpoint expires after the duration `keep`.
    /// Taking a checkpoint delays users' commands until every shard has committed two log entries: one to pause, and
    /// one to resume. While the checkpoint is kept, no split or merge can finish.
    ///
    /// Returns `None` if the shards could not be paused at the same time. Checkpoints were added in version 3 of the
    /// cluster's data formats, so call this method only if all nodes support that version.
    pub fn take_checkpoint(&self, without: Vec<String>, keep: Duration) -> Request<Option<Checkpoint>> {
        self.take_checkpoint_of(Selection::Without(without), keep)
    }

    /// Like [`Kv::take_checkpoint`], but runs `read` while all shards are paused, so that data outside the shards can
    /// be read as of the same moment. `read` gets a timeout. If it returns `None`, the attempt has failed.
    pub fn take_checkpoint_with<T: Send + 'static>(
        &self,
        without: Vec<String>,
        keep: Duration,
        read: impl Fn(Duration) -> BoxFuture<Option<T>> + Clone + Send + 'static,
    ) -> Request<Option<Taken<T>>> {
        self.take_and_read(Selection::Without(without), keep, read)
    }

    pub(super) fn take_checkpoint_of(&self, which: Selection, keep: Duration) -> Request<Option<Checkpoint>> {
        let taking = self.take_and_read(which, keep, |_| Box::pin(async { Some(()) }));
        Request::new(DEFAULT_TIMEOUT, async move |limit| Ok(taking.timeout(limit.left()).await?.map(|taken| taken.0)))
    }

    fn take_and_read<T: Send + 'static>(
        &self,
        which: Selection,
        keep: Duration,
        read: impl Fn(Duration) -> BoxFuture<Option<T>> + Clone + Send + 'static,
    ) -> Request<Option<Taken<T>>> {
        let kv = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            for attempt in 0..MAX_ATTEMPTS {
                let before = kv.serving_shards(&which, limit).await?;
                // First check that every shard has a leader. Otherwise one leaderless shard would keep all other shards
                // paused for `PAUSE_TIMEOUT`.
                let stats = to_each(&before, |groups, group| groups.stats(group, limit.left())).await;
                stats.into_iter().flatten().try_for_each(|stats| stats.map(drop))?;
                if attempt > 0 {
                    wait_for_unlocks(&before, TimeLimit::new(PAUSE_TIMEOUT.min(limit.left()))).await;
                }
                let (began, node, read) = (Instant::now(), kv.clone(), read.clone());
                let known: Vec<u64> = before.iter().map(|shards| shards.route.id).collect();
                // Use a task, so that the shards resume even if the caller drops this future.
                let taken = tokio::spawn(async move { node.pause_and_resume(&before, keep, read).await }).await;
                let rest = began.elapsed() * REST_FACTOR + MIN_REST;
                if let Ok(Some((checkpoint, found))) = taken {
                    // If a keyspace was created meanwhile, try again. The new keyspace is not in the checkpoint, but
                    // clients may have written to it before the pause.
                    if kv.serving_shards(&which, limit).await?.iter().all(|shards| known.contains(&shards.route.id)) {
                        return Ok(Some((checkpoint, known.len(), found)));
                    }
                    kv.keep_checkpoint(checkpoint, Duration::ZERO).await?;
                }
                if rest + MAX_PAUSE > limit.left() {
                    break;
                }
                limit.pause(rest).await;
            }
            Ok(None)
        })
    }

    /// Makes a checkpoint expire after the duration `keep`, counted from now. A duration of zero deletes the
    /// checkpoint. If a shard does not answer, its part of the checkpoint may keep the previous expiry time.
    pub fn keep_checkpoint(&self, checkpoint: Checkpoint, keep: Duration) -> Request<()> {
        self.keep_checkpoint_of(Selection::Without(Vec::new()), checkpoint, keep)
    }

    pub(super) fn keep_checkpoint_of(&self, which: Selection, checkpoint: Checkpoint, keep: Duration) -> Request<()> {
        let kv = self.clone();
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            kv.dispatcher.refresh(limit).await?;
            let routes = kv.dispatcher.routing.all().into_iter().filter(|route| route.id <= checkpoint.newest_keyspace);
            let all: Vec<Shards> =
                routes.filter(|route| which.has(route)).filter_map(|route| kv.shards_of(route).ok()).collect();
            to_each(&all, |groups, group| groups.resume(group, checkpoint.id, keep, limit.left())).await;
            Ok(())
        })
    }

    /// Makes all shards of a keyspace switch to the newest format, and waits until they have done so. A shard can
    /// switch only after an upgrade is released (made final), and only while all its replicas answer.
    #[doc(hidden)]
    pub fn switch_format(&self, keyspace: &str) -> Request<()> {
        let (kv, name) = (self.clone(), keyspace.to_owned());
        Request::new(DEFAULT_TIMEOUT, async move |limit| {
            loop {
                kv.dispatcher.refresh(limit).await?;
                let route = kv.dispatcher.routing.get(&name);
                let shards = [kv.shards_of(route.ok_or_else(|| KvError::KeyspaceNotFound { name: name.clone() })?)?];
                // A shard switches when it applies a command in the newest format. `Resume` exists in no older format,
                // and it changes nothing if its checkpoint is unknown.
                let timeout = limit.attempt_timeout();
                let resume =
                    |groups: &dyn ShardGroups, group| groups.resume(group, NO_CHECKPOINT, Duration::ZERO, timeout);
                match to_each(&shards, resume).await.into_iter().flatten().find_map(Result::err) {
                    None => return Ok(()),
                    Some(error) if limit.left() < 2 * MIN_REST => return Err(error.into()),
                    Some(_) => limit.pause(MIN_REST).await,
                }
            }
        })
    }

    /// Whether the keyspace with this name was created before the checkpoint, according to this node's routing table.
    pub fn is_in_checkpoint(&self, keyspace: &str, checkpoint: Checkpoint) -> bool {
        self.dispatcher.routing.get(keyspace).is_some_and(|route| route.id <= checkpoint.newest_keyspace)
    }

    /// Returns the last hash of each shard of a keyspace, according to this node's routing table.
    #[doc(hidden)]
    pub fn shard_ends(&self, keyspace: &str) -> Vec<u32> {
        let route = self.dispatcher.routing.get(keyspace);
        route.iter().flat_map(|route| &route.shards).map(|shard| shard.range.upper().0).collect()
    }

    /// Pauses and resumes all shards. Returns a checkpoint only if all shards were paused at the same time, and their
    /// ranges covered every hash.
    async fn pause_and_resume<T>(
        &self,
        all: &[Shards],
        keep: Duration,
        read: impl FnOnce(Duration) -> BoxFuture<Option<T>>,
    ) -> Option<(Checkpoint, T)> {
        let (id, limit) = (self.new_id(), TimeLimit::new(PAUSE_TIMEOUT));
        let paused = to_each(all, |groups, group| groups.pause(group, id, limit.left())).await;
        let is_whole = paused.into_iter().all(|ranges| HashRange::are_all(ranges.into_iter().flatten()));
        let found = if is_whole { read(limit.left()).await } else { None };
        let time = self.fleet.store().clock().wall();
        let resume = |keep| to_each(all, move |groups, group| groups.resume(group, id, keep, MAX_PAUSE));
        if let Some(found) = found
            && resume(keep).await.into_iter().flatten().all(|resumed| matches!(resumed, Ok(true)))
        {
            let newest_keyspace = all.iter().map(|shards| shards.route.id).max().unwrap_or(0);
            return Some((Checkpoint { id, time, newest_keyspace }, found));
        }
        resume(Duration::ZERO).await;
        None
    }

    /// Returns the shards of each keyspace, from the latest routing table. Waits for keyspaces that are being created.
    async fn serving_shards(&self, which: &Selection, limit: TimeLimit) -> Result<Vec<Shards>, KvError> {
        self.dispatcher.refresh(limit).await?;
        let mut all = Vec::new();
        for route in self.dispatcher.routing.all().into_iter().filter(|route| which.has(route)) {
            match self.dispatcher.route(&route.name, &route.type_name, limit).await {
                Ok(route) => all.push(self.shards_of(route)?),
                Err(KvError::KeyspaceNotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    fn shards_of(&self, route: Arc<Route>) -> Result<Shards, KvError> {
        Ok(Shards { groups: self.keyed(&route.type_name)?.shards(self.fleet.clone()), route })
    }

    /// Returns an id for a checkpoint or an import.
    pub(super) fn new_id(&self) -> u64 {
        static TAKEN: AtomicU64 = AtomicU64::new(0);
        let (process, number) = (self.fleet.endpoint().instance(), TAKEN.fetch_add(1, Ordering::Relaxed));
        fingerprint(format!("{} {process} {number}", self.fleet.name()).as_bytes())
    }
}

/// Delays new transactions across shards, and waits until the running ones have ended.
async fn wait_for_unlocks(all: &[Shards], limit: TimeLimit) {
    while !limit.is_over()
        && to_each(all, |groups, group| groups.hold_back(group, limit.left())).await.concat().contains(&true)
    {
        limit.pause(UNLOCK_POLL_INTERVAL).await;
    }
}

/// Sends a request to each shard. Returns one list of answers for each keyspace, in the order of the shards' hash
/// ranges.
async fn to_each<T>(all: &[Shards], send: impl Fn(&dyn ShardGroups, String) -> BoxFuture<T>) -> Vec<Vec<T>> {
    let of_keyspace = |(at, shards): (usize, &Shards)| (0..shards.route.shards.len()).map(move |shard| (at, shard));
    let places: Vec<(usize, usize)> = all.iter().enumerate().flat_map(of_keyspace).collect();
    let send = |(at, shard): (usize, usize)| send(&*all[at].groups, all[at].route.shards[shard].group.to_string());
    let answers: Vec<T> = stream::iter(places).map(send).buffered(MAX_SHARDS_AT_ONCE).collect().await;
    let mut answers = answers.into_iter();
    all.iter().map(|shards| answers.by_ref().take(shards.route.shards.len()).collect()).collect()
}
