//! Finds the crates whose tests a change can affect, for `cargo xtask test --changed`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::workspace;

/// The crate that depends on all others.
const TOP: &str = "dist-agent";
/// The crates whose tests read pages outside their own folders.
const READERS_OF_PAGES: [&str; 5] = [TOP, "dist-agent-api", "dist-agent-auth", "dist-agent-core", "dist-agent-monitor"];

struct Crate {
    name: String,
    /// The path from the root of the repository.
    folder: PathBuf,
    dependencies: Vec<String>,
    dev_dependencies: Vec<String>,
}

/// Returns the crates to test if the files differ from the commit `base`. Untracked files count as changed.
pub(super) fn since(base: &str) -> Result<Vec<String>> {
    let git = |words: &[&str]| workspace::output(&mut super::program(&[&["git"], words].concat()));
    let changed = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", base, "--"])?;
    let untracked = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let files = Vec::from_iter(changed.split_terminator('\0').chain(untracked.split_terminator('\0')));
    let mut names = affected(&crates()?, &files);
    // Together, these two select the features of the whole workspace, so cargo reuses the build of `cargo test`.
    if names.contains(TOP) {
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
        let all = package["dependencies"].as_array()?;
        let names = |is_dev| all.iter().filter(|one| (one["kind"] == "dev") == is_dev).filter_map(name).collect();
        Some(Crate { name: name(package)?, folder, dependencies: names(false), dev_dependencies: names(true) })
    };
    let crates = metadata["packages"].as_array().and_then(|packages| packages.iter().map(read).collect());
    crates.context("cannot read the output of `cargo metadata`")
}

fn owner<'a>(crates: &'a [Crate], file: &Path) -> Option<&'a Crate> {
    crates.iter().filter(|one| file.starts_with(&one.folder)).max_by_key(|one| &one.folder)
}

fn affected(crates: &[Crate], files: &[&str]) -> BTreeSet<String> {
    // The crates that others depend on, and those whose change stays within their own tests.
    let (mut built, mut tested) = (BTreeSet::new(), BTreeSet::new());
    for file in files.iter().map(Path::new) {
        let owner = owner(crates, file);
        let is_in = |folder: &str| owner.is_some_and(|owner| file.starts_with(owner.folder.join(folder)));
        let name = owner.map(|owner| owner.name.as_str());
        if file.extension().is_some_and(|extension| extension == "md") || file.starts_with("docs") {
            tested.extend(name.into_iter().chain(READERS_OF_PAGES));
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
    let uses = |names: &[String], built: &BTreeSet<&str>| names.iter().any(|name| built.contains(name.as_str()));
    while let Some(user) = crates.iter().find(|one| !built.contains(&*one.name) && uses(&one.dependencies, &built)) {
        built.insert(&user.name);
    }
    tested.extend(crates.iter().filter(|one| uses(&one.dev_dependencies, &built)).map(|one| one.name.as_str()));
    built.union(&tested).map(ToString::to_string).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_its_crate_and_those_above_it() {
        let crates = crates().unwrap();
        let names = |files: &[&str]| Vec::from_iter(affected(&crates, files)).join(" ");
        assert_eq!(names(&[]), "");
        assert_eq!(
            names(&["dist-agent/src/node/http.rs"]),
            "dist-agent dist-agent-core",
            "the core's tests use the node"
        );
        assert_eq!(names(&["raft-kv/tests/it/main.rs", "quota/examples/limits.rs"]), "quota raft-kv");
        assert_eq!(
            names(&["docs/start.md", "quota/README.md"]),
            "dist-agent dist-agent-api dist-agent-auth dist-agent-core dist-agent-monitor quota"
        );
        assert_eq!(
            names(&["dist-agent/core/src/rules.rs"]),
            "dist-agent dist-agent-app dist-agent-auth dist-agent-backup dist-agent-core dist-agent-ctl \
             dist-agent-json dist-agent-monitor simulation"
        );
        assert!(names(&["dist-agent/clients/cases.json"]).contains("dist-agent-client"));
        assert!(names(&["batched-comm/checked-locks/src/lib.rs"]).contains("fleet-workers"));
        assert_eq!(affected(&crates, &["Cargo.lock"]).len(), crates.len());
    }

    #[cfg(unix)]
    #[test]
    fn all_crates_that_read_pages_are_listed() {
        let call = ["testkit", r"(page|generated_table)\("].join("::");
        let files = workspace::output(&mut crate::test::program(&[
            "grep",
            "-rlE",
            "--include=*.rs",
            "--exclude-dir=target",
            &call,
            ".",
        ]))
        .unwrap();
        let crates = crates().unwrap();
        for file in files.lines().map(|file| Path::new(file.trim_start_matches("./"))) {
            let reader = owner(&crates, file).unwrap().name.as_str();
            assert!(READERS_OF_PAGES.contains(&reader), "add {reader} to READERS_OF_PAGES");
        }
    }
}
