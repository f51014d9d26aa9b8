//! Adds one point.

use std::io;
use std::time::{Duration, Instant};

use dist_agent_api::time::time_text;

use super::catalogue::Catalogue;
use super::checking::{intact_chain, listing, mark};
use super::failed;
use super::manifest::{Manifest, Summary, VERSION, continues, layers};
use super::name::{Entry, Name};
use crate::Error;
use crate::points::{self, Blocks, PointError};
use crate::store::Store;

/// The maximum number of attempts at one point. A lost checkpoint, a damaged base or a concurrent run needs a new one.
const MAX_ATTEMPTS: u32 = 3;

/// The options of a point.
#[derive(Debug, Clone, Copy)]
pub struct Wanted {
    pub full: bool,
    pub full_every: Duration,
    /// The largest step of the repository's clock, in addition to the duration of the previous point.
    pub max_step: Duration,
    pub take_over: TakeOver,
    /// The interval of the job. Without it, the point keeps that of the previous one.
    pub every: Option<Duration>,
}

/// Whether a point may be added to the repository of another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeOver {
    Never,
    /// Only with at least half as many keys and agents as the newest point has.
    IfFilled,
    Always,
}

/// The cluster and the checkpoint that a point is read from.
pub struct Origin {
    pub cluster: String,
    pub lineage: String,
    pub moment: u64,
    pub is_drill: bool,
}

#[derive(Debug)]
pub struct Added {
    pub manifest: Manifest,
    /// The agents that are too large to be restored, each with the reason.
    pub not_restorable: Vec<String>,
}

/// Writes the data of a checkpoint.
type Write<'a> = dyn FnMut(Origin, &mut dyn Blocks) -> Result<Added, Error> + 'a;

/// Takes a checkpoint, calls its argument, and deletes the checkpoint.
type WithCheckpoint<'a> = dyn FnMut(&mut Write<'_>) -> Result<Added, Error> + 'a;

/// Adds a point. After an error, the point is either complete or does not exist.
pub fn add(store: &dyn Store, mut wanted: Wanted, source: &mut WithCheckpoint<'_>) -> Result<Added, Error> {
    let (began, mut attempts) = (Instant::now(), 1);
    let mut added = loop {
        let mut attempt = Attempt::new(store, wanted)?;
        let written = source(&mut |origin, blocks| attempt.write(origin, blocks));
        let error = match written.and_then(|added| attempt.check(added)) {
            Ok(added) => break added,
            Err(error) => error,
        };
        if let Err(error) = attempt.discard() {
            eprintln!("the objects of a failed point stay until a later removal: {error}");
        }
        if attempts == MAX_ATTEMPTS || !(error.is_lost() || attempt.is_outdated) {
            return Err(error);
        }
        eprintln!("the point begins again after this error: {error}");
        (attempts, wanted) = (attempts + 1, attempt.wanted);
    };
    added.manifest.summary.millis = began.elapsed().as_millis() as u64;
    let name = added.manifest.summary.name;
    // Never discard the data from here on: a manifest may arrive although its put has failed.
    store.put(&name.entry(Entry::Manifest), &added.manifest.to_bytes()?).map_err(failed)?;
    Manifest::read(store, name)?.map_err(failed)?;
    store.put(&name.entry(Entry::Done), &[]).map_err(failed)?;
    if store.get(&name.entry(Entry::Abandoned)).map_err(failed)?.is_some() {
        return Err(abandoned(name));
    }
    Ok(added)
}

struct Attempt<'a> {
    store: &'a dyn Store,
    wanted: Wanted,
    /// The catalogue before the checkpoint.
    catalogue: Catalogue,
    previous: Option<Manifest>,
    /// The points to build on, unless the checkpoint calls for a full point.
    base: Vec<Manifest>,
    /// The new point, as soon as the store may have objects of it.
    name: Option<Name>,
    /// Whether the attempt has failed because of its choice of a base, so that the next one can succeed.
    is_outdated: bool,
}

impl<'a> Attempt<'a> {
    fn new(store: &'a dyn Store, wanted: Wanted) -> Result<Self, Error> {
        let (catalogue, mut base) = (Catalogue::read(store)?, Vec::new());
        let previous = catalogue.newest_readable(store)?;
        if let Some(newest) = catalogue.points.last().filter(|_| !wanted.full) {
            match intact_chain(store, &catalogue, *newest)? {
                Ok(chain) => base = chain,
                Err(damage) => eprintln!("{damage}; the next point will be full. Run `ctl backups verify`"),
            }
        }
        base.truncate(points::base_length(&layers(&base)));
        Ok(Self { store, wanted, catalogue, previous, base, name: None, is_outdated: false })
    }

    fn write(&mut self, origin: Origin, blocks: &mut dyn Blocks) -> Result<Added, Error> {
        let (store, Origin { cluster, lineage, moment, is_drill }) = (self.store, origin);
        let own = self.previous.as_ref().filter(|previous| previous.summary.cluster == cluster);
        if own.is_none() && !self.catalogue.points.is_empty() && self.wanted.take_over == TakeOver::Never {
            // Another run may have removed all listed points before their manifests were read.
            self.is_outdated = self.previous.is_none();
            return Err(other_owner(store, self.previous.as_ref(), &cluster));
        }
        if own.is_none() && !self.catalogue.points.is_empty() && is_drill && self.wanted.take_over != TakeOver::Always {
            return Err(failed(format!(
                "this cluster is in a drill, and a take-over would end the backups of the original cluster in {store}: \
                 run `ctl restore --go-live` first, or add --force"
            )));
        }
        let follows_break = !own.is_some_and(|own| continues(&own.lineage, &lineage));
        let clock = self.clock(moment);
        if follows_break || self.is_full_due(clock, moment) {
            self.base.clear();
        }
        let base = self.base.last().map(|base| base.summary.name);
        let number = self.catalogue.objects.last_key_value().map_or(1, |(last, _)| last.number.saturating_add(1));
        let name = *self.name.insert(Name::new(number, base));
        store.put(&name.entry(Entry::Begun), &[]).map_err(failed)?;
        if Catalogue::read(store)?.points.last() != self.catalogue.points.last() {
            self.is_outdated = true;
            return Err(failed(format!("another run has just added a point to {store}: run only one job, or retry")));
        }
        let written = points::write(store, &name.folder(), &layers(&self.base), blocks);
        if let (Err(PointError::Damaged(_)), Some(base)) = (&written, base) {
            mark(store, base, true);
            self.is_outdated = true;
        }
        if let Err(PointError::Diverged(_)) = written {
            (self.is_outdated, self.wanted.full) = (true, true);
        }
        let written = written?;
        let items = written.counts.items();
        let every_ms = self.wanted.every.map(|every| every.as_millis() as u64);
        let every_ms = every_ms.or(self.previous.as_ref().and_then(|previous| previous.summary.every_ms));
        let summary = Summary { name, base, cluster, moment, clock, millis: 0, items, follows_break, every_ms };
        let manifest = Manifest { version: VERSION, summary, layer: written.layer, lineage, listing: String::new() };
        Ok(Added { manifest, not_restorable: written.not_restorable })
    }

    /// Returns the repository's clock for a new point.
    fn clock(&self, moment: u64) -> u64 {
        let Some(Manifest { summary: previous, .. }) = &self.previous else { return 0 };
        let max_step = self.wanted.max_step.as_millis() as u64 + previous.millis;
        previous.clock + moment.saturating_sub(previous.moment).min(max_step)
    }

    /// A full point begins each period of the repository's clock, so that each day has one to keep.
    fn is_full_due(&self, clock: u64, moment: u64) -> bool {
        let period = self.wanted.full_every.as_millis() as u64;
        self.base.first().is_none_or(|Manifest { summary: full, .. }| {
            clock / period != full.clock / period || moment.abs_diff(full.moment) >= period
        })
    }

    /// Checks that the written data may become a point. The checkpoint is already deleted.
    fn check(&self, mut added: Added) -> Result<Added, Error> {
        let (store, new) = (self.store, &added.manifest.summary);
        if let Some(Manifest { summary: old, .. }) = &self.previous
            && old.cluster != new.cluster
            && new.items * 2 < old.items
            && self.wanted.take_over != TakeOver::Always
        {
            return Err(failed(format!(
                "this cluster has {} keys and agents, and the newest point in {store} has {}: run `ctl restore` \
                 first. To take over with less than half of them, add --force",
                new.items, old.items
            )));
        }
        let listed = store.list(&new.name.folder()).map_err(failed)?;
        if let Some(damage) = points::verify(store, &added.manifest.layer)?.first() {
            return Err(failed(format!("the new point cannot be read back: {damage}")));
        }
        let catalogue = Catalogue::read(store)?;
        if !catalogue.unfinished.contains(&new.name) {
            return Err(abandoned(new.name));
        }
        if catalogue.points.last() != self.catalogue.points.last()
            && let Some(newest) = catalogue.newest_readable(store)?
            && newest.summary.cluster != new.cluster
        {
            return Err(other_owner(store, Some(&newest), &new.cluster));
        }
        added.manifest.listing = listing(&listed, &added.manifest.layer);
        Ok(added)
    }

    /// Deletes the objects of a failed attempt, so that retries do not fill the store.
    fn discard(&self) -> io::Result<()> {
        let Some(name) = self.name else { return Ok(()) };
        for object in self.store.list(&name.folder())? {
            self.store.delete(&object.name)?;
        }
        self.store.delete(&name.entry(Entry::Begun))
    }
}

fn abandoned(name: Name) -> Error {
    failed(format!(
        "the point {name} is not listed as running: either another job has removed it, or the store's listings are \
         outdated. Run only one job, on a store with consistent listings"
    ))
}

fn other_owner(store: &dyn Store, newest: Option<&Manifest>, cluster: &str) -> Error {
    let owner = match newest {
        Some(Manifest { summary, .. }) => format!("{}, last saved at {}", summary.cluster, time_text(summary.moment)),
        None => "unknown, because all manifests are damaged".to_owned(),
    };
    failed(format!(
        "{store} belongs to another cluster ({owner}), so nothing of this cluster ({cluster}) is saved. If the other \
         cluster is lost, restore it first, and then run `ctl backups add {store} --take-over` once. Otherwise give \
         each cluster its own repository"
    ))
}
