//! Distinguishes a release that drops a class from a rollback to the time before that class.
//!
//! A *release* is a set of classes with their stored types, and its id is their hash. Each node records the releases
//! that it has accepted, and learns those of the other nodes. An accepted release always starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::record::{self, Program, Programs, read, write};
use crate::manifest::Manifest;

/// The name of the record in the data directory.
const FILE: &str = "app-releases";
/// The core's record of types. A directory has this file once its node has served.
const MODULES_FILE: &str = "modules";
/// The record keeps this many of the latest releases.
const MAX_RELEASES: usize = 32;
/// The id for a node without an app. It is accepted only if a node has served before its first app.
const NO_APP: u32 = 0;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Stored {
    /// The classes of the last release.
    classes: BTreeSet<String>,
    /// The ids of the accepted releases, the latest one last.
    accepted: Vec<u32>,
    /// The hashes of the classes that later types had already replaced when this record began.
    older_classes: Vec<u32>,
}

impl Stored {
    /// Derives the record from the types that have run. It is unknown whether the last program still had all classes.
    fn first(types: &Programs, directory: &Path) -> Self {
        let last = BTreeMap::from_iter(types.iter().map(|(name, programs)| (name, programs.last())));
        let id =
            if last.is_empty() { directory.join(MODULES_FILE).exists().then_some(NO_APP) } else { Some(id_of(&last)) };
        let older = types.iter().flat_map(|(name, all)| all.iter().rev().skip(1).map(move |one| id_of(&(name, one))));
        Self { classes: BTreeSet::new(), accepted: Vec::from_iter(id), older_classes: older.collect() }
    }
}

/// The record of a node, together with the release that is starting.
#[derive(Debug, Default)]
pub struct ReleaseRecord {
    path: Option<PathBuf>,
    stored: Stored,
    /// The classes that have ever run on this node.
    former: BTreeSet<String>,
    /// `None` if the node has no app.
    id: Option<u32>,
    classes: BTreeSet<String>,
    retired: BTreeSet<String>,
    /// Whether a class returns to earlier types. This shows a rollback to a release that is older than the record.
    goes_back: bool,
}

/// The apps of the cluster's other nodes.
#[derive(Debug, Default)]
pub struct Others {
    /// The classes that any of them has.
    pub classes: BTreeSet<String>,
    /// The releases that they have accepted.
    pub accepted: Vec<u32>,
}

impl ReleaseRecord {
    /// Reads the record. Call this before the app's types are stored.
    pub fn read(manifest: Option<&Manifest>, directory: Option<&Path>) -> Result<Self, String> {
        let classes = manifest.iter().flat_map(|manifest| &manifest.modules);
        let own = BTreeMap::from_iter(classes.map(|class| (&class.name, Program::deserialize(&class.versions).ok())));
        let release = Self {
            id: manifest
                .map(|Manifest { retired, .. }| if retired.is_empty() { id_of(&own) } else { id_of(&(&own, retired)) }),
            classes: own.keys().copied().cloned().collect(),
            retired: manifest.iter().flat_map(|manifest| manifest.retired.clone()).collect(),
            ..Self::default()
        };
        let Some(directory) = directory else { return Ok(release) };
        let (path, types) = (directory.join(FILE), read::<Programs>(&directory.join(record::FILE))?);
        let stored = read::<Option<Stored>>(&path)?.unwrap_or_else(|| Stored::first(&types, directory));
        let has_run = |(name, own): (&&String, &Option<Program>)| {
            types.get(*name).zip(own.as_ref()).is_some_and(|(all, own)| all.contains(own))
        };
        let goes_back =
            own.iter().all(has_run) && own.iter().any(|class| stored.older_classes.contains(&id_of(&class)));
        Ok(Self { path: Some(path), stored, former: types.into_keys().collect(), goes_back, ..release })
    }

    /// The classes of the starting release.
    pub fn classes(&self) -> &BTreeSet<String> {
        &self.classes
    }

    /// Whether the node has an app.
    pub fn has_app(&self) -> bool {
        self.id.is_some()
    }

    /// Returns the classes that the release newly drops, without retiring them.
    pub fn dropped<'a>(&'a self, others: &'a Others) -> Vec<&'a str> {
        let before = self.stored.classes.union(&others.classes);
        before.filter(|class| self.lacks(class) && !self.is_known(others)).map(String::as_str).collect()
    }

    /// Returns the missing classes that the other nodes should continue to serve. A dropped or retired class must get
    /// no new agents, so its commands are refused instead.
    pub fn left_to<'a>(&self, others: &'a Others) -> Vec<&'a str> {
        let is_removal = self.has_app() && !self.is_known(others);
        others.classes.iter().filter(|class| self.lacks(class) && !is_removal).map(String::as_str).collect()
    }

    fn lacks(&self, class: &str) -> bool {
        !self.classes.contains(class) && !self.retired.contains(class)
    }

    fn is_known(&self, others: &Others) -> bool {
        let id = self.id.unwrap_or(NO_APP);
        self.goes_back || self.stored.accepted.contains(&id) || others.accepted.contains(&id)
    }

    /// Records the release, and returns all accepted ones. Call this once the node has started with it.
    pub fn accept(&self, others: &Others) -> Vec<u32> {
        let mut seen = BTreeSet::new();
        let latest_first = others.accepted.iter().chain(&self.stored.accepted).chain(&self.id).rev().copied();
        let mut accepted = Vec::from_iter(latest_first.filter(|id| seen.insert(*id)).take(MAX_RELEASES));
        accepted.reverse();
        let next = Stored { classes: self.classes.clone(), accepted, ..self.stored.clone() };
        let has_known_an_app = self.has_app() || !self.former.is_empty();
        if let Some(path) = self.path.as_ref().filter(|_| has_known_an_app && next != self.stored)
            && let Err(error) = write(path, &next)
        {
            let path = path.display();
            tracing::warn!(%path, %error, "failed to store the app's release; a dropped class may go undetected");
        }
        if has_known_an_app { next.accepted } else { Vec::new() }
    }
}

fn id_of(classes: &impl Serialize) -> u32 {
    raft_kv::fingerprint(&serde_json::to_vec(classes).expect("the keys are strings")) as u32
}

#[cfg(test)]
mod tests {
    use super::super::TypeRecord;
    use super::*;

    /// Each class is a letter, followed by its oldest version.
    fn app(classes: &[&str]) -> Manifest {
        let class = |class: &&str| {
            format!(r#"{{"name":"{}","versions":{{"oldest":{},"layouts":[]}}}}"#, &class[..1], &class[1..])
        };
        let classes = Vec::from_iter(classes.iter().map(class)).join(",");
        Manifest::parse(format!(r#"{{"protocol":1,"modules":[{classes}]}}"#).as_bytes()).unwrap()
    }

    /// Returns the dropped classes. If there are none, the node starts.
    fn start(directory: &Path, manifest: Option<Manifest>, others: &Others) -> String {
        let record = ReleaseRecord::read(manifest.as_ref(), Some(directory)).unwrap();
        if record.dropped(others).is_empty() {
            std::fs::write(directory.join(MODULES_FILE), "").unwrap();
            record.accept(others);
            manifest.inspect(|manifest| TypeRecord::check(manifest, directory).unwrap().store().unwrap());
        }
        record.dropped(others).concat()
    }

    #[test]
    fn only_a_new_release_drops_a_class() {
        let directory = tempfile::tempdir().unwrap();
        let start = |manifest| start(directory.path(), manifest, &Others::default());
        let releases: [(&[&str], &str); 7] = [
            (&["a1"], ""),
            (&["a1", "b1"], ""),
            (&["a1"], ""),
            (&["a2"], ""),
            (&["a3", "b1"], ""),
            (&["a3"], "b"),
            (&["a3", "c1"], "b"),
        ];
        for (classes, dropped) in releases {
            assert_eq!(start(Some(app(classes))), dropped, "{classes:?}");
        }
        assert_eq!(start(None), "ab");
        assert_eq!(start(Some(Manifest { retired: vec!["b".into()], ..app(&["a3"]) })), "");
        assert_eq!([start(Some(app(&["a3", "b1"]))), start(Some(app(&["a3"])))], ["", "b"], "after a rollback");
        assert_eq!(start(Some(Manifest { retired: vec!["b".into()], ..app(&["a3"]) })), "");
        assert_eq!(start(Some(app(&["a4"]))), "");
    }

    #[test]
    fn the_first_app_can_be_rolled_back_and_older_data_may_lack_a_class() {
        let [upgraded, older] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for manifest in [None, Some(app(&["a1"])), None] {
            assert_eq!(start(upgraded.path(), manifest, &Others::default()), "");
        }
        TypeRecord::check(&app(&["a1", "b1"]), older.path()).unwrap().store().unwrap();
        assert_eq!(start(older.path(), Some(app(&["a1"])), &Others::default()), "");
    }

    #[test]
    fn earlier_types_show_a_rollback_only_if_they_are_older_than_the_record() {
        let directory = tempfile::tempdir().unwrap();
        for classes in [&["a1"][..], &["a2", "b1"]] {
            TypeRecord::check(&app(classes), directory.path()).unwrap().store().unwrap();
        }
        let start = |classes: &[&str]| start(directory.path(), Some(app(classes)), &Others::default());
        assert_eq!(
            [start(&["a3", "b1"]), start(&["a2", "b1"]), start(&["a3"]), start(&["a1", "c1"]), start(&["a1"])],
            ["", "", "b", "b", ""]
        );
    }

    #[test]
    fn a_new_node_uses_the_record_of_the_others() {
        let record = ReleaseRecord::read(Some(&app(&["a1"])), None).unwrap();
        let mut others = Others { classes: ["a", "b"].map(String::from).into(), accepted: Vec::new() };
        assert_eq!((record.dropped(&others), record.left_to(&others)), (vec!["b"], vec![]));
        others.accepted = record.accept(&others);
        assert_eq!((record.dropped(&others), record.left_to(&others)), (vec![], vec!["b"]));
    }

    /// A stored form: later releases must read these bytes, and compute the same id.
    #[test]
    fn the_encoding_never_changes() {
        let directory = tempfile::tempdir().unwrap();
        start(directory.path(), Some(app(&["a1"])), &Others::default());
        let stored = std::fs::read_to_string(directory.path().join(FILE)).unwrap();
        assert_eq!(stored, r#"{"classes":["a"],"accepted":[2909303991],"older_classes":[]}"#);
    }
}
