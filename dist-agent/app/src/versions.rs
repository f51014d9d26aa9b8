//! The versions of an app's module, as far as the node must know them.
//!
//! Runners convert all data. A state or a row is stored with its version. A command has the same bytes in all versions,
//! because a runner recognizes old arguments by their names and their JSON. So a sender needs no runner. The version of
//! a command is the oldest one in which the command may write, and for a stored command also that of its arguments.

mod releases;
mod record;
mod layout;

use std::collections::{BTreeMap, BTreeSet};

use dist_agent_core::agent::versions::FIRST_VERSION;
use dist_agent_core::agent::versions::conversions::ModuleType;
use dist_agent_core::stored::state::HandlerError;
use serde::Deserialize;

use crate::manifest::ModuleManifest;
use crate::stored::Invocation;

pub use self::record::TypeRecord;
pub use self::releases::{Others, ReleaseRecord};

/// A row records its version in one byte.
const MAX_VERSION: u32 = 255;

/// The versions and the former names that a module declares.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Versions {
    oldest: u32,
    #[serde(skip)]
    newest: u32,
    /// The methods that have changed, by their current names.
    methods: BTreeMap<String, MethodChanges>,
    removed_collections: BTreeSet<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct MethodChanges {
    /// The former names, oldest first. Stored commands have the first one.
    former: Vec<String>,
    removed: Option<u32>,
    /// The last version that has retyped or removed something in the arguments.
    rewritten: u32,
    /// For each other name of an argument, its name in the method's schema.
    current_arguments: BTreeMap<String, String>,
    /// For each later name of an argument, the name that older programs know.
    stored_arguments: BTreeMap<String, String>,
}

impl Versions {
    /// Reads the versions from a module's manifest.
    pub fn new(class: &ModuleManifest) -> Result<Self, String> {
        let (name, newest) = (&class.name, class.version);
        let declared = Option::<Self>::deserialize(&class.versions)
            .map_err(|error| format!("the versions of module {name:?} are invalid ({error}): install the node's SDK"))?
            .unwrap_or_default();
        let oldest = declared.oldest.max(FIRST_VERSION);
        if !(oldest..=MAX_VERSION).contains(&newest) {
            return Err(format!("module {name:?} has version {newest}: give one from {oldest} to {MAX_VERSION}"));
        }
        Ok(Self { oldest, newest, ..declared })
    }

    /// The version before which the program has retired all others.
    pub fn oldest(&self) -> u32 {
        self.oldest
    }

    /// Whether the program reads data of this version.
    pub fn reads(&self, version: u32) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// Refuses the version of a state that the program cannot read.
    pub fn check_state(&self, version: u32) -> Result<(), HandlerError> {
        if self.reads(version) {
            return Ok(());
        }
        let reason = self.unknown("its state", version);
        Err(if version < self.oldest { HandlerError::Outdated(reason) } else { HandlerError::Unable(reason) })
    }

    /// Returns the oldest version in which a command may write, given its own version and that of the state.
    pub fn writing(&self, state: Option<u32>, command: u32, floor: u32) -> Result<u32, HandlerError> {
        state.map_or(Ok(()), |version| self.check_state(version))?;
        if command > self.newest {
            return Err(HandlerError::Unable(self.unknown("the command", command)));
        }
        Ok(state.unwrap_or(self.oldest).max(command).max(floor.min(self.newest)))
    }

    /// Refuses a method that is removed in the version `writing`.
    pub fn check_method(&self, method: &str, writing: u32) -> Result<(), HandlerError> {
        match self.changes(method).and_then(|changes| changes.removed) {
            Some(version) if version <= writing => Err(HandlerError::Malformed(format!(
                "the method `{method}` is removed in version {version}: stop calling it"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the name that a method has in this program.
    pub fn current_name<'a>(&'a self, method: &'a str) -> &'a str {
        let renamed = self.methods.iter().find(|(_, changes)| changes.former.iter().any(|former| former == method));
        renamed.map_or(method, |(name, _)| name.as_str())
    }

    /// Returns the name that an argument has in this program.
    pub fn current_argument<'a>(&'a self, method: &str, argument: &'a str) -> &'a str {
        let current = self.changes(method).and_then(|changes| changes.current_arguments.get(argument));
        current.map_or(argument, String::as_str)
    }

    /// Gives a method and its arguments their first names. An older leader can then run the call, and a retry has the
    /// same hash under any name.
    pub fn use_stored_names(&self, call: &mut Invocation) {
        let Some(changes) = self.changes(&call.method) else { return };
        if let Some(first) = changes.former.first() {
            call.method.clone_from(first);
        }
        for (name, _) in &mut call.arguments {
            if let Some(stored) = changes.stored_arguments.get(name.as_str()) {
                name.clone_from(stored);
            }
        }
    }

    /// Returns a command for another version. Returns `None` if a later version has removed the method, or if a runner
    /// must rewrite the arguments before their old version can be retired.
    pub fn downgrade(&self, from: u32, to: u32, command: &[u8]) -> Option<Vec<u8>> {
        let is_outdated =
            |changes: &MethodChanges| from < changes.rewritten || changes.removed.is_some_and(|version| version <= to);
        let is_refused = from < to && self.changes_of(command).is_some_and(is_outdated);
        (from <= self.newest && self.reads(to) && !is_refused).then(|| command.to_vec())
    }

    /// Whether `version` has removed the method of a command.
    pub fn is_removed(&self, (_, command): (u32, &[u8]), version: u32) -> bool {
        self.changes_of(command).and_then(|changes| changes.removed).is_some_and(|removed| removed <= version)
    }

    /// Whether a conversion deletes this collection. An undeclared one may belong to a newer program, and must stay.
    pub fn is_removed_collection(&self, stored_name: &str) -> bool {
        self.removed_collections.contains(stored_name)
    }

    /// Returns the entries with which a node records the versions that have run. [`TypeRecord`] has their types.
    pub fn types(&self) -> Vec<ModuleType> {
        (self.oldest..=self.newest).map(ModuleType::json_state).collect()
    }

    fn changes(&self, method: &str) -> Option<&MethodChanges> {
        self.methods.get(self.current_name(method))
    }

    fn changes_of(&self, command: &[u8]) -> Option<&MethodChanges> {
        if self.methods.is_empty() {
            return None;
        }
        self.changes(&Invocation::parse(command).ok()?.method)
    }

    fn unknown(&self, subject: &str, version: u32) -> String {
        let Self { oldest, newest, .. } = self;
        format!(
            "{subject} has version {version}, and this app reads {oldest} to {newest}: run an app with that version"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions() -> Versions {
        let text = r#"{"oldest": 2, "methods": {"fax": {"removed": 4},
            "pay": {"former": ["add", "book"], "rewritten": 3, "stored_arguments": {"note": "text"}}}}"#;
        Versions { newest: 4, ..serde_json::from_str::<Versions>(text).unwrap() }
    }

    #[test]
    fn a_command_writes_in_the_highest_of_three_versions() {
        let versions = versions();
        for (state, command, floor, expected) in [(None, 1, 1, 2), (Some(3), 2, 1, 3), (None, 3, 1, 3), (None, 2, 4, 4)]
        {
            assert_eq!(versions.writing(state, command, floor), Ok(expected));
        }
        assert!(matches!(versions.writing(Some(1), 2, 1), Err(HandlerError::Outdated(_))));
        assert!(matches!(versions.writing(Some(5), 2, 1), Err(HandlerError::Unable(_))));
        assert!(matches!(versions.writing(None, 5, 1), Err(HandlerError::Unable(_))));
    }

    #[test]
    fn all_names_of_a_call_are_stored_alike() {
        for json in [r#"{"add":{"text":1}}"#, r#"{"book":{"note":1}}"#, r#"{"pay":{"note":1}}"#] {
            let mut call = Invocation::parse(json.as_bytes()).unwrap();
            versions().use_stored_names(&mut call);
            assert_eq!(call.to_bytes(), br#"{"add":{"text":1}}"#);
        }
    }

    #[test]
    fn a_command_gets_a_later_version_only_if_it_is_unchanged() {
        let (versions, pay, fax) = (versions(), &br#"{"add":{}}"#[..], &br#"{"fax":{}}"#[..]);
        let cases = [(pay, 4, 2, true), (pay, 3, 4, true), (pay, 2, 4, false), (pay, 4, 1, false), (fax, 3, 4, false)];
        for (command, from, to, passes) in cases {
            assert_eq!(versions.downgrade(from, to, command).as_deref(), passes.then_some(command), "{from} to {to}");
        }
        assert_eq!([3, 4].map(|version| versions.is_removed((2, fax), version)), [false, true]);
    }
}
