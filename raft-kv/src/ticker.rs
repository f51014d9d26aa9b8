//! Runs the timeouts of values in all shards that this node leads. A value can have a deadline, and its timeout is
//! *due* once that deadline has passed. The ticker checks the shards at regular times, called *ticks*. It proposes a
//! log entry only in shards that have a due timeout. So a shard without deadlines writes nothing, and the ticker wakes
//! a hibernating (idle) group only when one of its timeouts is due. It also finishes overdue transactions.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Subscription;
use raft_fleet::Fleet;
use rafted_value::routing::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::blocking::{BeingRead, run_blocking};
use crate::keyspaces::drafts::final_name;
use crate::routing::dispatcher::Dispatcher;
use crate::shard::ShardId;
use crate::types::registry::KeyedTypes;

/// The maximum time between two ticks. A timeout runs at most this long after its deadline, plus the time to commit and
/// apply a log entry.
pub(crate) const MAX_TICK: Duration = Duration::from_secs(1);

/// The background task that runs the due timeouts at each tick.
#[derive(Clone)]
pub(crate) struct Ticker {
    pub(crate) fleet: Fleet,
    pub(crate) types: KeyedTypes,
    pub(crate) dispatcher: Arc<Dispatcher>,
    /// An additional tick interval, set by `Kv::follow_ticks`. The ticker checks for due timeouts at each multiple of
    /// this interval, as well as at each multiple of `MAX_TICK`. This is for value types that measure time in fixed
    /// steps, such as 100 ms.
    pub(crate) value_tick: Subscription<Duration>,
}

/// A future that runs a shard's due timeouts, or finishes one transaction. Only one job with this name runs at a time.
type DueTimeouts = (String, BoxFuture<()>);

impl Ticker {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let (found, mut due) = mpsc::unbounded_channel::<DueTimeouts>();
        let being_read = BeingRead::default();
        let (mut busy, mut running, mut searches) = (HashSet::new(), JoinSet::new(), JoinSet::new());
        loop {
            let now = self.fleet.store().clock().wall().as_millis();
            let next_tick = tokio::time::sleep(until_next_tick(now, self.value_tick.get()));
            tokio::pin!(next_tick);
            loop {
                tokio::select! {
                    () = &mut next_tick => break,
                    Some((group, timeouts)) = due.recv() => {
                        if busy.insert(group.clone()) {
                            running.spawn(async move {
                                timeouts.await;
                                group
                            });
                        }
                    }
                    Some(ended) = running.join_next() => match ended {
                        Ok(group) => drop(busy.remove::<String>(&group)),
                        // A task has panicked. The error does not name its group, so mark all groups as not busy.
                        // Running the timeouts of a group twice is harmless.
                        Err(_) => busy.clear(),
                    },
                    Some(_) = searches.join_next() => {}
                }
            }
            let (ticker, being_read, found) = (self.clone(), being_read.clone(), found.clone());
            searches.spawn(run_blocking(move || ticker.find_due(&being_read, &found)));
        }
    }

    /// Finds the shards that have a due timeout, and sends them to the channel `found`. Each tick starts a new search,
    /// even if an earlier one is still running.
    fn find_due(&self, being_read: &BeingRead, found: &mpsc::UnboundedSender<DueTimeouts>) {
        let routes = self.dispatcher.routing.all();
        let drafts = Vec::from_iter(routes.iter().filter_map(|route| final_name(&route.name).and(Some(route.id))));
        for led in self.fleet.led_groups() {
            let is_draft = drafts.iter().any(|id| ShardId::of_group(&led.name).is_some_and(|own| own.keyspace == *id));
            let Some(keyed) = self.types.of_group(&led.type_name) else { continue };
            let work = being_read.read(&led.name, || {
                let timeouts = keyed.timeouts(&self.fleet, &led.name, is_draft, &self.types.hold);
                (timeouts, keyed.recovery(&self.fleet, &led.name, &self.dispatcher))
            });
            let (timeouts, recovery) = work.unwrap_or_default();
            for job in timeouts.map(|timeouts| (led.name, timeouts)).into_iter().chain(recovery.into_iter().flatten()) {
                // This fails only if the ticker has ended.
                let _ = found.send(job);
            }
        }
    }
}

/// Returns the time until the wall clock reaches the next multiple of [`MAX_TICK`] or of `value_tick`, whichever comes
/// first. `now` is the wall clock in milliseconds.
fn until_next_tick(now: u64, value_tick: Duration) -> Duration {
    let until = |tick: Duration| {
        let tick = u64::try_from(tick.as_millis()).unwrap_or(u64::MAX).max(1);
        Duration::from_millis(tick - now % tick)
    };
    until(MAX_TICK).min(until(value_tick))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ticker_wakes_at_each_value_tick_and_at_least_once_a_second() {
        let rows = [
            (5_300, 1_000, 700),
            (5_000, 1_000, 1_000),
            (5_999, 1_000, 1),
            (7, 0, 1),
            (5_310, 100, 90),
            (7_100, 2_500, 400),
            (7_500, 2_500, 500),
        ];
        for (now, value_tick, left) in rows {
            let next = until_next_tick(now, Duration::from_millis(value_tick));
            assert_eq!(next, Duration::from_millis(left), "{now} {value_tick}");
        }
    }
}
