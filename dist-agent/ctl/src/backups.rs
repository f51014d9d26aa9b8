//! `ctl backups`: adds points to a repository, and lists and verifies them.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use dist_agent_api::time::{duration_in_words, time_text};
use dist_agent_backup::nodes::Nodes;
use dist_agent_backup::repository::{self, Added, Catalogue, Manifest, Name, Remover, Retention, Summary};
use dist_agent_backup::repository::{TakeOver, Wanted, failed};
use dist_agent_backup::saving;
use dist_agent_backup::store::{self, Store};
use dist_agent_core::agents::data_limit::Size;
use dist_agent_dev::signals;
use dist_agent_dev::table::for_terminal;
use serde_json::{Value, json};

use crate::arguments::{AddArgs, BackupsCommand, Keep, Output, RepositoryArgs};
use crate::backup::report::{self, Stored};
use crate::{Answer, Client, CtlError, print_item, table};

/// The pause after a failed point. It doubles with each further failure, up to the interval.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The largest step of the repository's clock for a point without a schedule.
const MAX_SINGLE_STEP: Duration = Duration::from_secs(600);

/// Up to this number, `--keep-all` with the unit `m` could mean months.
const MAX_LIKELY_MONTHS: u64 = 12;
/// Up to this number, `--keep-daily` with the unit `m` could mean months.
const MAX_DAILY_MONTHS: u64 = 1_200;

pub(super) fn run(client: &Client, command: &BackupsCommand, output: Output) -> Result<Answer, CtlError> {
    let open = |location: &RepositoryArgs| store::open(location.repository.expose()).map_err(failed);
    match command {
        BackupsCommand::Run { point, every, keep_all, keep_daily } => {
            let store = open(&point.location)?;
            // The first process of a container ignores SIGTERM unless it has a handler.
            signals::before_end(|| std::process::exit(0)).map_err(failed)?;
            let job = Job { client, store: &*store, args: point, cluster: None };
            let retention = retention(*keep_all, *keep_daily);
            eprintln!("{}", for_terminal(&rule_in_words(&*store, *every, &retention)));
            job.repeat(*every, retention, output)
        }
        BackupsCommand::Add { point, full, take_over, force } => {
            let take_over = match (*take_over, *force) {
                (false, _) => TakeOver::Never,
                (true, false) => TakeOver::IfFilled,
                (true, true) => TakeOver::Always,
            };
            let store = open(&point.location)?;
            let mut job = Job { client, store: &*store, args: point, cluster: None };
            let (full, full_every) = (*full, point.full_every);
            job.add_point(Wanted { full, full_every, max_step: MAX_SINGLE_STEP, take_over, every: None })
        }
        BackupsCommand::List(location) => list(&*open(location)?),
        BackupsCommand::Verify { location, point } => {
            let store = open(location)?;
            let point = point.as_deref().map(|given| repository::resolve(&*store, given)).transpose()?;
            verify(&*store, point)
        }
        BackupsCommand::EndSchedule(location) => {
            // The job has reported the full location. But the exact text comes first, because it may be an older one.
            report::end_schedule(client, location.repository.expose()).or_else(|error| match open(location) {
                Ok(store) if matches!(error, CtlError::Refused { .. }) => {
                    report::end_schedule(client, &store.to_string())
                }
                _ => Err(error),
            })
        }
    }
}

/// Fails if a time could mean months. The job then still adds points, because no backups would be the worse outcome.
fn retention(all: Keep, daily: Keep) -> Result<Retention, String> {
    let slip = |flag, keep: Keep, max| keep.minutes_or_months.filter(|count| *count <= max).map(|count| (flag, count));
    match slip("--keep-daily", daily, MAX_DAILY_MONTHS).or(slip("--keep-all", all, MAX_LIKELY_MONTHS)) {
        Some((flag, count)) => {
            Err(format!("`{flag} {count}m` could mean months or minutes: write {}d, or {count}min", count * 30))
        }
        None => Ok(Retention { all: all.time, daily: daily.time }),
    }
}

fn rule_in_words(store: &dyn Store, every: Duration, retention: &Result<Retention, String>) -> String {
    let kept = match retention {
        Ok(Retention { all, daily }) => {
            let (all, daily) = (duration_in_words(*all), duration_in_words(*daily));
            format!("keeping all points for {all}, and one of each day for {daily}")
        }
        Err(slip) => format!("removing none, because {slip}"),
    };
    format!("adding a point every {} to {}; {kept}", duration_in_words(every), store.in_words())
}

struct Job<'a> {
    client: &'a Client,
    store: &'a dyn Store,
    args: &'a AddArgs,
    /// The id of the cluster that has taken the last checkpoint.
    cluster: Option<String>,
}

impl Job<'_> {
    fn repeat(mut self, every: Duration, retention: Result<Retention, String>, output: Output) -> ! {
        let full_every = self.args.full_every;
        let wanted =
            Wanted { full: false, full_every, max_step: every * 2, take_over: TakeOver::Never, every: Some(every) };
        let (mut remover, mut retry_pause) = (retention.map(Remover::new), Duration::ZERO);
        let warn = |what: &str, error: CtlError| eprintln!("{what}: {}", for_terminal(&error.to_string()));
        let mut failed_removals = 0;
        loop {
            let began = Instant::now();
            report::schedule(self.client, &self.store.to_string(), every, failed_removals);
            let next = match self.add_point(wanted) {
                Ok(Answer { json, text, failure }) => {
                    let printed = print_item(output, &json, || text);
                    if let Some(error) = failure.or(printed.err()) {
                        warn("warning", error);
                    }
                    retry_pause = Duration::ZERO;
                    began + every
                }
                Err(error) => {
                    retry_pause = every.min(FIRST_RETRY_PAUSE.max(retry_pause * 2));
                    warn(&format!("the point has failed, and is retried in {retry_pause:?}"), error);
                    Instant::now() + retry_pause
                }
            };
            // Also after a failure, so that a shorter retention can make room in a full store.
            let remove = |cluster: String| remover.as_mut().map_err(failed)?.remove_if_owner(self.store, &cluster);
            match self.cluster.take().map(remove) {
                None => {}
                Some(Ok(removed)) => {
                    failed_removals = 0;
                    if removed > 0 {
                        eprintln!("old points removed: {removed}");
                    }
                }
                Some(Err(error)) => {
                    failed_removals += 1;
                    warn("old points stay until a later removal succeeds", error.into());
                }
            }
            thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    }

    fn add_point(&mut self, wanted: Wanted) -> Result<Answer, CtlError> {
        let (client, store, args) = (self.client, self.store, self.args);
        let add = |nodes: &dyn Nodes| saving::add_point(nodes, store, (wanted, &args.without), &mut self.cluster);
        let Added { manifest, not_restorable } = client.with_nodes(add)?;
        let Summary { name, base, moment, millis, every_ms, .. } = manifest.summary;
        let is_take_over = wanted.take_over != TakeOver::Never;
        if is_take_over {
            report::expect_job(client, &store.to_string(), every_ms);
        }
        let stored = Stored { moment: Some(moment), is_full: base.is_none(), unsaved_agents: not_restorable.len() };
        report::stored(client, &store.to_string(), stored);
        let (size, took) = (Size(manifest.layer.bytes), Duration::from_millis(millis));
        let mut text = format!("added {name} as of {}: {}, {size} in {took:?}\n", time_text(moment), kind(&manifest));
        if is_take_over {
            text +=
                &format!("further points need the job: if it was lost too, start `ctl backups run {store}` again\n");
        }
        let failure = (!not_restorable.is_empty()).then(|| CtlError::NotRestorable(not_restorable.join("; ")));
        Ok(Answer { json: row(&manifest), text, failure })
    }
}

fn kind(manifest: &Manifest) -> &'static str {
    if manifest.summary.base.is_none() { "full" } else { "changes" }
}

fn row(manifest: &Manifest) -> Value {
    let Summary { name, cluster, moment, millis, .. } = &manifest.summary;
    json!({
        "point": name, "moment": time_text(*moment), "kind": kind(manifest), "bytes": manifest.layer.bytes,
        "seconds": Duration::from_millis(*millis).as_secs_f64(), "cluster": cluster,
    })
}

fn list(store: &dyn Store) -> Result<Answer, CtlError> {
    let (catalogue, mut rows) = (Catalogue::read(store)?, Vec::new());
    // In a bucket, a mistyped prefix looks like an empty repository.
    if catalogue.points.is_empty() && catalogue.unfinished.is_empty() {
        return Err(repository::no_points(store).into());
    }
    let stored = store.list(repository::DATA).map_err(failed)?;
    let is_missing = |name: &String| stored.binary_search_by(|object| object.name.cmp(name)).is_err();
    let mut complete = BTreeSet::<Name>::new();
    for &name in &catalogue.points {
        let mut point = match Manifest::read(store, name)? {
            Ok(manifest) => {
                let mut point = row(&manifest);
                if let Some(object) = manifest.layer.objects().find(is_missing) {
                    point["problem"] = json!(format!("{object} is missing"));
                } else if let Some(base) = manifest.summary.base.filter(|base| !complete.contains(base)) {
                    point["problem"] = json!(format!("it builds on the incomplete point {base}"));
                } else {
                    complete.insert(name);
                }
                point
            }
            Err(damage) => json!({"point": name, "problem": damage}),
        };
        if catalogue.is_damaged(name) && point["problem"].is_null() {
            point["problem"] = json!("its chain has failed a check");
        }
        rows.push(point);
    }
    let json = json!({"points": rows, "unfinished": catalogue.unfinished});
    let mut text = if catalogue.points.is_empty() {
        format!("{store} has no points\n")
    } else {
        table::of_json(&json["points"], &["point", "moment", "kind", "bytes", "cluster", "problem"])
            + "the data was not read: `ctl backups verify` checks it for damage\n"
    };
    for name in &catalogue.unfinished {
        text += &format!("running or interrupted: {}\n", name.folder());
    }
    Ok(Answer::new(text, json))
}

fn verify(store: &dyn Store, point: Option<Name>) -> Result<Answer, CtlError> {
    let verified = repository::verify(store, point)?;
    let intact = verified.intact.len();
    let mut text = format!("{intact} of {} points are intact\n", intact + verified.not_restorable.len());
    if let Some(newest) = verified.intact.last() {
        text += &format!("the newest intact point is {newest}\n");
    }
    let failure = (!verified.damage.is_empty()).then(|| CtlError::NotRestorable(verified.damage.join("\n")));
    Ok(Answer { json: json!(verified), text, failure })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(subcommand)]
        command: BackupsCommand,
    }

    fn rule(flags: &str) -> String {
        let line = Line::parse_from(["backups", "run", "folder"].into_iter().chain(flags.split_whitespace()));
        let BackupsCommand::Run { every, keep_all, keep_daily, .. } = line.command else { unreachable!() };
        rule_in_words(&store::Memory::default(), every, &retention(keep_all, keep_daily))
    }

    #[test]
    fn a_time_that_could_mean_months_removes_no_point() {
        for (flags, end) in [
            ("", "keeping all points for 1 day, and one of each day for 30 days"),
            ("--keep-all 30m --keep-daily 6min", "for 30 minutes, and one of each day for 6 minutes"),
            ("--keep-daily 6m", "none, because `--keep-daily 6m` could mean months or minutes: write 180d, or 6min"),
            ("--keep-all 1s --keep-daily 24m", "write 720d, or 24min"),
            ("--keep-all 1m", "`--keep-all 1m` could mean months or minutes: write 30d, or 1min"),
        ] {
            assert!(
                rule(flags).starts_with("adding a point every 5 minutes to ") && rule(flags).ends_with(end),
                "{flags}"
            );
        }
    }
}
