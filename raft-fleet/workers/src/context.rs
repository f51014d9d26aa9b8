//! State that is shared by all workers of one `Workers` value, regardless of the workers' types.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::{AtomicBool, AtomicU64, Mutex, Published};
use tokio::time::{Instant, timeout};

use crate::config::MAX_WAIT;
use crate::overview::{AnyGroup, Overview, RegistryOverview};
use crate::stop_reason::StopReason;
use crate::undelivered::UndeliveredQueue;

type AnyArc = Arc<dyn Any + Send + Sync>;

/// The event that is passed to the `WorkersBuilder::on_end` callback when an instance of a worker ends. Each start or
/// restart of a worker creates a new instance. The event's `Display` text is meant for a log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ended {
    /// The `Display` text of the worker's `Ref`, together with the name of the worker's group.
    pub worker: String,
    /// Why the instance ended.
    pub ending: StopReason,
    /// The pause before the worker is restarted, or `None` if it has stopped permanently.
    pub again_in: Option<Duration>,
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { worker, ending, again_in } = self;
        match again_in {
            Some(pause) => write!(f, "{worker}: {ending}; it starts again in {pause:?}"),
            None => write!(f, "{worker}: {ending}"),
        }
    }
}

pub(crate) type OnEnd = Box<dyn Fn(&Ended) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Context {
    pub(crate) resources: HashMap<TypeId, AnyArc>,
    pub(crate) on_end: Option<OnEnd>,
    pub(crate) undelivered_queue: Arc<UndeliveredQueue>,
    /// The groups that are in use, by kind and name.
    groups: Mutex<HashMap<(TypeId, String), Weak<dyn AnyGroup + Send + Sync>>>,
    numbers: AtomicU64,
    /// The groups and registries (sets of named workers) that a shutdown must stop. The map is sorted from oldest to
    /// newest.
    shutdown_targets: Mutex<BTreeMap<u64, Arc<dyn ShutdownTarget>>>,
    is_shut_down: AtomicBool,
    /// The inboxes that are attached to the application's own tasks.
    pub(crate) sessions: Sessions,
}

/// A shutdown target: a group or a registry.
pub(crate) trait ShutdownTarget: Send + Sync {
    /// Stops this group or registry, and returns when it has stopped. Returns within `grace`, or shortly after.
    fn end(self: Arc<Self>, grace: Duration) -> Pin<Box<dyn Future<Output = ()> + Send>>;
    /// Returns the overview of a registry, and `None` for a group.
    fn registry(&self) -> Option<RegistryOverview> {
        None
    }
}

/// The attached inboxes, by their numbers. Each one is read by a loop in one of the application's own tasks.
#[derive(Default)]
pub(crate) struct Sessions(Published<HashMap<u64, Arc<dyn Session>>>);

pub(crate) trait Session: Send + Sync {
    /// Asks the loop that reads this inbox to end.
    fn end(&self);
}

impl Sessions {
    pub(crate) fn add(&self, number: u64, session: Arc<dyn Session>) {
        self.0.send_modify(|open| drop(open.insert(number, session)));
    }

    pub(crate) fn remove(&self, number: u64) {
        let mut session = None;
        self.0.send_modify(|open| session = open.remove(&number));
    }

    /// Asks the loops of all attached inboxes to end, and waits until they have ended.
    async fn end(&self) {
        let open: Vec<_> = self.0.read(|open| open.values().cloned().collect());
        open.iter().for_each(|session| session.end());
        drop(open);
        let _ = self.0.subscribe().wait_for(HashMap::is_empty).await;
    }
}

impl Context {
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.is_shut_down.load(Ordering::Acquire)
    }

    /// Adds a group or a registry that a shutdown must stop. Returns its position in the creation order, or `None` if
    /// the shutdown has begun.
    pub(crate) fn add_shutdown_target(&self, target: Arc<dyn ShutdownTarget>) -> Option<u64> {
        let mut shutdown_targets = self.shutdown_targets.lock();
        let position = self.next_number();
        let in_time = !self.is_shut_down();
        in_time.then(|| shutdown_targets.insert(position, target)).map(|_| position)
    }

    /// Removes a group or a registry that has stopped.
    pub(crate) fn remove_shutdown_target(&self, position: u64) {
        let ended = self.shutdown_targets.lock().remove(&position);
        drop(ended);
    }

    /// Stops the attached inboxes first, and then all groups and registries. The groups and registries stop one at a
    /// time, newest first, because a newer one may depend on older ones. Each step may use half of the time that is
    /// left of `grace`. Only the last step may use all of it. So if one group or registry hangs, the others still have
    /// time to stop.
    pub(crate) async fn shut_down(&self, grace: Duration) {
        let until = Instant::now() + grace.min(MAX_WAIT);
        {
            let _no_more = self.shutdown_targets.lock();
            self.is_shut_down.store(true, Ordering::Release);
        }
        let share = |has_others: bool| until.saturating_duration_since(Instant::now()) / if has_others { 2 } else { 1 };
        let has_groups = !self.shutdown_targets.lock().is_empty();
        let _ = timeout(share(has_groups), self.sessions.end()).await;
        loop {
            let newest =
                self.shutdown_targets.lock().last_key_value().map(|(position, target)| (*position, target.clone()));
            let Some((position, target)) = newest else { return };
            let has_older = self.shutdown_targets.lock().range(..position).next().is_some();
            target.end(share(has_older)).await;
            self.remove_shutdown_target(position);
        }
    }

    pub(crate) fn find<T: Send + Sync + 'static>(&self) -> Option<&T> {
        self.resources.get(&TypeId::of::<T>())?.downcast_ref()
    }

    /// Returns the group `T` with this name. If no such group is in use, creates it with `new`.
    pub(crate) fn group<T: AnyGroup>(&self, name: &str, new: impl FnOnce() -> T) -> Arc<T> {
        let mut groups = self.groups.lock();
        let key = (TypeId::of::<T>(), name.to_owned());
        let known = groups.get(&key).and_then(Weak::upgrade).and_then(|group| (group as AnyArc).downcast().ok());
        known.unwrap_or_else(|| {
            let group = Arc::new(new());
            let any: Arc<dyn AnyGroup + Send + Sync> = group.clone();
            groups.insert(key, Arc::downgrade(&any));
            group
        })
    }

    /// Removes the entry of a group `T`. Call this when the group is dropped, so that unused names take no memory.
    pub(crate) fn forget_group<T: 'static>(&self, name: &str) {
        let mut groups = self.groups.lock();
        let key = (TypeId::of::<T>(), name.to_owned());
        if groups.get(&key).is_some_and(|group| group.strong_count() == 0) {
            groups.remove(&key);
        }
    }

    pub(crate) fn overview(&self) -> Overview {
        // Release the locks before reading the groups, because dropping the last reference to a group takes one of
        // these locks.
        let groups: Vec<_> = self.groups.lock().values().filter_map(Weak::upgrade).collect();
        let shutdown_targets: Vec<_> = self.shutdown_targets.lock().values().cloned().collect();
        let mut groups: Vec<_> = groups.iter().map(|group| group.overview()).collect();
        let mut registries: Vec<_> = shutdown_targets.iter().filter_map(|target| target.registry()).collect();
        groups.sort_by(|one, other| (&one.name, one.kind).cmp(&(&other.name, other.kind)));
        registries.sort_by(|one, other| one.name.cmp(&other.name));
        Overview { groups, registries }
    }

    pub(crate) fn undelivered<M: Send + 'static>(&self, kind: &'static str, why: String, message: Option<M>) {
        self.undelivered_queue.put(kind, why, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::GroupOverview;

    struct Named(Arc<Context>, String);

    impl AnyGroup for Named {
        fn overview(&self) -> GroupOverview {
            unreachable!("this test reads no overview")
        }
    }

    impl Drop for Named {
        fn drop(&mut self) {
            self.0.forget_group::<Self>(&self.1);
        }
    }

    #[test]
    fn unused_group_names_take_no_memory() {
        let context = Arc::new(Context::default());
        let group = |name: &str| context.group(name, || Named(context.clone(), name.to_owned()));
        let kept = group("kept");
        for number in 0..100 {
            drop(group(&number.to_string()));
        }
        assert!(Arc::ptr_eq(&kept, &group("kept")));
        assert_eq!(context.groups.lock().len(), 1);
    }
}
