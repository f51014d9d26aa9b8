//! The routes that switch histories on, read them, and rewind agents. Each request rewinds one agent, so a node keeps
//! no plan, and the client can continue on any node.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    CAUSES, ChangedAgents, ChangedQuery, HistoryPage, HistorySetting, HistorySettings, HistorySize, HistoryUsage,
    HistoryUsageQuery, KeepHistory, KeepHistoryQuery, PageQuery, Rewind, RewindOutcome, RewindPlan, RewindQuery,
    RewindResult,
};
use dist_agent_api::duration::{OFF, history_duration};
use dist_agent_api::time::{duration_text, rfc3339};
use dist_agent_core::agents::Histories;
use dist_agent_core::agents::history::{ALL_MODULES, Change, MAX_PAGE, Plan, Setting};
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::history::{Cause, Rewound};
use dist_agent_json::changes::{ChangeWriter, cause_name};
use raft_kv::run_blocking;
use rafted_value::LogTime;

use super::{Shared, codec};
use crate::node::http::answer::Answer;
use crate::node::http::request::{AgentPath, ApiPath, ApiQuery, Options, Page, from_json, time};

/// The number of changes in a page if the request has no `limit`. Each change contains two states.
const DEFAULT_CHANGES: u32 = 100;

/// A finished rewind is looked up among this many of the agent's newest changes.
const CHANGES_AFTER_REWIND: u32 = 4;

/// A plan names at most this many timers that stay fired, and searches at most this many pages of changes for them.
const MAX_NAMED_TIMERS: usize = 20;
const MAX_TIMER_PAGES: usize = 20;

pub(in crate::node::http) async fn settings(
    State(shared): State<Shared>,
    options: Options,
) -> Result<Answer<HistorySettings>, ApiError> {
    let settings = shared.serving()?.agents.history_settings(options.timeout()).await?;
    let row = |Setting { module, keep, earliest, .. }| HistorySetting {
        module,
        keep: if keep.is_zero() { OFF.to_owned() } else { duration_text(keep) },
        earliest: earliest.map(rfc3339),
    };
    Answer::json(&HistorySettings { modules: settings.into_iter().map(row).collect() })
}

pub(in crate::node::http) async fn usage(
    State(shared): State<Shared>,
    ApiQuery(asked): ApiQuery<HistoryUsageQuery>,
    options: Options,
) -> Result<Answer<HistoryUsage>, ApiError> {
    let mut usage = Histories::new(&shared.serving()?.agents).history_usage(options.timeout()).await?;
    usage.retain(|((quota, _), _)| asked.quota.as_ref().is_none_or(|asked| asked == quota));
    let bytes = usage.iter().map(|(_, bytes)| bytes).sum();
    let rows = usage.into_iter().map(|((quota, module), bytes)| HistorySize { quota, module, bytes });
    Answer::json(&HistoryUsage { histories: rows.take(MAX_PAGE as usize).collect(), bytes })
}

pub(in crate::node::http) async fn keep(
    State(shared): State<Shared>,
    ApiPath(module): ApiPath<String>,
    ApiQuery(asked): ApiQuery<KeepHistoryQuery>,
    options: Options,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let agents = &shared.serving()?.agents;
    let KeepHistory { keep } = from_json(&options.json(body).await?)?;
    let keep = history_duration(&keep).map_err(ApiError::invalid)?;
    if !asked.shorten {
        let settings = agents.history_settings(options.timeout()).await?;
        let applies =
            [module.as_str(), ALL_MODULES].into_iter().find_map(|name| settings.iter().find(|one| one.module == name));
        if let Some(before) = applies.map(|setting| setting.keep).filter(|before| keep < *before) {
            let message = format!(
                "the history of {module:?} is kept for {}, so this request would delete changes: to confirm, add \
                 ?shorten=true, or use `ctl history keep` of this release with --yes",
                duration_text(before)
            );
            return Err(ApiError::new(Code::WrongState, message));
        }
    }
    agents.keep_history(&module, keep, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(in crate::node::http) async fn read(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(asked): ApiQuery<PageQuery>,
    options: Options,
) -> Result<Answer<HistoryPage>, ApiError> {
    let (serving, id) = (shared.serving()?, id?);
    codec(&shared, id.module())?;
    let before = asked.cursor.map(|cursor| cursor.parse()).transpose().map_err(|_| ApiError::wrong_cursor())?;
    let limit = Page::new(None, asked.limit.or(Some(DEFAULT_CHANGES))).limit()?;
    let page = serving.agents.history(&id, before, limit, options.timeout()).await?;
    let convert = move || {
        let mut writer = ChangeWriter::new(&shared.codecs, id.module());
        Answer::json(&HistoryPage {
            changes: page.changes.iter().map(|change| writer.change(change)).collect(),
            next: page.next.map(|id| id.to_string()),
            earliest: page.earliest.map(rfc3339),
        })
    };
    run_blocking(convert).await
}

pub(in crate::node::http) async fn changed(
    State(shared): State<Shared>,
    ApiPath((quota, module)): ApiPath<(String, String)>,
    ApiQuery(asked): ApiQuery<ChangedQuery>,
    options: Options,
) -> Result<Answer<ChangedAgents>, ApiError> {
    let (serving, since, limit) = (shared.serving()?, time(&asked.since)?, Page::new(None, asked.limit).limit()?);
    codec(&shared, &module)?;
    let cursor =
        asked.cursor.map(|cursor| URL_SAFE_NO_PAD.decode(cursor)).transpose().map_err(|_| ApiError::wrong_cursor())?;
    let (ids, next) =
        Histories::new(&serving.agents).changed_since(&quota, &module, since, cursor, limit, options.timeout()).await?;
    let keys = ids.iter().map(|id| id.key().to_owned()).collect();
    Answer::json(&ChangedAgents { keys, next: next.map(|next| URL_SAFE_NO_PAD.encode(next)), since: rfc3339(since) })
}

pub(in crate::node::http) async fn plan(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(asked): ApiQuery<RewindQuery>,
    options: Options,
) -> Result<Answer<RewindPlan>, ApiError> {
    let (serving, id, to) = (shared.serving()?, id?, time(&asked.to)?);
    check_filter(&shared, id.module(), &asked)?;
    let mut plan = Histories::new(&serving.agents).plan_rewind(&id, to, options.timeout()).await?;
    if !is_selected(&shared, &id, &plan, (to, &asked), &options).await? {
        plan = Plan { then: plan.now.clone(), now: plan.now, ..Plan::default() };
    }
    let refires = Histories::new(&serving.agents).refires(id.module(), &plan);
    let timer_note = if refires { refiring_note(&plan) } else { fired_note(&shared, &id, to, &options).await? };
    let refire_timers = Some(refires);
    let convert = move || {
        let plan = ChangeWriter::new(&shared.codecs, id.module()).plan(&plan);
        Answer::json(&RewindPlan { to: rfc3339(to), key: id.key().to_owned(), refire_timers, timer_note, ..plan })
    };
    run_blocking(convert).await
}

fn refiring_note(plan: &Plan) -> Option<String> {
    let subject = match plan.undoes_timer() {
        Some(false) => return None,
        Some(true) => "a timer that has fired",
        None => "if a timer has fired among these changes, it",
    };
    Some(format!("{subject} comes back if it was set at that time, and fires again"))
}

/// Names the timers that have fired since `to`, for a rewind that leaves them fired.
async fn fired_note(shared: &Shared, id: &AgentId, to: LogTime, options: &Options) -> Result<Option<String>, ApiError> {
    let (mut names, mut before, mut pages) = (BTreeSet::new(), Some(u64::MAX), 0);
    while before.is_some() && names.len() <= MAX_NAMED_TIMERS && pages < MAX_TIMER_PAGES {
        let page = shared.serving()?.agents.history(id, before, MAX_PAGE, options.timeout()).await?;
        (before, pages) = (page.next.filter(|_| page.changes.iter().all(|change| change.time > to)), pages + 1);
        for change in page.changes.into_iter().filter(|change| change.time > to && change.cause == Cause::Timer) {
            let fired = change.timers.into_iter().filter(|timer| timer.before.is_some_and(|due| due <= change.time));
            names.extend(fired.map(|timer| timer.name));
        }
    }
    let name = |name: &String| if name.is_empty() { "the timeout".to_owned() } else { format!("{name:?}") };
    let mut shown = Vec::from_iter(names.iter().take(MAX_NAMED_TIMERS).map(name));
    if before.is_some() || names.len() > MAX_NAMED_TIMERS {
        shown.push("any further ones in `ctl history show`".to_owned());
    }
    Ok((!shown.is_empty()).then(|| {
        format!(
            "these timers stay fired, because the agent has sent effects: {}. A repeating timer continues, but you \
             must set the others again, or a reservation never expires",
            shown.join(", ")
        )
    }))
}

/// Refuses a misspelled filter, which would otherwise suggest that no agent is damaged.
fn check_filter(shared: &Shared, module: &str, asked: &RewindQuery) -> Result<(), ApiError> {
    let names = codec(shared, module)?.command_names();
    if let Some(name) = asked.command.as_deref().filter(|name| !names.is_empty() && !names.contains(name)) {
        let message = format!("the module {module:?} has no command {name:?}: use one of {}", names.join(", "));
        return Err(ApiError::new(Code::NotFound, message));
    }
    match asked.cause.as_deref().filter(|cause| !CAUSES.contains(cause)) {
        Some(cause) => Err(ApiError::invalid(format!("{cause:?} is not a cause: use one of {}", CAUSES.join(", ")))),
        None => Ok(()),
    }
}

/// Whether a change since `to` matches the filter. Changes that a rewind has undone do not count. Otherwise, repeating
/// an interrupted repair would discard the new writes of the agents that are already repaired.
async fn is_selected(
    shared: &Shared,
    id: &AgentId,
    plan: &Plan,
    (to, asked): (LogTime, &RewindQuery),
    options: &Options,
) -> Result<bool, ApiError> {
    let writer = ChangeWriter::new(&shared.codecs, id.module());
    let (mut undone_after, mut unreadable) = (None, None);
    let mut examine = |change: &Change| {
        if undone_after.is_some_and(|time: LogTime| change.time > time.max(to)) {
            return ControlFlow::Continue(());
        }
        if change.time <= to || change.cause == Cause::Rewind(to) {
            return ControlFlow::Break(false);
        }
        if let Cause::Rewind(time) = change.cause {
            undone_after = Some(time);
        }
        if asked.cause.as_ref().is_none_or(|cause| cause == cause_name(change.cause)) {
            let Some(wanted) = &asked.command else { return ControlFlow::Break(true) };
            match change.command.as_ref().map(|command| writer.method(command)) {
                Some(Some(name)) if name == *wanted => return ControlFlow::Break(true),
                Some(None) => unreadable = Some(change.time),
                _ => {}
            }
        }
        ControlFlow::Continue(())
    };
    let mut found = plan.undone.iter().try_for_each(&mut examine);
    let mut before = plan.undone.last().map(|last| last.id).filter(|_| plan.changes > plan.undone.len() as u64);
    while found.is_continue() && before.is_some() {
        let page = shared.serving()?.agents.history(id, before, DEFAULT_CHANGES, options.timeout()).await?;
        (found, before) = (page.changes.iter().try_for_each(&mut examine), page.next);
    }
    match (found, unreadable.map(rfc3339)) {
        (ControlFlow::Break(true), _) => Ok(true),
        (_, None) => Ok(false),
        (_, Some(time)) => Err(ApiError::new(
            Code::WrongState,
            format!("the name of its command at {time} cannot be read: look at its history, and use no filter"),
        )),
    }
}

pub(in crate::node::http) async fn rewind(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
    body: Body,
) -> Result<Answer<RewindResult>, ApiError> {
    let (serving, id) = (shared.serving()?, id?);
    codec(&shared, id.module())?;
    let Rewind { to: given, newest, despite_effects } = from_json(&options.json(body).await?)?;
    let to = time(&given)?;
    if given.to_ascii_lowercase().contains("ago") {
        return Err(ApiError::invalid(format!("the time {given:?} has moved since the plan: send the plan's `to`")));
    }
    let outcome =
        match Histories::new(&serving.agents).rewind(&id, to, newest, despite_effects, options.timeout()).await? {
            Rewound::Done => RewindOutcome::Done,
            Rewound::Running => RewindOutcome::Running,
            Rewound::Unchanged => RewindOutcome::Unchanged,
            Rewound::Changed => RewindOutcome::Changed,
            Rewound::HasEffects => RewindOutcome::HasEffects,
        };
    let mut undo_to = None;
    if outcome == RewindOutcome::Done {
        // The rewind has happened, so a failure of this read must not fail the request.
        let page = serving.agents.history(&id, None, CHANGES_AFTER_REWIND, options.timeout()).await.unwrap_or_default();
        let rewind = page.changes.iter().rfind(|change| change.id > newest && change.cause == Cause::Rewind(to));
        undo_to = rewind.map(|change| rfc3339(LogTime::from_millis(change.time.as_millis().saturating_sub(1))));
    }
    Answer::json(&RewindResult { outcome, undo_to })
}
