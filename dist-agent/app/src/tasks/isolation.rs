//! Chooses the runner for an attempt. A task that crashes or blocks its runner also ends all other tasks there, and the
//! node cannot tell which one was the cause. So after repeated deaths, the tasks are spread over temporary runners.
//!
//! ```text
//!   the main runner --2 deaths--> a quarter of its tasks --death--> a sixteenth --death--> alone --death--> failed
//! ```
//!
//! If the main runner has grown too much, new tasks go to a successor. The former runner ends with its last task.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use checked_locks::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::link::TaskRunner;

/// A task fails once it has lost this many runners. It was alone in the last one.
pub(super) const MAX_DEATHS: u32 = 5;
/// A task leaves the main runner after this many deaths.
const MAX_DEATHS_IN_MAIN: u32 = 2;
/// The maximum number of temporary runners for the tasks with the same number of deaths.
const RUNNERS_PER_STEP: usize = 4;
/// The maximum number of former main runners that still have tasks. At this limit, the main runner stays.
const MAX_FORMER_RUNNERS: usize = 3;

pub(super) type StartRunner = Box<dyn Fn() -> Result<Arc<TaskRunner>, String> + Send + Sync>;

pub(super) struct Runners {
    start_runner: StartRunner,
    main: Mutex<Main>,
    /// The temporary runners that tasks share, by the number of deaths and their position in that step.
    shared: Mutex<BTreeMap<(u32, usize), Weak<TaskRunner>>>,
    next_position: AtomicUsize,
    alone: Semaphore,
}

struct Main {
    current: Arc<TaskRunner>,
    /// This runner takes over once it has started.
    successor: Option<Arc<TaskRunner>>,
    former: Vec<Weak<TaskRunner>>,
}

impl Runners {
    pub(super) fn start(start_runner: StartRunner) -> Result<Self, String> {
        let main = Mutex::new(Main { current: start_runner()?, successor: None, former: Vec::new() });
        let alone = Semaphore::new(RUNNERS_PER_STEP);
        Ok(Self { start_runner, main, shared: Mutex::default(), next_position: AtomicUsize::new(0), alone })
    }

    /// Returns the runner for a task that has lost `deaths` runners. Keep both values until the attempt has ended.
    pub(super) async fn choose(&self, deaths: u32) -> Result<(Arc<TaskRunner>, Option<SemaphorePermit<'_>>), String> {
        if deaths < MAX_DEATHS_IN_MAIN {
            Ok((self.main(), None))
        } else if deaths < MAX_DEATHS - 1 {
            Ok((self.next_shared(deaths)?, None))
        } else {
            let permit = self.alone.acquire().await.ok();
            Ok(((self.start_runner)()?, permit))
        }
    }

    fn main(&self) -> Arc<TaskRunner> {
        let Main { current, successor, former } = &mut *self.main.lock();
        former.retain(|runner| runner.strong_count() > 0);
        if let Some(started) = successor.take_if(|runner| runner.is_large().is_some()) {
            former.push(Arc::downgrade(&std::mem::replace(current, started)));
        } else if successor.is_none() && current.is_large() == Some(true) && former.len() < MAX_FORMER_RUNNERS {
            *successor = (self.start_runner)().ok();
        }
        current.clone()
    }

    fn next_shared(&self, deaths: u32) -> Result<Arc<TaskRunner>, String> {
        let key = (deaths, self.next_position.fetch_add(1, Ordering::Relaxed) % RUNNERS_PER_STEP);
        let mut shared = self.shared.lock();
        if let Some(runner) = shared.get(&key).and_then(Weak::upgrade) {
            return Ok(runner);
        }
        let runner = (self.start_runner)()?;
        shared.insert(key, Arc::downgrade(&runner));
        Ok(runner)
    }
}
