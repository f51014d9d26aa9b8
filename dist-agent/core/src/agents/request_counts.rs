//! Counts requests, separately for each agent type (module). A request is counted in the process where it enters the
//! cluster. That process either received the request over HTTP, or made the request in its own code.
//!
//! ```text
//!   a request ends --> its type's latency histogram and time sum --> read by /v1/stats and /metrics
//!                      and the error, if it failed
//! ```
//!
//! Counting a successful request costs two atomic additions. It takes no lock, allocates only for a type's first
//! request, and needs no extra clock reading. The counters only increase, so a reader takes the difference between two
//! readings.
#![allow(missing_docs, reason = "public only for the node")]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use dist_agent_api::Code;
use rafted_value::stats::{TIME_BOUNDS_MICROS, TimeCounts, time_bucket};

use crate::error::AgentError;

/// The maximum number of agent types that are counted separately. Further types are counted together.
pub(crate) const MAX_TYPES: usize = 64;

/// All types after the first [`MAX_TYPES`] are counted together under this name. It is not a valid module name, so no
/// real module can have it.
const OTHERS: &str = "(others)";

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    Command,
    Query,
    /// A command that another agent sent.
    Effect,
}

/// The number of variants of [`RequestKind`].
pub(crate) const KINDS: usize = 3;

/// The errors that are counted, by their codes in the HTTP interface.
pub const FAILURES: [&str; 14] = [
    "invalid_request",
    "unknown_module",
    "quota_not_found",
    "quota_limit_reached",
    "agent_not_found",
    "agent_failed",
    "too_large",
    "idempotency_conflict",
    "serial_too_old",
    "already_done",
    "rate_limited",
    "overloaded",
    "no_leader",
    "unknown_outcome",
];

/// The name under which an error is counted.
#[cfg(all(test, feature = "node"))]
pub(crate) fn failure(error: &AgentError) -> &'static str {
    FAILURES[failure_index(error)]
}

/// The index of an error in [`FAILURES`].
fn failure_index(error: &AgentError) -> usize {
    // The list is fixed, because its names are labels of metrics, and other processes send counts by its indexes.
    let code = match error.code() {
        Code::Forbidden => Code::InvalidRequest,
        Code::UpgradePending | Code::OtherVersion | Code::NotReady => Code::NoLeader,
        code => code,
    };
    FAILURES.iter().position(|name| *name == code.name()).unwrap_or_default()
}

/// The counts of all types, since the process started.
pub struct RequestCounts {
    /// The counters of each type. The array is filled from index 0, and entries are never removed.
    types: [OnceLock<Box<TypeCounts>>; MAX_TYPES],
    others: TypeCounts,
}

struct TypeCounts {
    module: String,
    kinds: [KindCounts; KINDS],
    failures: [AtomicU64; FAILURES.len()],
}

/// The latency histograms of one kind of request. Successes and failures have separate histograms. The alternative is
/// to store `total` and `failed`, and to compute the successes as `total - failed`. But each failure would then update
/// two counters, one after the other. A reader that ran between the two updates would get a wrong number of successes.
#[derive(Default)]
struct KindCounts {
    succeeded: [AtomicU64; TIME_BOUNDS_MICROS.len() + 1],
    failed: [AtomicU64; TIME_BOUNDS_MICROS.len() + 1],
    micros: AtomicU64,
}

rafted_value::messages! {
    /// The counts of one agent type.
    #[derive(Eq)]
    pub struct TypeTotals {
        pub module: String,
        /// The counts for each kind of request, in the order of [`RequestKind`].
        pub kinds: [KindTotals; KINDS],
        /// The count of each error, in the order of [`FAILURES`].
        pub failures: [u64; FAILURES.len()],
    }

    /// The counts of one kind of request.
    #[derive(Copy, Default, Eq)]
    pub struct KindTotals {
        /// The latency histogram of the successful requests.
        pub succeeded: TimeCounts,
        pub failed: TimeCounts,
        /// The total duration of all successful and failed requests, in microseconds.
        pub micros: u64,
    }
}

impl RequestCounts {
    /// Counts a request that has ended.
    pub fn count<T>(&self, module: &str, kind: RequestKind, took: Duration, end: &Result<T, AgentError>) {
        let counts = self.of(module);
        let kind = &counts.kinds[kind as usize];
        let buckets = match end {
            Ok(_) => &kind.succeeded,
            Err(error) => {
                counts.failures[failure_index(error)].fetch_add(1, Relaxed);
                &kind.failed
            }
        };
        buckets[time_bucket(took)].fetch_add(1, Relaxed);
        kind.micros.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Adds the counts of another process.
    pub(crate) fn add(&self, added: &TypeTotals) {
        let counts = self.of(&added.module);
        let add = |all: &[AtomicU64], added: &[u64]| {
            all.iter().zip(added).filter(|(_, added)| **added > 0).for_each(|(all, added)| {
                all.fetch_add(*added, Relaxed);
            });
        };
        for (kind, added) in counts.kinds.iter().zip(&added.kinds) {
            add(&kind.succeeded, &added.succeeded);
            add(&kind.failed, &added.failed);
            kind.micros.fetch_add(added.micros, Relaxed);
        }
        add(&counts.failures, &added.failures);
    }

    /// Returns the current counts of each type that has had a request.
    pub fn totals(&self) -> Vec<TypeTotals> {
        let types = self.types.iter().map_while(|slot| slot.get().map(|counts| &**counts));
        types.chain([&self.others]).map(TypeCounts::totals).filter(|totals| !totals.is_empty()).collect()
    }

    /// Returns the counters of a type, and creates them if needed. Callers must pass only modules that this process
    /// knows, so that a client cannot fill the table with arbitrary names.
    fn of(&self, module: &str) -> &TypeCounts {
        for slot in &self.types {
            let counts = slot.get_or_init(|| Box::new(TypeCounts::new(module)));
            if counts.module == module {
                return counts;
            }
        }
        &self.others
    }
}

impl Default for RequestCounts {
    fn default() -> Self {
        Self { types: std::array::from_fn(|_| OnceLock::new()), others: TypeCounts::new(OTHERS) }
    }
}

impl TypeCounts {
    fn new(module: &str) -> Self {
        Self { module: module.to_owned(), kinds: Default::default(), failures: Default::default() }
    }

    fn totals(&self) -> TypeTotals {
        let kind = |kind: &KindCounts| KindTotals {
            succeeded: load(&kind.succeeded),
            failed: load(&kind.failed),
            micros: kind.micros.load(Relaxed),
        };
        let kinds = std::array::from_fn(|at| kind(&self.kinds[at]));
        TypeTotals { module: self.module.clone(), kinds, failures: load(&self.failures) }
    }
}

fn load<const N: usize>(counts: &[AtomicU64; N]) -> [u64; N] {
    std::array::from_fn(|at| counts[at].load(Relaxed))
}

impl TypeTotals {
    /// Returns `self - earlier`, where `earlier` is a previous reading for the same type. Returns a copy of `self` if
    /// `earlier` is `None`.
    pub(crate) fn since(&self, earlier: Option<&Self>) -> Self {
        let Some(earlier) = earlier else { return self.clone() };
        let kinds = std::array::from_fn(|at| {
            let (now, then) = (&self.kinds[at], &earlier.kinds[at]);
            KindTotals {
                succeeded: difference(&now.succeeded, &then.succeeded),
                failed: difference(&now.failed, &then.failed),
                micros: now.micros.wrapping_sub(then.micros),
            }
        });
        Self { module: self.module.clone(), kinds, failures: difference(&self.failures, &earlier.failures) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kinds.iter().all(|kind| kind.count() == 0)
    }
}

impl KindTotals {
    /// The number of requests.
    pub fn count(&self) -> u64 {
        self.succeeded.iter().chain(&self.failed).sum()
    }
}

/// How much the counts of a process have risen between two readings.
pub fn difference<const N: usize>(now: &[u64; N], then: &[u64; N]) -> [u64; N] {
    std::array::from_fn(|at| now[at].saturating_sub(then[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_is_counted_once_with_its_type_time_and_error() {
        let counts = RequestCounts::default();
        let millis = Duration::from_millis;
        let late = || Err::<(), _>(crate::AgentError::unknown(String::new()));
        counts.count("room", RequestKind::Command, millis(2), &Ok(()));
        counts.count("room", RequestKind::Query, millis(0), &Ok(()));
        counts.count("cart", RequestKind::Command, millis(9_000), &late());
        let first = counts.totals();
        assert_eq!(first.iter().map(|totals| totals.module.as_str()).collect::<Vec<_>>(), ["room", "cart"]);
        assert_eq!(
            (first[0].kinds[0].succeeded[2], first[0].kinds[0].micros, first[0].kinds[1].count()),
            (1, 2_000, 1)
        );
        assert_eq!((first[1].kinds[0].failed[12], first[1].failures[13]), (1, 1));
        counts.count("cart", RequestKind::Effect, millis(1), &late());
        let new = counts.totals()[1].since(Some(&first[1]));
        assert_eq!((new.kinds[0].count(), new.kinds[2].count(), new.failures[13]), (0, 1, 1));
        assert!(counts.totals()[0].since(Some(&first[0])).is_empty());
    }

    #[test]
    fn only_types_beyond_the_maximum_are_counted_together() {
        let counts = RequestCounts::default();
        for number in (0..MAX_TYPES + 6).chain(0..3) {
            counts.count(&format!("type-{number}"), RequestKind::Command, Duration::ZERO, &Ok(()));
        }
        let totals = counts.totals();
        let count = |at: usize| (totals[at].module.as_str(), totals[at].kinds[0].count());
        assert_eq!((totals.len(), count(2), count(MAX_TYPES)), (MAX_TYPES + 1, ("type-2", 2), (OTHERS, 6)));
    }
}
