//! `ctl restore`: opens a backup, restores it, and tells the operator what remains to be done.

mod waiting;
mod summary;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use dist_agent_api::bodies::{EndRestore, HandleRestored, RestoreState};
use dist_agent_api::time::time_text;
use dist_agent_backup::file::BackupFile;
use dist_agent_backup::nodes::{Nodes, Reply, Request};
use dist_agent_backup::restore::point::{self, Selection};
use dist_agent_backup::restore::{self, Only, Options, Report, offline};
use dist_agent_backup::{Error, file_error, store};
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_dev::signals;
use serde_json::json;

use super::arguments::RestoreArgs;
use super::backup::{Progress, report};
use super::{Answer, Client, CtlError, effects};

/// The repository of a point.
pub(super) struct Repository {
    location: String,
    /// The interval of its job.
    every_ms: Option<u64>,
}

/// `ctl restore --check`.
pub(super) fn check(registry: &Registry, args: &RestoreArgs) -> Result<Answer, CtlError> {
    let (file, _) = open_given(args, || Ok(Vec::new()))?;
    Ok(summary::checked(offline::check(registry, &file, args.ignore_types)?))
}

pub(super) fn run(client: &Client, args: &RestoreArgs) -> Result<Answer, CtlError> {
    static IS_FINISHED: AtomicBool = AtomicBool::new(false);
    if args.file.is_none() {
        return client.with_nodes(|nodes| without_backup(client, nodes, args));
    }
    let only = Only::new(&args.only, &args.only_keyspace)?;
    let (&RestoreArgs { replace, keep_existing, go_live, dry_run, ignore_types, .. }, timeout) = (args, client.timeout);
    let options = Options { only: only.clone(), replace, keep_existing, go_live, dry_run, ignore_types, timeout };
    waiting::for_nodes(client);
    let (file, repository) =
        open_given(args, || client.with_nodes(|nodes| restore::unfinished(nodes, &only, timeout)))?;
    if dry_run {
        return Ok(summary::checked(client.with_nodes(|nodes| restore::run(nodes, &file, options))?));
    }
    let interrupted = || match IS_FINISHED.load(Ordering::SeqCst) {
        true => eprintln!("\nthe restore is finished, so do not repeat it"),
        false => eprintln!("\nthe restore is not finished: run the same command again"),
    };
    signals::before_end(interrupted).map_err(|error| file.error(&error))?;
    let mut report = client.with_nodes(|nodes| restore::run(nodes, &file, options))?;
    IS_FINISHED.store(report.failed.count == 0, Ordering::SeqCst);
    count_letters(client, &mut report);
    let (is_drill, state) = (report.is_drill, summary::state_after(&report));
    let mut answer = summary::restored(report, &only);
    if answer.failure.is_some() {
        answer.text += state;
        return Ok(answer);
    }
    if let Some(Repository { location, every_ms }) = repository.filter(|_| only.is_whole() && !is_drill) {
        report::expect_job(client, &location, every_ms);
        answer.text += &format!(
            "if this cluster replaces the one that wrote the repository, run `ctl backups add {location} --take-over` \
             once: until then, the repository refuses its backups. Then make sure that `ctl backups run` runs\n"
        );
    }
    let (building, are_ready) = waiting::for_indexes(client, &format!("{}{state}", answer.text));
    if are_ready {
        answer.text += "searches are ready\n";
    } else if !building.is_empty() {
        let names = building.join(", ");
        answer.text += &format!("searches fail until these indexes are built: {names}. See `ctl indexes`\n");
    }
    answer.json["building_indexes"] = json!(building);
    answer.text += state;
    Ok(answer)
}

/// Corrects the number of letters if agents were kept, because an earlier attempt may have written and released them.
fn count_letters(client: &Client, Report { id, kept, effects, .. }: &mut Report) {
    if id.is_none() || kept.agents == 0 || (effects.letters == 0 && !effects.may_have_more_letters) {
        return;
    }
    let (asked, mut letters) = (HandleRestored { restore_id: *id, ..HandleRestored::default() }, 0);
    let counted = effects::for_restored(client, asked, |agent| letters += agent.letters);
    // The restore has succeeded, even if its letters cannot be counted.
    effects.letters = counted.map_or(0, |()| letters);
    effects.may_have_more_letters = true;
}

fn open_given(
    args: &RestoreArgs,
    unfinished: impl FnOnce() -> Result<Vec<u64>, Error>,
) -> Result<(BackupFile, Option<Repository>), Error> {
    let selection = Selection { before: args.before.as_deref(), point: args.point.as_deref() };
    open(args.file.as_deref().unwrap_or(Path::new("")), selection, unfinished)
}

/// Opens a file, a pipe or a point. `unfinished` returns the moments of the cluster's unfinished restores.
pub(super) fn open(
    location: &Path,
    selection: Selection<'_>,
    unfinished: impl FnOnce() -> Result<Vec<u64>, Error>,
) -> Result<(BackupFile, Option<Repository>), Error> {
    if !point::is_repository(location) {
        if selection.is_given() {
            return Err(Error::Input(format!(
                "--before and --point need a repository, but {} is neither a folder nor s3://BUCKET/PREFIX",
                dist_agent_api::Location::of_path(location)
            )));
        }
        return Ok((BackupFile::open(location, Progress::METER)?, None));
    }
    let unfinished = unfinished()?;
    let store = store::open(&location.to_string_lossy()).map_err(|error| file_error(location, &error))?;
    let chain = point::choose(&*store, selection, &unfinished)?;
    let summary = chain.last().map(|manifest| &manifest.summary);
    if let Some(point) = summary {
        let reason = if unfinished.contains(&point.moment) { ", because its restore is unfinished" } else { "" };
        eprintln!("using the point {} of {}{reason}", point.name, time_text(point.moment));
    }
    let repository = Repository { location: store.to_string(), every_ms: summary.and_then(|point| point.every_ms) };
    Ok((point::fetch(&*store, &chain, Progress::METER)?, Some(repository)))
}

/// `ctl restore --end` and `ctl restore --go-live`.
fn without_backup(client: &Client, nodes: &dyn Nodes, args: &RestoreArgs) -> Result<Answer, CtlError> {
    let requests = [(args.end, Request::EndRestore(EndRestore { name: None })), (args.go_live, Request::GoLive)];
    let mut state = RestoreState::default();
    for (_, request) in requests.iter().filter(|(is_given, _)| *is_given) {
        if let Reply::State(new) = nodes.ask(request, client.timeout)? {
            state = new;
        }
    }
    Ok(Answer::new(summary::without_backup(&state, args.end), json!(state)))
}
