//! Collects the licences of the libraries that are linked into the node. Most of these licences require that their text
//! is distributed with the executable.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::{crates::Crate, tar::File};
use crate::workspace::output;

/// The file name prefixes of licence files, in upper case.
const TEXTS: [&str; 6] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];

/// The licence files of the GNU C Library. They must be distributed with any executable that contains the library. Each
/// pair has the file's name in the archive, and its path on Debian.
const C_LIBRARY: [(&str, &str); 2] = [
    ("gnu-c-library.txt", "/usr/share/doc/libc6-dev/copyright"),
    ("lgpl-2.1.txt", "/usr/share/common-licenses/LGPL-2.1"),
];

/// The licence file of Rust's standard library. It must be distributed with any executable that contains the library.
/// The pair has the file's name in the archive, and its path in the toolchain.
const RUST_LIBRARY: (&str, &str) = ("rust.html", "share/doc/rust/COPYRIGHT-library.html");

/// Returns the licence files for a node that is built from `crates`.
pub(super) fn files(crates: &[Crate], has_c_library: bool) -> Result<Vec<File>> {
    let mut files =
        vec![File { name: "crates.txt".into(), is_program: false, content: of_crates(crates)?.into_bytes() }];
    let mut others = vec![(RUST_LIBRARY.0, sysroot()?.join(RUST_LIBRARY.1))];
    if has_c_library {
        others.extend(C_LIBRARY.map(|(name, path)| (name, path.into())));
    }
    for (name, path) in others {
        match fs::read(&path) {
            Ok(content) => files.push(File { name: name.to_owned(), is_program: false, content }),
            Err(error) => {
                println!("{name} is missing, and a published archive must have it: {}: {error}", path.display())
            }
        }
    }
    Ok(files)
}

fn of_crates(crates: &[Crate]) -> Result<String> {
    let (mut list, mut texts) = (String::new(), BTreeMap::<String, Vec<String>>::new());
    for one in crates.iter().filter(|one| !one.is_ours()) {
        let name = format!("{} {}", one.id.name, one.id.version);
        writeln!(list, "{name}: {}, {}", one.license, one.repository.as_deref().unwrap_or("no repository"))?;
        for path in texts_in(&one.folder)? {
            let content = String::from_utf8_lossy(&fs::read(path)?).trim().replace("\r\n", "\n");
            let of = texts.entry(content).or_default();
            if !of.contains(&name) {
                of.push(name.clone());
            }
        }
    }
    let mut out = format!("The crates in this program, with their licences. The licence texts follow.\n\n{list}");
    for (text, of) in texts {
        write!(out, "\n{}\n{}\n\n{text}\n", "=".repeat(80), of.join(", "))?;
    }
    Ok(out)
}

/// Returns the licence files in a crate's folder. Also searches the subfolders, because they may contain bundled C
/// libraries with their own licences.
fn texts_in(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))? {
        paths.push(entry?.path());
    }
    paths.sort();
    let mut texts = Vec::new();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        if path.is_dir() {
            texts.extend(texts_in(&path)?);
        } else if TEXTS.iter().any(|text| name.starts_with(text)) && !name.ends_with(".RS") {
            texts.push(path);
        }
    }
    Ok(texts)
}

fn sysroot() -> Result<PathBuf> {
    output(Command::new("rustc").args(["--print", "sysroot"])).map(|path| path.trim().into())
}
