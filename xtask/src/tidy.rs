//! `cargo xtask tidy`: checks those rules of CONTRIBUTING.md that can be checked automatically.
//!
//! Each rule is a pure function of the source text. This module reads the files, and prints the violations. The rules
//! do not parse Rust. They search for words in a copy of the text. In that copy, comments and literals are replaced by
//! spaces.

mod modules;
mod readability;
mod released;
mod rules;
mod seams;

mod pure_files;
mod source;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use self::source::{Source, Violation};
use crate::workspace;

/// Folders at the top level that hold no crate.
const NON_CRATE_FOLDERS: [&str; 2] = ["target", "docs"];
/// Folders inside a crate that hold generated or downloaded files.
const GENERATED: [&str; 2] = ["target", "node_modules"];
/// A file is checked if its name has one of these endings. The list includes languages other than Rust, because the
/// rules for comments apply to them, too.
const CHECKED: [&str; 6] = [".rs", "Cargo.toml", ".py", ".ts", ".js", ".yaml"];

/// Checks the repository and prints what is wrong.
pub fn run() -> ExitCode {
    match check(&workspace::root()) {
        Ok(violations) if violations.is_empty() => {
            println!("tidy: no violations");
            ExitCode::SUCCESS
        }
        Ok(violations) => {
            for violation in &violations {
                println!("{violation}");
            }
            println!("tidy: {} violations", violations.len());
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("error: tidy cannot read the repository: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the violations in a repository, sorted by file and line.
pub fn check(root: &Path) -> io::Result<Vec<Violation>> {
    let mut sources = Vec::new();
    for entry in fs::read_dir(root)? {
        let directory = entry?.path();
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_crate = directory.join("Cargo.toml").is_file();
        if is_crate && !name.starts_with('.') && !NON_CRATE_FOLDERS.contains(&name.as_str()) {
            read(root, &directory, &mut sources)?;
        }
    }
    Ok(check_sources(&sources, pure_files::PURE_FILES))
}

fn check_sources(sources: &[Source], pure: &[(&str, &[&str])]) -> Vec<Violation> {
    let mut violations = rules::check(sources, pure);
    violations.extend(modules::check(sources));
    violations.extend(seams::check(sources));
    violations.extend(sources.iter().flat_map(released::check));
    violations.extend(sources.iter().flat_map(readability::check));
    violations.sort();
    violations.dedup();
    violations
}

/// Reads all [`CHECKED`] files below a crate's folder.
fn read(root: &Path, directory: &Path, sources: &mut Vec<Source>) -> io::Result<()> {
    let mut paths: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(directory)? {
        paths.push(entry?.path());
    }
    paths.sort();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_dir() {
            if !GENERATED.contains(&&*name) && !name.starts_with('.') {
                read(root, &path, sources)?;
            }
        } else if CHECKED.iter().any(|ending| name.ends_with(ending)) {
            let relative = path.strip_prefix(root).unwrap_or(&path);
            let parts: Vec<_> = relative.iter().map(|part| part.to_string_lossy()).collect();
            sources.push(Source::new(&parts.join("/"), &fs::read_to_string(&path)?));
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_planted_violation_is_found_with_file_and_line() {
        let root = tempfile::tempdir().unwrap();
        let source = root.path().join("some-crate/src");
        fs::create_dir_all(&source).unwrap();
        fs::create_dir_all(root.path().join("target")).unwrap();
        fs::write(root.path().join("some-crate/Cargo.toml"), "[package]\n").unwrap();
        fs::write(source.join("lib.rs"), "//! Some crate.\n\nfn later() {\n    todo!()\n}\n").unwrap();
        let violations = check(root.path()).unwrap();
        let own: Vec<String> =
            violations.iter().map(ToString::to_string).filter(|text| text.starts_with("some-crate")).collect();
        assert_eq!(own.len(), 1, "{own:?}");
        assert!(own[0].starts_with("some-crate/src/lib.rs:4: "), "{own:?}");
    }
}
