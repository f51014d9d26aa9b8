//! A client that writes keys with an expiry. A key must exist until its time has passed, even if a node's clock is
//! wrong, and must then disappear. A key whose expiry was cancelled must stay.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::run::Run;
use crate::cluster::{client::Request, history::KEYSPACE};

const LIFETIME: Duration = Duration::from_secs(3);
/// A key may disappear this long before its expiry time, because the nodes' estimates of the cluster's time differ by
/// up to a round trip.
const TOLERANCE: Duration = Duration::from_millis(250);

pub fn run(run: &Run<'_>) -> Result<String> {
    let expiring =
        |path: &str| Request::put(path, b"expires").with("X-Expires-In-Ms", LIFETIME.as_millis().to_string());
    let (mut rounds, mut longest) = (0, Duration::ZERO);
    while !run.is_over() {
        rounds += 1;
        let [kept, brief] = ["kept", "brief"].map(|name| format!("/v1/kv/{KEYSPACE}/{rounds}-{name}"));
        run.run_once(expiring(&kept))?;
        run.run_once(Request::put(&kept, b"stays"))?;

        let sent = Instant::now();
        run.run_once(expiring(&brief))?;
        run.wait_until(&format!("{brief} expires"), || Ok(run.read_key(&brief)?.is_none()))?;
        let lived = sent.elapsed();
        ensure!(lived + TOLERANCE >= LIFETIME, "{brief} should live for {LIFETIME:?}, but was gone after {lived:?}");
        longest = longest.max(lived);

        ensure!(run.read_key(&kept)?.is_some(), "{kept} is gone, although a later write had cancelled its expiry");
        run.run_once(Request::delete(&kept))?;
    }
    Ok(format!("{rounds} keys lived for at least {LIFETIME:?}, and at most {longest:.1?}"))
}
