//! [`Quotas`]: creates, reads and deletes quotas from any node, and gets slots for new agents. A slot is the right to
//! create one agent. The quota group, a Raft group, stores all quotas and grants the slots. Each process keeps its
//! granted slots in *pools*, one per quota and shard.
//!
//! A quota's *incarnation* is a number that distinguishes it from deleted quotas with the same name.

mod blocking;
mod deletions;
mod past;
mod drill;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use dist_agent_api::RefusalReason;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use quota::Rate;
use raft_fleet::Group;
use raft_kv::{Keyspace, Tenure};
use rafted_value::salvage::Salvage;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::blocking::ClientBlock;
use self::drill::KnownDrill;
use crate::error::{AgentError, COMMAND_TOKENS};
use crate::id::check_name;
use crate::quotas::cache::{CACHE_LEASE, QuotaCache, Room, Slots, Terms};
use crate::quotas::reservations::{GrantedSlots, Grants, PoolName, RELEASE_AFTER, Slot};
use crate::quotas::state::{
    AllLimits, GROUP_NAME, MAX_LISTED, PendingWork, QUOTAS_PER_PAGE, QuotaEntry, QuotaGroup, QuotaGroupAnswer,
    QuotaGroupCommand, QuotaGroupQuery, QuotaGroupReply, RateLimit, ReportMark, ShardReport, SizedEntry,
};
use crate::stored::message::AgentCell;

/// How often the client checks for slots that are not needed any more.
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a request that prefetches slots before any command needs them.
const REFILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a background request that renews a quota's cached *terms* (its incarnation and its rate limit). The
/// timeout is short, because other requests for the same terms wait for this request.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a busy process asks which quotas have changed. The answer has two thirds of the lease to arrive.
const POLL_INTERVAL: Duration = Duration::from_millis(CACHE_LEASE.as_millis() as u64 / 3);

/// The maximum number of quotas that one operation reads or writes concurrently. Concurrent reads share one round of
/// heartbeats.
pub const QUOTAS_AT_ONCE: usize = 200;

/// The quotas of the cluster. A quota is a tenant with a limit on its number of agents. Clones are cheap and share a
/// cache.
#[derive(Clone)]
pub struct Quotas {
    inner: Arc<QuotasInner>,
}

struct QuotasInner {
    group: Group<QuotaGroup>,
    /// The agents, whose effects a deletion waits for.
    keyspace: Keyspace<AgentCell>,
    cache: QuotaCache,
    block: ClientBlock,
    drill: Arc<KnownDrill>,
    grants: Grants,
    /// The tasks that request and release slots. A task continues even if its caller stops waiting. All tasks are
    /// aborted when the last clone of `Quotas` is dropped.
    tasks: Mutex<JoinSet<()>>,
}

/// The limits of a quota. An `Option<u64>` converts into this type. The number becomes the maximum number of agents,
/// and `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuotaLimits {
    /// The maximum number of agents; `None` means unlimited.
    pub agents: Option<u64>,
    /// The rate limit, as a token bucket. The limit applies separately to each agent and to each process that sends
    /// requests. A command costs 3 tokens, and a query costs 1. A request may set its own rate, which is then used
    /// instead of this limit. A change of the limit takes effect within a second.
    pub rate: Option<Rate>,
    /// The maximum total size of the agents. About a second after they have reached it, commands that add data fail
    /// with [`AgentError::Overloaded`], whose [code](AgentError::code) is then `quota_limit_reached`. Other commands,
    /// queries, timers and effects continue.
    pub max_bytes: MaxBytes,
}

/// A change of a quota's limit on bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MaxBytes {
    /// The quota keeps its limit. A new quota has none.
    #[default]
    Unchanged,
    /// The quota gets no limit.
    Unlimited,
    /// The quota gets a limit of this many bytes.
    Limit(u64),
}

impl From<Option<u64>> for QuotaLimits {
    fn from(agents: Option<u64>) -> Self {
        Self { agents, ..Self::default() }
    }
}

impl QuotaLimits {
    fn into_command(self, quota: String) -> Result<QuotaGroupCommand, AgentError> {
        if let Some(max_tokens) = self.rate.map(|rate| rate.max_tokens()).filter(|tokens| *tokens < COMMAND_TOKENS) {
            return Err(AgentError::RateTooSmall { max_tokens });
        }
        let (limit, rate) = (self.agents, self.rate.map(RateLimit::from));
        let max_bytes = match self.max_bytes {
            MaxBytes::Unchanged => return Ok(QuotaGroupCommand::Put { quota, limit, rate }),
            MaxBytes::Unlimited => None,
            MaxBytes::Limit(bytes) => Some(bytes),
        };
        Ok(QuotaGroupCommand::PutAll(Box::new(AllLimits { quota, limit, rate, max_bytes })))
    }
}

/// A quota at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// The name.
    pub name: String,
    /// The maximum number of agents; `None` means unlimited.
    pub limit: Option<u64>,
    /// The rate limit for requests to each agent; see [`QuotaLimits::rate`].
    pub rate: Option<Rate>,
    /// The number of agents in the quota. The count may be a few seconds old.
    pub count: u64,
    /// The bytes of one copy of the agents, with their keys, states, rows and effects. It may be a few seconds old.
    pub bytes: u64,
    /// The limit on `bytes`; `None` means unlimited.
    pub max_bytes: Option<u64>,
    /// See `state/key_scopes.rs`.
    pub(crate) key_scope: u64,
}

/// The answer to a request for a slot.
#[derive(Debug)]
pub(crate) enum SlotAnswer {
    /// A slot, to be sent with a command.
    Slot(Slot),
    /// No slot is free now. Other processes have reserved slots that they may still release.
    Held,
    /// All slots are used.
    LimitReached { limit: u64, used: u64 },
    /// The quota was deleted. A new quota with the same name may exist by now.
    Gone,
}

/// The quota group's response to a report.
#[derive(Debug)]
pub(crate) enum Reported {
    Accepted(PendingWork),
    /// The group has a later report, or lacks the earlier one on which this report builds.
    Refused,
}

impl Quotas {
    pub(crate) fn new(group: Group<QuotaGroup>, keyspace: Keyspace<AgentCell>) -> Self {
        let (cache, grants, tasks) = (QuotaCache::default(), Grants::default(), Mutex::default());
        let drill = Arc::new(KnownDrill::new(group.clone()));
        let inner = QuotasInner { group, keyspace, cache, block: ClientBlock::default(), drill, grants, tasks };
        Self { inner: Arc::new(inner) }
    }

    /// Creates a quota, or changes its limits. If the new limit is below the current number of agents, the existing
    /// agents stay. Nodes reserve room for new agents in advance. So for up to five seconds after you first set or
    /// lower the limit, they may still create agents beyond it.
    pub async fn put(&self, quota: &str, limits: impl Into<QuotaLimits>, timeout: Duration) -> Result<(), AgentError> {
        check_name("quota", quota)?;
        let reply = self.command(limits.into().into_command(quota.to_owned())?, timeout).await?;
        self.forget(quota);
        match reply {
            QuotaGroupReply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets the key scope of a quota, which need not exist yet.
    pub(crate) async fn restore_key_scope(&self, quota: &str, scope: u64, timeout: Duration) -> Result<(), AgentError> {
        let reply =
            self.command(QuotaGroupCommand::RestoreKeyScope(Box::new((quota.to_owned(), scope))), timeout).await;
        self.forget(quota);
        reply.map(drop)
    }

    /// Reads one quota.
    pub async fn get(&self, quota: &str, timeout: Duration) -> Result<Quota, AgentError> {
        check_name("quota", quota)?;
        let entry = self.entry(quota, timeout).await?;
        entry.map(|entry| quota_of(quota, &entry)).ok_or_else(|| AgentError::QuotaNotFound { quota: quota.to_owned() })
    }

    /// Lists the names of quotas in sorted order, starting after `after`. Returns at most `min(limit, 1000)` names.
    pub async fn list(&self, after: Option<&str>, limit: u32, timeout: Duration) -> Result<Vec<String>, AgentError> {
        let limit = limit.min(MAX_LISTED);
        match self.query(QuotaGroupQuery::List { after: after.map(str::to_owned), limit }, timeout).await? {
            QuotaGroupAnswer::Names(names) => Ok(names),
            other => Err(unexpected(&other)),
        }
    }

    /// The incarnation of a quota; see [`Quotas::terms`].
    pub(crate) async fn incarnation(&self, quota: &str, timeout: Duration) -> Result<u64, AgentError> {
        Ok(self.terms(quota, timeout).await?.incarnation)
    }

    /// The incarnations of those `quotas` that exist. The timeout applies to each quota.
    pub(crate) async fn incarnations(
        &self,
        quotas: BTreeSet<&str>,
        timeout: Duration,
    ) -> Result<BTreeMap<String, u64>, AgentError> {
        let reads: Vec<_> = quotas.iter().map(|quota| self.incarnation(quota, timeout)).collect();
        let (mut reads, mut found) = (stream::iter(reads).buffered(QUOTAS_AT_ONCE), BTreeMap::new());
        for quota in &quotas {
            match reads.next().await {
                Some(Err(AgentError::QuotaNotFound { .. })) | None => {}
                Some(read) => drop(found.insert((*quota).to_owned(), read?)),
            }
        }
        Ok(found)
    }

    /// Returns the terms of a quota. On a cache miss, fetches them from the quota group.
    pub(crate) async fn terms(&self, quota: &str, timeout: Duration) -> Result<Terms, AgentError> {
        match self.cached_terms(quota, CACHE_LEASE) {
            Some(terms) => Ok(terms),
            // Box this rarely needed future. Otherwise it would enlarge the future of every command.
            None => Box::pin(self.fetch_terms(quota, timeout)).await,
        }
    }

    /// Returns the cached terms if they are younger than `max_age`, and renews them before they expire.
    fn cached_terms(&self, quota: &str, max_age: Duration) -> Option<Terms> {
        let cached = self.inner.cache.get(quota, max_age, Instant::now())?;
        if cached.needs_renewal {
            self.renew_terms(quota);
        }
        Some(cached.terms)
    }

    async fn fetch_terms(&self, quota: &str, timeout: Duration) -> Result<Terms, AgentError> {
        let (cache, began) = (&self.inner.cache, Instant::now());
        let request_lock = cache.request_lock(quota);
        let _one_at_a_time = in_time(timeout, request_lock.lock()).await?;
        // Accept terms that were valid when this request began. Otherwise, if answers take longer than the lease, each
        // waiting request would need a read of its own.
        if let Some(cached) = cache.get(quota, CACHE_LEASE, began) {
            return Ok(cached.terms);
        }
        let asked = Instant::now();
        let left = timeout.saturating_sub(asked.saturating_duration_since(began));
        self.inner.cache_terms(quota, self.entry(quota, left).await?, asked)
    }

    /// Like [`Quotas::terms`], but also accepts cached terms that are up to `max_age` old. The cache is still refreshed
    /// in the background, at the usual interval. Otherwise, an outdated rate limit could stay in force for all of
    /// `max_age`.
    pub(crate) async fn terms_within(
        &self,
        quota: &str,
        max_age: Duration,
        timeout: Duration,
    ) -> Result<Terms, AgentError> {
        if max_age <= CACHE_LEASE {
            return self.terms(quota, timeout).await;
        }
        match self.cached_terms(quota, max_age) {
            Some(terms) => Ok(terms),
            None => Box::pin(self.terms_from_any_replica(quota, max_age, timeout)).await,
        }
    }

    /// Reads terms that are up to `max_age` old, which also works without a majority. They are not cached, because
    /// their exact age is unknown.
    async fn terms_from_any_replica(
        &self,
        quota: &str,
        max_age: Duration,
        timeout: Duration,
    ) -> Result<Terms, AgentError> {
        let began = Instant::now();
        let query = self.inner.group.query(entry_query(quota));
        let Some(entry) = entry_in(query.max_age(max_age).timeout(timeout).await?)? else {
            // The quota may have been created a moment ago.
            return self.terms(quota, timeout.saturating_sub(began.elapsed())).await;
        };
        self.renew_terms(quota);
        Ok(terms_of(&entry))
    }

    /// Fetches the terms of a quota in the background, unless another task is fetching them.
    fn renew_terms(&self, quota: &str) {
        let Ok(one_at_a_time) = self.inner.cache.request_lock(quota).try_lock_owned() else { return };
        let (inner, quota, asked) = (Arc::downgrade(&self.inner), quota.to_owned(), Instant::now());
        let query = self.inner.group.query(entry_query(&quota)).timeout(RENEWAL_TIMEOUT);
        drop(self.inner.spawn_with_result(async move {
            let _one_at_a_time = one_at_a_time;
            // After a failure, the next query tries again.
            let (answer, inner) = (query.await.ok()?, inner.upgrade()?);
            inner.block.learn(&answer, asked);
            inner.cache_terms(&quota, entry_in(answer).ok()?, asked).ok()
        }));
    }

    /// Keeps the cache valid while it is in use. Runs until the future is dropped.
    pub(crate) async fn follow_changes(&self) {
        loop {
            let (since, asked) = (self.inner.cache.next_poll().await.map(Box::new), Instant::now());
            // After a failure, each quota is read separately until a later attempt succeeds.
            let poll = self.inner.group.query(QuotaGroupQuery::TimedChanges { since }).timeout(RENEWAL_TIMEOUT);
            if let Ok(QuotaGroupAnswer::TimedChanges(timed)) = poll.await {
                self.inner.cache.confirm(*timed, asked, Instant::now());
            }
            tokio::time::sleep_until(asked + POLL_INTERVAL).await;
        }
    }

    /// Evicts a quota whose cache entry is known to be stale.
    pub(crate) fn forget(&self, quota: &str) {
        self.inner.cache.forget(quota);
    }

    /// Takes a slot that this node already holds.
    pub(crate) fn held_slot(&self, pool: &PoolName) -> Option<Slot> {
        self.inner.grants.take(pool, 0, Instant::now())
    }

    /// Requests slots from the quota group, and takes one. `holder_time` is the time on the shard's clock (its *log
    /// time*) in ms, or 0 if that time is unknown.
    pub(crate) async fn request_slot(
        &self,
        pool: &PoolName,
        holder_time: u64,
        timeout: Duration,
    ) -> Result<SlotAnswer, AgentError> {
        let deadline = Instant::now() + timeout;
        let left = || deadline.saturating_duration_since(Instant::now());
        let _waiting = self.inner.grants.wait(pool);
        self.inner.cache.note_refusal(holder_time);
        loop {
            let one_at_a_time = in_time(left(), self.inner.grants.request_lock(pool).lock_owned()).await?;
            if let Some(slot) = self.inner.grants.take(pool, holder_time, Instant::now()) {
                return Ok(SlotAnswer::Slot(slot));
            }
            match self.request_batch(pool, holder_time, left(), one_at_a_time).await? {
                // Loop to take one of the new slots. If other commands have taken them all, request more.
                QuotaGroupReply::Granted { incarnation, .. } if incarnation == pool.incarnation => {}
                QuotaGroupReply::Granted { .. } | QuotaGroupReply::NotFound => return Ok(SlotAnswer::Gone),
                QuotaGroupReply::Held => return Ok(SlotAnswer::Held),
                QuotaGroupReply::LimitReached { limit, used } => return Ok(SlotAnswer::LimitReached { limit, used }),
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Requests as many slots as are needed now, and adds them to the pool. The request continues even if the caller
    /// stops waiting.
    async fn request_batch(
        &self,
        pool: &PoolName,
        holder_time: u64,
        timeout: Duration,
        one_at_a_time: OwnedMutexGuard<()>,
    ) -> Result<QuotaGroupReply, AgentError> {
        let (group, grants, pool) = (self.inner.group.clone(), self.inner.grants.clone(), pool.clone());
        let ask = async move {
            let _one_at_a_time = one_at_a_time;
            let (wanted, holder_time) = (grants.wanted(&pool, Instant::now()), grants.latest(&pool, holder_time));
            let (quota, range) = (pool.quota.clone(), pool.range);
            let grant = QuotaGroupCommand::Grant { quota, range, wanted, holder_time };
            let asked = group.command(grant).timeout(timeout).await;
            let incarnation = match asked {
                Ok(QuotaGroupReply::Granted { incarnation, reservation, amount, use_by }) => {
                    let granted = PoolName { incarnation, ..pool.clone() };
                    grants.add(&granted, GrantedSlots { reservation, amount, use_by }, Instant::now());
                    Some(incarnation)
                }
                _ => None,
            };
            if incarnation != Some(pool.incarnation) {
                grants.refused(&pool);
            }
            Ok(asked?)
        };
        let ended = |_| AgentError::not_happened("the request for a slot was cancelled".to_owned());
        self.inner.spawn_with_result(ask).await.map_err(ended)?
    }

    /// Prefetches slots for this process, and releases unneeded slots. Runs until the future is dropped.
    pub(crate) async fn manage_slots(&self) {
        tokio::join!(self.release(), self.refill());
    }

    /// Requests more slots when few are left.
    async fn refill(&self) {
        loop {
            let pools = self.inner.grants.run_low().await;
            join_all(pools.iter().map(|pool| self.refill_one(pool))).await;
        }
    }

    async fn refill_one(&self, pool: &PoolName) {
        let request_lock = self.inner.grants.request_lock(pool);
        // Skip the refill if another task has the lock: that task is requesting slots or taking one. If the pool stays
        // low, the next use of a slot triggers another refill.
        let Ok(one_at_a_time) = request_lock.try_lock_owned() else { return };
        if let Err(error) = self.request_batch(pool, 0, REFILL_TIMEOUT, one_at_a_time).await {
            tracing::debug!(%error, "prefetching slots failed; commands will request them on demand");
        }
    }

    /// Periodically releases the slots that are not needed.
    async fn release(&self) {
        loop {
            tokio::time::sleep(RELEASE_CHECK_INTERVAL).await;
            self.release_unused(Instant::now()).await;
        }
    }

    /// Releases the unused slots. Skips a grant if one of its slots is attached to a command in flight. Then waits for
    /// the pending requests for more slots, and releases the new slots too. If a new request begins during this call,
    /// its slots may stay reserved until they expire.
    pub(crate) async fn release_all(&self) {
        let later = || Instant::now() + RELEASE_AFTER;
        self.release_unused(later()).await;
        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        while tasks.join_next().await.is_some() {}
        self.release_unused(later()).await;
    }

    async fn release_unused(&self, now: Instant) {
        let releases = self.inner.grants.collect(now);
        if releases.is_empty() {
            return;
        }
        let group = self.inner.group.clone();
        let released = self.inner.spawn_with_result(async move {
            let group = &group;
            let release = |command: QuotaGroupCommand| async move {
                if let Err(error) = group.command(command).timeout(RELEASE_TIMEOUT).await {
                    tracing::debug!(%error, "releasing slots failed; they stay reserved until they expire");
                }
            };
            stream::iter(releases).for_each_concurrent(QUOTAS_AT_ONCE, release).await;
        });
        // Ignore the error, which occurs only when the process shuts down.
        let _ = released.await;
    }

    /// Sends a report in pages. It lists the changes since each of `bases`, or all quotas if `bases` is empty. The
    /// timeout applies to each page.
    pub(crate) async fn report(
        &self,
        report: ShardReport,
        bases: &[ReportMark],
        timeout: Duration,
    ) -> Result<Reported, AgentError> {
        let id = RandomState::new().hash_one(report.index);
        for page in report.into_pages(id, bases, QUOTAS_PER_PAGE) {
            match self.inner.group.command(QuotaGroupCommand::ReportPage(Box::new(page))).timeout(timeout).await {
                Ok(QuotaGroupReply::Done) => {}
                Ok(QuotaGroupReply::Pending(pending)) => return Ok(Reported::Accepted(pending)),
                Ok(QuotaGroupReply::ReportRefused) => break,
                Ok(other) => return Err(unexpected(&other)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Reported::Refused)
    }

    pub(crate) async fn pending(
        &self,
        shards: Vec<Tenure>,
        timeout: Duration,
    ) -> Result<Vec<(Tenure, PendingWork)>, AgentError> {
        match self.query(QuotaGroupQuery::Pending { shards }, timeout).await? {
            QuotaGroupAnswer::Pending(pending) => Ok(pending),
            other => Err(unexpected(&other)),
        }
    }

    async fn entry(&self, quota: &str, timeout: Duration) -> Result<Option<SizedEntry>, AgentError> {
        let asked = Instant::now();
        let answer = self.query(entry_query(quota), timeout).await?;
        self.inner.block.learn(&answer, asked);
        entry_in(answer)
    }

    pub(crate) async fn command(
        &self,
        command: QuotaGroupCommand,
        timeout: Duration,
    ) -> Result<QuotaGroupReply, AgentError> {
        Ok(self.inner.group.command(command).timeout(timeout).await?)
    }

    pub(crate) async fn query(
        &self,
        query: QuotaGroupQuery,
        timeout: Duration,
    ) -> Result<QuotaGroupAnswer, AgentError> {
        Ok(self.inner.group.query(query).timeout(timeout).await?)
    }
}

/// Returns all quotas that are left in the directories of stopped nodes, each with its incarnation.
pub fn salvaged_quotas(salvage: &Salvage) -> Vec<(u64, Quota)> {
    let Some(group) = salvage.values::<QuotaGroup, ()>(GROUP_NAME, None).next() else { return Vec::new() };
    group.value.sized_entries().map(|(name, sized)| (sized.entry.incarnation, quota_of(name, &sized))).collect()
}

/// Returns an empty quota without limits. It stands for a quota whose record is lost.
pub fn lost_quota(name: String) -> Quota {
    Quota { name, limit: None, rate: None, count: 0, bytes: 0, max_bytes: None, key_scope: 0 }
}

fn quota_of(name: &str, &SizedEntry { entry, bytes, max_bytes, key_scope }: &SizedEntry) -> Quota {
    let QuotaEntry { limit, used, rate, .. } = entry;
    Quota {
        name: name.to_owned(),
        limit,
        rate: rate.and_then(RateLimit::rate),
        count: used,
        bytes,
        max_bytes,
        key_scope,
    }
}

fn entry_query(quota: &str) -> QuotaGroupQuery {
    QuotaGroupQuery::GetSized { quota: quota.to_owned() }
}

fn entry_in(answer: QuotaGroupAnswer) -> Result<Option<SizedEntry>, AgentError> {
    match answer {
        QuotaGroupAnswer::Sized(sized) | QuotaGroupAnswer::Blocked(sized) => Ok(sized.map(|sized| *sized)),
        QuotaGroupAnswer::Scoped(scoped) => Ok(Some(SizedEntry { key_scope: scoped.1, ..scoped.0 })),
        other => Err(unexpected(&other)),
    }
}

fn terms_of(&SizedEntry { entry, bytes, max_bytes, key_scope }: &SizedEntry) -> Terms {
    let room = max_bytes.filter(|max| bytes >= *max).map_or(Room::Left, |max_bytes| Room::Full { bytes, max_bytes });
    let slots = if entry.limit.is_some() { Slots::Limited } else { Slots::Unconfirmed };
    Terms { incarnation: entry.incarnation, key_scope, rate: entry.rate.and_then(RateLimit::rate), room, slots }
}

impl QuotasInner {
    /// Updates the cache with the quota group's answer to a request that was sent at the time `asked`.
    fn cache_terms(&self, quota: &str, entry: Option<SizedEntry>, asked: Instant) -> Result<Terms, AgentError> {
        let Some(entry) = entry else {
            self.cache.forget(quota);
            return Err(AgentError::QuotaNotFound { quota: quota.to_owned() });
        };
        let terms = terms_of(&entry);
        self.cache.put(quota, terms, asked);
        Ok(terms)
    }

    /// Spawns a task that runs to completion, even if the caller stops waiting for its result.
    fn spawn_with_result<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (answer, answered) = oneshot::channel();
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move { drop(answer.send(task.await)) });
        answered
    }
}

impl From<Rate> for RateLimit {
    fn from(rate: Rate) -> Self {
        // The value always fits into a `u64`, because the time per token is at most one day.
        let nanos_per_token = u64::try_from(rate.time_per_token().as_nanos()).unwrap_or(u64::MAX);
        Self { nanos_per_token, max_tokens: rate.max_tokens() }
    }
}

impl RateLimit {
    /// Converts back to a `Rate`. This always succeeds, because a `RateLimit` is made from a valid `Rate`.
    fn rate(self) -> Option<Rate> {
        Rate::new(Duration::from_nanos(self.nanos_per_token), self.max_tokens).ok()
    }
}

impl AgentError {
    pub(crate) fn all_slots_held(quota: &str) -> Self {
        let reason = format!("the last free slots of the quota {quota:?}");
        Self::refusing(RefusalReason::QuotaReserved, reason)
    }

    /// The error for a command that would add data to a full quota.
    pub(crate) fn quota_full(quota: &str, bytes: u64, max_bytes: u64) -> Self {
        let reason = format!(
            "the quota {quota:?} is full, so it refuses commands that add data: its agents have {bytes} bytes, and its \
             limit is {max_bytes} bytes. An idempotency key that lasts longer than a day counts as data."
        );
        Self::refusing(RefusalReason::QuotaBytes, reason)
    }
}

async fn in_time<T>(timeout: Duration, waiting: impl Future<Output = T>) -> Result<T, AgentError> {
    let reason = || format!("the quota group did not answer within {timeout:?}");
    tokio::time::timeout(timeout, waiting).await.map_err(|_| AgentError::not_happened(reason()))
}

/// The error for a reply whose variant does not match the request. Such a reply can only come from a node that runs a
/// different version of the program.
pub(crate) fn unexpected(reply: &impl std::fmt::Debug) -> AgentError {
    let reason = format!("the quota group answered {reply:?}: do all nodes run the same version?");
    AgentError::unknown(reason)
}
