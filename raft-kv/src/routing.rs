//! The routing table, also called the table of shards: which group owns each key, as far as this process knows. The
//! table is read without a lock, and replaced as a whole. If it is outdated, a request may reach the wrong shard, which
//! answers that it does not own the key. If that answer names the new owner (a *redirect*), the process updates its
//! table. Otherwise the process requests a new table from the `keyspaces` group.

pub(crate) mod table_updates;
pub(crate) mod fleet_groups;
pub(crate) mod transactions;
pub(crate) mod dispatcher;
pub(crate) mod admission;
pub(crate) mod request;
pub(crate) mod watches;
pub(crate) mod subscribers;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use checked_locks::Mutex;
use tokio::time::Instant;

use self::request::TimeLimit;
use crate::hash::{HashRange, KeyHash, Remainder};
use crate::keyspaces::{KeyspaceRecord, KeyspaceState, Table};
use crate::policy::Policy;
use crate::rows::{batch::RowBatch, layout::hash_of};
use crate::shard::{Destination, ShardId};

/// A page of a restore waits at most this part of its timeout for a move, so that a stuck move cannot fail the restore.
const WAITING_DIVISOR: u32 = 8;
const MAX_WAIT_FOR_MOVE: Duration = Duration::from_secs(5);
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A shorter wait for a move is reported only if the move outlasts it.
const REPORTED_WAIT: Duration = Duration::from_secs(1);
/// The minimum time between two log lines about such waits.
const DELAY_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The routing table of this process.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    routes: ArcSwap<Routes>,
    delay: Mutex<Option<Delay>>,
}

/// The last time that a move has delayed a restore.
#[derive(Debug)]
struct Delay {
    reason: String,
    ended: Instant,
    logged: Instant,
}

#[derive(Debug, Default)]
struct Routes {
    revision: u64,
    by_name: HashMap<String, Arc<Route>>,
}

/// The *route* of a keyspace: its entry in the table.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    /// The revision of the table that this route came from.
    revision: u64,
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) type_name: String,
    pub(crate) policy: Policy,
    /// Whether the keyspace serves requests, which it does once all its shards have received their hash ranges.
    pub(crate) is_serving: bool,
    /// The number of splits and merges in progress.
    pub(crate) moves: usize,
    /// The numbers of the shards from which keys are being copied.
    sources: Vec<u64>,
    /// The shards, sorted by hash range. The list comes from the `keyspaces` group, and is updated locally when a shard
    /// redirects a request.
    pub(crate) shards: Vec<RouteShard>,
}

/// A shard in the table.
#[derive(Debug, Clone)]
pub(crate) struct RouteShard {
    pub(crate) number: u64,
    pub(crate) range: HashRange,
    pub(crate) group: Arc<str>,
}

impl Routing {
    /// Returns the keyspace with this name; `None` if it was deleted, or if this process does not know it yet.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<Route>> {
        self.routes.load().by_name.get(name).cloned()
    }

    /// Returns all keyspaces in the order of their names.
    pub(crate) fn all(&self) -> Vec<Arc<Route>> {
        self.after(None, usize::MAX)
    }

    /// Returns up to `limit` keyspaces whose names sort after `after`, in the order of their names.
    pub(crate) fn after(&self, after: Option<&str>, limit: usize) -> Vec<Arc<Route>> {
        let routes = self.routes.load();
        let following = routes.by_name.values().filter(|route| after.is_none_or(|after| route.name.as_str() > after));
        let mut routes: Vec<Arc<Route>> = following.cloned().collect();
        routes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        routes.truncate(limit);
        routes
    }

    /// Returns the revision of the table; 0 until the first table has arrived.
    pub(crate) fn revision(&self) -> u64 {
        self.routes.load().revision
    }

    /// Delays a page of a restore while the shard of `hash` is split or merged.
    ///
    /// A move keeps the names of changed keys in memory, until it has copied these keys again. A restore is sorted by
    /// hash, so it writes to a single shard, and as fast as a move copies. Without a delay, the move would never catch
    /// up, and the names would fill the memory.
    pub(crate) async fn yield_to_move(&self, keyspace: &str, hash: KeyHash, timeout: Duration) {
        let limit = TimeLimit::new(MAX_WAIT_FOR_MOVE.min(timeout / WAITING_DIVISOR));
        let is_moving = |route: Arc<Route>| route.shard(hash).is_some_and(|own| route.sources.contains(&own.number));
        let began = Instant::now();
        while self.get(keyspace).is_some_and(is_moving) && !limit.is_over() {
            limit.pause(MOVE_POLL_INTERVAL).await;
        }
        if began.elapsed() >= REPORTED_WAIT || self.get(keyspace).is_some_and(is_moving) {
            self.record_delay(keyspace, hash, began.elapsed());
        }
    }

    fn record_delay(&self, keyspace: &str, hash: KeyHash, waited: Duration) {
        let reason = format!(
            "the restore is delayed, because a shard of the keyspace {keyspace:?} is being split or merged. Each page \
             for that shard waits for up to {MAX_WAIT_FOR_MOVE:?}. If this lasts, make sure that all nodes are up"
        );
        let (mut last, ended) = (self.delay.lock(), Instant::now());
        let logged = last.as_ref().map(|last| last.logged).filter(|logged| logged.elapsed() < DELAY_LOG_INTERVAL);
        if logged.is_none() {
            let group = self.get(keyspace).and_then(|route| Some(route.shard(hash)?.group.clone()));
            tracing::warn!(group = group.as_deref(), ?waited, "{reason}");
        }
        *last = Some(Delay { reason, ended, logged: logged.unwrap_or(ended) });
    }

    /// Returns the reason of the last delay of a restore, unless it has ended before `since`.
    pub(crate) fn delay_since(&self, since: Instant) -> Option<String> {
        self.delay.lock().as_ref().filter(|delay| delay.ended >= since).map(|delay| delay.reason.clone())
    }

    /// Replaces the current table if `table` is newer. An older table, which may arrive late, is ignored.
    pub(crate) fn install(&self, table: Table) {
        let revision = table.revision;
        let routes = table.keyspaces.into_iter().map(|(id, keyspace)| Arc::new(Route::new(revision, id, keyspace)));
        let by_name = routes.map(|route| (route.name.clone(), route)).collect();
        let routes = Arc::new(Routes { revision, by_name });
        self.routes.rcu(|current| if current.revision < revision { routes.clone() } else { current.clone() });
    }

    /// Updates the table after a shard has answered that `hash` belongs to another shard, `to`. `used` is the route
    /// with which the request was sent. Returns the new route, or `None` if the caller must request a new table.
    pub(crate) fn redirect(&self, used: &Route, hash: KeyHash, to: Destination) -> Option<Arc<Route>> {
        let from = used.shard(hash)?.number;
        let mut known = None;
        self.routes.rcu(|current| {
            let Some(route) = current.by_name.get(&used.name).filter(|route| route.id == used.id) else {
                known = None;
                return current.clone();
            };
            let owner = route.shard(hash).map(|owner| owner.number);
            // If the table has changed since the request was sent, it may name a more recent owner than `to`. In that
            // case, ignore the redirect, and use the table.
            if route.revision != used.revision || owner != Some(from) {
                known = Some(route.clone());
                return current.clone();
            }
            known = route.redirected(hash, to).map(Arc::new);
            let Some(redirected) = &known else { return current.clone() };
            let mut by_name = current.by_name.clone();
            by_name.insert(used.name.clone(), redirected.clone());
            Arc::new(Routes { revision: current.revision, by_name })
        });
        known
    }
}

impl Route {
    /// Returns the entries after the first `done` ones that belong to one shard, and the first hash among them.
    pub(crate) fn next_part(&self, page: &RowBatch, done: u32) -> Option<(KeyHash, RowBatch)> {
        let mut rest = page.iter().skip(done as usize).peekable();
        let hash = hash_of(rest.peek()?.0);
        let (range, mut part) = (self.shard(hash).map_or(HashRange::ALL, |shard| shard.range), RowBatch::default());
        rest.take_while(|(name, _)| range.contains(hash_of(name))).for_each(|(name, bytes)| part.push(name, bytes));
        Some((hash, part))
    }

    fn new(revision: u64, id: u64, keyspace: KeyspaceRecord) -> Self {
        let shard = |(shard, range)| {
            let group = Arc::from(ShardId { keyspace: id, shard }.group());
            RouteShard { number: shard, range, group }
        };
        let mut shards: Vec<RouteShard> = keyspace.shards.into_iter().map(shard).collect();
        shards.sort_by_key(|shard| shard.range);
        Self {
            revision,
            id,
            name: keyspace.name,
            type_name: keyspace.type_name,
            policy: keyspace.policy,
            is_serving: keyspace.state == KeyspaceState::Serving,
            moves: keyspace.moves.len(),
            sources: keyspace.moves.values().filter(|one| !one.is_owned()).map(|one| one.source).collect(),
            shards,
        }
    }

    /// Returns a copy of this route with one change: the shard that owns `hash` gives its part of `to.range` to the
    /// shard `to.shard`. Returns `None` if `to.range` does not contain `hash`, or if either shard's range would then
    /// have a gap. That happens if the route has missed more than one split or merge.
    fn redirected(&self, hash: KeyHash, to: Destination) -> Option<Self> {
        let owner = self.shard(hash)?;
        let moved = owner.range.overlap(to.range).filter(|moved| moved.contains(hash))?;
        let mut shards: Vec<RouteShard> =
            self.shards.iter().filter(|shard| shard.number != owner.number).cloned().collect();
        match owner.range.without(moved) {
            Remainder::Nothing => {}
            Remainder::Range(range) => shards.push(RouteShard { range, ..owner.clone() }),
            Remainder::NoEdge => return None,
        }
        match shards.iter_mut().find(|shard| shard.number == to.shard) {
            Some(target) => target.range = target.range.join(moved)?,
            None => {
                let group = Arc::from(ShardId { keyspace: self.id, shard: to.shard }.group());
                shards.push(RouteShard { number: to.shard, range: moved, group });
            }
        }
        shards.sort_by_key(|shard| shard.range);
        Some(Self { shards, ..self.clone() })
    }

    /// Returns the shard that owns the hash.
    pub(crate) fn shard(&self, hash: KeyHash) -> Option<&RouteShard> {
        let at = self.shards.partition_point(|shard| shard.range.upper() < hash);
        self.shards.get(at).filter(|shard| shard.range.contains(hash))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::keyspaces::move_state::Move;

    fn keyspace(name: &str, ranges: Vec<HashRange>) -> KeyspaceRecord {
        KeyspaceRecord {
            name: name.into(),
            type_name: "blob".into(),
            policy: Policy::new(),
            next_shard: ranges.len() as u64,
            shards: (0..).zip(ranges).collect(),
            moves: BTreeMap::new(),
            is_fixed: true,
            rests_until: 0,
            since: BTreeMap::new(),
            reports: BTreeMap::new(),
            state: KeyspaceState::Serving,
        }
    }

    fn table(revision: u64, names: &[&str]) -> Table {
        let keyspaces = names.iter().map(|name| keyspace(name, HashRange::divide(2)));
        Table { revision, keyspaces: (1..).zip(keyspaces).collect() }
    }

    fn names(routing: &Routing) -> Vec<String> {
        routing.all().iter().map(|route| route.name.clone()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_restore_waits_for_a_move_of_its_shard_but_not_for_ever() {
        let (routing, halves, mut splitting) = (Routing::default(), HashRange::divide(2), table(1, &["a"]));
        splitting.keyspaces.get_mut(&1).unwrap().moves.insert(9, Move::split(1, 2, HashRange::divide(4)[3]));
        routing.install(splitting);
        let waited_ms = async |half: usize, seconds| {
            let start = tokio::time::Instant::now();
            routing.yield_to_move("a", halves[half].lower(), Duration::from_secs(seconds)).await;
            let is_explained = routing.delay_since(start).is_some_and(|text| text.contains("\"a\" is being split"));
            let waited = (start.elapsed().as_millis(), is_explained);
            tokio::time::sleep(Duration::from_millis(1)).await;
            waited
        };
        let waits = [waited_ms(1, 4).await, waited_ms(0, 40).await, waited_ms(1, 3_600).await];
        assert_eq!(waits, [(500, true), (0, false), (5_000, true)]);
        let end_the_move = async {
            tokio::time::sleep(Duration::from_millis(180)).await;
            routing.install(table(2, &["a"]));
        };
        assert_eq!(tokio::join!(waited_ms(1, 40), end_the_move).0, (200, false));
    }

    #[test]
    fn every_hash_finds_the_shard_that_owns_it() {
        for count in [1, 2, 3, 7, 64] {
            let mut ranges = HashRange::divide(count);
            let borders: Vec<KeyHash> = ranges.iter().flat_map(|range| [range.lower(), range.upper()]).collect();
            // After a split, the shard numbers are no longer in the order of the ranges.
            ranges.reverse();
            let route = Route::new(1, 5, keyspace("a", ranges));
            for hash in borders {
                let shard = route.shard(hash).unwrap();
                assert!(shard.range.contains(hash), "{hash} of {count}");
            }
        }
        let route = Route::new(1, 5, keyspace("a", HashRange::divide(2)));
        assert_eq!(&*route.shard(KeyHash(0)).unwrap().group, "kv.5.0");
        assert_eq!(&*route.shard(KeyHash(u32::MAX)).unwrap().group, "kv.5.1");
    }

    #[test]
    fn a_hash_that_no_shard_owns_is_not_found() {
        let mut ranges = HashRange::divide(4);
        ranges.remove(1);
        let route = Route::new(1, 5, keyspace("a", ranges.clone()));
        assert!(route.shard(KeyHash(ranges[0].upper().0 + 1)).is_none());
        assert!(route.shard(ranges[1].lower()).is_some());
        ranges.pop();
        assert!(Route::new(1, 5, keyspace("a", ranges)).shard(KeyHash(u32::MAX)).is_none());
    }

    /// The numbers and ranges of the shards.
    fn owners(route: &Route) -> Vec<(u64, HashRange)> {
        route.shards.iter().map(|shard| (shard.number, shard.range)).collect()
    }

    #[test]
    fn a_redirect_changes_the_table_as_the_move_did() {
        let routing = Routing::default();
        routing.install(table(3, &["a"]));
        let [lower, upper] = HashRange::divide(2)[..] else { panic!() };
        let [_, _, third, last] = HashRange::divide(4)[..] else { panic!() };
        let used = routing.get("a").unwrap();
        assert_eq!(owners(&used), [(0, lower), (1, upper)]);
        let split = routing.redirect(&used, last.lower(), Destination { range: last, shard: 7 }).unwrap();
        assert_eq!(owners(&split), [(0, lower), (1, third), (7, last)]);
        assert_eq!(&*split.shard(last.upper()).unwrap().group, "kv.1.7");
        assert_eq!(owners(&routing.get("a").unwrap()), owners(&split), "the shared table should be updated too");
        let late = routing.redirect(&used, last.lower(), Destination { range: last, shard: 8 }).unwrap();
        assert_eq!(owners(&late), owners(&split), "a late answer of the old owner changes nothing");
        // Shard 0 sends a redirect which says that shard 1 now owns all hashes. But a redirect is trusted only for the
        // sender's own range. So shard 1 gets the range of shard 0, and shard 7 keeps its range.
        let merged = routing.redirect(&split, lower.lower(), Destination { range: HashRange::ALL, shard: 1 }).unwrap();
        assert_eq!(owners(&merged), [(1, lower.join(third).unwrap()), (7, last)]);
    }

    #[test]
    fn an_inconsistent_or_stale_redirect_is_ignored() {
        let routing = Routing::default();
        routing.install(table(3, &["a"]));
        let eighths = HashRange::divide(8);
        let used = routing.get("a").unwrap();
        let redirect = |range: HashRange, shard| routing.redirect(&used, range.lower(), Destination { range, shard });
        assert!(redirect(eighths[5], 7).is_none(), "only a part at the edge of a shard's range can move");
        assert!(redirect(eighths[0], 1).is_none(), "a shard can only get a range adjacent to its own");
        assert_eq!(owners(&routing.get("a").unwrap()), owners(&used));
        // In a newer table, the original shard owns the range again. Shard 7, which owned it in between, may have been
        // removed.
        routing.install(table(4, &["a"]));
        assert_eq!(owners(&redirect(eighths[7], 7).unwrap()), owners(&used));
        routing.install(table(5, &["b"]));
        assert!(redirect(eighths[7], 7).is_none(), "the keyspace was deleted");
    }

    #[test]
    fn an_older_table_never_replaces_a_newer_one() {
        let routing = Routing::default();
        assert_eq!((routing.revision(), names(&routing)), (0, vec![]));
        routing.install(table(3, &["a", "b"]));
        routing.install(table(2, &["a"]));
        assert_eq!((routing.revision(), names(&routing)), (3, vec!["a".into(), "b".into()]));
        routing.install(Table { revision: 4, keyspaces: BTreeMap::new() });
        assert_eq!((routing.revision(), names(&routing)), (4, vec![]));
    }

    #[test]
    fn keyspaces_come_in_pages_by_name() {
        let routing = Routing::default();
        routing.install(table(3, &["d", "b", "a", "c"]));
        let page = |after, limit| {
            routing.after(after, limit).iter().map(|route| route.name.clone()).collect::<Vec<_>>().concat()
        };
        assert_eq!((page(None, 3), page(Some("c"), 3), page(Some("bb"), 1)), ("abc".into(), "d".into(), "c".into()));
        assert_eq!((page(Some("d"), 3), page(None, 0), page(None, 9)), (String::new(), String::new(), "abcd".into()));
    }
}
