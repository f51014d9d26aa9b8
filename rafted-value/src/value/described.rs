//! Describes the types of a value in each of its versions, and compares them with those of another process.

use std::any::TypeId;
use std::collections::BTreeMap;

use checked_locks::{Mutex, RwLock};
use versioned_types::hash::stable_hash;
use versioned_types::{Conflict, Description, Detail, Record, describe};

use crate::value::Value;
use crate::value::conversions::{self, Converter};
use crate::value::parts::Parts;
use crate::value::wire::Wire;

// These names are stored and sent.
const SUBJECT: &str = "value";
const STATE: &str = "state";
const COMMAND: &str = "command";
const REPLY: &str = "reply";
const QUERY: &str = "query";
const ANSWER: &str = "answer";

/// The maximum number of remembered comparisons for one type. If there are more, the peers describe their types again.
const MAX_VERDICTS: usize = 256;

/// The types that a value stores and sends.
#[derive(Debug)]
pub struct DescribedTypes {
    pub(crate) record: Record,
    pub(crate) fingerprint: u64,
    pub(crate) oldest: u32,
    pub(crate) version: u32,
    pub(crate) has_parts: bool,
    /// Whether a command may pass rkyv's validation, and still be unreadable. The leader then decodes each command.
    pub(crate) needs_decoding: bool,
    pub(crate) converter: Option<Converter>,
    content_moves: bool,
}

/// The purpose of a request, which determines the types that must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    Replication,
    Command,
    Query,
}

impl DescribedTypes {
    /// Describes all versions that `parts` covers. Without `parts`, describes the present types as `version`.
    pub fn of<S: Wire, C: Wire, R: Wire, Q: Wire, A: Wire>(version: u32, parts: Option<Parts<S, C, R, Q, A>>) -> Self {
        Self::new(parts.map(|parts| parts.oldest), version, &|at| match parts {
            Some(parts) => [
                parts.state.describe(at, Detail::Full),
                parts.command.describe(at, Detail::Full),
                parts.reply.describe(at, Detail::Full),
                parts.query.describe(at, Detail::Full),
                parts.answer.describe(at, Detail::Full),
            ],
            None => [describe::<S>(), describe::<C>(), describe::<R>(), describe::<Q>(), describe::<A>()],
        })
    }

    fn new(oldest: Option<u32>, version: u32, types_in: &dyn Fn(u32) -> [Description; 5]) -> Self {
        let (has_parts, oldest, mut record) = (oldest.is_some(), oldest.unwrap_or(version), Record::default());
        for at in oldest..=version {
            for (part, description) in [STATE, COMMAND, REPLY, QUERY, ANSWER].into_iter().zip(types_in(at)) {
                record.insert(SUBJECT, at, part, description);
            }
        }
        let has_foreign = record.iter().any(|(_, _, part, ty)| part == COMMAND && ty.stored().contains("Foreign"));
        let (fingerprint, needs_decoding) = (stable_hash(record.text().into_bytes()), has_foreign || oldest < version);
        Self { record, fingerprint, oldest, version, has_parts, needs_decoding, converter: None, content_moves: false }
    }

    /// Declares that the value stores its replies, and that callers carry states and replies to other groups. So these
    /// two types must match for every purpose.
    pub fn with_moving_content(self) -> Self {
        Self { content_moves: true, ..self }
    }

    /// Returns the types of `V`. They are described once, and kept until the process ends.
    pub(crate) fn of_value<V: Value>() -> Option<&'static Self> {
        Self::cached(TypeId::of::<V>(), || {
            V::described_types().map(|types| Self { converter: conversions::converter::<V>(), ..types })
        })
    }

    fn cached(id: TypeId, make: fn() -> Option<Self>) -> Option<&'static Self> {
        static KNOWN: RwLock<BTreeMap<TypeId, Option<&'static DescribedTypes>>> = RwLock::new(BTreeMap::new());
        if let Some(known) = KNOWN.read().get(&id) {
            return *known;
        }
        let made = make();
        *KNOWN.write().entry(id).or_insert_with(|| made.map(|types| &*Box::leak(Box::new(types))))
    }

    /// Whether a command has an undeclared type or a wrapper, whose `Deserialize` may be written by hand.
    pub(crate) fn has_opaque_command(&self) -> bool {
        let mut commands = self.record.iter().filter(|entry| entry.2 == COMMAND).map(|entry| entry.3.stored());
        commands.any(|text| text.contains('?') || text.contains(" with"))
    }

    /// Returns the descriptions of the stored types, under the name `subject`.
    pub(crate) fn stored(&self, subject: &str) -> Record {
        let mut stored = Record::default();
        for (_, version, part, ty) in self.record.iter().filter(|entry| self.needs(Usage::Replication, entry.2)) {
            stored.insert(subject, version, part, ty.clone());
        }
        stored
    }

    /// Returns the description of the state in one version.
    pub(crate) fn state_in(&self, version: u32) -> Record {
        let mut state = self.record.clone();
        state.retain(|_, at, part| at == version && part == STATE);
        state
    }

    fn needs(&self, usage: Usage, part: &str) -> bool {
        match usage {
            _ if self.content_moves && (part == STATE || part == REPLY) => true,
            // Only the sender of a command can get its remembered reply, and that process is checked as a caller.
            Usage::Replication => part == STATE || part == COMMAND,
            Usage::Command => part == COMMAND || part == REPLY,
            Usage::Query => part == QUERY || part == ANSWER,
        }
    }

    /// Fails with one line for each harmful conflict.
    pub(crate) fn judge(&self, conflicts: &[Conflict]) -> Result<(), String> {
        let harmful = conflicts.iter().filter(|conflict| !conflict.difference.is_harmless());
        let mut lines: String = harmful.map(|conflict| format!("\n- {conflict}.")).collect();
        if lines.is_empty() {
            return Ok(());
        }
        if !self.has_parts {
            lines.push_str("\nThe attributes take effect only with the line `versions!();` in the type's `impl`.");
        }
        Err(lines)
    }

    /// Compares these types with those of a request's sender. `name` is the name of the value's type.
    pub(crate) fn compare(&self, name: &str, usage: Usage, mut peer: Record) -> Result<(), String> {
        peer.retain(|_, _, part| self.needs(usage, part));
        if usage == Usage::Replication {
            return self.judge(&self.record.conflicts_with(&peer)).map_err(|lines| {
                format!("two members have different types for one version of `{name}`. In the receiver:{lines}")
            });
        }
        let mut conflicts = peer.conflicts_with(&self.record);
        conflicts.extend(self.conflicts_across_versions(&peer));
        self.judge(&conflicts).map_err(|lines| {
            format!(
                "the caller's types differ from those of `{name}`, the group's type: use a handle of that type, or \
                 mark the change. In the caller:{lines}"
            )
        })
    }

    /// If two programs have no version in common, they exchange the replies, queries and answers of their nearest
    /// versions without a conversion. Returns the conflicts between these.
    fn conflicts_across_versions(&self, peer: &Record) -> Vec<Conflict> {
        let (theirs, own) = match (peer.iter().next(), peer.iter().next_back()) {
            (Some((_, oldest, ..)), _) if oldest > self.version => (oldest, self.version),
            (_, Some((_, newest, ..))) if newest < self.oldest => (newest, self.oldest),
            _ => return Vec::new(),
        };
        let mut nearest = Record::default();
        for (_, _, part, ty) in
            peer.iter().filter(|(_, at, part, _)| *at == theirs && *part != COMMAND && *part != STATE)
        {
            let known = self.record.iter().find(|(_, at, name, _)| *at == own && *name == part);
            if !known.is_some_and(|(.., known)| appends_variants(known, ty) || appends_variants(ty, known)) {
                nearest.insert(SUBJECT, own, part, ty.clone());
            }
        }
        nearest.conflicts_with(&self.record)
    }
}

/// Whether `now` is the enum `then` with more variants at its end, and has the same size. Such a change is safe,
/// because rkyv refuses an unknown variant.
fn appends_variants(then: &Description, now: &Description) -> bool {
    let (then, now) = (then.stored(), now.stored());
    let (mut old, mut new) = (then.lines(), now.lines());
    old.next().is_some_and(|root| root.ends_with(" #0") && new.next() == Some(root))
        && old.next().zip(new.next()).is_some_and(|(old, new)| new.starts_with(old))
        && old.all(|line| new.next() == Some(line))
}

type Verdict = Result<(), String>;

/// The results of [`DescribedTypes::compare`], by the peer's fingerprint.
#[derive(Default)]
pub(crate) struct Verdicts(Mutex<BTreeMap<(u64, Usage), Verdict>>);

impl Verdicts {
    pub(crate) fn get(&self, key: (u64, Usage)) -> Option<Verdict> {
        self.0.lock().get(&key).cloned()
    }

    pub(crate) fn insert(&self, key: (u64, Usage), verdict: Verdict) {
        let mut known = self.0.lock();
        if known.len() >= MAX_VERDICTS {
            known.clear();
        }
        known.insert(key, verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::messages! {
        enum First { Count(u64), Last }
        enum Appended { Count(u64), Last, Sum }
        enum Inserted { Count(u64), Sum, Last }
        enum Renamed { Count(u64), Latest }
    }

    fn asking<Q: Wire>(version: u32) -> DescribedTypes {
        DescribedTypes::of::<(), (), (), Q, ()>(version, None)
    }

    #[test]
    fn a_caller_needs_the_same_state_only_if_it_can_carry_it_to_another_group() {
        let own = || DescribedTypes::of::<First, (), (), (), ()>(1, None);
        let peer = |version| DescribedTypes::of::<Inserted, (), (), (), ()>(version, None).record;
        for usage in [Usage::Command, Usage::Query] {
            assert_eq!(own().compare("g", usage, peer(1)), Ok(()));
            assert!(own().with_moving_content().compare("g", usage, peer(1)).unwrap_err().contains("Sum"));
            assert_eq!(own().with_moving_content().compare("g", usage, peer(2)), Ok(()));
        }
    }

    #[test]
    fn a_query_of_another_version_passes_only_if_its_bytes_keep_their_meaning() {
        let table = [
            (asking::<First>(2), true),
            (asking::<Appended>(2), true),
            (asking::<Renamed>(1), false),
            (asking::<Appended>(1), false),
            (asking::<Inserted>(2), false),
            (asking::<u64>(2), false),
        ];
        let own = asking::<First>(1);
        for (peer, passes) in table {
            assert_eq!(own.compare("g", Usage::Query, peer.record.clone()).is_ok(), passes, "{peer:?}");
            assert_eq!(peer.compare("g", Usage::Query, own.record.clone()).is_ok(), passes, "{peer:?}");
            assert_eq!(own.compare("g", Usage::Replication, peer.record), Ok(()));
        }
    }
}
