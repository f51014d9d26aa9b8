//! Searches for seeds on demand, and logs a warning if no other node answers. A *seed* is the address of a node through
//! which the cluster can be found. A *discovery* is one source of seeds, such as a list or a file.
//!
//! ```text
//! a task that needs seeds --wakes--> `run` --asks every discovery--> new results, which replace the old ones
//!                         <--the latest results--
//! ```
//!
//! A slow or failing discovery does not delay the other discoveries. If a discovery fails, the seeds that it found
//! earlier are kept.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::NodeName;
use checked_locks::{Mutex, Published};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::discovery::log_backoff::LogBackoff;
use crate::discovery::{Discovery, DiscoveryError, FoundSeeds, Seed, SeedList};

/// The timeout for one discovery. It is longer than the timeout for the lookup of a single name.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before the next search.
const PAUSE: Duration = Duration::from_secs(1);
/// This node logs a warning if no other node has answered for this long. The warning is delayed because nodes that are
/// started at the same time may need a moment to find each other.
const UNANSWERED_FOR: Duration = Duration::from_secs(3);
/// The maximum number of failures that one log line lists.
const MAX_LISTED: usize = 8;

/// Searches for seeds, and keeps the results.
pub(crate) struct Seeds {
    node: NodeName,
    sources: Vec<Arc<dyn Discovery>>,
    wanted: Notify,
    found: Published<KnownSeeds>,
    unanswered: Mutex<LogBackoff>,
}

#[derive(Debug, Clone, Default)]
struct KnownSeeds {
    seeds: Arc<[SocketAddr]>,
    /// Whether the first search has ended.
    is_complete: bool,
}

/// The result of an attempt to reach other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ContactAttempt {
    /// Whether another node answered.
    pub(crate) answered: bool,
    /// The addresses or nodes that did not answer, each with the reason.
    pub(crate) failures: Vec<(String, String)>,
    /// The nodes whose programs are too old to connect.
    pub(crate) too_old: Vec<NodeName>,
}

impl Seeds {
    /// Creates a `Seeds` whose sources are the addresses in `list` and the given `discoveries`.
    pub(crate) fn of(node: NodeName, list: Vec<SocketAddr>, discoveries: Vec<Arc<dyn Discovery>>) -> Self {
        let list = SeedList::new(list.into_iter().map(Seed::from));
        Self::new(node, [Arc::new(list) as Arc<dyn Discovery>].into_iter().chain(discoveries).collect())
    }

    fn new(node: NodeName, sources: Vec<Arc<dyn Discovery>>) -> Self {
        let unanswered = Mutex::new(LogBackoff::after(UNANSWERED_FOR));
        Self { node, sources, wanted: Notify::new(), found: Published::new(KnownSeeds::default()), unanswered }
    }

    /// Waits until every discovery has finished its first search, but no longer than `timeout`. Then returns the seeds
    /// that are known.
    pub(crate) async fn get(&self, timeout: Duration) -> Arc<[SocketAddr]> {
        self.are_known(timeout).await;
        self.found.read(|known| known.seeds.clone())
    }

    /// Waits until every discovery has finished its first search, successfully or not. Returns `false` if that takes
    /// longer than `timeout`.
    pub(crate) async fn are_known(&self, timeout: Duration) -> bool {
        self.wanted.notify_one();
        let mut found = self.found.subscribe();
        let complete = tokio::time::timeout(timeout, found.wait_for(|known| known.is_complete)).await;
        complete.is_ok_and(|complete| complete.is_ok())
    }

    /// Searches for seeds whenever a caller asks for them. Runs until it is cancelled.
    pub(crate) async fn run(&self) {
        let mut backoff = LogBackoff::after(Duration::ZERO);
        let mut latest = vec![FoundSeeds::default(); self.sources.len()];
        loop {
            self.wanted.notified().await;
            let mut searches: FuturesUnordered<_> = self.sources.iter().enumerate().map(search).collect();
            while let Some((at, found)) = searches.next().await {
                // If a search fails, keep the seeds that were found before, because they may still be right.
                let keeps = found.seeds.is_empty() && !found.problems.is_empty();
                let seeds = if keeps { std::mem::take(&mut latest[at].seeds) } else { found.seeds };
                latest[at] = FoundSeeds { seeds, problems: found.problems };
                self.set(&FoundSeeds::of_all(latest.clone()), searches.is_empty());
            }
            let problems = FoundSeeds::of_all(latest.clone()).problems;
            let problems = (!problems.is_empty()).then(|| list(problems.iter()));
            if let Some(next) = backoff.next(Instant::now().into_std(), problems.as_deref()) {
                tracing::warn!(
                    node = %self.node,
                    "some seeds could not be found: {}; retrying every {PAUSE:?}, next report in {:?}",
                    problems.unwrap_or_default(), next.again_in
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn set(&self, found: &FoundSeeds, is_last: bool) {
        self.found.send_if_modified(|known| {
            let changes = known.seeds[..] != found.seeds[..] || (is_last && !known.is_complete);
            if changes {
                known.seeds = found.seeds.clone().into();
                known.is_complete |= is_last;
            }
            changes
        });
    }

    /// Records the result of an attempt to reach other nodes. While no node answers, logs a warning at growing
    /// intervals.
    pub(crate) fn record_attempt(&self, tried: &ContactAttempt) {
        let targets = list(tried.failures.iter().map(|(target, _)| target));
        let silent = (!tried.answered).then_some(targets.as_str());
        let next = self.unanswered.lock().next(Instant::now().into_std(), silent);
        if let Some(next) = next {
            tracing::warn!(
                node = %self.node,
                "no other node has answered for {:?}: {tried}; retrying, next report in {:?}",
                next.lasts, next.again_in
            );
        }
    }
}

async fn search((at, source): (usize, &Arc<dyn Discovery>)) -> (usize, FoundSeeds) {
    let too_slow = || DiscoveryError::TooSlow { what: "a discovery".into(), after: TIMEOUT };
    let found = tokio::time::timeout(TIMEOUT, source.find()).await;
    (at, found.unwrap_or_else(|_| FoundSeeds::failed(too_slow())))
}

impl ContactAttempt {
    /// Merges the results of two attempts that were made at the same time.
    pub(crate) fn and(mut self, other: Self) -> Self {
        self.answered |= other.answered;
        self.too_old.extend(other.too_old);
        for failure in other.failures {
            if !self.failures.iter().any(|(target, _)| *target == failure.0) {
                self.failures.push(failure);
            }
        }
        self
    }
}

impl fmt::Display for ContactAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.failures.is_empty() {
            return f.write_str("no seed except this node itself is known, and no other node has connected");
        }
        // Many errors already begin with the name of the node or the address. Do not repeat that prefix.
        let failures = self.failures.iter().map(|(target, error)| {
            if error.starts_with(target) { error.clone() } else { format!("{target} ({error})") }
        });
        f.write_str(&list(failures))
    }
}

/// Formats the first `MAX_LISTED` items, followed by the number of remaining items.
fn list(items: impl ExactSizeIterator<Item: fmt::Display>) -> String {
    let more = items.len().saturating_sub(MAX_LISTED);
    let texts: Vec<String> = items.take(MAX_LISTED).map(|item| item.to_string()).collect();
    let more = if more > 0 { format!(", and {more} more") } else { String::new() };
    texts.join(", ") + &more
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, Ordering};

    use super::*;
    use crate::discovery::SeedSearch;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    /// A discovery that finds one seed, whose port is `port`. Two ports are special: with port 0, the search fails, and
    /// with port 1, it never ends.
    #[derive(Default)]
    struct Changing {
        port: AtomicU16,
        searches: AtomicU16,
    }

    impl Discovery for Changing {
        fn find(&self) -> SeedSearch<'_> {
            Box::pin(async {
                self.searches.fetch_add(1, Ordering::Relaxed);
                match self.port.load(Ordering::Relaxed) {
                    0 => FoundSeeds { seeds: Vec::new(), problems: vec![DiscoveryError::Other("broken".into())] },
                    1 => std::future::pending().await,
                    port => FoundSeeds { seeds: vec![at(port)], problems: Vec::new() },
                }
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn seeds_are_searched_on_demand_and_kept_when_a_search_fails() {
        let source = Arc::new(Changing::default());
        let seeds = Arc::new(Seeds::new("n1".parse().unwrap(), vec![source.clone()]));
        let running = tokio::spawn({
            let seeds = seeds.clone();
            async move { seeds.run().await }
        });
        let ports = async || -> Vec<u16> { seeds.get(TIMEOUT).await.iter().map(|seed| seed.port()).collect() };
        assert_eq!(ports().await, [0; 0], "the search fails immediately");
        for port in [7, 8] {
            source.port.store(port, Ordering::Relaxed);
            tokio::time::sleep(PAUSE).await;
            let _ = ports().await;
            tokio::time::sleep(PAUSE / 2).await;
            assert_eq!(ports().await, [port], "the new seed is found");
        }
        for broken in [0, 1] {
            source.port.store(broken, Ordering::Relaxed);
            let before = Instant::now();
            for _ in 0..30 {
                assert_eq!(ports().await, [8], "the last seed is kept while the search fails");
                tokio::time::sleep(PAUSE).await;
            }
            assert!(before.elapsed() < PAUSE * 31, "no caller was delayed");
        }
        let searches = source.searches.load(Ordering::Relaxed);
        assert!((30..50).contains(&searches), "{searches} searches, but at most one per second is expected");
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_the_first_search_times_out() {
        let source = Arc::new(Changing { port: 1.into(), ..Changing::default() });
        let seeds = Seeds::new("n1".parse().unwrap(), vec![source]);
        tokio::select! {
            () = seeds.run() => {}
            found = seeds.get(PAUSE) => assert!(found.is_empty()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_discovery_that_never_answers_holds_up_no_other() {
        let sources: [Arc<dyn Discovery>; 2] = [1, 7].map(|port| {
            let changing: Arc<dyn Discovery> = Arc::new(Changing { port: AtomicU16::new(port), ..Changing::default() });
            changing
        });
        let seeds = Seeds::new("n1".parse().unwrap(), sources.into());
        let looking = async {
            assert_eq!(seeds.get(PAUSE).await[..], [at(7)]);
            assert!(!seeds.are_known(PAUSE).await, "one discovery has not answered");
            assert_eq!(seeds.get(TIMEOUT).await[..], [at(7)]);
            assert!(seeds.are_known(Duration::ZERO).await, "the slow discovery has timed out");
        };
        tokio::select! {
            () = seeds.run() => {}
            () = looking => {}
        }
    }

    #[test]
    fn failed_contacts_are_listed_with_their_errors() {
        let failed = |at| (format!("n{at}"), if at == 1 { "n1 is gone" } else { "gone" }.to_owned());
        let text = ContactAttempt { failures: (0..10).map(failed).collect(), ..Default::default() }.to_string();
        assert!(text.starts_with("n0 (gone), n1 is gone, ") && text.ends_with("n7 (gone), and 2 more"), "{text}");
        assert!(ContactAttempt::default().to_string().contains("no seed"));
    }
}
