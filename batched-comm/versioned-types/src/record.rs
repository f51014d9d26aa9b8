//! Records which types each version of a *subject* has used. A subject is anything with a name and versions, such as a
//! replicated value. Its *parts* are its state, its command, and so on.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use crate::description::Description;
use crate::difference::Difference;

/// Descriptions by subject, version and part. A name must not be empty, begin with `#`, or have tabs or line ends.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Record(BTreeMap<(String, u32, String), Description>);

/// A difference between a program's types and the recorded types of the same version.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflict {
    /// The first subject that has the difference.
    pub subject: String,
    /// The first version of that subject that has the difference.
    pub version: u32,
    /// One of the parts that have the difference.
    pub part: String,
    /// The difference.
    pub difference: Difference,
    /// The number for the missing attribute. It suits all subjects that share the type.
    pub next: u32,
}

impl fmt::Display for Conflict {
    /// Shows the difference and the advice.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.difference, self.difference.advice(self.next))
    }
}

impl Record {
    /// Adds or replaces a description.
    pub fn insert(&mut self, subject: &str, version: u32, part: &str, description: Description) {
        self.0.insert((subject.to_owned(), version, part.to_owned()), description);
    }

    /// Returns one description.
    pub fn get(&self, subject: &str, version: u32, part: &str) -> Option<&Description> {
        self.0.get(&(subject.to_owned(), version, part.to_owned()))
    }

    /// Returns each description with its subject, version and part, sorted by these.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, u32, &str, &Description)> {
        self.0.iter().map(|((subject, version, part), ty)| (subject.as_str(), *version, part.as_str(), ty))
    }

    /// Keeps the descriptions for whose subject, version and part `keeps` returns `true`.
    pub fn retain(&mut self, mut keeps: impl FnMut(&str, u32, &str) -> bool) {
        self.0.retain(|(subject, version, part), _| keeps(subject, *version, part));
    }

    /// Adds or replaces all descriptions of `other`.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// Whether `other` has all these descriptions.
    pub fn is_in(&self, other: &Self) -> bool {
        self.0.iter().all(|(key, description)| other.0.get(key) == Some(description))
    }

    /// Fails if [`Description::check_sizes`] fails for one of the descriptions.
    pub fn check_sizes(&self) -> Result<(), String> {
        self.0.values().try_for_each(Description::check_sizes)
    }

    /// Returns the versions in which `recorded` has another default for a field.
    pub fn versions_with_other_defaults(&self, recorded: &Self) -> impl Iterator<Item = u32> {
        self.0.iter().filter_map(|(key, now)| recorded.0.get(key)?.other_defaults(now).next().map(|_| key.1))
    }

    /// Compares a program's types (`self`) with recorded ones. Each difference appears once, even if several subjects,
    /// versions or parts have it.
    pub fn conflicts_with(&self, recorded: &Self) -> Vec<Conflict> {
        let mut conflicts = Vec::<Conflict>::new();
        for (key @ (subject, version, part), now) in &self.0 {
            let Some(then) = recorded.0.get(key) else { continue };
            for difference in then.differences(now) {
                let later = || recorded.iter().filter(|(of, at, one, _)| of == subject && one == part && at > version);
                // If a later version has the same difference, its attribute was deleted.
                let next = match later().find(|(.., later)| then.differences(later).contains(&difference)) {
                    Some((_, deleted, ..)) => deleted,
                    None => later().next_back().map_or(*version, |(_, newest, ..)| newest).saturating_add(1),
                };
                match conflicts.iter_mut().find(|known| known.difference == difference) {
                    Some(known) => known.next = known.next.max(next),
                    None => {
                        let (subject, part) = (subject.clone(), part.clone());
                        conflicts.push(Conflict { subject, version: *version, part, difference, next });
                    }
                }
            }
        }
        conflicts
    }

    /// Returns the record as lines.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for (subject, version, part, description) in self.iter() {
            // Writing to a string cannot fail.
            let _ = write!(text, "{subject}\t{version}\t{part}\t{}", description.text());
        }
        text
    }

    /// Reads the result of [`Self::text`]. Skips unknown lines, and comments, which begin with `#`.
    pub fn parse(text: &str) -> Self {
        let mut all = Vec::<Option<((String, u32, String), Description)>>::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            match (&Vec::from_iter(line.splitn(4, '\t'))[..], all.last_mut()) {
                (["", ..], Some(Some((_, description)))) => description.add_line(line),
                (&[subject, version, part, rest], _) => {
                    let key = version.parse().ok().map(|version| (subject.to_owned(), version, part.to_owned()));
                    all.push(key.zip(Description::begin(rest)));
                }
                _ => {}
            }
        }
        Self(all.into_iter().flatten().collect())
    }
}
