//! An *outline* describes a message or a reply in each version that a program knows. The sender sends it as
//! text, and the receiver compares it with its own.
//!
//! **Other versions read this text, so it must not change.** Its first line is `# BASIS NEWEST`. The other lines are a
//! [`Record`], with entries for the oldest version, and for each later version that changes the type.

use std::cmp::Ordering;

use versioned_types::{Change, Description, Difference, Record};

/// The maximum number of versions that an outline describes.
pub(crate) const MAX_VERSIONS: usize = 256;
/// The maximum length of the reason for a refusal.
pub(crate) const MAX_REASON_BYTES: usize = 2048;
/// The maximum number of differences that a reason lists.
const MAX_LISTED: usize = 4;
/// A peer's description with a longer line is only tested for equality, because listing its differences is too slow.
const MAX_COMPARED_LINE_BYTES: usize = 1024;

/// The source of an outline.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Basis {
    /// A type without `versions!`. It has only its newest version.
    Plain,
    /// A type with `versions!`.
    Converted,
    /// The types of the encoded values inside a message. They have no versions.
    Carried,
}

impl Basis {
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Basis::Plain => "# plain ",
            Basis::Converted => "# converted ",
            Basis::Carried => "# carried ",
        }
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct Outline {
    basis: Basis,
    newest: u32,
    /// The described versions, in ascending order. Each description holds until the next of these versions.
    pub(crate) versions: Vec<u32>,
    record: Record,
}

/// How a receiver reads the messages of a sender.
#[derive(Debug, PartialEq)]
pub(crate) struct Agreement {
    /// For each version that the sender describes, the version as which the receiver reads it, if it can.
    pub(crate) read_as: Vec<Option<u32>>,
}

impl Outline {
    pub(crate) fn new<'a>(
        basis: Basis,
        newest: u32,
        parts: impl IntoIterator<Item = (u32, &'a str, Description)>,
    ) -> Outline {
        let mut record = Record::default();
        parts.into_iter().for_each(|(version, part, description)| record.insert("message", version, part, description));
        let mut versions = Vec::from_iter(record.iter().map(|(_, version, ..)| version));
        versions.dedup();
        Outline { basis, newest, versions, record }
    }

    pub(crate) fn text(&self) -> String {
        format!("{}{}\n{}", self.basis.prefix(), self.newest, self.record.text())
    }

    pub(crate) fn parse(text: &str) -> Option<Outline> {
        let (first, rest) = text.split_once('\n')?;
        let mut bases = [Basis::Plain, Basis::Converted, Basis::Carried].into_iter();
        let (basis, newest) = bases.find_map(|basis| Some((basis, first.strip_prefix(basis.prefix())?)))?;
        let record = Record::parse(rest);
        let parts = record.iter().map(|(_, version, part, description)| (version, part, description.clone()));
        let outline = Outline::new(basis, newest.parse().ok()?, parts);
        (outline.versions.len() <= MAX_VERSIONS && *outline.versions.last()? <= outline.newest).then_some(outline)
    }

    /// See [`Description::check_sizes`].
    pub(crate) fn check_sizes(&self) -> Result<(), String> {
        self.record.check_sizes()
    }

    pub(crate) fn oldest(&self) -> u32 {
        self.versions.first().copied().unwrap_or(self.newest)
    }

    /// The version from which on the type has its present format.
    pub(crate) fn present(&self) -> u32 {
        self.versions.last().copied().unwrap_or(self.newest)
    }

    fn parts(&self, version: u32) -> Vec<&Description> {
        let described = self.versions.iter().rfind(|described| **described <= version);
        self.record.iter().filter(|(_, of, ..)| Some(of) == described).map(|(.., part)| part).collect()
    }

    /// Compares a receiver's outline (`self`) with a sender's. The error is the reason for refusing all its messages.
    pub(crate) fn accept(&self, sender: &Outline) -> Result<Agreement, String> {
        let mut agreement = Agreement { read_as: Vec::new() };
        for (index, first) in sender.versions.iter().enumerate() {
            let last = sender.versions.get(index + 1).map_or(sender.newest, |next| next - 1);
            let common = Some(last.min(self.newest)).filter(|common| *common >= self.oldest().max(*first));
            agreement.read_as.push(common);
            let Some(common) = common else { continue };
            let (theirs, ours) = (sender.parts(common), self.parts(common));
            if theirs.len() != ours.len() {
                return Err("the sender describes another kind of message: check the name of the mailbox".to_owned());
            }
            for (theirs, ours) in theirs.into_iter().zip(ours).filter(|(theirs, ours)| !theirs.is_same(ours)) {
                if theirs.text().lines().any(|line| line.len() > MAX_COMPARED_LINE_BYTES) {
                    return Err(format!("`{}` differs: use the same type in both programs", ours.name()));
                }
                let differences = ours.differences(theirs);
                // Carried values have no conversions, so a last variant is their only change during an upgrade.
                let is_extended = || self.basis == Basis::Carried && ours.differs_only_in_last_variants(theirs);
                if !differences.iter().all(Difference::is_harmless) && !is_extended() {
                    return Err(self.explain(sender, [differences, theirs.differences(ours)]));
                }
            }
        }
        if agreement.read_as.iter().all(Option::is_none) {
            return Err(self.no_common_version(sender));
        }
        Ok(agreement)
    }

    /// An unmarked change does not show which program has made it. So this may give the advice for both cases.
    fn explain(&self, sender: &Outline, [by_sender, by_receiver]: [Vec<Difference>; 2]) -> String {
        let next = self.newest.max(sender.newest).saturating_add(u32::from(self.newest == sender.newest));
        let list = |all: &[Difference]| {
            let listed = all.iter().filter(|one| !one.is_harmless()).take(MAX_LISTED);
            let show = |one: &Difference| match self.basis {
                Basis::Carried if !matches!(one.change, Change::Renamed(_)) => one.to_string(),
                _ => format!("{one}. {}", one.advice(next)),
            };
            Vec::from_iter(listed.map(show)).join(". ")
        };
        let (by_sender, by_receiver) = (list(&by_sender), list(&by_receiver));
        let mut text = match sender.newest.cmp(&self.newest) {
            Ordering::Less => format!("in the receiver's program, {by_receiver}"),
            Ordering::Equal if self.basis != Basis::Carried => {
                format!("if the sender's program is newer: {by_sender}. If the receiver's is newer: {by_receiver}")
            }
            _ => format!("in the sender's program, {by_sender}"),
        };
        if [self.basis, sender.basis] == [Basis::Plain; 2] {
            text += ". To convert a type, declare it in `messages!`, and write `batched_comm::versions!();` in \
                     `impl Message`";
        }
        reason_from(text.as_bytes())
    }

    fn no_common_version(&self, sender: &Outline) -> String {
        let ((old_side, old), (new_side, new)) = match sender.newest < self.oldest() {
            true => (("sender", sender), ("receiver", self)),
            false => (("receiver", self), ("sender", sender)),
        };
        let advice = match new.basis {
            Basis::Plain => format!("write `batched_comm::versions!();` in the {new_side}'s `impl Message`"),
            Basis::Converted | Basis::Carried => format!("upgrade the {old_side}"),
        };
        let (has, needed) = (old.newest, new.oldest());
        format!(
            "the {old_side} has version {has}, and the {new_side} needs at least version {needed}: {advice}. If you \
             have deleted attributes in the {old_side}, write `batched_comm::versions!({needed}..);` there instead"
        )
    }
}

/// Converts text that a peer has supplied into a bounded reason of one line.
pub(crate) fn reason_from(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MAX_REASON_BYTES)]).replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# converted 7\nmessage\t1\tbody\t4\tu32\nmessage\t5\tbody\t8\tu64\n";

    #[test]
    fn golden_text() {
        let parts = [(1, "body", versioned_types::describe::<u32>()), (5, "body", versioned_types::describe::<u64>())];
        let outline = Outline::new(Basis::Converted, 7, parts);
        assert_eq!((outline.text().as_str(), Outline::parse(TEXT)), (TEXT, Some(outline)));
        for invalid in ["", "# plain 1\n", &TEXT.replace('7', "4"), &TEXT.replace("converted", "other")] {
            assert_eq!(Outline::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_description_holds_until_the_next_described_version() {
        let sender = Outline::parse(TEXT).unwrap();
        let read_as = |version: u32, ty: &str| {
            let receiver = Outline::parse(&format!("# plain {version}\nmessage\t{version}\tbody\t{ty}\n")).unwrap();
            receiver.accept(&sender).map(|agreement| agreement.read_as)
        };
        assert_eq!(read_as(4, "4\tu32"), Ok(vec![Some(4), None]));
        assert_eq!(read_as(7, "8\tu64"), Ok(vec![None, Some(7)]));
        assert!(read_as(5, "8\ti64").unwrap_err().contains("was `i64`, and is `u64`"));
        assert!(read_as(8, "8\tu64").unwrap_err().contains("needs at least version 8"));
    }
}
