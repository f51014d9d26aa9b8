//! Finds missing and damaged objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use serde::Serialize;

use super::catalogue::Catalogue;
use super::manifest::{Manifest, checksum};
use super::name::{Entry, Name};
use super::{Checked, failed, no_points, no_such_point};
use crate::Error;
use crate::points::{self, Layer};
use crate::store::{Object, Store};

/// The result of [`verify`].
#[derive(Debug, Default, Serialize)]
pub struct Verified {
    pub intact: BTreeSet<Name>,
    /// The points that are damaged, or build on a damaged point.
    pub not_restorable: BTreeSet<Name>,
    /// A message for each missing or damaged object.
    pub damage: Vec<String>,
}

/// Reads each object of all points once, or only the objects that one point needs. Marks the damaged points.
pub fn verify(store: &dyn Store, only: Option<Name>) -> Result<Verified, Error> {
    let mut unread = Catalogue::read(store)?.points;
    if unread.is_empty() {
        return Err(no_points(store));
    }
    unread.retain(|name| only.is_none_or(|only| only == *name));
    let mut found = BTreeMap::new();
    while let Some(name) = unread.pop_last() {
        let (base, damage) = match Manifest::read(store, name)? {
            Ok(manifest) => (manifest.summary.base, points::verify(store, &manifest.layer)?),
            Err(damage) => (None, vec![damage]),
        };
        unread.extend(base);
        found.insert(name, (base, damage));
    }
    // A point that was removed meanwhile is not damaged, unless a remaining point needs it.
    let Catalogue { points: mut needed, damaged, .. } = Catalogue::read(store)?;
    if let Some(only) = only.filter(|only| !needed.contains(only) || !found.contains_key(only)) {
        return Err(no_such_point(store, only));
    }
    for (name, (base, _)) in found.iter().rev() {
        if needed.contains(name) {
            needed.extend(*base);
        }
    }
    let mut verified = Verified::default();
    for (name, (base, damage)) in found.into_iter().filter(|(name, _)| needed.contains(name)) {
        if damaged.contains(&name) == damage.is_empty() {
            mark(store, name, !damage.is_empty());
        }
        if damage.is_empty() && base.is_none_or(|base| verified.intact.contains(&base)) {
            verified.intact.insert(name);
        } else {
            verified.not_restorable.insert(name);
        }
        verified.damage.extend(damage);
    }
    Ok(verified)
}

/// Records the result of a check. A failure is only printed, because the caller may have read-only credentials.
pub(super) fn mark(store: &dyn Store, name: Name, is_damaged: bool) {
    let object = name.entry(Entry::Damaged);
    let marked = if is_damaged { store.put(&object, &[]) } else { store.delete(&object) };
    if let Err(error) = marked {
        eprintln!("the check of {name} is not recorded: {error}; run `ctl backups verify` with write access");
    }
}

/// Returns the chain of `newest` if a new point can build on it. The objects of a point are read again only if their
/// listing has changed.
pub(super) fn intact_chain(store: &dyn Store, catalogue: &Catalogue, newest: Name) -> Checked<Vec<Manifest>> {
    if catalogue.is_damaged(newest) {
        return Ok(Err(format!("the chain of {newest} has failed a check")));
    }
    let chain = match Manifest::read_chain(store, newest)? {
        Ok(chain) => chain,
        Err(damage) => {
            mark(store, newest, true);
            return Ok(Err(damage));
        }
    };
    let listed = store.list(&newest.chain_folder()).map_err(failed)?;
    for manifest in chain.iter().filter(|manifest| listing(&listed, &manifest.layer) != manifest.listing) {
        if let Some(damage) = points::verify(store, &manifest.layer)?.into_iter().next() {
            mark(store, manifest.summary.name, true);
            return Ok(Err(damage));
        }
    }
    Ok(Ok(chain))
}

/// Returns a digest that changes if an object of `layer` is deleted or written again. `listed` is sorted by name.
pub(super) fn listing(listed: &[Object], layer: &Layer) -> String {
    let mut text = String::new();
    for index in layer.objects().filter_map(|name| listed.binary_search_by(|object| object.name.cmp(&name)).ok()) {
        let Object { name, bytes, modified } = &listed[index];
        text += &format!("{name} {bytes} {}\n", modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos());
    }
    checksum(&text)
}
