//! Chooses the points to keep, and removes all others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::catalogue::Catalogue;
use super::manifest::{Manifest, Summary};
use super::name::{DATA, Entry, Name};
use super::{DAY, failed};
use crate::Error;
use crate::store::Store;

/// How long an unfinished point counts as running after a later point has been completed.
const MAX_OVERTAKEN: Duration = DAY;

/// The entry of an abandoned point is deleted after this many further points.
const ABANDONED_FOR_POINTS: u64 = 10_000;

/// How long points are kept, by the repository's clock.
#[derive(Debug, Clone, Copy)]
pub struct Retention {
    pub all: Duration,
    pub daily: Duration,
}

/// Removes old points, again and again.
pub struct Remover {
    retention: Retention,
    /// The summaries of the readable points, so that each manifest is fetched only once.
    summaries: BTreeMap<Name, Summary>,
    /// Whether the data of all removed points is deleted. If so, the long listing of all data is skipped.
    is_swept: bool,
}

impl Remover {
    pub fn new(retention: Retention) -> Self {
        Self { retention, summaries: BTreeMap::new(), is_swept: false }
    }

    /// Removes old points if the newest one belongs to `cluster`, and has no known damage. Returns their number.
    pub fn remove_if_owner(&mut self, store: &dyn Store, cluster: &str) -> Result<usize, Error> {
        let catalogue = Catalogue::read(store)?;
        match catalogue.newest_readable(store)?.map(|manifest| manifest.summary) {
            Some(newest) if newest.cluster == cluster && !catalogue.is_damaged(newest.name) => {
                self.remove(store, &newest)
            }
            _ => Ok(0),
        }
    }

    /// Removes old points before `added`. The listing must begin after that point is known to be complete.
    pub(super) fn remove(&mut self, store: &dyn Store, added: &Summary) -> Result<usize, Error> {
        let catalogue = Catalogue::read(store)?;
        if !catalogue.points.contains(&added.name) {
            return Err(failed(format!("{store} does not list the new point {}: check the store", added.name)));
        }
        self.summaries.retain(|name, _| catalogue.points.contains(name));
        let unknown: Vec<_> = catalogue.points.iter().filter(|name| !self.summaries.contains_key(*name)).collect();
        for name in unknown {
            if let Ok(manifest) = Manifest::read(store, *name)? {
                self.summaries.insert(*name, manifest.summary);
            }
        }
        // The last kept point of a chain protects all earlier ones. This holds even if their manifests are damaged.
        let mut ends = BTreeMap::new();
        for name in self.kept(&catalogue, added) {
            ends.insert(name.chain, name);
        }
        let is_needed = |name: Name| name >= added.name || ends.get(&name.chain).is_some_and(|end| name <= *end);

        let mut removed = 0;
        // Go backwards, so that an interruption leaves no point without its base.
        for (name, objects) in catalogue.objects.iter().rev().filter(|(name, _)| !is_needed(**name)) {
            if catalogue.unfinished.contains(name) {
                store.put(&name.entry(Entry::Abandoned), &[]).map_err(failed)?;
            }
            for (entry, object) in objects {
                if *entry != Some(Entry::Abandoned) || added.name.number - name.number > ABANDONED_FOR_POINTS {
                    self.is_swept = false;
                    store.delete(object).map_err(failed)?;
                }
            }
            removed += usize::from(catalogue.points.contains(name));
        }
        if !self.is_swept {
            // This also finds objects that arrived after their point was removed.
            for object in store.list(DATA).map_err(failed)? {
                if Name::of_data(&object.name).is_some_and(|name| !is_needed(name)) {
                    store.delete(&object.name).map_err(failed)?;
                }
            }
            self.is_swept = true;
        }
        Ok(removed)
    }

    /// Returns the points that are kept for their own sake, including those that may still be running.
    fn kept(&self, catalogue: &Catalogue, added: &Summary) -> BTreeSet<Name> {
        let Retention { all, daily } = self.retention;
        let (mut kept, mut days, mut later) = (BTreeSet::new(), BTreeMap::new(), added);
        for &name in catalogue.objects.keys().rev() {
            if name >= added.name {
                kept.insert(name);
                continue;
            }
            let summary = self.summaries.get(&name);
            // A point without a readable manifest gets the age of the next point.
            let age = Duration::from_millis(added.clock.saturating_sub(summary.unwrap_or(later).clock));
            let limit = match summary {
                // The last point before a restore or recovery may be the only one with the data that was lost.
                Some(summary) if later.follows_break || summary.cluster != later.cluster => all.max(daily),
                Some(_) => all,
                None if catalogue.points.contains(&name) => all.max(daily),
                None if catalogue.unfinished.contains(&name) => MAX_OVERTAKEN,
                None => Duration::ZERO,
            };
            if age < limit {
                // The next removal needs `later` to compute the same age and limit.
                kept.extend([name, later.name]);
            }
            let Some(summary) = summary else { continue };
            // Prefer a full point, which needs no others.
            let candidate = (!catalogue.is_damaged(name), summary.base.is_none(), name, age);
            let best = days.entry(u128::from(summary.clock) / DAY.as_millis()).or_insert(candidate);
            *best = candidate.max(*best);
            later = summary;
        }
        kept.extend(days.into_values().filter(|(.., age)| *age < daily).map(|(_, _, name, _)| name));
        kept
    }
}
