//! Reads the pages of the manual, and writes their generated tables.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// If this variable is set, [`generated_table`] writes its table instead of comparing it.
const UPDATE: &str = "UPDATE_MANUAL";
const END: &str = "<!-- end -->";

fn file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Reads a page of the repository, such as `docs/start.md`. With `include_str!`, each edit would recompile the test.
pub fn page(path: &str) -> &'static str {
    std::fs::read_to_string(file(path)).unwrap_or_else(|error| panic!("cannot read {path}: {error}")).leak()
}

/// Checks that a page has this table between `<!-- generated: NAME -->` and `<!-- end -->`. With the variable
/// `UPDATE_MANUAL`, writes the table there.
pub fn generated_table<const N: usize>(
    path: &str,
    name: &str,
    heads: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) {
    // Several tests may write to the same page.
    static WRITING: Mutex<()> = Mutex::new(());
    let _only = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
    let line = |cells: [String; N]| format!("| {} |\n", cells.map(|cell| cell.trim().replace('|', "\\|")).join(" | "));
    let rows: String = rows.into_iter().map(line).collect();
    let table = format!("\n\n{}{}|\n{rows}\n", line(heads.map(str::to_owned)), "|---".repeat(N));

    let start = format!("<!-- generated: {name} -->");
    let (before, rest) = page(path).split_once(&start).unwrap_or_else(|| panic!("add {start} and {END} to {path}"));
    let (old, after) = rest.split_once(END).unwrap_or_else(|| panic!("add {END} after {start} in {path}"));
    if std::env::var_os(UPDATE).is_some() {
        std::fs::write(file(path), [before, &start, &table, END, after].concat()).unwrap();
    } else {
        let is_current = old.lines().eq(table.lines());
        assert!(is_current, "the table {name} in {path} is outdated: run `{UPDATE}=1 cargo test --lib generate_`");
    }
}
