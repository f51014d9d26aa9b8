//! Records the stored types of the apps that a node has run, and refuses an app with an unmarked change.
//!
//! A program must read all that the previous one has stored, unless it has run here before, as in a rollback. Runners
//! keep the fields of a program that was rolled back. So no later program may use their names for other types.

mod defaults;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use dist_agent_core::state_machine::registry::AppTypes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::defaults::{FieldDefault, changed_defaults};
use super::layout::{Rules, Type, differences};
use crate::manifest::Manifest;

/// The name of the record in the data directory. It has JSON: the programs of each module, the latest one last.
pub(super) const FILE: &str = "app-types";
/// The record keeps this many programs with different types for each module.
const MAX_PROGRAMS: usize = 32;
/// Beyond this size, a backup leaves out the oldest programs. A restore must fit the text into one request.
const MAX_SAVED_BYTES: usize = 256 << 10;
/// The maximum number of differences that a refusal shows for one module.
const MAX_REPORTED: usize = 16;

/// The programs of each module, the latest one last.
pub(super) type Programs<P = Program> = BTreeMap<String, Vec<P>>;

/// The record of a data directory, together with an app that it accepts.
#[derive(Debug, Clone)]
pub struct TypeRecord {
    path: PathBuf,
    modules: Programs<Recorded>,
    is_changed: bool,
    /// The modules that the app has.
    own: BTreeSet<String>,
}

/// The layouts of a module in one program, from the version `oldest` on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Program {
    oldest: u32,
    layouts: Vec<Vec<Type>>,
}

/// A program with the defaults of its fields. They are no part of its identity, because earlier records lack them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Recorded {
    #[serde(flatten)]
    pub(super) program: Program,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    defaults: Vec<FieldDefault>,
}

impl Recorded {
    /// Returns the differences from the earlier programs, and takes over what their record shows about the defaults.
    fn follow(&mut self, earlier: &[Self]) -> BTreeSet<String> {
        let types = conflicts(&Vec::from_iter(earlier.iter().map(|then| then.program.clone())), &self.program);
        if types.is_empty() { changed_defaults(earlier, self) } else { types }
    }
}

impl TypeRecord {
    /// Compares an app with the record in a data directory. The error has the marks to add. Writes nothing.
    pub fn check(manifest: &Manifest, directory: &Path) -> Result<Self, String> {
        let path = directory.join(FILE);
        Self::with_app(manifest, read(&path)?, path)
    }

    /// Describes an app that runs without a data directory. Do not store the result.
    pub fn of(manifest: &Manifest) -> Result<Self, String> {
        Self::with_app(manifest, Programs::new(), PathBuf::new())
    }

    fn with_app(manifest: &Manifest, mut modules: Programs<Recorded>, path: PathBuf) -> Result<Self, String> {
        let (mut lines, mut is_changed, mut own) = (Vec::new(), false, BTreeSet::new());
        for class in manifest.modules.iter().filter(|class| !class.versions.is_null()) {
            let name = &class.name;
            let mut now = Recorded::deserialize(&class.versions).map_err(|error| {
                format!("the types of module {name:?} are invalid ({error}): install the node's SDK")
            })?;
            own.insert(name.clone());
            let earlier = modules.entry(name.clone()).or_default();
            let found = now.follow(earlier).into_iter().take(MAX_REPORTED);
            is_changed |= earlier.last() != Some(&now);
            lines.extend(found.map(|line| format!("- module {name:?}: {line}.\n")));
            earlier.retain(|other| other.program != now.program);
            earlier.push(now);
            if earlier.len() > MAX_PROGRAMS {
                earlier.remove(0);
            }
        }
        if lines.is_empty() {
            return Ok(Self { path, modules, is_changed, own });
        }
        Err(format!(
            "the app's types do not fit the stored data:\n{}Write a mark as in `count: Annotated[int, MARK] = 0`. To \
             delete marks, run `ctl convert`, and then give the class `oldest=VERSION`.\nIf no such data exists, or if \
             you roll back to a program that only other nodes have run, delete {}",
            lines.concat(),
            path.display()
        ))
    }

    /// Records the app. Call this once the node has started with it.
    pub fn store(&self) -> Result<(), String> {
        if !self.is_changed {
            return Ok(());
        }
        write(&self.path, &self.modules).map_err(|error| {
            format!(
                "the types of the app cannot be recorded in {} ({error}): make room there, or correct the permissions",
                self.path.display()
            )
        })
    }
}

impl AppTypes for TypeRecord {
    fn text(&self) -> String {
        let mut modules = self.modules.clone();
        for kept in (1..=MAX_PROGRAMS).rev() {
            modules.values_mut().for_each(|programs| drop(programs.drain(..programs.len().saturating_sub(kept))));
            match serde_json::to_string(&modules).unwrap_or_default() {
                text if text.len() <= MAX_SAVED_BYTES || kept == 1 => return text,
                _ => {}
            }
        }
        String::new()
    }

    fn conflicts_with(&self, saved: &str, modules: &[String]) -> Vec<String> {
        let saved: Programs<Recorded> = match serde_json::from_str(saved) {
            Ok(saved) => saved,
            Err(error) => return vec![format!("the saved types of the app cannot be read: {error}")],
        };
        let of_module = |name: &String| {
            let found = self.modules.get(name)?.last()?.clone().follow(saved.get(name)?);
            Some(Vec::from_iter(found.iter().take(MAX_REPORTED).map(|line| format!("module {name:?}: {line}"))))
        };
        modules.iter().filter(|name| self.own.contains(*name)).filter_map(of_module).flatten().collect()
    }
}

impl Program {
    pub(super) fn layouts(&self) -> impl Iterator<Item = (u32, &Vec<Type>)> {
        (self.oldest..self.next_version()).zip(&self.layouts)
    }

    pub(super) fn layout(&self, version: u32) -> Option<&Vec<Type>> {
        self.layouts.get(version.checked_sub(self.oldest)? as usize)
    }

    pub(super) fn next_version(&self) -> u32 {
        self.oldest.saturating_add(self.layouts.len() as u32)
    }
}

/// Reads a file with JSON. A missing file has the default value.
pub(super) fn read<T: Default + DeserializeOwned>(path: &Path) -> Result<T, String> {
    match std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        read => read.map_err(|error| {
            format!("{} cannot be read ({error}): copy it from another node, or delete it", path.display())
        }),
    }
}

pub(super) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_all()?;
    std::fs::rename(&new, path)
}

/// Returns the differences from the latest program with which `now` conflicts.
fn conflicts(earlier: &[Program], now: &Program) -> BTreeSet<String> {
    if earlier.contains(now) {
        return BTreeSet::new();
    }
    let next = earlier.iter().map(Program::next_version).max().unwrap_or_default();
    for (age, then) in earlier.iter().rev().enumerate() {
        let first = then.oldest.max(now.oldest);
        // The newest version has the types that a new mark must name.
        for version in (first..now.next_version()).rev() {
            let Some((old, new)) = then.layout(version).zip(now.layout(version)) else { continue };
            let rules = Rules {
                allows_missing: age > 0,
                allows_new_variants: age > 0,
                compares_conversions: version > first,
                next,
            };
            let found = differences(old, new, rules);
            if !found.is_empty() {
                return found;
            }
        }
    }
    BTreeSet::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(members: &str) -> Program {
        let types = format!(r#"{{"kind":"int"}},{{"kind":"str"}},{{"kind":"object","members":{{{members}}}}}"#);
        serde_json::from_str(&format!(r#"{{"oldest":1,"layouts":[[{types}]]}}"#)).unwrap()
    }

    #[test]
    fn a_field_that_was_rolled_back_may_be_missing_but_keeps_its_type() {
        let (first, second, third) = (program(r#""a":0"#), program(r#""a":0,"b":0"#), program(r#""a":0,"c":0"#));
        let upgraded = [first.clone(), second.clone()];
        assert!(conflicts(&upgraded, &first).is_empty());
        assert_eq!(conflicts(&upgraded, &third).len(), 1);
        let rolled_back = [second, first];
        assert_eq!(conflicts(&rolled_back, &third).len(), 1);
        let mut with_new_version = rolled_back[1].clone();
        with_new_version.layouts.push(with_new_version.layouts[0].clone());
        assert!(conflicts(&rolled_back, &with_new_version).is_empty());
        assert_eq!(conflicts(&rolled_back, &program(r#""a":0,"b":1"#)).len(), 1);
    }

    /// A stored form: later releases must read these bytes.
    const STORED: &str = concat!(
        r#"{"till":[{"oldest":2,"layouts":[[{"kind":"int","name":"int","members":{},"required":[],"changed":[]},"#,
        r#"{"kind":"object","name":"Till","members":{"a":0},"required":["a"],"changed":["a"]},"#,
        r#"{"kind":"module","name":"Till","members":{"state":1},"required":[],"changed":[]}]]}]}"#,
    );

    fn parse(record: &str) -> BTreeMap<String, Vec<Program>> {
        serde_json::from_str(record).unwrap()
    }

    #[test]
    fn the_encoding_never_changes() {
        let default = r#"{"version":2,"owner":1,"member":"a","name":"Till.a","part":"","value":"5","is_new":true}"#;
        for stored in [STORED.to_owned(), STORED.replace("]]}]}", &format!(r#"]],"defaults":[{default}]}}]}}"#))] {
            let record: Programs<Recorded> = serde_json::from_str(&stored).unwrap();
            assert_eq!(serde_json::to_string(&record).unwrap(), stored);
            assert_eq!(serde_json::to_string(&parse(&stored)).unwrap(), STORED, "the ids of releases must stay");
        }
    }

    #[test]
    fn a_state_gains_a_field_only_if_it_declares_those_that_were_rolled_back() {
        let with = |more: &str| parse(&STORED.replace(r#""a":0"#, &format!(r#""a":0{more}"#)))["till"][0].clone();
        let rolled_back = [with(r#","b":0"#), with("")];
        assert!(String::from_iter(conflicts(&rolled_back, &with(r#","c":0"#))).contains("`Till.b` is missing"));
        assert!(conflicts(&rolled_back, &with(r#","b":0,"c":0"#)).is_empty());
    }
}
