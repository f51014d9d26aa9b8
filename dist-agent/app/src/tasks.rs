//! Runs *tasks*, the program's async functions for slow work. Each task is a private sink of the same name. So it runs
//! after the commit and at least once, and its result is stored once, as the sink's answer.
//!
//! ```text
//!   delivery --> attempt --result--------------------------------> `then`
//!                 ^   |  '--refusal, timeout, too many failures--> `or_else`, or a dead letter
//!                 '---' exception, or death of the runner
//! ```
//!
//! All attempts happen within one call of the sink. The retries of sinks would not fit: they never end, and they are
//! throttled for all agents together.

mod requests;
mod isolation;
mod link;
mod messages;

use std::sync::Arc;
use std::time::Duration;

use dist_agent_core::agents::Inspector;
use dist_agent_core::state_machine::local_state::failures::Trace;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::{Agents, AgentsConfig, Caller, Delivery, Failure, NotDelivered, SinkAnswer};
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use self::isolation::{MAX_DEATHS, Runners, StartRunner};
use self::link::TaskRunner;
use self::messages::{End, Event, MAX_HTTP_REQUESTS, Request, ToRunner};
use crate::manifest::Manifest;
use crate::pool::Pool;
use crate::stored::AGENT_ENDED;
use crate::task_api::{HttpRequest, TaskApi, TaskClient};
use crate::task_call::TaskCall;

#[cfg(feature = "test-runner")]
pub use self::link::simulated::SimulatedRunner;

/// The default time for all attempts of a task together.
const PATIENCE: Duration = Duration::from_secs(600);
/// A task times out this long before its sink does, because the sink's timeout would start the task again.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);
/// The pauses after the first and the second exception. The third exception is final.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];

/// Adds a sink for each task of the program, and starts their runner in the background.
pub fn register(pool: &Arc<Pool>, registry: &mut Registry) -> Result<(), String> {
    let weak = Arc::downgrade(pool);
    add_sinks(pool, registry, Box::new(move || TaskRunner::start(weak.clone())))
}

/// Like [`register`], with runners that are not processes. Call this within the node's runtime.
#[cfg(feature = "test-runner")]
pub fn register_simulated(pool: &Pool, registry: &mut Registry, start: SimulatedRunner) -> Result<(), String> {
    add_sinks(pool, registry, Box::new(move || Ok(TaskRunner::simulated(start.clone()))))
}

fn add_sinks(pool: &Pool, registry: &mut Registry, start_runner: StartRunner) -> Result<(), String> {
    let tasks = &pool.manifest().tasks;
    if tasks.is_empty() {
        return Ok(());
    }
    let runners = Arc::new(Runners::start(start_runner)?);
    for task in tasks {
        let (name, parts) = (task.name.as_str(), (runners.clone(), pool.task_api.clone()));
        if registry.sink_names().contains(&name) {
            return Err(format!("the task {name:?} has the name of a sink or of another task: rename one of them"));
        }
        let own_name = name.to_owned();
        registry
            .sink_fn(name, PATIENCE, move |agents, delivery| run(parts.clone(), own_name.clone(), agents, delivery))
            .map_err(|error| format!("rename the task {name:?}: {error}"))?;
    }
    Ok(())
}

/// Raises the default concurrency of the tasks' sinks, because tasks mostly wait. Call this after applying the flags.
pub fn configure(manifest: &Manifest, config: AgentsConfig) -> AgentsConfig {
    manifest.tasks.iter().fold(config, |config, task| config.with_slow_sink(&task.name))
}

async fn run(
    (runners, api): (Arc<Runners>, TaskApi),
    name: String,
    agents: Agents,
    delivery: Delivery,
) -> Result<SinkAnswer, NotDelivered> {
    let call = TaskCall::parse(&delivery.payload).map_err(NotDelivered::Never)?;
    let patience = agents.registry().sink_patience(&name).unwrap_or(PATIENCE);
    let task = Task { runners: &runners, api: &api, agents: &agents, name: &name, delivery: &delivery, call: &call };
    task.check_then()?;
    let result = match tokio::time::timeout(patience.saturating_sub(TIMEOUT_MARGIN), task.attempts()).await {
        Ok(Ok(result)) => result,
        Ok(Err(NoOutcome::Unable(reason))) => return Err(NotDelivered::Later(reason)),
        Ok(Err(NoOutcome::InvalidResult(reason))) => {
            return Ok(SinkAnswer::failed(format!("the task has succeeded, but its result is not valid: {reason}")));
        }
        Err(_) => {
            task.count("timeout");
            let reason = format!("the task took longer than {patience:?}: allow more with --sink-patience {name}=TIME");
            tracing::warn!(agent = delivery.sender.as_stored(), "{reason}");
            // The sink's own timeout is too near to wait for this.
            let (agents, id) = (agents.clone(), delivery.sender.clone());
            let trace = Trace { method: name.clone(), exception: reason.clone(), traceback: String::new() };
            tokio::spawn(async move { Inspector::new(&agents).record_task_failure(&id, trace).await });
            Err(Failure::Other(reason))
        }
    };
    if matches!(&result, Err(Failure::Refused(refusal)) if refusal == AGENT_ENDED) {
        return Ok(SinkAnswer::done());
    }
    Ok(match call.answer(result.as_deref().map_err(Failure::clone)) {
        Ok(Some((version, command))) => {
            // If the agent has ended, only a failure needs an operator.
            let answer = SinkAnswer::encoded(delivery.sender.module(), version, command);
            if result.is_ok() { answer.if_exists() } else { answer }
        }
        Ok(None) => SinkAnswer::done(),
        // The task may have done a part of its work, so it keeps its id.
        Err(reason) => SinkAnswer::failed(reason),
    })
}

/// The reason why neither `then` nor `or_else` runs.
enum NoOutcome {
    /// This node cannot run the task at present.
    Unable(String),
    /// The task has succeeded, but `then` cannot get its result.
    InvalidResult(String),
}

/// One delivery to a task's sink.
struct Task<'a> {
    runners: &'a Runners,
    api: &'a TaskApi,
    agents: &'a Agents,
    name: &'a str,
    delivery: &'a Delivery,
    call: &'a TaskCall,
}

impl Task<'_> {
    /// Lets the task wait if its `then` is missing in this release of the program. The result could not be stored, so
    /// the work would be repeated until the next deployment.
    fn check_then(&self) -> Result<(), NotDelivered> {
        let (registry, id) = (self.agents.registry(), &self.delivery.sender);
        let then = self.call.answer(Ok("null")).map_err(NotDelivered::Never)?;
        let Some(((version, command), module)) = then.zip(registry.module(id.module())) else { return Ok(()) };
        if version < module.oldest() {
            return Err(NotDelivered::Later(format!(
                "the task's `then` has version {version}, and this app reads none before {}: run the app that still \
                 has the marks",
                module.oldest()
            )));
        }
        module
            .check_caller(id, (version, command.as_slice()), &Caller::Sink(self.name.to_owned()), &registry.http_sinks)
            .map_err(|error| NotDelivered::Later(error.to_string()))
    }

    /// Returns the task's final result.
    async fn attempts(&self) -> Result<Result<String, Failure<String>>, NoOutcome> {
        let (mut pauses, mut deaths) = (RETRY_PAUSES.into_iter(), 0);
        loop {
            match self.attempt(deaths).await.map_err(NoOutcome::Unable)? {
                Some(End::Done(result)) => {
                    self.count("done");
                    return Ok(Ok(result));
                }
                Some(End::Refused(refusal)) => {
                    self.count("refused");
                    return Ok(Err(Failure::Refused(refusal)));
                }
                Some(End::Unable(reason)) => return Err(NoOutcome::Unable(reason)),
                Some(End::Failed { message, traceback, is_final, is_done }) => {
                    self.count("failed");
                    // An exception may quote a caller's text, which must not look like a line of the log.
                    let details = traceback.trim_end().replace(['\n', '\r'], "\n    ");
                    let (name, agent) = (self.name, self.delivery.sender.as_stored());
                    tracing::error!("the task `{name}` has failed for the agent {agent:?}:\n    {details}");
                    self.record_failure(&message, traceback).await;
                    if is_done {
                        return Err(NoOutcome::InvalidResult(message));
                    }
                    let Some(pause) = pauses.next().filter(|_| !is_final) else {
                        return Ok(Err(Failure::Other(message)));
                    };
                    tokio::time::sleep(pause).await;
                }
                None => {
                    self.count("died");
                    deaths += 1;
                    if deaths == MAX_DEATHS {
                        let reason = format!("the runner has died {deaths} times during this task: see the node's log");
                        self.record_failure(&reason, String::new()).await;
                        return Ok(Err(Failure::Other(reason)));
                    }
                }
            }
        }
    }

    /// Runs the task once, and serves its requests. Returns `None` if the runner has died.
    async fn attempt(&self, deaths: u32) -> Result<Option<End>, String> {
        let (runner, _permit) = self.runners.choose(deaths).await?;
        let mut attempt = runner.begin().await?;
        let Delivery { id, sender, .. } = self.delivery;
        attempt.send(ToRunner::Start {
            task: self.name,
            id,
            agent: sender.as_stored(),
            arguments: self.call.arguments.get(),
            takes_result: self.call.takes_result(),
        });
        let mut open = FuturesUnordered::new();
        let end = loop {
            tokio::select! {
                biased;
                Some(reply) = open.next() => attempt.send(reply),
                event = attempt.receive(), if open.len() <= MAX_HTTP_REQUESTS => match event {
                    Some(Event::End(end)) => break Some(end),
                    Some(Event::Request(request)) => open.push(self.call_agent(request).left_future()),
                    Some(Event::Http(number, request)) => open.push(self.call_node(number, request).right_future()),
                    None => break None,
                },
            }
        };
        // A command that the task has stopped waiting for must not arrive after its result.
        while open.next().await.is_some() {}
        Ok(end)
    }

    async fn call_agent(&self, request: Request) -> ToRunner<'static> {
        ToRunner::Reply(requests::serve(self.agents, &self.delivery.sender, self.call, &request).await)
    }

    async fn call_node(&self, number: u64, request: HttpRequest) -> ToRunner<'static> {
        let client = TaskClient { task: self.name.to_owned(), quota: self.delivery.sender.quota().to_owned() };
        let (status, body) = self.api.send(client, request).await;
        ToRunner::Response { request: number, status, body }
    }

    async fn record_failure(&self, exception: &str, traceback: String) {
        let trace = Trace { method: self.name.to_owned(), exception: exception.to_owned(), traceback };
        Inspector::new(self.agents).record_task_failure(&self.delivery.sender, trace).await;
    }

    fn count(&self, end: &'static str) {
        metrics::counter!("dist_agent_app_task_attempts_total", "task" => self.name.to_owned(), "end" => end)
            .increment(1);
    }
}
