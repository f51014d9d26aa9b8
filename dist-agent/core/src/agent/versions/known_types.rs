//! Records which Rust types each version of a module (an agent type) uses for its state and its messages. A node keeps
//! this record in its data directory. The node refuses to start if its program declares different types for a recorded
//! version.
//!
//! Each *part* of a module, such as its state, has two descriptions. Earlier releases know only the *released* one,
//! whose hash is stored in data. The *full* one also shows boxes, and the types of `rafted_value::messages!`.

mod refusal;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use versioned_types::{Change, Conflict, Description, Record};

/// The name of the record's file in the data directory.
const FILE: &str = "modules";

/// Marks the name of the part for a full description.
const EXTRA: &str = " in full ";

const HEAD: &str = "# What each version of a module stores and sends: its types, with their variants and fields.\n";

/// Descriptions by module, version and part of the module: "state", "command", "reply", "query" or "answer".
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct KnownTypes {
    released: Record,
    full: Record,
}

impl KnownTypes {
    pub(crate) fn insert(&mut self, module: &str, version: u32, part: &str, description: Description) {
        self.released.insert(module, version, part, description);
    }

    pub(crate) fn insert_full(&mut self, module: &str, version: u32, part: &str, description: Description) {
        self.full.insert(module, version, part, description);
    }

    /// Reads the types that are recorded in a data directory. Returns an empty record if the file does not exist.
    pub(crate) fn read(directory: &Path) -> io::Result<Self> {
        match std::fs::read_to_string(directory.join(FILE)) {
            Ok(text) => Ok(Self::parse(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    /// Returns the versions of a module that `versions!` has covered here, except under releases without `ctl convert`.
    pub(crate) fn covered_versions(&self, module: &str) -> Vec<u32> {
        let replies = self.full.iter().filter(|(name, _, part, _)| *name == module && *part == "reply");
        replies.map(|(_, version, ..)| version).collect()
    }

    /// Returns all recorded versions of a module's state.
    pub(crate) fn state_versions(&self, module: &str) -> Vec<u32> {
        let states = self.released.iter().filter(|(name, _, part, _)| *name == module && *part == "state");
        states.map(|(_, version, ..)| version).collect()
    }

    /// Keeps only the types of these modules that a backup has data of: states, and the commands in timers and effects.
    pub(crate) fn keep_stored(&mut self, modules: &[String]) {
        for record in [&mut self.released, &mut self.full] {
            record
                .retain(|module, _, part| matches!(part, "state" | "command") && modules.iter().any(|it| it == module));
        }
    }

    /// See [`Description::check_sizes`].
    pub(crate) fn check_sizes(&self) -> Result<(), String> {
        self.full.check_sizes()
    }

    /// Whether `others` contains every released description of `self`.
    pub(crate) fn are_in(&self, others: &Self) -> bool {
        self.released.is_in(&others.released)
    }

    /// Merges these types into the record in a data directory. If a module was rolled back to an earlier version, the
    /// entries for its later versions are removed. A future program may then reuse those version numbers for different
    /// types.
    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        let known = Self::read(directory)?;
        let mut all = known.clone();
        let newest = |module: &str, part: &str| {
            let versions = self.released.iter().filter(|(other, _, of, _)| *other == module && *of == part);
            versions.map(|(_, version, ..)| version).max()
        };
        for (record, own) in [(&mut all.released, &self.released), (&mut all.full, &self.full)] {
            record.retain(|module, version, part| newest(module, part).is_none_or(|newest| version <= newest));
            record.extend(own);
        }
        if all == known {
            return Ok(());
        }
        let new = directory.join(format!("{FILE}.new"));
        let mut file = File::create(&new)?;
        file.write_all(all.text().as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, directory.join(FILE))
    }

    /// Compares this program's types (`self`) with the types recorded in a data directory (`before`). Returns an error
    /// message if they conflict. A changed type appears only once in the message, even if several parts use it.
    pub(crate) fn conflict_with(&self, before: &Self) -> Option<String> {
        let mut conflicts = self.full.conflicts_with(&before.full);
        conflicts.retain(|conflict| !conflict.difference.is_harmless());
        // Any difference in a released description does harm, because it changes the id of the stored format.
        let mut released = self.released.conflicts_with(&before.released);
        released.retain(|Conflict { subject, difference, .. }| {
            let is_vague = matches!(difference.change, Change::Other(..));
            !conflicts
                .iter()
                .any(|full| full.subject == *subject && (is_vague || full.difference.member == difference.member))
        });
        conflicts.extend(released);
        (!conflicts.is_empty()).then(|| refusal::explain(&before.released, &self.released, conflicts))
    }

    /// A full description is written as an extra part. That part is empty if both descriptions are equal.
    pub(crate) fn text(&self) -> String {
        let mut all = self.released.clone();
        for (module, version, part, released) in self.released.iter() {
            let Some(full) = self.full.get(module, version, part) else { continue };
            let extra = if full == released { Description::default() } else { full.clone() };
            all.insert(module, version, &extra_part(part, released), extra);
        }
        HEAD.to_owned() + &all.text()
    }

    pub(crate) fn parse(text: &str) -> Self {
        let (all, mut known) = (Record::parse(text), Self::default());
        for (module, version, part, released) in all.iter().filter(|(_, _, part, _)| !part.contains(EXTRA)) {
            known.insert(module, version, part, released.clone());
            let Some(extra) = all.get(module, version, &extra_part(part, released)) else { continue };
            let full = if *extra == Description::default() { released } else { extra };
            known.insert_full(module, version, part, full.clone());
        }
        known
    }
}

/// Names the part for a full description. An earlier release keeps this part even if it replaces the released
/// description. The fingerprint shows whether the two still belong together.
fn extra_part(part: &str, released: &Description) -> String {
    format!("{part}{EXTRA}{:016x}", released.fingerprint())
}

#[cfg(test)]
mod tests;
