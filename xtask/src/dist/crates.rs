//! Finds the crates that a program is built from.
//!
//! The data comes from three places. `cargo tree` lists the crates that the program needs, given its enabled features.
//! `cargo metadata` has their licences, and `Cargo.lock` has their checksums.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::workspace::{self, output};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CrateId {
    pub(super) name: String,
    pub(super) version: String,
}

pub(super) struct Crate {
    pub(super) id: CrateId,
    /// The licence, as the crate's manifest gives it.
    pub(super) license: String,
    pub(super) repository: Option<String>,
    /// The SHA-256 of the crate's package on crates.io. The crates of this repository have none.
    pub(super) checksum: Option<String>,
    /// The folder with the crate's source code.
    pub(super) folder: PathBuf,
    pub(super) dependencies: BTreeSet<CrateId>,
}

/// Whether a list of crates includes procedural macros and their dependencies. These crates run in the compiler, and
/// are not linked into the program.
#[derive(Clone, Copy)]
pub(super) enum Macros {
    Included,
    Excluded,
}

impl Crate {
    /// Whether the crate belongs to this repository.
    pub(super) fn is_ours(&self) -> bool {
        self.checksum.is_none()
    }
}

/// Returns the crates of a program, sorted by name. `build` has the cargo arguments that select the program. Omits
/// crates that are needed only for tests, build scripts or other operating systems.
pub(super) fn list(build: &[&str], macros: Macros) -> Result<Vec<Crate>> {
    let edges = match macros {
        Macros::Included => "normal",
        Macros::Excluded => "normal,no-proc-macro",
    };
    let tree = [&["tree", "--edges", edges, "--prefix", "depth", "--format", " {p}", "--color", "never"], build];
    let tree = output(&mut workspace::cargo(&tree.concat()))?;
    let metadata = output(&mut workspace::cargo(&["metadata", "--format-version", "1", "--locked", "--all-features"]))?;
    let metadata = serde_json::from_str(&metadata).context("cargo's metadata cannot be read")?;
    let lock = fs::read_to_string(workspace::root().join("Cargo.lock")).context("cannot read Cargo.lock")?;
    combine(&tree, &metadata, &lock)
}

fn combine(tree: &str, metadata: &Value, lock: &str) -> Result<Vec<Crate>> {
    let mut crates = Vec::new();
    for (id, dependencies) in parse_tree(tree)? {
        let CrateId { name, version } = &id;
        let mut packages = metadata["packages"].as_array().into_iter().flatten();
        let package = packages.find(|package| package["name"] == **name && package["version"] == **version);
        let package = package.with_context(|| format!("`cargo metadata` does not list {name} {version}"))?;
        let text = |key: &str| package[key].as_str().map(str::to_owned);
        let license = text("license").with_context(|| format!("{name} {version} names no licence: replace it"))?;
        // A package without a source belongs to this repository.
        let checksum = text("source").map(|_| checksum(lock, &id)).transpose()?;
        let folder = Path::new(&text("manifest_path").unwrap_or_default()).with_file_name("");
        crates.push(Crate { id, license, repository: text("repository"), checksum, folder, dependencies });
    }
    Ok(crates)
}

/// Returns each crate with its direct dependencies. A line of `tree` looks like "2 ring v0.17.14", where 2 is the
/// depth. The line may end with the crate's folder, or with a mark for a repeated entry.
fn parse_tree(tree: &str) -> Result<BTreeMap<CrateId, BTreeSet<CrateId>>> {
    let (mut crates, mut ancestors) = (BTreeMap::<CrateId, BTreeSet<CrateId>>::new(), Vec::<CrateId>::new());
    for line in tree.lines() {
        let (depth, id) =
            parse_line(line).with_context(|| format!("`cargo tree` printed the unknown line {line:?}"))?;
        ancestors.truncate(depth);
        if let Some(parent) = ancestors.last() {
            crates.entry(parent.clone()).or_default().insert(id.clone());
        }
        crates.entry(id.clone()).or_default();
        ancestors.push(id);
    }
    Ok(crates)
}

fn parse_line(line: &str) -> Option<(usize, CrateId)> {
    let mut words = line.split(' ');
    let depth = words.next()?.parse().ok()?;
    Some((depth, CrateId { name: words.next()?.into(), version: words.next()?.strip_prefix('v')?.into() }))
}

fn checksum(lock: &str, CrateId { name, version }: &CrateId) -> Result<String> {
    let field = |entry: &str, key: &str| {
        entry.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(" = ")?.trim_matches('"').to_owned()))
    };
    lock.split("[[package]]")
        .find(|entry| field(entry, "name").as_ref() == Some(name) && field(entry, "version").as_ref() == Some(version))
        .and_then(|entry| field(entry, "checksum"))
        .with_context(|| format!("Cargo.lock has no checksum for {name} {version}: use a version from crates.io"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    const TREE: &str = "0 app v0.1.0 (/my folder/app)\n1 a v1.0.0\n2 b v1.0.0\n1 b v2.0.0+c.3\n2 a v1.0.0 (*)\n";

    fn metadata() -> Value {
        let package = |name, version| json!({"name": name, "version": version, "license": "MIT", "source": "registry"});
        let app = json!({"name": "app", "version": "0.1.0", "license": "MIT", "source": null});
        let others = [("b", "2.0.0+c.3"), ("b", "1.0.0"), ("unused", "1.0.0"), ("a", "1.0.0")];
        let packages: Vec<Value> =
            others.into_iter().map(|(name, version)| package(name, version)).chain([app]).collect();
        json!({ "packages": packages })
    }

    fn lock(entries: &[(&str, &str, &str)]) -> String {
        let entry = |(name, version, sum): &(&str, &str, &str)| {
            format!("[[package]]\nname = \"{name}\"\nversion = \"{version}\"\nchecksum = \"{sum}\"\n")
        };
        entries.iter().map(entry).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn each_version_in_the_tree_is_listed_once_with_its_own_checksum_and_dependencies() {
        let lock = lock(&[("a", "1.0.0", "aa"), ("b", "1.0.0", "b1"), ("b", "2.0.0+c.3", "b2")]);
        let line = |one: &Crate| {
            let needs: Vec<_> = one.dependencies.iter().map(|id| format!("{} {}", id.name, id.version)).collect();
            format!(
                "{} {} {}: {}",
                one.id.name,
                one.id.version,
                one.checksum.as_deref().unwrap_or("-"),
                needs.join(", ")
            )
        };
        let lines: Vec<String> = combine(TREE, &metadata(), &lock).unwrap().iter().map(line).collect();
        assert_eq!(
            lines,
            ["a 1.0.0 aa: b 1.0.0", "app 0.1.0 -: a 1.0.0, b 2.0.0+c.3", "b 1.0.0 b1: ", "b 2.0.0+c.3 b2: a 1.0.0"]
        );
    }

    #[test]
    fn a_dependency_without_a_checksum_is_refused() {
        let error = combine(TREE, &metadata(), &lock(&[("a", "1.0.0", "aa")])).err().unwrap();
        assert!(error.to_string().contains("no checksum for b 1.0.0"), "{error}");
    }
}
