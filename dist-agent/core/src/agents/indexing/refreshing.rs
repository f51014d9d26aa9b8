//! Starts a refresh when the code of indexes has changed (`generations.rs`), and decides when shards check their entries.
//!
//! A hash of an index method misses the functions that it calls. So each shard's leader also compares some agents with
//! their entries, once after its node has started, and again whenever the nodes' programs have changed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use checked_locks::Mutex;
use raft_fleet::{Fleet, FleetBuilder};
use raft_kv::run_blocking;
use rafted_value::Gate;
use tokio::time::{Instant, sleep};

use crate::agent::indexes::code_of;
use crate::agents::nodes::Nodes;
use crate::agents::published_indexes::{PublishedIndexes, REFRESHED_ATTRIBUTE};
use crate::state_machine::local_state::generations::{self, Generation};
use crate::state_machine::registry::Registry;

/// How often a node compares its record with the cluster's.
const INTERVAL: Duration = Duration::from_millis(250);
/// If the programs differ for this long, the checks begin anyway, because builds for two platforms always differ.
const MAX_ROLLOUT: Duration = Duration::from_secs(3_600);
/// The fingerprint of an executable covers its size and this many bytes, whose headers change with almost any edit.
const HEAD_BYTES: u64 = 64 << 10;
/// The previous release cannot read the further digits of a decimal in an entry.
const EXACT_DECIMALS: Gate = Gate::new(7);

/// Adds this process's executable to the program's fingerprint. Without it, checks may begin during a rollout.
pub(crate) fn add_executable(registry: &Registry) {
    let read = || -> io::Result<Vec<u8>> {
        let file = File::open(std::env::current_exe()?)?;
        let mut bytes = file.metadata()?.len().to_be_bytes().to_vec();
        file.take(HEAD_BYTES).read_to_end(&mut bytes).map(|_| bytes)
    };
    registry.add_program(&read().unwrap_or_default());
}

/// Reads the record in the data directory, and adds it to the node's attributes. Writes nothing.
pub(crate) fn prepare(fleet: FleetBuilder, registry: &Registry) -> Result<FleetBuilder, String> {
    fleet.directory().map_or(Ok(()), |directory| registry.local.generations.load(directory))?;
    update(registry, &PublishedIndexes::default());
    registry.local.rounds_decimals.store(true, SeqCst);
    let text = registry.local.generations.text();
    Ok(if text.is_empty() { fleet } else { fleet.attribute(REFRESHED_ATTRIBUTE, &text) })
}

/// Keeps the node's record, its file and its attribute up to date.
pub(crate) async fn follow(fleet: &Fleet, registry: &Registry, nodes: &Nodes) {
    let (record, mut published, mut saved) = (&registry.local.generations, String::new(), None);
    while registry.indexed_modules().len() > 0 {
        update(registry, &nodes.published().indexes);
        follow_forms(registry, nodes);
        let (text, local) = (record.text(), registry.local.clone());
        if saved.as_ref() != Some(&text) {
            match run_blocking(move || local.generations.save()).await {
                Ok(()) => saved = Some(text.clone()),
                Err(error) => tracing::debug!(%error, "the refreshes of indexes were not recorded; will retry"),
            }
        }
        if text != published && fleet.set_attributes([(REFRESHED_ATTRIBUTE, Some(text.as_str()))]).await.is_ok() {
            published = text;
        }
        sleep(INTERVAL).await;
    }
    std::future::pending().await
}

/// Ends the rounding of decimals, if the forms allow that. This makes the rounded entries outdated.
pub(crate) fn follow_forms(registry: &Registry, nodes: &Nodes) {
    let published = nodes.published();
    let is_allowed = published.is_open(EXACT_DECIMALS) || published.awaits_first_release;
    if is_allowed && registry.local.rounds_decimals.swap(false, SeqCst) {
        registry.local.backfills.wake.notify_waiters();
    }
}

fn update(registry: &Registry, published: &PublishedIndexes) {
    let record = &registry.local.generations;
    let theirs = published.generations.iter().flat_map(|text| generations::parse(text));
    theirs.for_each(|(module, entry)| record.adopt(module, entry));
    for (module, indexes) in registry.indexed_modules() {
        let (known, is_agreed) = (record.get(module), published.all_have_only(module, indexes));
        let Some(next) = Generation::next(known, code_of(indexes), is_agreed) else { continue };
        if next.mark() != known.and_then(Generation::mark) {
            tracing::info!(module, "index methods have changed; refreshing their entries");
            registry.local.backfills.wake.notify_waiters();
        }
        record.adopt(module, next);
    }
}

/// The state of this node's checks.
#[derive(Default)]
pub(super) struct Checks(Mutex<Period>);

/// A time in which the nodes' programs stay the same.
#[derive(Default)]
struct Period {
    number: u64,
    programs: BTreeSet<String>,
    since: Option<Instant>,
    /// The shards and modules that this node has checked.
    checked: BTreeSet<(String, String)>,
    /// The modules for which this node has started a refresh. A method that reads the clock must not start another.
    refreshed: BTreeSet<String>,
}

impl Checks {
    pub(super) fn observe(&self, programs: &BTreeSet<String>) {
        let mut period = self.0.lock();
        if period.programs != *programs {
            let (number, since) = (period.number + 1, Some(Instant::now()));
            *period = Period { number, programs: programs.clone(), since, ..Period::default() };
        }
    }

    /// If a shard must check a module, returns the number of the period.
    pub(super) fn due(&self, shard: &str, module: &str) -> Option<u64> {
        let period = self.0.lock();
        let is_rolled_out = period.programs.len() == 1 || period.since?.elapsed() >= MAX_ROLLOUT;
        let is_done = period.refreshed.contains(module) || period.checked.contains(&(shard.into(), module.into()));
        (is_rolled_out && !is_done).then_some(period.number)
    }

    /// Records the end of a check that began in the period `number`.
    pub(super) fn end(&self, number: u64, (shard, module): (&str, &str), has_refreshed: bool) {
        let mut period = self.0.lock();
        if period.number == number {
            period.checked.insert((shard.to_owned(), module.to_owned()));
            period.refreshed.extend(has_refreshed.then(|| module.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_shard_is_checked_once_after_each_rollout_and_each_rollback() {
        let checks = Checks::default();
        let check = |programs: &[&str], shard, differs| {
            checks.observe(&programs.iter().map(ToString::to_string).collect());
            checks.due(shard, "m").map(|number| checks.end(number, (shard, "m"), differs)).is_some()
        };
        assert!(!check(&[], "a", false), "the nodes are not known yet");
        assert_eq!(["a", "a", "b"].map(|shard| check(&["old"], shard, false)), [true, false, true]);
        assert!(!check(&["old", "new"], "a", false));
        assert_eq!(["a", "b"].map(|shard| check(&["old"], shard, true)), [true, false], "one refresh covers all");
        assert!(!check(&["arm", "x86"], "a", false));
        tokio::time::advance(MAX_ROLLOUT).await;
        assert!(check(&["arm", "x86"], "a", false));
    }
}
