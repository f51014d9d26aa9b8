//! `ctl rewind`: prints a plan, asks for confirmation, and then rewinds exactly the agents in the plan.
//!
//! The plan names each agent's newest change, so that a rewind undoes no change that has happened since.

use std::io::{BufReader, IsTerminal as _, Seek as _, Write as _};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use dist_agent_api::bodies::{ChangedQuery, Rewind, RewindOutcome, RewindPlan, RewindQuery, RewindResult};
use dist_agent_api::{Code, routes};
use dist_agent_dev::table::escape_controls;
use serde_json::json;
use tempfile::SpooledTempFile;

use super::{Answer, Client, CtlError, changes, confirmation, print_item};
use crate::arguments::{Output, RewindArgs};
use crate::status_line::StatusLine;

const CONCURRENT_REQUESTS: usize = 32;

/// The number of agents whose answers are in memory at the same time.
const PAGE_AGENTS: u32 = 256;

/// A larger list of planned agents moves to a temporary file.
const MAX_PLAN_MEMORY: usize = 8 << 20;

/// The pause between two requests for a rewind that is still running.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const MONEY: &str = "A rewind itself recalls no effect, and sends none again, so it can create or destroy money.";

/// An agent's key, and the id of its newest change.
type Planned = (String, u64);

struct Run<'a> {
    client: &'a Client,
    args: &'a RewindArgs,
    output: Output,
    /// The time as the first answer has named it. Unlike `10m ago`, it does not move.
    to: String,
    /// A JSON value for each [`Planned`] agent.
    list: SpooledTempFile,
    planned: u64,
    revived: u64,
    ended: u64,
    with_effects: u64,
    not_selected: u64,
    skipped: u64,
    rewound: u64,
    /// The time of the newest planned change, and the time before the first rewind. Such texts sort like times.
    last_change: Option<String>,
    before_first_rewind: Option<String>,
    status: StatusLine,
}

pub(super) fn run(client: &Client, args: &RewindArgs, output: Output) -> Result<Answer, CtlError> {
    client.reach_in_time()?;
    let mut run = Run {
        client,
        args,
        output,
        to: args.to.clone(),
        list: SpooledTempFile::new(MAX_PLAN_MEMORY),
        planned: 0,
        revived: 0,
        ended: 0,
        with_effects: 0,
        not_selected: 0,
        skipped: 0,
        rewound: 0,
        last_change: None,
        before_first_rewind: None,
        status: StatusLine::new(),
    };
    run.plan().map_err(|error| match error {
        // A closed pipe would otherwise count as a success.
        CtlError::Print(error) if !args.dry_run => nothing_rewound(&format!("the plan cannot be printed: {error}")),
        error => error,
    })?;
    if args.dry_run || run.planned == 0 {
        return Ok(run.result(None));
    }
    if !args.yes {
        run.confirm()?;
    }
    let stopped = run.apply().err();
    Ok(run.result(stopped))
}

impl Run<'_> {
    fn plan(&mut self) -> Result<(), CtlError> {
        match &self.args.key {
            Some(key) => {
                let plan = self.plan_one(key)?;
                self.to.clone_from(&plan.to);
                self.add(&plan)?;
            }
            None => self.plan_all()?,
        }
        self.status.clear();
        if self.output == Output::Table {
            print_item(self.output, &(), || self.summary())?;
        }
        Ok(())
    }

    fn plan_all(&mut self) -> Result<(), CtlError> {
        let (RewindArgs { quota, module, .. }, mut cursor) = (self.args, None);
        loop {
            let query = ChangedQuery { since: self.to.clone(), cursor, limit: Some(PAGE_AGENTS) };
            let page = self.client.ask_with_retries(&routes::CHANGED.at(&[quota, module]).query(&query))?;
            (self.to, cursor) = (page.since, page.next);
            for (key, plan) in concurrently(&page.keys, |key| self.plan_one(key)) {
                match plan {
                    Ok(plan) => self.add(&plan)?,
                    Err(error) if is_about_one_agent(&error) => self.skip(key, &error.to_string())?,
                    Err(error) => return Err(error),
                }
            }
            if cursor.is_none() {
                return Ok(());
            }
            if self.status.is_due() {
                self.status.draw(&format!("examined {}", agents(self.planned + self.skipped + self.not_selected)));
            }
        }
    }

    fn plan_one(&self, key: &str) -> Result<RewindPlan, CtlError> {
        let RewindArgs { quota, module, command, cause, .. } = self.args;
        let query = RewindQuery { to: self.to.clone(), command: command.clone(), cause: cause.clone() };
        self.client.ask_with_retries(&routes::REWIND_PLAN.at(&[quota, module, key]).query(&query))
    }

    /// Prints the plan of one agent, and adds the agent to the list unless it is skipped.
    fn add(&mut self, plan: &RewindPlan) -> Result<(), CtlError> {
        let Some(newest) = plan.newest else {
            self.not_selected += 1;
            return Ok(());
        };
        let (sent, received) = (plan.effects_sent, plan.effects_received);
        let effects = (sent + received > 0).then(|| format!("it has sent {sent} and received {received} effects"));
        self.with_effects += u64::from(effects.is_some());
        if let Some(effects) = effects.as_ref().filter(|_| !self.args.despite_effects) {
            return self.skip(&plan.key, effects);
        }
        self.status.clear();
        print_item(self.output, plan, || plan_text(plan, effects))?;
        self.planned += 1;
        self.revived += u64::from(!plan.exists && plan.will_exist);
        self.ended += u64::from(plan.exists && !plan.will_exist);
        self.last_change = self.last_change.take().max(plan.undone.first().map(|change| change.time.clone()));
        self.list.write_all(json!([plan.key, newest]).to_string().as_bytes()).map_err(list_failed)
    }

    fn skip(&mut self, key: &str, reason: &str) -> Result<(), CtlError> {
        self.skipped += 1;
        self.report(key, "skipped", reason)
    }

    fn report(&mut self, key: &str, outcome: &str, reason: &str) -> Result<(), CtlError> {
        self.status.clear();
        let text = || changes::block(&format!("{outcome} {key}: {reason}"), &[]);
        print_item(self.output, &json!({"key": key, "outcome": outcome, "reason": reason}), text)
    }

    fn summary(&self) -> String {
        let Self { to, args, skipped, .. } = self;
        let given = if *to == args.to { String::new() } else { format!(", given as {:?}", args.to) };
        let mut text = format!("Plan: rewind {} to {to} (UTC{given}), and skip {skipped}.\n", agents(self.planned));
        if self.revived + self.ended > 0 {
            text += &format!("This brings back {} that had ended, and ends {}.\n", agents(self.revived), self.ended);
        }
        if self.not_selected > 0 {
            text += &format!("No matching change needs to be undone in {}.\n", agents(self.not_selected));
        }
        match (self.with_effects, args.despite_effects) {
            (0, _) => text,
            (count, true) => format!("{text}WARNING: the plan includes {} with effects. {MONEY}\n", agents(count)),
            (_, false) => format!("{text}{MONEY}\nTo rewind agents with effects anyway, add --despite-effects.\n"),
        }
    }

    fn confirm(&self) -> Result<(), CtlError> {
        if !confirmation::is_possible() {
            return Err(CtlError::Input(format!(
                "nothing was rewound: to confirm, repeat this command with --to {} --yes",
                self.to
            )));
        }
        if self.output == Output::Json || !std::io::stdout().is_terminal() {
            eprint!("{}", self.summary());
        }
        let question = format!("Rewind {}?", agents(self.planned));
        if confirmation::ask(&question) { Ok(()) } else { Err(nothing_rewound("the answer was not yes")) }
    }

    fn apply(&mut self) -> Result<(), CtlError> {
        let mut list = std::mem::replace(&mut self.list, SpooledTempFile::new(0));
        list.rewind().map_err(list_failed)?;
        let mut list = serde_json::Deserializer::from_reader(BufReader::new(list)).into_iter::<Planned>().peekable();
        while list.peek().is_some() {
            let page: Vec<_> =
                list.by_ref().take(PAGE_AGENTS as usize).collect::<Result<_, _>>().map_err(list_failed)?;
            let mut first_error = Ok(());
            for ((key, _), result) in concurrently(&page, |planned| self.rewind_one(planned)) {
                first_error = first_error.and(self.count(key, result));
            }
            first_error?;
            if self.status.is_due() {
                self.status.draw(&format!("rewound {} of {}", self.rewound, agents(self.planned)));
            }
        }
        Ok(())
    }

    /// Rewinds an agent, and waits until the rewind has ended.
    fn rewind_one(&self, (key, newest): &Planned) -> Result<RewindResult, CtlError> {
        let rewind = Rewind { to: self.to.clone(), newest: *newest, despite_effects: self.args.despite_effects };
        let call = routes::REWIND.at(&[&self.args.quota, &self.args.module, key]).json(&rewind);
        loop {
            match self.client.ask_with_retries(&call)? {
                RewindResult { outcome: RewindOutcome::Running, .. } => std::thread::sleep(POLL_INTERVAL),
                result => return Ok(result),
            }
        }
    }

    fn count(&mut self, key: &str, result: Result<RewindResult, CtlError>) -> Result<(), CtlError> {
        match result.map(|result| (result.outcome, result.undo_to)) {
            Ok((RewindOutcome::Done | RewindOutcome::Running, undo_to)) => {
                self.rewound += 1;
                self.before_first_rewind = self.before_first_rewind.take().into_iter().chain(undo_to).min();
                Ok(())
            }
            Ok((RewindOutcome::Unchanged, _)) => self.skip(key, "its history no longer has the planned changes"),
            Ok((RewindOutcome::Changed, _)) => self.skip(key, "it has changed since the plan"),
            Ok((RewindOutcome::HasEffects, _)) => self.skip(key, "it has sent or received effects"),
            Err(error) if is_about_one_agent(&error) => self.skip(key, &error.to_string()),
            Err(error) => self.report(key, "unknown", "it may or may not be rewound").and(Err(error)),
        }
    }

    fn result(&self, stopped: Option<CtlError>) -> Answer {
        let Self { to, planned, skipped, rewound, args, .. } = self;
        let undo_to = self.before_first_rewind.as_ref().max(self.last_change.as_ref()).filter(|_| *rewound > 0);
        let mut text = format!("Rewound {} to {to} (UTC).\n", agents(*rewound));
        match undo_to {
            Some(time) => text += &format!("To undo this, run: {}\n", undo_command(args, time)),
            None if stopped.is_none() => text = "Nothing was changed.\n".to_owned(),
            None => {}
        }
        let failure = match stopped {
            Some(error) => Some(format!("{error}\nThe rewind is not finished: repeat this command with --to {to}")),
            None => (*skipped > 0 && !args.dry_run).then(|| format!("skipped {}: see above", agents(*skipped))),
        };
        let json = json!({"to": to, "planned": planned, "rewound": rewound, "skipped": skipped, "undo_to": undo_to});
        Answer { json, text, failure: failure.map(CtlError::Rewind) }
    }
}

fn plan_text(plan: &RewindPlan, effects: Option<String>) -> String {
    let mut lines = changes::state((plan.exists, plan.before.as_ref()), (plan.will_exist, plan.after.as_ref()));
    lines.extend(plan.missing.iter().map(|reason| format!("({reason})")));
    lines.extend(plan.undone.iter().map(|change| format!("undoes {}", changes::heading(change))));
    let more = plan.changes.saturating_sub(plan.undone.len() as u64);
    lines.extend((more > 0).then(|| format!("undoes {more} more, which `ctl history show` lists")));
    let warning = if plan.refire_timers == Some(false) { "WARNING: " } else { "" };
    lines.extend(plan.timer_note.iter().map(|note| format!("{warning}{note}")));
    lines.extend(effects.map(|effects| format!("WARNING: {effects}")));
    changes::block(&format!("rewind {}", plan.key), &lines)
}

/// Returns a line that is safe to paste into a shell, whatever the key is.
fn undo_command(RewindArgs { quota, module, key, .. }: &RewindArgs, time: &str) -> String {
    let flags = format!("--to {time}");
    let is_plain = |key: &str| key.chars().all(|character| character.is_alphanumeric() || "_-.@/:".contains(character));
    let Some(key) = key else { return format!("ctl rewind {quota} {module} {flags} --cause rewind") };
    let word = match key {
        _ if is_plain(key) => key.clone(),
        _ if escape_controls(key) == key.as_str() => format!("'{}'", key.replace('\'', r"'\''")),
        _ => format!("$'{}'", key.as_bytes().escape_ascii()),
    };
    match key.starts_with('-') {
        true => format!("ctl rewind {flags} -- {quota} {module} {word}"),
        false => format!("ctl rewind {quota} {module} {word} {flags}"),
    }
}

/// Whether the request has certainly failed, and requests for other agents may still succeed.
fn is_about_one_agent(error: &CtlError) -> bool {
    use Code::{AgentFailed, AgentNotFound, InvalidRequest, QuotaLimitReached, TooLarge, WrongState};
    let CtlError::Refused { code: Some(code), .. } = error else { return false };
    [AgentFailed, AgentNotFound, InvalidRequest, QuotaLimitReached, TooLarge, WrongState].contains(code)
}

/// Sends a request for each item, and returns the results in order. After an error that concerns all agents, no further
/// request is started.
fn concurrently<T: Sync, A: Send>(
    items: &[T],
    send: impl Fn(&T) -> Result<A, CtlError> + Sync,
) -> Vec<(&T, Result<A, CtlError>)> {
    let (next, (sender, results)) = (AtomicUsize::new(0), std::sync::mpsc::channel());
    let work = || {
        loop {
            let at = next.fetch_add(1, Relaxed);
            let Some(result) = items.get(at).map(&send) else { return };
            if result.as_ref().is_err_and(|error| !is_about_one_agent(error)) {
                next.store(items.len(), Relaxed);
            }
            // The receiver outlives the threads.
            let _ = sender.send((at, result));
        }
    };
    std::thread::scope(|scope| (0..items.len().min(CONCURRENT_REQUESTS)).for_each(|_| drop(scope.spawn(work))));
    let mut results = Vec::from_iter(results.try_iter());
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(at, result)| (&items[at], result)).collect()
}

fn agents(count: u64) -> String {
    crate::load::counted(count, "agent", "agents")
}

fn nothing_rewound(reason: &str) -> CtlError {
    CtlError::Rewind(format!("nothing was rewound, because {reason}"))
}

fn list_failed(error: impl std::fmt::Display) -> CtlError {
    CtlError::Rewind(format!("cannot keep the plan in a temporary file: {error}; set TMPDIR to a writable directory"))
}
