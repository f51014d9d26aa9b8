//! Decides when a thread pauses, and for how long. Only threads that have a seed for their random numbers pause
//! (`seed_this_thread`).
//!
//! At its `n`th visit to a place in the code, a thread pauses with a probability of `1 / (2 + sqrt(n))`. So a thread is
//! likely to pause at a rare step, such as closing a queue. It pauses less and less at a frequent step, which keeps the
//! test fast.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::Location;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The maximum length of a short pause, in microseconds. Most pauses are short. That is long enough to wake another
/// thread and let it run.
const MAX_SHORT_PAUSE_MICROS: u64 = 200;
/// The maximum length of a long pause, in microseconds. That is long enough for a request to another task and its
/// answer.
const MAX_LONG_PAUSE_MICROS: u64 = 3_000;
/// On average, one in this many pauses is long.
const PAUSES_PER_LONG_PAUSE: u64 = 32;

struct SeededThread {
    /// Each random number is the hash of the seed and the previous numbers.
    random: DefaultHasher,
    visits: HashMap<&'static Location<'static>, u64>,
}

/// Whether any thread has a seed. In most tests none has, and this flag keeps their locks fast.
static IS_ANY_SEEDED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static THREAD: RefCell<Option<SeededThread>> = const { RefCell::new(None) };
}

/// Makes the calling thread pause from now on. Does nothing if the thread already has a seed.
pub fn seed_this_thread(seed: impl Hash) {
    IS_ANY_SEEDED.store(true, Relaxed);
    let mut random = DefaultHasher::new();
    seed.hash(&mut random);
    THREAD.with_borrow_mut(|thread| {
        thread.get_or_insert(SeededThread { random, visits: HashMap::new() });
    });
}

/// Whether the calling thread pauses at random.
pub fn has_seed() -> bool {
    THREAD.with_borrow(Option::is_some)
}

/// Returns a random number below `limit`. The calling thread must have a seed.
pub fn random(limit: u64) -> u64 {
    THREAD.with_borrow_mut(|thread| {
        let random = &mut thread.as_mut().expect("only the threads of `runs.rs` have a seed").random;
        let number = random.finish();
        random.write_u64(number);
        number % limit
    })
}

/// May pause the calling thread.
#[track_caller]
pub fn pause() {
    pause_at(Location::caller());
}

pub(super) fn pause_at(place: &'static Location<'static>) {
    if !IS_ANY_SEEDED.load(Relaxed) {
        return;
    }
    // `try_with` fails while the thread is ending.
    let visits = THREAD.try_with(|thread| {
        Some(*thread.borrow_mut().as_mut()?.visits.entry(place).and_modify(|visits| *visits += 1).or_default())
    });
    if let Ok(Some(visits)) = visits
        && random(2 + visits.isqrt()) == 0
    {
        let max = if random(PAUSES_PER_LONG_PAUSE) == 0 { MAX_LONG_PAUSE_MICROS } else { MAX_SHORT_PAUSE_MICROS };
        std::thread::sleep(Duration::from_micros(1 + random(max)));
    }
}
