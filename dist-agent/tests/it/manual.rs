//! Checks the length of the manual, and its links. The pages are read at run time, so an edit needs no new build.

use std::fs;
use std::path::{Path, PathBuf};

#[cfg(unix)]
mod first_programs;
#[cfg(unix)]
mod guides;
#[cfg(unix)]
mod tutorial;

const MAX_TUTORIAL_WORDS: usize = 999;
const MAX_PYTHON_TUTORIAL_WORDS: usize = 700;
/// The words of a guide, without its code.
const MAX_GUIDE_WORDS: usize = 1_200;

/// Pages that are also published elsewhere link to the repository's files with this prefix.
const REPOSITORY_URL: &str = concat!(env!("CARGO_PKG_REPOSITORY"), "/blob/main/");

fn repository() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).parent().unwrap().to_owned()
}

/// Returns the files with this extension in a folder and below it, except hidden, built and installed ones.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in folder.read_dir().unwrap().map(Result::unwrap) {
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || ["target", "node_modules", "site-packages"].contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|its| its == extension) {
            found.push(path);
        }
    }
    found
}

/// Returns a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// Returns the targets of inline links and of link definitions.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let inline = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let defined = text.lines().filter_map(|line| Some(line.split_once("]: ")?.1));
    inline.chain(defined).filter(|target| !target.contains(' '))
}

/// Returns the anchor that GitHub gives a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|&letter| letter.is_alphanumeric() || "-_".contains(letter)).collect()
}

fn is_broken(file: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path.strip_prefix(REPOSITORY_URL) {
        Some(path) => repository().join(path),
        // Other sites are not checked, and rustdoc checks the links between Rust items.
        None if path.contains(':') || file.extension().unwrap() == "rs" => return false,
        None if path.is_empty() => file.to_owned(),
        None => file.with_file_name(path),
    };
    let has_anchor = || prose(&target).lines().any(|line| line.starts_with('#') && anchor_of(line) == anchor);
    !(target.exists() && (anchor.is_empty() || has_anchor()))
}

#[test]
fn tutorials_and_guides_are_short() {
    let docs = repository().join("docs");
    for (name, limit) in [("start.md", MAX_TUTORIAL_WORDS), ("python/start.md", MAX_PYTHON_TUTORIAL_WORDS)] {
        let count = fs::read_to_string(docs.join(name)).unwrap().split_whitespace().count();
        assert!(count <= limit, "shorten {name} from {count} to {limit} words");
    }
    for page in ["build", "concepts", "operate"].iter().flat_map(|folder| files(&docs.join(folder), "md")) {
        let count = prose(&page).split_whitespace().filter(|word| word.chars().any(char::is_alphanumeric)).count();
        assert!(count <= MAX_GUIDE_WORDS, "shorten {} from {count} to {MAX_GUIDE_WORDS} words", page.display());
    }
}

#[test]
fn an_index_lists_every_page() {
    let (docs, mut listed) = (repository().join("docs"), Vec::new());
    let pages = files(&docs, "md");
    for index in pages.iter().filter(|page| page.ends_with("README.md")) {
        listed.extend(links(&prose(index)).filter_map(|link| index.with_file_name(link).canonicalize().ok()));
    }
    for page in pages.iter().filter(|page| **page != docs.join("README.md")) {
        assert!(listed.contains(&page.canonicalize().unwrap()), "add {} to a README.md in docs", page.display());
    }
}

#[test]
fn every_link_leads_to_a_file_and_its_heading() {
    let mut broken = Vec::new();
    for file in [files(&repository(), "md"), files(&repository(), "rs")].concat() {
        let text = prose(&file);
        let targets = links(&text).filter(|link| is_broken(&file, link));
        broken.extend(targets.map(|link| format!("{}: {link}", file.display())));
    }
    assert!(broken.is_empty(), "these links are broken:\n{}", broken.join("\n"));
}
