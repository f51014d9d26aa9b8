//! The names of points and of their objects.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};

use serde::{Deserialize, Serialize};

pub(super) const CATALOGUE: &str = "points/";
pub const DATA: &str = "data/";

/// The name of a point. Points are ordered by name, never by a clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Name {
    /// Higher than all numbers in the catalogue when the point began.
    pub(super) number: u64,
    /// A random number that a full point shares with all points that build on it.
    pub(super) chain: u32,
    /// A random number that separates concurrent runs.
    run: u32,
}

/// The kinds of a point's objects in the catalogue, in the order of their removal. All but the manifest are empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    /// Precedes all data, and protects the point's chain from removal.
    Begun,
    /// A check has failed, so no point may be added to this chain.
    Damaged,
    /// Follows the manifest. With this entry, a missing or torn manifest is damage, not an interrupted run.
    Done,
    /// Follows all data, and makes the point exist.
    Manifest,
    /// The data of this unfinished point may be deleted, so a late manifest does not count.
    Abandoned,
}

impl Entry {
    const ALL: [Self; 5] = [Self::Begun, Self::Damaged, Self::Done, Self::Manifest, Self::Abandoned];

    fn suffix(self) -> &'static str {
        match self {
            Self::Begun => "begun",
            Self::Damaged => "damaged",
            Self::Done => "done",
            Self::Manifest => "manifest",
            Self::Abandoned => "abandoned",
        }
    }
}

impl Name {
    /// Draws a name in the chain of `base`, or in a new chain.
    pub(super) fn new(number: u64, base: Option<Self>) -> Self {
        let random = || RandomState::new().hash_one(()) as u32;
        Self { number, chain: base.map_or_else(random, |base| base.chain), run: random() }
    }

    fn parse(text: &str) -> Option<Self> {
        let (number, random) = text.split_once('-')?;
        let random = u64::from_str_radix(random, 16).ok()?;
        let name = Self { number: number.parse().ok()?, chain: (random >> 32) as u32, run: random as u32 };
        let canonical = name.to_string();
        (canonical == text).then_some(name)
    }

    /// Parses the name of an object in the catalogue. The remains of an interrupted write have no kind.
    pub(super) fn of_entry(object: &str) -> Option<(Self, Option<Entry>)> {
        let (name, suffix) = object.strip_prefix(CATALOGUE)?.split_once('.')?;
        Some((Self::parse(name)?, Entry::ALL.into_iter().find(|entry| entry.suffix() == suffix)))
    }

    /// Returns the point whose folder contains this object.
    pub(super) fn of_data(object: &str) -> Option<Self> {
        Self::parse(object.split('/').nth(2)?).filter(|name| object.starts_with(&name.folder()))
    }

    pub(super) fn entry(self, entry: Entry) -> String {
        format!("{CATALOGUE}{self}.{}", entry.suffix())
    }

    pub(super) fn chain_folder(self) -> String {
        format!("{DATA}{:08x}/", self.chain)
    }

    pub fn folder(self) -> String {
        format!("{}{self}/", self.chain_folder())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:08x}{:08x}", self.number, self.chain, self.run)
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.to_string()
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("{text:?} is not the name of a point: see `ctl backups list`"))
    }
}
