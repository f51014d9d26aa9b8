//! Limits the commands that this process has in flight to each shard. Further commands wait in a queue, in which the
//! accounts (tenants) take turns. A command that would miss its deadline is refused before it is sent. So an overloaded
//! shard spends its time on commands that can succeed, and a refused caller knows that its command has not run.
//!
//! Large commands have their own limit and queue, so that small commands do not wait for them here.
//! The same holds for each set of keys that is declared as *slow*, and for *bulk* commands, for which no user waits.

mod gate;
mod overload;
mod pace;
mod fair_queue;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::error::{NotHappened, UnknownOutcome};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use self::gate::{Demand, End, Entered, Gate, Traffic, UNIT_BYTES};
use self::pace::Mark;
use crate::error::KvError;
use crate::hash::KeyHash;
use crate::routing::request::TimeLimit;

/// The minimum time between two removals of unused gates, such as those of deleted shards.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// The first windows of bulk commands, for ordinary keys and for slow ones.
const FIRST_BULK_WINDOW: u32 = 128;
const FIRST_SLOW_BULK_WINDOW: u32 = 4;

/// The gates of a group.
#[derive(Clone, Copy)]
enum Lane {
    Small,
    Large,
    Bulk,
}

/// The limits and queues of one process.
#[derive(Default)]
pub(crate) struct Admission {
    gates: Mutex<Gates>,
    slow: OnceLock<(SlowSet, Vec<Admission>)>,
}

/// Returns the number of the slow set that has a key. It gets the name of the keyspace, and the key.
type SlowSet = Box<dyn Fn(&str, &str) -> Option<usize> + Send + Sync>;

#[derive(Default)]
struct Gates {
    /// The gates of each group, in the order of [`Lane`].
    by_group: HashMap<String, [SharedGate; 3]>,
    is_slow: bool,
    last_cleanup: Option<Instant>,
}

type SharedGate = Arc<Mutex<Gate>>;

/// The permission to send one command. The command counts as in flight until this is dropped.
pub struct Permit {
    gate: SharedGate,
    demand: Demand,
    mark: Mark,
    end: End,
    pub(crate) has_waited: bool,
}

/// A command in a queue. Dropping it withdraws the command.
struct Waiting<'a> {
    gate: &'a SharedGate,
    account: &'a str,
    demand: Demand,
    ticket: u64,
    called: oneshot::Receiver<Mark>,
}

impl Admission {
    /// Gives each of `count` sets of keys its own limits and queues. Only the first call has an effect.
    pub(crate) fn declare_slow(&self, count: usize, set_of: SlowSet) {
        let new = |_| Self { gates: Mutex::new(Gates { is_slow: true, ..Gates::default() }), slow: OnceLock::new() };
        self.slow.get_or_init(|| (set_of, (0..count).map(new).collect()));
    }

    /// Returns the limits and queues that apply to a key.
    pub(crate) fn of_key(&self, keyspace: &str, key: &str) -> &Self {
        self.slow.get().and_then(|(set_of, sets)| sets.get(set_of(keyspace, key)?)).unwrap_or(self)
    }

    /// Waits until a command of `bytes` bytes may be sent to `group`.
    pub(crate) fn admit<'a>(
        &'a self,
        group: &'a str,
        party: (&'a str, KeyHash),
        bytes: usize,
        limit: TimeLimit,
    ) -> impl Future<Output = Result<Permit, NotHappened>> + 'a {
        self.admit_as(false, group, party, bytes, limit)
    }

    /// Like [`Admission::admit`], also for bulk commands.
    pub(crate) async fn admit_as(
        &self,
        is_bulk: bool,
        group: &str,
        (account, key): (&str, KeyHash),
        bytes: usize,
        limit: TimeLimit,
    ) -> Result<Permit, NotHappened> {
        let units = u16::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u16::MAX).max(1).into();
        let (demand, now) = (Demand { key, units, limit }, Instant::now());
        let ordinary = if units > 1 { Lane::Large } else { Lane::Small };
        let gate = self.gates.lock().get(group, if is_bulk { Lane::Bulk } else { ordinary }, now);
        let entered = gate.lock().enter(account, demand, now);
        let admitted = match entered {
            Entered::Sent(mark) => Some((mark, false)),
            Entered::Waits(ticket, called) => {
                let waiting = Waiting { gate: &gate, account, demand, ticket, called };
                Box::pin(waiting.turn()).await.map(|mark| (mark, true))
            }
            Entered::Refused => None,
        };
        match admitted {
            Some((mark, has_waited)) => Ok(Permit { gate, demand, mark, end: End::Unmeasured, has_waited }),
            None => Err(NotHappened::Overloaded { group: group.to_owned(), queued: gate.lock().commands() }),
        }
    }

    /// Fails if each of `groups` would immediately refuse a small command of `account`.
    pub(crate) fn check<'a>(
        &self,
        groups: impl IntoIterator<Item = &'a str>,
        account: &str,
        limit: TimeLimit,
    ) -> Result<(), NotHappened> {
        let (now, mut last) = (Instant::now(), None);
        for group in groups {
            let gate = self.gates.lock().get(group, Lane::Small, now);
            if !gate.lock().sheds(account, limit, now) {
                return Ok(());
            }
            last = Some((group, gate));
        }
        let Some((group, gate)) = last else { return Ok(()) };
        let queued = gate.lock().commands();
        Err(NotHappened::Overloaded { group: group.to_owned(), queued })
    }
}

impl Gates {
    fn get(&mut self, group: &str, lane: Lane, now: Instant) -> SharedGate {
        if let Some(gates) = self.by_group.get(group) {
            return gates[lane as usize].clone();
        }
        if self.last_cleanup.is_none_or(|at| now.saturating_duration_since(at) > CLEANUP_INTERVAL) {
            self.by_group.retain(|_, gates| gates.iter().any(|gate| Arc::strong_count(gate) > 1));
            self.last_cleanup = Some(now);
        }
        let first_window = if self.is_slow { FIRST_SLOW_BULK_WINDOW } else { FIRST_BULK_WINDOW };
        let gates = [Traffic::Ordinary, Traffic::Ordinary, Traffic::Bulk { first_window }];
        let gates = gates.map(|traffic| Arc::new(Mutex::new(Gate::new(traffic, now))));
        self.by_group.entry(group.to_owned()).or_insert(gates)[lane as usize].clone()
    }
}

impl Permit {
    /// Records that the command is sent only now, so that the time since its admission does not count as the shard's.
    pub(crate) fn begin_now(&mut self) {
        self.mark = self.gate.lock().mark(self.demand, Instant::now());
    }

    /// Releases the permit, and reports how its command has ended.
    fn finish(mut self, end: End) {
        self.end = end;
    }

    /// Releases the permit of a command that has this outcome.
    pub(crate) fn finish_with<T>(self, outcome: &Result<T, KvError>) {
        self.finish(match outcome {
            Ok(_) => End::Answered,
            Err(KvError::Unknown(UnknownOutcome::Timeout(_))) => End::Unanswered,
            Err(_) => End::Unmeasured,
        });
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.gate.lock().leave(self.demand, self.mark, self.end, Instant::now());
    }
}

impl Waiting<'_> {
    /// Waits for the command's turn. Returns `None` if the command is refused, or if its deadline passes.
    async fn turn(mut self) -> Option<Mark> {
        timeout_at(self.demand.limit.deadline, &mut self.called).await.ok()?.ok()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let (mut gate, now) = (self.gate.lock(), Instant::now());
        gate.withdraw(self.account, self.ticket, now);
        // The turn may have come just before the caller stopped waiting. Pass it on.
        if let Ok(mark) = self.called.try_recv() {
            gate.leave(self.demand, mark, End::Unmeasured, now);
        }
    }
}

#[cfg(test)]
mod tests;
