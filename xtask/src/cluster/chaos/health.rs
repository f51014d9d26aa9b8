//! Checks whether a cluster recovers in time, and then stays stable.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::super::client::Client;
use super::super::placement::{self, views};
pub use super::super::placement::{View, fetch_view, wait};

/// How long the cluster may take to recover after the last fault.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long `watch_for_elections` watches the fault-free cluster. No election may happen during this time.
pub const CALM: Duration = Duration::from_secs(15);
/// `watch_for_elections` gives up after this many attempts on an overloaded machine.
const CALM_TRIES: u32 = 4;
/// How long the cluster may keep reassigning, for each of its groups. A new node gets about one replica per second.
const BALANCING_PER_GROUP: Duration = Duration::from_secs(1);
/// The machine counts as overloaded if a thread has to wait this long for a CPU core. A follower may start an election
/// after only 150 ms without a message from its leader, so such a delay can cause elections.
const OVERLOAD_DELAY: Duration = Duration::from_millis(75);
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of elections that the error message lists.
const MAX_SHOWN: usize = 8;

/// The result of watching a fault-free cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Calm {
    /// There was no election.
    NoElection,
    /// There is no result, because the machine was overloaded in every attempt.
    Inconclusive,
}

/// Waits until the cluster has settled. Each Raft group has an ordered list of assigned nodes. The cluster has settled
/// when every group has its replicas on those nodes, and its leader on the first of them. Returns how long the wait
/// took.
pub fn settle(client: &Client, members: &[String], groups: usize) -> Result<Duration> {
    placement::settle(client, members, groups, SETTLE_TIMEOUT)
}

/// Watches the Raft terms of all groups while the clients run without faults. Returns an error if a term changes.
///
/// After a merge of shards, or when a node has joined, the cluster moves leaders and replicas. So an attempt is repeated
/// if the assignments have changed meanwhile. That excuse ends when the nodes should be balanced.
pub fn watch_for_elections(client: &Client, members: &[String]) -> Result<Calm> {
    let (started, mut overloads) = (Instant::now(), 0);
    while overloads < CALM_TRIES {
        let ((first, waited, last), late) =
            with_scheduling_delay(|| (views(client, members), wait(CALM), views(client, members)));
        waited?;
        let before = first.as_deref().map(terms).unwrap_or_default();
        let mut groups = before.len();
        if late >= OVERLOAD_DELAY {
            overloads += 1;
            println!("          the machine is overloaded: a thread waited {late:?} for a core");
        } else {
            let (first, last) = (first?, last?);
            let after = terms(&last);
            let risen = after.iter().filter(|(name, term)| before.get(*name) != Some(term));
            let risen: Vec<_> = risen.map(|(name, term)| format!("{name} (now in term {term})")).collect();
            if risen.is_empty() {
                return Ok(Calm::NoElection);
            }
            let shown = risen[..risen.len().min(MAX_SHOWN)].join(", ");
            let may_balance = started.elapsed() < SETTLE_TIMEOUT + BALANCING_PER_GROUP * u32::try_from(groups)?;
            let is_excused = may_balance && assignments(&first) != assignments(&last);
            ensure!(is_excused, "{} elections without a fault, within {CALM:?}: {shown}", risen.len());
            println!("          the cluster has reassigned its groups, so the calm period starts again");
            groups = last.iter().map(|(_, view)| view.groups.len()).min().unwrap_or(groups);
        }
        settle(client, members, groups)?;
    }
    Ok(Calm::Inconclusive)
}

/// Returns the name of each group, with each list of assigned nodes that some node reports for it.
fn assignments(views: &[(String, View)]) -> BTreeSet<(&str, &[String])> {
    let groups = views.iter().flat_map(|(_, view)| &view.groups);
    groups.map(|(name, group)| (name.as_str(), group.assigned_nodes.as_slice())).collect()
}

/// Runs `work`. Also returns the maximum scheduling delay during that time, as measured by a probe thread.
fn with_scheduling_delay<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let (ends, worst) = (AtomicBool::new(false), AtomicU64::new(0));
    let result = thread::scope(|scope| {
        scope.spawn(|| {
            while !ends.load(Ordering::SeqCst) {
                let asleep = Instant::now();
                thread::sleep(PROBE_INTERVAL);
                let late = asleep.elapsed().saturating_sub(PROBE_INTERVAL);
                worst.fetch_max(late.as_micros().try_into().unwrap_or(u64::MAX), Ordering::SeqCst);
            }
        });
        let result = work();
        ends.store(true, Ordering::SeqCst);
        result
    });
    (result, Duration::from_micros(worst.into_inner()))
}

/// Returns, for each group, the highest term that any node reports.
fn terms(views: &[(String, View)]) -> BTreeMap<String, u64> {
    let mut terms = BTreeMap::new();
    for (name, group) in views.iter().flat_map(|(_, view)| &view.groups) {
        let term = terms.entry(name.clone()).or_insert(0);
        *term = group.term.max(*term);
    }
    terms
}

#[cfg(test)]
mod tests {
    use super::{super::super::placement::Group, *};

    #[test]
    fn assignments_change_with_the_groups_and_their_nodes_but_not_with_an_election() {
        let views = |name: &str, nodes: [&str; 2], term: u64| {
            let group = Group { term, assigned_nodes: nodes.map(str::to_owned).into(), ..Group::default() };
            [("n1".to_owned(), View { groups: BTreeMap::from([(name.to_owned(), group)]), ..View::default() })]
        };
        let before = views("g", ["n1", "n2"], 1);
        assert_eq!(assignments(&before), assignments(&views("g", ["n1", "n2"], 2)));
        assert_ne!(assignments(&before), assignments(&views("g", ["n2", "n1"], 2)));
        assert_ne!(assignments(&before), assignments(&views("h", ["n1", "n2"], 1)));
    }

    #[test]
    fn the_highest_term_counts() {
        let view = |term: u64| {
            let groups = BTreeMap::from([("g".to_owned(), Group { term, ..Group::default() })]);
            View { groups, ..View::default() }
        };
        let views = [("n1".to_owned(), view(4)), ("n2".to_owned(), view(3))];
        assert_eq!(terms(&views), BTreeMap::from([("g".to_owned(), 4)]));
    }
}
