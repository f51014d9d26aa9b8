//! Finds the crates whose tests a change can affect, for `cargo xtask test --changed`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::workspace;

/// This crate has the tests of the manual, which read all pages.
const READER_OF_PAGES: &str = "dist-agent";

struct Crate {
    name: String,
    /// The path from the root of the repository.
    folder: PathBuf,
    dependencies: Vec<String>,
}

/// Returns the crates to test if the files differ from the commit `base`. Untracked files count as changed.
pub(super) fn since(base: &str) -> Result<Vec<String>> {
    let git = |words: &[&str]| workspace::output(&mut super::program(&[&["git"], words].concat()));
    let changed = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", base, "--"])?;
    let untracked = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files = Vec::from_iter(changed.split_terminator('\0').chain(untracked.split_terminator('\0')));
    let mut names = affected(&crates()?, &files);
    // Together, these two select the features of the whole workspace, so cargo reuses the build of `cargo test`.
    if names.contains(READER_OF_PAGES) {
        names.insert("xtask".into());
    }
    Ok(Vec::from_iter(names))
}

fn crates() -> Result<Vec<Crate>> {
    let json = workspace::output(&mut workspace::cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_str(&json)?;
    let name = |item: &Value| item["name"].as_str().map(str::to_owned);
    let read = |package: &Value| {
        let folder = Path::new(package["manifest_path"].as_str()?).parent()?;
        let folder = folder.strip_prefix(metadata["workspace_root"].as_str()?).ok()?.to_owned();
        let dependencies = package["dependencies"].as_array()?.iter().filter_map(name).collect();
        Some(Crate { name: name(package)?, folder, dependencies })
    };
    let crates = metadata["packages"].as_array().and_then(|packages| packages.iter().map(read).collect());
    crates.context("cannot read the output of `cargo metadata`")
}

fn affected(crates: &[Crate], files: &[&str]) -> BTreeSet<String> {
    // The crates that others depend on, and those whose change stays within their own tests.
    let (mut built, mut tested) = (BTreeSet::new(), BTreeSet::new());
    for file in files.iter().map(Path::new) {
        let owner = crates.iter().filter(|one| file.starts_with(&one.folder)).max_by_key(|one| &one.folder);
        let is_in = |folder: &str| owner.is_some_and(|owner| file.starts_with(owner.folder.join(folder)));
        let name = owner.map(|owner| owner.name.as_str());
        if file.extension().is_some_and(|extension| extension == "md") || file.starts_with("docs") {
            tested.extend(name.into_iter().chain([READER_OF_PAGES]));
        } else if is_in("tests/it") || is_in("examples") {
            tested.extend(name);
        } else if is_in("src") {
            built.extend(name);
        } else {
            // Any crate below the owner may read such a file. `Cargo.lock` has no owner, so it affects all crates.
            let below = crates.iter().filter(|one| owner.is_none_or(|owner| one.folder.starts_with(&owner.folder)));
            built.extend(below.map(|one| one.name.as_str()));
        }
    }
    let uses = |one: &Crate, built: &BTreeSet<&str>| one.dependencies.iter().any(|name| built.contains(name.as_str()));
    while let Some(user) = crates.iter().find(|one| !built.contains(one.name.as_str()) && uses(one, &built)) {
        built.insert(&user.name);
    }
    built.union(&tested).map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_its_crate_and_those_above_it() {
        let crates = crates().unwrap();
        let names = |files: &[&str]| Vec::from_iter(affected(&crates, files)).join(" ");
        assert_eq!(names(&[]), "");
        assert_eq!(names(&["dist-agent/src/node/http.rs"]), "dist-agent");
        assert_eq!(names(&["raft-kv/tests/it/main.rs", "quota/examples/limits.rs"]), "quota raft-kv");
        assert_eq!(names(&["docs/start.md", "quota/README.md"]), "dist-agent quota");
        assert_eq!(
            names(&["dist-agent/core/src/rules.rs"]),
            "dist-agent dist-agent-app dist-agent-core dist-agent-ctl simulation"
        );
        assert!(names(&["dist-agent/clients/cases.json"]).contains("dist-agent-client"));
        assert!(names(&["batched-comm/tests/threads/mod.rs"]).contains("fleet-workers"));
        assert_eq!(affected(&crates, &["Cargo.lock"]).len(), crates.len());
    }
}
