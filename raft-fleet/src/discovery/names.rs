//! Resolves seeds to addresses. A seed is the address or DNS name through which a node finds its cluster.
//!
//! A lookup may outlast the search for seeds that started it. The next search then waits for the same lookup instead of
//! starting another. This matters when the system's first name server is down. Each lookup then takes 5 seconds or
//! more, but a search waits only 4 seconds. If each search started its own lookup, every search would time out.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::dns::Dns;
use super::{DiscoveryError, FoundSeeds, Seed};

/// How long a search waits for one name.
const TIMEOUT: Duration = Duration::from_secs(4);
/// How long a lookup is kept for later searches, counted from its start. An older lookup is replaced by a new one,
/// because its answer would be stale.
const OUTDATED: Duration = Duration::from_secs(60);

type LookUpResult = Result<FoundSeeds, DiscoveryError>;

/// A function that looks up the addresses of a host.
type Hosts = fn(String, u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

/// Resolves names. A lookup is *open* from its start until a search has used its answer. Clones of this resolver share
/// the open lookups.
#[derive(Debug, Clone)]
pub(super) struct Names {
    hosts: Hosts,
    dns: Dns,
    open: Arc<Mutex<HashMap<Seed, LookUp>>>,
}

// Users of this crate may rely on its public types being unwind safe, and some of these types contain `Names`. The
// traits must be implemented by hand, because `parking_lot`'s mutex lacks them, unlike the mutex of `std`.
impl std::panic::UnwindSafe for Names {}
impl std::panic::RefUnwindSafe for Names {}

/// An open lookup. Dropping it cancels the lookup.
#[derive(Debug)]
struct LookUp {
    since: Instant,
    answer: Shared<BoxFuture<'static, LookUpResult>>,
}

impl Default for Names {
    fn default() -> Self {
        Self { hosts: system_lookup, dns: Dns::default(), open: Arc::default() }
    }
}

impl Names {
    /// Creates a resolver that uses these name servers to look up services.
    pub(super) fn with_servers(servers: Vec<SocketAddr>) -> Self {
        Self { dns: Dns::at(servers), ..Self::default() }
    }

    pub(super) async fn look_up(&self, seed: &Seed) -> LookUpResult {
        if let Seed::Address(address) = seed {
            return Ok(found(vec![*address]));
        }
        let too_slow = |_| DiscoveryError::TooSlow { what: seed.to_string(), after: TIMEOUT };
        let answer = tokio::time::timeout(TIMEOUT, self.open(seed)).await.map_err(too_slow)?;
        self.open.lock().remove(seed);
        answer
    }

    /// Returns the open lookup for this seed, or starts a new lookup.
    fn open(&self, seed: &Seed) -> Shared<BoxFuture<'static, LookUpResult>> {
        let mut open = self.open.lock();
        open.retain(|_, look_up| look_up.since.elapsed() < OUTDATED);
        let begin = || LookUp { since: Instant::now(), answer: self.begin(seed.clone()) };
        open.entry(seed.clone()).or_insert_with(begin).answer.clone()
    }

    fn begin(&self, seed: Seed) -> Shared<BoxFuture<'static, LookUpResult>> {
        let (hosts, dns, name) = (self.hosts, self.dns.clone(), seed.to_string());
        let mut task = JoinSet::new();
        task.spawn(async move {
            match seed {
                Seed::Address(address) => Ok(found(vec![address])),
                Seed::Host { host, port } => {
                    let addresses = hosts(host.clone(), port).await;
                    addresses.map(found).map_err(|error| DiscoveryError::Host { host, reason: error.to_string() })
                }
                Seed::Service(service) => {
                    let found = dns.service(&service).await;
                    found.map_err(|error| DiscoveryError::Service { service, error })
                }
            }
        });
        let answer = async move {
            // This fails only when the runtime shuts down.
            let answer = task.join_next().await.and_then(Result::ok);
            answer.unwrap_or_else(|| Err(DiscoveryError::Other(format!("the lookup of {name} was cancelled"))))
        };
        answer.boxed().shared()
    }
}

fn found(seeds: Vec<SocketAddr>) -> FoundSeeds {
    FoundSeeds { seeds, problems: Vec::new() }
}

fn system_lookup(host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
    async move { Ok(tokio::net::lookup_host((host.as_str(), port)).await?.collect()) }.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers after 6 seconds, like the system's resolver when its first name server is down.
    fn slowly(host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        async move {
            tokio::time::sleep(Duration::from_secs(6)).await;
            match host.as_str() {
                "db1." => Ok(vec![([127, 0, 0, 1], port).into()]),
                _ => Err(io::Error::other("unknown")),
            }
        }
        .boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_is_used_by_the_next_search() {
        let names = Names { hosts: slowly, ..Names::default() };
        let (known, unknown): (Seed, Seed) = ("db1.:7101".parse().unwrap(), "db2:7101".parse().unwrap());
        let begin = Instant::now();
        for _ in 0..2 {
            let (first, other) = tokio::join!(names.look_up(&known), names.look_up(&unknown));
            assert!(matches!(first, Err(DiscoveryError::TooSlow { .. })), "{first:?}");
            assert!(matches!(other, Err(DiscoveryError::TooSlow { .. })), "{other:?}");
            let (first, other) = tokio::join!(names.look_up(&known), names.look_up(&unknown));
            assert_eq!(first, Ok(found(vec![([127, 0, 0, 1], 7101).into()])));
            assert!(matches!(other, Err(DiscoveryError::Host { .. })), "{other:?}");
        }
        assert_eq!(begin.elapsed().as_secs(), 12, "each name was looked up twice, for 6 seconds");
        let _ = names.look_up(&known).await;
        tokio::time::sleep(OUTDATED).await;
        assert!(matches!(names.look_up(&known).await, Err(DiscoveryError::TooSlow { .. })), "old answers are not used");
    }
}
