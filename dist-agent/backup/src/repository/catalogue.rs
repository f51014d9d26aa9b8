//! Finds out which points exist.

use std::collections::{BTreeMap, BTreeSet};

use super::failed;
use super::manifest::Manifest;
use super::name::{CATALOGUE, Entry, Name};
use crate::Error;
use crate::store::Store;

/// The result of one listing of the catalogue.
#[derive(Default)]
pub struct Catalogue {
    /// The points that were completed. They may have been damaged since.
    pub points: BTreeSet<Name>,
    /// The points that are running, or were interrupted.
    pub unfinished: BTreeSet<Name>,
    /// The points that have failed a check.
    pub(super) damaged: BTreeSet<Name>,
    /// The kind and the name of each point's objects in the catalogue.
    pub(super) objects: BTreeMap<Name, BTreeSet<(Option<Entry>, String)>>,
}

impl Catalogue {
    pub fn read(store: &dyn Store) -> Result<Self, Error> {
        let mut catalogue = Self::default();
        for object in store.list(CATALOGUE).map_err(failed)? {
            if let Some((name, entry)) = Name::of_entry(&object.name) {
                catalogue.objects.entry(name).or_default().insert((entry, object.name));
            }
        }
        for (&name, objects) in &catalogue.objects {
            let has = |wanted| objects.iter().any(|(entry, _)| *entry == Some(wanted));
            if has(Entry::Abandoned) {
                continue;
            }
            // If `Done` is alone, it has arrived after the point's removal.
            let is_done = has(Entry::Done) && (has(Entry::Begun) || has(Entry::Manifest));
            if is_done || (has(Entry::Manifest) && Manifest::read(store, name)?.is_ok()) {
                catalogue.points.insert(name);
            } else if has(Entry::Begun) {
                catalogue.unfinished.insert(name);
            }
            if has(Entry::Damaged) {
                catalogue.damaged.insert(name);
            }
        }
        Ok(catalogue)
    }

    /// Whether this point, or an earlier one of its chain, has failed a check.
    pub fn is_damaged(&self, name: Name) -> bool {
        self.damaged.range(..=name).any(|damaged| damaged.chain == name.chain)
    }

    /// Returns the newest point whose manifest is intact. Its cluster owns the repository.
    pub(super) fn newest_readable(&self, store: &dyn Store) -> Result<Option<Manifest>, Error> {
        for name in self.points.iter().rev() {
            if let Ok(manifest) = Manifest::read(store, *name)? {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }
}
