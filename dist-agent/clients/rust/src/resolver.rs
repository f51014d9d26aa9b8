//! Caches the nodes' addresses. ureq resolves the host of every request, even if it has an open connection. It starts a
//! thread for each lookup, also for an IP address.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use checked_locks::Mutex;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::http::uri::{Authority, Scheme};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// A node's new address is noticed after this time.
const LIFETIME: Duration = Duration::from_secs(1);

type Origin = (Option<Scheme>, Option<Authority>);

#[derive(Debug, Default)]
pub(crate) struct Cached<R> {
    resolver: R,
    found: Mutex<HashMap<Origin, (Instant, ResolvedSocketAddrs)>>,
}

impl<R: Resolver> Resolver for Cached<R> {
    fn resolve(&self, uri: &Uri, config: &Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let origin = (uri.scheme().cloned(), uri.authority().cloned());
        if let Some((_, addresses)) = self.found.lock().get(&origin).filter(|(at, _)| at.elapsed() < LIFETIME) {
            return Ok(addresses.clone());
        }
        let addresses = self.resolver.resolve(uri, config, timeout)?;
        self.found.lock().insert(origin, (Instant::now(), addresses.clone()));
        Ok(addresses)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, Ordering};

    use super::*;

    /// Returns the next port for each lookup.
    #[derive(Debug, Default)]
    struct Moving(AtomicU16);

    impl Resolver for Moving {
        fn resolve(&self, _: &Uri, _: &Config, _: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
            let mut addresses = self.empty();
            addresses.push(([127, 0, 0, 1], self.0.fetch_add(1, Ordering::Relaxed)).into());
            Ok(addresses)
        }
    }

    #[test]
    fn each_node_is_resolved_once_until_its_address_expires() {
        let (cached, config) = (Cached::<Moving>::default(), Config::default());
        let port = |uri| cached.resolve(&Uri::from_static(uri), &config, NextTimeout::default()).unwrap()[0].port();
        assert_eq!(["http://a/x", "http://a/y", "https://a/x", "http://b/x"].map(port), [0, 0, 1, 2]);
        cached.found.lock().values_mut().for_each(|(at, _)| *at -= LIFETIME);
        assert_eq!(port("http://a/x"), 3);
    }
}
