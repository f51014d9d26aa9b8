//! `ctl export`: reads a cluster or a backup, and replaces the export in a folder.

mod types;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use dist_agent_api::time::time_text;
use dist_agent_api::{Location, has_credentials, routes};
use dist_agent_backup::export::{self, Content, Exported, Program};
use dist_agent_backup::file::BackupFile;
use dist_agent_backup::restore::Only;
use dist_agent_backup::restore::point::Selection;
use dist_agent_backup::{Error, file_error};
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use dist_agent_dev::signals;
use serde::Deserialize;
use serde_json::{Value, json};

use super::arguments::ExportArgs;
use super::backup::{Progress, until_complete};
use super::{Answer, Client, CtlError, restore};

/// The file that describes an export. It is written last.
const SUMMARY: &str = "export.json";
/// The files with the types of the columns: for programs, and for DuckDB.
const TYPES: [&str; 2] = ["types.json", "views.sql"];
/// The folder in which an export is written.
const PARTIAL: &str = ".partial-export";

/// The part of an earlier summary that says which files may be replaced.
#[derive(Default, Deserialize)]
struct Earlier {
    files: BTreeMap<String, u64>,
    #[serde(default)]
    types: Vec<String>,
}

pub(super) fn run(client: &Client, program: Program<'_>, args: &ExportArgs) -> Result<Answer, CtlError> {
    let (only, folder) = (Only::new(&args.only, &[])?, args.folder.as_path());
    if folder == Path::new("-") {
        return Err(CtlError::Input("an export has several files, so it cannot go to `-`: give a folder".into()));
    }
    if has_credentials(folder) {
        return Err(CtlError::Input(format!("{} is a URL: give a local folder", Location::of_path(folder))));
    }
    let failed = |error: io::Error| file_error(folder, &error);
    fs::create_dir_all(folder).map_err(failed)?;
    let _lock = lock(folder)?;
    let earlier = earlier_files(folder)?;
    // A killed export has left this folder behind.
    let unfinished = folder.join(PARTIAL);
    let _ = fs::remove_dir_all(&unfinished);
    let partial = tempfile::Builder::new().prefix(PARTIAL).rand_bytes(0).tempdir_in(folder).map_err(failed)?;
    signals::before_end(move || drop(fs::remove_dir_all(unfinished))).map_err(failed)?;
    let file = match &args.from {
        Some(location) => {
            let selection = Selection { before: args.before.as_deref(), point: args.point.as_deref() };
            restore::open(location, selection, || Ok(Vec::new()))?.0
        }
        None => fetch(client, &only)?,
    };
    let exported = export::write(program, &file, &only, partial.path())?;
    let was_exported = |module: &String| earlier.contains(&format!("{module}.jsonl"));
    if exported.unknown.iter().any(|module| exported.files.is_empty() || was_exported(module)) {
        return Err(CtlError::Input(format!("nothing is written, because {}", lacks(&exported.unknown))));
    }
    write_types(partial.path(), &exported.files).map_err(failed)?;
    let answer = summary(exported, args);
    publish(partial.path(), folder, &earlier, &answer.json)?;
    Ok(answer)
}

/// Keeps other exports out of the folder. Not all file systems have locks.
fn lock(folder: &Path) -> Result<Option<File>, Error> {
    let file = File::open(folder).ok();
    match file.as_ref().map(File::try_lock) {
        Some(Err(TryLockError::WouldBlock)) => Err(file_error(folder, &"another export runs here: wait for its end")),
        _ => Ok(file),
    }
}

fn fetch(client: &Client, only: &Only) -> Result<BackupFile, CtlError> {
    let keyspaces = client.list(&routes::KEYSPACES.at(&[]))?.body.keyspaces;
    let without = Vec::from_iter(keyspaces.into_iter().map(|row| row.name).filter(|name| name != AGENTS_KEYSPACE));
    let attempt = || client.with_nodes(|nodes| export::fetch(nodes, &without, only, Progress::METER));
    Ok(until_complete("export", attempt)?)
}

/// Returns the files of the export that is in the folder.
fn earlier_files(folder: &Path) -> Result<BTreeSet<String>, Error> {
    let path = folder.join(SUMMARY);
    let earlier = match fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json)
            .map_err(|_| file_error(&path, &"this file describes no export: remove it, or use another folder"))?,
        Err(error) if error.kind() == ErrorKind::NotFound => Earlier::default(),
        Err(error) => return Err(file_error(&path, &error)),
    };
    let is_own = |name: &String| name.ends_with(".jsonl") && !name.contains(std::path::is_separator);
    let types = earlier.types.into_iter().filter(|name| TYPES.contains(&name.as_str()));
    Ok(earlier.files.into_keys().filter(is_own).chain(types).collect())
}

/// The names of fields can be data. So on Unix, only the owner can read these files, like all temporary ones.
fn write_types(folder: &Path, files: &BTreeMap<String, Content>) -> io::Result<()> {
    for (name, text) in TYPES.into_iter().zip([types::json(files), views::sql(files)]) {
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(text.as_bytes())?;
        file.persist(folder.join(name))?;
    }
    Ok(())
}

/// Moves the files into the folder. Without its summary, a reader knows that an export is incomplete.
fn publish(partial: &Path, folder: &Path, earlier: &BTreeSet<String>, summary: &Value) -> Result<(), Error> {
    let files = summary["files"].as_object().into_iter().flat_map(|files| files.keys());
    let names = Vec::from_iter(files.map(String::as_str).chain(TYPES));
    if let Some(name) = names.iter().find(|name| !earlier.contains(**name) && folder.join(name).exists()) {
        let reason = "this file belongs to no finished export, so it is not replaced: remove it, or use another folder";
        return Err(file_error(&folder.join(name), &reason));
    }
    let at = |name: &str, result: io::Result<()>| result.map_err(|error| file_error(&folder.join(name), &error));
    at(SUMMARY, fs::write(partial.join(SUMMARY), format!("{summary:#}\n")))?;
    for name in [SUMMARY].into_iter().chain(earlier.iter().map(String::as_str)) {
        let removed = fs::remove_file(folder.join(name));
        at(name, removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }))?;
    }
    let mut names = names.into_iter().chain([SUMMARY]);
    names.try_for_each(|name| at(name, fs::rename(partial.join(name), folder.join(name))))
}

fn summary(Exported { moment, files, hidden, unknown, failed }: Exported, args: &ExportArgs) -> Answer {
    let (moment, folder, count) = (moment.map(time_text), args.folder.display(), failed.count);
    let mut text = match &moment {
        Some(time) => format!("{folder} has the agents as they were at {time}\n"),
        None => format!("{folder} has the agents, but their shards were read at different moments\n"),
    };
    for (name, Content { lines, columns, .. }) in &files {
        text += &format!("{name}: {lines} lines\n");
        for (column, _) in columns.named.iter().filter(|(_, kind)| views::has_long_decimals(kind)) {
            let digits = views::MAX_DIGITS;
            text += &format!("    DuckDB reads the decimals in {column:?} as texts: they need over {digits} digits\n");
        }
    }
    let files = BTreeMap::from_iter(files.into_iter().map(|(name, content)| (name, content.lines)));
    if !hidden.is_empty() {
        text += &format!("left out, because they do not show their states (`show_state`): {}\n", list(&hidden));
    }
    let (failed, mut problems) = (failed.into_list(), Vec::new());
    problems.extend((!unknown.is_empty()).then(|| lacks(&unknown)));
    problems.extend(failed.first().map(|first| format!("{count} agents cannot be read, such as {first}")));
    let json = json!({
        "moment": moment, "only": args.only, "files": files, "hidden": hidden, "unknown": unknown, "failed": failed,
        "types": TYPES, "complete": problems.is_empty(),
    });
    Answer { json, text, failure: (!problems.is_empty()).then(|| CtlError::NotExported(problems.join("; "))) }
}

fn lacks(modules: &BTreeSet<String>) -> String {
    format!("this program lacks the modules {}: use the nodes' program, and their --app", list(modules))
}

fn list(names: &BTreeSet<String>) -> String {
    Vec::from_iter(names.iter().map(String::as_str)).join(", ")
}
