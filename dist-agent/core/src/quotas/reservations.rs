//! The slots that this node holds. A slot is the right to create one agent in a quota. The quota group, a Raft group,
//! grants slots in batches, which are called *grants* or *reservations*. The node keeps its slots in one pool per quota
//! and shard. It attaches one slot to each command that may create an agent, and *releases* the slots that it does not
//! need: it returns them to the quota group.
//!
//! If a command would create an agent but carries no slot, the shard refuses it, and the node resends it with a slot.
//! Such a command takes two entries in the shard's log instead of one. To avoid this cost, a node that is creating many
//! agents prefetches slots, so that its pool does not run empty.
//!
//! The states of a slot are `left` (available), `in_flight` (sent with a command) and `filled` (used):
//!
//! ```text
//!   add --> left --take--> in_flight --+--> filled     the agent was created, or the outcome is unknown
//!            ^                         |
//!            +------- put back --------+               the shard did not need the slot
//!   slots that stay in `left` while the pool is idle are released
//! ```

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use raft_kv::HashRange;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::quotas::state::{GRANT_LIFETIME, MAX_GRANT, QuotaGroupCommand};
use crate::stored::message::SlotGrant;

/// How long a pool may be idle before its slots are released. Other nodes may be waiting for these slots.
pub(crate) const RELEASE_AFTER: Duration = Duration::from_millis(300);

/// How long a grant's slots are sent. The rest of their lifetime is left for the way to the shard.
const FRESH_FOR: Duration = GRANT_LIFETIME.saturating_sub(Duration::from_secs(2));

/// How long a pool counts as *busy* after a grant. A busy pool prefetches slots when it runs low, and doubles the size
/// of its next batch.
const BUSY_WITHIN: Duration = Duration::from_secs(1);

/// A pool is *low* when fewer than `batch / LOW_SHARE` slots are left, where `batch` is the size of the last grant. A
/// pool prefetches slots when it is both busy and low.
const LOW_SHARE: u64 = 2;

/// All slots of this node, shared by its requests.
#[derive(Debug, Clone, Default)]
pub(crate) struct Grants {
    pools: Arc<Mutex<HashMap<PoolName, Pool>>>,
    /// Notified when a pool runs low.
    low: Arc<Notify>,
}

/// Identifies a pool. Its slots are valid for one quota, and for the key hashes in `range`. As far as this node knows,
/// one shard owns exactly this range. `incarnation` is a number that distinguishes the quota from deleted quotas with
/// the same name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PoolName {
    pub(crate) quota: String,
    pub(crate) incarnation: u64,
    pub(crate) range: HashRange,
}

/// The slots of one grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GrantedSlots {
    pub(crate) reservation: u64,
    pub(crate) amount: u64,
    /// The expiry of the slots, in ms on the shard's clock (its *log time*). The shard accepts them up to and including
    /// this time.
    pub(crate) use_by: u64,
}

#[derive(Debug, Default)]
struct Pool {
    grants: BTreeMap<u64, ReservationUse>,
    batch: u64,
    /// When slots were last granted. Reset to `None` when a request for slots fails, and when slots are released.
    granted: Option<Instant>,
    /// When a slot was last taken.
    touched: Option<Instant>,
    /// Set when the use of a slot leaves the pool low. `run_low` clears the flag.
    is_low: bool,
    /// The shard's latest known log time, in ms.
    log_time: u64,
    /// The number of commands that are waiting for a slot.
    waiting: u64,
    /// Locked while one task requests slots from the quota group. Other tasks wait, and then use the granted slots.
    request_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct ReservationUse {
    use_by: u64,
    left: u64,
    in_flight: u64,
    filled: u64,
    granted: Instant,
}

impl ReservationUse {
    /// Whether the slots will probably still be valid at the shard, by this process's clock. The shard makes the final
    /// check, by its log time.
    fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.granted) < FRESH_FOR
    }
}

impl Grants {
    /// Takes a slot that is valid at `log_time`, if the pool has one. `log_time` is the shard's latest known log time,
    /// in ms.
    pub(crate) fn take(&self, name: &PoolName, log_time: u64, now: Instant) -> Option<Slot> {
        let mut pools = self.pools.lock();
        let pool = pools.get_mut(name)?;
        let good = |held: &ReservationUse| held.left > 0 && held.use_by > log_time && held.is_fresh(now);
        let (reservation, held) = pool.grants.iter_mut().map(|(id, held)| (*id, held)).find(|(_, held)| good(held))?;
        held.left -= 1;
        held.in_flight += 1;
        pool.touched = Some(now);
        let grant = SlotGrant { reservation, use_by: held.use_by };
        Some(Slot { grants: self.clone(), name: name.clone(), grant, outcome: SlotOutcome::Filled })
    }

    /// The lock to hold while requesting slots.
    pub(crate) fn request_lock(&self, name: &PoolName) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.pools.lock().entry(name.clone()).or_default().request_lock)
    }

    /// Counts a command as waiting for a slot, until the returned guard is dropped.
    pub(crate) fn wait(&self, name: &PoolName) -> SlotWaiter<'_> {
        self.pools.lock().entry(name.clone()).or_default().waiting += 1;
        SlotWaiter { grants: self, name: name.clone() }
    }

    /// Returns the number of slots to request. Normally, this is one per waiting command. A busy pool requests at least
    /// twice the size of its last grant. The result is always capped at `MAX_GRANT`.
    pub(crate) fn wanted(&self, name: &PoolName, now: Instant) -> u64 {
        let mut pools = self.pools.lock();
        let pool = pools.entry(name.clone()).or_default();
        let more = if pool.is_busy(now) { pool.batch * 2 } else { 1 };
        more.max(pool.waiting).clamp(1, MAX_GRANT)
    }

    /// Records `log_time`, and returns the shard's latest known log time, in ms.
    pub(crate) fn latest(&self, name: &PoolName, log_time: u64) -> u64 {
        let mut pools = self.pools.lock();
        let pool = pools.entry(name.clone()).or_default();
        pool.log_time = pool.log_time.max(log_time);
        pool.log_time
    }

    /// Waits until a pool runs low. Returns the busy pools that have run low since the last call.
    pub(crate) async fn run_low(&self) -> Vec<PoolName> {
        self.low.notified().await;
        let (mut pools, now) = (self.pools.lock(), Instant::now());
        let is_low = |pool: &mut Pool| std::mem::take(&mut pool.is_low) && pool.is_busy(now);
        pools.iter_mut().filter_map(|(name, pool)| is_low(pool).then(|| name.clone())).collect()
    }

    /// Records that a request got no slots. The pool stops prefetching until the next successful grant.
    pub(crate) fn refused(&self, name: &PoolName) {
        if let Some(pool) = self.pools.lock().get_mut(name) {
            pool.granted = None;
        }
    }

    /// Adds slots that were granted.
    pub(crate) fn add(&self, name: &PoolName, slots: GrantedSlots, now: Instant) {
        let mut pools = self.pools.lock();
        let pool = pools.entry(name.clone()).or_default();
        let GrantedSlots { reservation, amount, use_by } = slots;
        pool.grants.insert(reservation, ReservationUse { use_by, left: amount, in_flight: 0, filled: 0, granted: now });
        pool.batch = amount;
        (pool.granted, pool.touched) = (Some(now), Some(now));
    }

    /// Removes the slots that are not needed any more. Returns the `Release` commands to send to the quota group.
    pub(crate) fn collect(&self, now: Instant) -> Vec<QuotaGroupCommand> {
        let mut releases = Vec::new();
        self.pools.lock().retain(|name, pool| {
            let is_idle = pool.touched.is_none_or(|touched| now.saturating_duration_since(touched) >= RELEASE_AFTER);
            let before = releases.len();
            pool.grants.retain(|reservation, held| {
                if held.in_flight > 0 || (held.left > 0 && !is_idle && held.is_fresh(now)) {
                    return true;
                }
                if held.left > 0 {
                    releases.push(QuotaGroupCommand::Release {
                        quota: name.quota.clone(),
                        incarnation: name.incarnation,
                        reservation: *reservation,
                        filled: held.filled,
                    });
                }
                false
            });
            if releases.len() > before {
                pool.granted = None;
            }
            let is_used = pool.waiting > 0 || Arc::strong_count(&pool.request_lock) > 1;
            !pool.grants.is_empty() || pool.is_busy(now) || is_used
        });
        releases
    }

    fn settle(&self, name: &PoolName, reservation: u64, outcome: SlotOutcome) {
        let mut pools = self.pools.lock();
        let Some(pool) = pools.get_mut(name) else { return };
        let Some(held) = pool.grants.get_mut(&reservation) else { return };
        held.in_flight = held.in_flight.saturating_sub(1);
        match outcome {
            SlotOutcome::Filled => {
                held.filled += 1;
                if pool.runs_low() {
                    pool.is_low = true;
                    self.low.notify_one();
                }
            }
            SlotOutcome::Left => held.left += 1,
            // All slots of a grant expire together, so mark the whole grant as expired. This slot is not `filled`,
            // because it created no agent. It does not return to `left` either, because it is no longer usable.
            SlotOutcome::Expired => held.use_by = 0,
        }
    }
}

impl Pool {
    fn is_busy(&self, now: Instant) -> bool {
        self.granted.is_some_and(|granted| now.saturating_duration_since(granted) < BUSY_WITHIN)
    }

    /// Whether few slots of the last batch are left.
    fn runs_low(&self) -> bool {
        self.grants.values().map(|held| held.left).sum::<u64>() < self.batch / LOW_SHARE
    }
}

/// A guard that counts one command as waiting for a slot.
pub(crate) struct SlotWaiter<'a> {
    grants: &'a Grants,
    name: PoolName,
}

impl Drop for SlotWaiter<'_> {
    fn drop(&mut self) {
        if let Some(pool) = self.grants.pools.lock().get_mut(&self.name) {
            pool.waiting = pool.waiting.saturating_sub(1);
        }
    }
}

/// A slot that is attached to a command in flight. If the slot is dropped without a call to `put_back` or `expired`, it
/// counts as filled, because the command may still reach the shard.
#[derive(Debug)]
pub(crate) struct Slot {
    grants: Grants,
    name: PoolName,
    grant: SlotGrant,
    outcome: SlotOutcome,
}

#[derive(Debug, Clone, Copy)]
enum SlotOutcome {
    Filled,
    Left,
    Expired,
}

impl Slot {
    pub(crate) fn grant(&self) -> &SlotGrant {
        &self.grant
    }

    /// Whether the slot is valid for the quota and the hash range that `pool` names.
    pub(crate) fn is_of(&self, pool: &PoolName) -> bool {
        self.name == *pool
    }

    /// Whether the slot will probably still be valid at the shard, if it is sent now.
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        let pools = self.grants.pools.lock();
        let held = pools.get(&self.name).and_then(|pool| pool.grants.get(&self.grant.reservation));
        held.is_some_and(|held| held.is_fresh(now))
    }

    /// Puts the slot back, because the shard answered without using it.
    pub(crate) fn put_back(mut self) {
        self.outcome = SlotOutcome::Left;
    }

    /// Discards the slot, because the shard reported it as expired.
    pub(crate) fn expired(mut self) {
        self.outcome = SlotOutcome::Expired;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.grants.settle(&self.name, self.grant.reservation, self.outcome);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn name() -> PoolName {
        PoolName { quota: "q".into(), incarnation: 3, range: HashRange::ALL }
    }

    fn with(amount: u64, use_by: u64, now: Instant) -> Grants {
        let grants = Grants::default();
        grants.add(&name(), GrantedSlots { reservation: 7, amount, use_by }, now);
        grants
    }

    fn release(filled: u64) -> Vec<QuotaGroupCommand> {
        vec![QuotaGroupCommand::Release { quota: "q".into(), incarnation: 3, reservation: 7, filled }]
    }

    #[test]
    fn each_slot_is_attached_to_one_command_at_a_time() {
        let now = Instant::now();
        let grants = with(2, 100, now);
        let (one, two) = (grants.take(&name(), 0, now).unwrap(), grants.take(&name(), 0, now).unwrap());
        assert_eq!(one.grant(), &SlotGrant { reservation: 7, use_by: 100 });
        assert!(grants.take(&name(), 0, now).is_none());
        two.put_back();
        assert!(grants.take(&name(), 0, now).is_some());
        assert!(grants.take(&name(), 0, now).is_none(), "a dropped slot counts as filled");
        drop(one);
    }

    #[test]
    fn expired_slots_are_not_taken() {
        let now = Instant::now();
        let grants = with(2, 100, now);
        assert!(grants.take(&name(), 100, now).is_none());
        grants.take(&name(), 99, now).unwrap().expired();
        assert!(grants.take(&name(), 0, now).is_none(), "no slot is taken after a shard reported the expiry");
    }

    #[test]
    fn idle_slots_are_released_only_when_every_outcome_is_known() {
        let now = Instant::now();
        let grants = with(3, 100, now);
        drop(grants.take(&name(), 0, now));
        let in_flight = grants.take(&name(), 0, now).unwrap();
        assert_eq!(grants.collect(now), vec![]);
        let later = now + RELEASE_AFTER;
        assert_eq!(grants.collect(later), vec![], "no release while a command with a slot is in flight");
        in_flight.put_back();
        assert_eq!(grants.collect(later), release(1));
        assert!(grants.take(&name(), 0, later).is_none());
        assert_eq!(grants.collect(later), vec![]);
    }

    #[test]
    fn a_grant_without_free_slots_needs_no_release() {
        let now = Instant::now();
        let grants = with(1, 100, now);
        drop(grants.take(&name(), 0, now));
        assert_eq!(grants.collect(now + RELEASE_AFTER), vec![]);
    }

    #[test]
    fn batches_grow_while_slots_are_requested_and_then_start_small_again() {
        let now = Instant::now();
        let grants = Grants::default();
        let mut asked = Vec::new();
        for reservation in 0..12 {
            let wanted = grants.wanted(&name(), now);
            asked.push(wanted);
            grants.add(&name(), GrantedSlots { reservation, amount: wanted, use_by: 100 }, now);
        }
        assert_eq!(asked, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, MAX_GRANT, MAX_GRANT]);
        assert_eq!(grants.wanted(&name(), now + BUSY_WITHIN), 1);
    }

    #[test]
    fn all_waiting_commands_get_their_slots_in_one_batch() {
        let now = Instant::now();
        let grants = Grants::default();
        let crowd: Vec<_> = (0..300).map(|_| grants.wait(&name())).collect();
        assert_eq!(grants.wanted(&name(), now), 300);
        drop(crowd);
        assert_eq!(grants.wanted(&name(), now), 1);
        grants.collect(now);
        assert!(grants.pools.lock().is_empty(), "an empty pool without waiting commands is removed");
    }

    #[test]
    fn a_pool_runs_low_while_its_slots_are_filled_quickly() {
        let now = Instant::now();
        let grants = with(4, 100, now);
        let low = || grants.run_low().now_or_never().unwrap_or_default();
        let take = || grants.take(&name(), 0, now).unwrap();
        for _ in 0..9 {
            take().put_back();
        }
        let taken: Vec<_> = (0..3).map(|_| take()).collect();
        assert_eq!(low(), [], "the pool is not low while slots in flight may be put back");
        drop(taken);
        assert_eq!(low(), [name()]);
        assert_eq!(low(), [], "a low pool is reported only once");
        drop(take());
        grants.refused(&name());
        assert_eq!(low(), [], "a pool does not prefetch after a refusal");
    }

    #[test]
    fn a_pool_without_demand_asks_for_nothing_while_others_do() {
        let now = Instant::now();
        let grants = with(4, 100, now);
        let other = PoolName { quota: "other".into(), ..name() };
        drop((0..3).map(|_| grants.take(&name(), 0, now).unwrap()).collect::<Vec<_>>());
        assert_eq!(grants.collect(now + RELEASE_AFTER), release(3));
        grants.add(&other, GrantedSlots { reservation: 8, amount: 2, use_by: 100 }, now);
        drop((0..2).map(|_| grants.take(&other, 0, now).unwrap()).collect::<Vec<_>>());
        assert_eq!(grants.run_low().now_or_never(), Some(vec![other]));
    }

    #[test]
    fn a_pool_in_use_keeps_its_prefetched_slots() {
        let now = Instant::now();
        let grants = with(4, 100, now);
        grants.add(&name(), GrantedSlots { reservation: 8, amount: 8, use_by: 100 }, now);
        let later = now + RELEASE_AFTER;
        drop(grants.take(&name(), 0, later));
        assert_eq!(grants.collect(later), []);
        assert_eq!(grants.collect(now + GRANT_LIFETIME).len(), 2, "both grants are released when they expire");
    }
}
