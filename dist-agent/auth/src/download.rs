//! Keeps the key set of an identity provider up to date. The node fetches it regularly, and soon after a token with an
//! unknown `kid`. The last set stays in use, and in the data directory, however long the provider is down. A set
//! without keys counts, too, because a provider may withdraw its only key.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::http::Uri;
use checked_locks::{Published, Subscription};
use dist_agent_api::Location;
use dist_agent_client::https;
use dist_agent_core::node_support::text_file::{self, FileError};
use jsonwebtoken::Algorithm;
use raft_kv::run_blocking;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use ureq::Proxy;
use ureq::tls::Certificate;

use super::hash;
use super::keys::{Keys, key_set, no_usable_key};

/// A key that has left the provider's document stays valid for about this long.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest time between the beginnings of two fetches, whatever tokens arrive.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;
/// A token without a `kid` is tried with each key.
const MAX_KEYS: usize = 200;
/// Health ignores fewer failures in a row, unless there are no keys.
const MIN_REPORTED_FAILURES: u32 = 3;

/// The settings of a download.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Source {
    pub(super) uri: Location,
    /// A file with the certificates that replace the public authorities.
    pub(super) ca_file: Option<PathBuf>,
    pub(super) only: Option<Algorithm>,
}

/// Dropping this ends the fetches.
pub(super) struct Download {
    status: Subscription<Status>,
    wanted: Arc<Notify>,
    _task: JoinSet<()>,
}

#[derive(Clone)]
struct Status {
    keys: Keys,
    /// How often the keys have changed.
    changes: u64,
    /// When the latest fetch began, and whether it still runs.
    latest: Option<(Instant, bool)>,
    failing: Option<Failing>,
}

/// A series of fetches that have failed, or found no usable key.
#[derive(Clone)]
pub(super) struct Failing {
    pub(super) since: SystemTime,
    pub(super) reason: String,
    count: u32,
    /// Whether the latest fetch has got a valid set, which is empty.
    has_set: bool,
}

impl Source {
    fn check(&self) -> Result<(), String> {
        let uri = self.uri.expose().parse::<Uri>().unwrap_or_default();
        let is_allowed = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => uri.host().is_some_and(https::is_loopback),
            _ => false,
        };
        if !is_allowed || uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return Err("`jwks_uri` must begin with https://, or with http:// for localhost, and have no password: \
                        copy it from ISSUER/.well-known/openid-configuration"
                .into());
        }
        self.roots().map(drop)
    }

    fn roots(&self) -> Result<Option<Vec<Certificate<'static>>>, String> {
        let read =
            |path: &Path| https::certificates(&text_file::read(path)?).map_err(|error| FileError::new(path, error));
        self.ca_file.as_deref().map(read).transpose().map_err(|error| format!("`jwks_ca_file` {error}"))
    }

    fn fetch(&self, proxy: Option<Proxy>) -> Result<String, String> {
        let client =
            https::agent(ureq::Agent::config_builder().timeout_global(Some(FETCH_TIMEOUT)), self.roots()?, proxy);
        let response = client.get(self.uri.expose()).call().map_err(|error| error.to_string())?;
        match response.status() {
            status if status.is_redirection() => return Err(format!("it answers {status}: give the final address")),
            status if !status.is_success() => return Err(format!("it answers {status}")),
            _ => {}
        }
        let mut bytes = Vec::new();
        let mut body = response.into_body().into_reader().take(MAX_DOCUMENT_BYTES + 1);
        if body.read_to_end(&mut bytes).map_err(|error| error.to_string())? as u64 > MAX_DOCUMENT_BYTES {
            return Err(format!("its answer has more than {MAX_DOCUMENT_BYTES} bytes: check the address"));
        }
        batched_comm::text::decode(&bytes).map(String::from).map_err(|_| "its answer is not JSON in UTF-8".to_owned())
    }
}

impl Download {
    /// Begins with the copy in `folder`, if there is one. Call this within the node's runtime.
    pub(super) fn start(source: &Source, folder: Option<&Path>) -> Result<Self, String> {
        source.check()?;
        let name =
            String::from_iter(hash(source.uri.expose().as_bytes())[..16].iter().map(|byte| format!("{byte:02x}")));
        let (copy, fetched) = (folder.map(|folder| folder.join(format!("jwks-{name}.json"))), source.clone());
        let proxy = https::proxy(source.uri.expose(), |name| std::env::var(name).ok(), |text| tracing::warn!("{text}"));
        Ok(Self::with(source.clone(), copy, move || fetched.fetch(proxy.clone())))
    }

    fn with(source: Source, copy: Option<PathBuf>, fetch: impl Fetch) -> Self {
        let stored = copy.as_deref().and_then(|path| text_file::read(path).ok()).unwrap_or_default();
        let keys = key_set(&stored, source.only).unwrap_or_default();
        let (sender, status) = Published::channel(Status { keys, changes: 0, latest: None, failing: None });
        let (wanted, mut task) = (Arc::new(Notify::new()), JoinSet::new());
        task.spawn(Fetcher { source, copy, stored, status: sender }.run(fetch, wanted.clone()));
        Self { status, wanted, _task: task }
    }

    pub(super) fn keys(&self) -> Keys {
        self.status.read(|status| status.keys.clone())
    }

    pub(super) fn changes(&self) -> u64 {
        self.status.read(|status| status.changes)
    }

    pub(super) fn failing(&self) -> Option<Failing> {
        let (failing, has_no_keys) = self.status.read(|status| (status.failing.clone(), status.keys.is_empty()));
        failing.filter(|failing| failing.count >= MIN_REPORTED_FAILURES || has_no_keys)
    }

    /// Whether the provider may have keys that this node could not fetch.
    pub(super) fn may_be_outdated(&self) -> bool {
        self.failing().map_or_else(|| self.keys().is_empty(), |failing| !failing.has_set)
    }

    /// Asks for a fetch. Waits for it only if it runs or can begin now, so that strangers' tokens rarely wait.
    pub(super) async fn refresh(&self) {
        let mut status = self.status.clone();
        let before = status.read(|status| status.latest);
        self.wanted.notify_one();
        if before.is_none_or(|(began, runs)| runs || began.elapsed() >= MIN_INTERVAL) {
            let has_ended = |now: &Status| now.latest != before && now.latest.is_some_and(|(_, runs)| !runs);
            let _ = tokio::time::timeout(FETCH_TIMEOUT, status.wait_for(has_ended)).await;
        }
    }
}

/// Blocks until it has the document.
trait Fetch: Fn() -> Result<String, String> + Clone + Send + Sync + 'static {}

impl<F: Fn() -> Result<String, String> + Clone + Send + Sync + 'static> Fetch for F {}

struct Fetcher {
    source: Source,
    copy: Option<PathBuf>,
    /// The content of `copy`.
    stored: String,
    status: Published<Status>,
}

impl Fetcher {
    async fn run(mut self, fetch: impl Fetch, wanted: Arc<Notify>) {
        loop {
            let began = Instant::now();
            self.status.send_modify(|status| status.latest = Some((began, true)));
            let document = run_blocking(fetch.clone()).await;
            let keys = document.as_deref().map_err(String::clone).and_then(|text| self.keys_in(text));
            let document = document.ok().filter(|document| keys.is_ok() && *document != self.stored);
            let failures = self.record(began, keys);
            if let Some(document) = document {
                self.store(document).await;
            }
            let pause = if failures == 0 { FETCH_INTERVAL } else { FETCH_INTERVAL.min(MIN_INTERVAL * failures) };
            sleep_until(began + MIN_INTERVAL).await;
            let _ = tokio::time::timeout_at(began + pause, wanted.notified()).await;
        }
    }

    fn keys_in(&self, document: &str) -> Result<Keys, String> {
        match key_set(document, self.source.only)? {
            keys if keys.len() > MAX_KEYS => Err(format!("it has {} keys, and {MAX_KEYS} are allowed", keys.len())),
            keys => Ok(keys),
        }
    }

    /// Returns the number of failures in a row.
    fn record(&self, began: Instant, keys: Result<Keys, String>) -> u32 {
        let uri = &self.source.uri;
        self.status.send_modify(|status| {
            status.latest = Some((began, false));
            if let Some(keys) = keys.as_ref().ok().filter(|keys| **keys != status.keys) {
                tracing::info!(%uri, keys = keys.len(), "fetched new keys of an identity provider");
                (status.keys, status.changes) = (keys.clone(), status.changes + 1);
            }
            let (before, has_set) = (status.failing.take(), keys.is_ok());
            let reason = match keys {
                Ok(keys) if keys.is_empty() => no_usable_key(self.source.only),
                Ok(_) => return,
                Err(reason) => reason,
            };
            if before.is_none() {
                tracing::warn!(%uri, reason, keys_in_use = status.keys.len(), "cannot fetch a provider's keys");
            }
            let (since, count) = before.map_or((SystemTime::now(), 0), |before| (before.since, before.count));
            status.failing = Some(Failing { since, reason, count: count.saturating_add(1), has_set });
        });
        self.status.read(|status| status.failing.as_ref().map_or(0, |failing| failing.count))
    }

    /// If this fails, the next fetch tries again.
    async fn store(&mut self, document: String) {
        let Some(path) = self.copy.clone() else { return };
        let write = move || {
            let partial = path.with_extension("partial");
            // On a first start, this may also create the data directory, which is private.
            let mut folders = std::fs::DirBuilder::new();
            #[cfg(unix)]
            std::os::unix::fs::DirBuilderExt::mode(&mut folders, 0o700);
            path.parent().map_or(Ok(()), |folder| folders.recursive(true).create(folder))?;
            std::fs::write(&partial, &document)?;
            std::fs::File::open(&partial)?.sync_all()?;
            std::fs::rename(partial, path).map(|()| document)
        };
        match run_blocking(write).await {
            Ok(document) => self.stored = document,
            Err(error) => tracing::warn!(%error, "cannot store a provider's keys; a restart will need the provider"),
        }
    }
}

#[cfg(test)]
mod tests {
    use checked_locks::Mutex;
    use tokio::time::sleep;

    use super::*;

    /// A provider with the `kid` of its only key, unless it is down, and the number of fetches. An empty `kid` stands
    /// for an empty set.
    #[derive(Clone, Default)]
    struct Provider(Arc<Mutex<(Option<&'static str>, u32)>>);

    impl Provider {
        fn download(&self, copy: Option<PathBuf>) -> Download {
            let (this, source) = (self.clone(), Source { uri: Location::new(""), ca_file: None, only: None });
            Download::with(source, copy, move || {
                let (id, fetches) = &mut *this.0.lock();
                *fetches += 1;
                let (id, x) = (id.ok_or("down")?, "A".repeat(43));
                if id.is_empty() {
                    return Ok(r#"{"keys": []}"#.to_owned());
                }
                Ok(format!(r#"{{"keys": [{{"kid": "{id}", "kty": "OKP", "crv": "Ed25519", "x": "{x}"}}]}}"#))
            })
        }
    }

    fn ids(download: &Download) -> String {
        download.keys().iter().filter_map(|(id, _)| id.clone()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn keys_follow_the_provider_at_a_limited_rate() {
        let provider = Provider(Arc::new(Mutex::new((Some("a"), 0))));
        let download = provider.download(None);
        download.refresh().await;
        assert_eq!(ids(&download), "a");
        sleep(2 * MIN_INTERVAL).await;
        provider.0.lock().0 = Some("b");
        sleep(FETCH_INTERVAL).await;
        assert_eq!(ids(&download), "b", "a withdrawn key ends without any token");

        *provider.0.lock() = (Some("c"), 0);
        sleep(MIN_INTERVAL).await;
        download.refresh().await;
        assert_eq!(ids(&download), "c", "the first token with a new key waits for it");
        for _ in 0..10_000 {
            download.refresh().await;
            sleep(Duration::from_millis(1)).await;
        }
        assert!(provider.0.lock().1 <= 4, "{} fetches", provider.0.lock().1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_good_keys_outlast_an_outage_and_a_restart() {
        let (provider, folder) = (Provider::default(), tempfile::tempdir().unwrap());
        let start = || provider.download(Some(folder.path().join("new/keys.json")));
        let download = start();
        download.refresh().await;
        assert_eq!(download.failing().unwrap().reason, "down", "without keys, one failure is reported");
        provider.0.lock().0 = Some("a");
        sleep(2 * MIN_INTERVAL).await;
        assert!(ids(&download) == "a" && download.failing().is_none());

        provider.0.lock().0 = None;
        drop(download);
        let download = start();
        download.refresh().await;
        assert!(ids(&download) == "a" && download.failing().is_none());
        sleep(24 * 60 * FETCH_INTERVAL).await;
        assert!(ids(&download) == "a" && download.failing().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_set_ends_the_last_key_also_after_a_restart() {
        let (provider, folder) = (Provider(Arc::new(Mutex::new((Some("a"), 0)))), tempfile::tempdir().unwrap());
        let start = || provider.download(Some(folder.path().join("keys.json")));
        let download = start();
        sleep(2 * MIN_INTERVAL).await;
        assert_eq!(ids(&download), "a");
        provider.0.lock().0 = Some("");
        sleep(FETCH_INTERVAL).await;
        assert!(download.keys().is_empty() && !download.may_be_outdated());
        assert_eq!(download.changes(), 2, "the change must end the streams");
        assert!(download.failing().unwrap().reason.contains("no public key"));

        provider.0.lock().0 = None;
        drop(download);
        let download = start();
        download.refresh().await;
        assert!(download.keys().is_empty() && download.may_be_outdated());
        provider.0.lock().0 = Some("b");
        sleep(FETCH_INTERVAL).await;
        assert!(ids(&download) == "b" && download.failing().is_none());
    }

    #[test]
    fn keys_never_cross_the_network_without_tls() {
        let check = |uri: &str| Source { uri: Location::new(uri), ca_file: None, only: None }.check().is_ok();
        let allowed = ["https://id.test/keys?a=b", "http://localhost:1/", "http://127.0.0.1/k", "http://[::1]:80/k"];
        assert!(allowed.into_iter().all(check));
        let refused = ["http://id.test/", "http://localhost.id.test/", "http://localhost@id.test/", "keys.json", ""];
        assert!(!refused.into_iter().chain(["https://a:b@id.test/", "file:///keys"]).any(check));
    }
}
