//! Sinks that are async functions. A *sink* passes data from agents to an external system. Unlike a
//! [`Sink`](crate::Sink), such a function gets the node's [`Agents`], and can answer the agent that sent the data.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use tokio::time::Instant;

use crate::agent::effects::{AnySink, Batches, CallSink, Delivery, NotDelivered, SinkAnswer, SinkCall};
use crate::agents::Agents;
use crate::agents::delivery::schedule::SinkPause;
use crate::config::{MAX_BATCH_ITEMS, SINK_PATIENCES};
use crate::state_machine::registry::{RegisterError, Registry};

/// The longest pause of a sink. The bound keeps one wrong answer from stopping a sink for days. A service that needs a
/// longer pause gets a few calls after this time, and can ask again.
const MAX_SINK_PAUSE: Duration = Duration::from_secs(600);

impl Agents {
    /// Pauses this node's calls of a sink, for all agents. Use this in a [sink function](crate::AgentsBuilder::sink_fn)
    /// whose service has reached a rate limit, and return the result as the function's error.
    ///
    /// The pause lasts for `time`, but at most 10 minutes. It never shortens an earlier pause, and running calls
    /// continue. The node's health shows `reason` for the waiting effects. If the node has no sink of this name,
    /// nothing is paused, and the returned error says so.
    pub fn pause_sink(&self, sink: &str, time: Duration, reason: &str) -> NotDelivered {
        if self.inner.registry.sink_of(sink).is_none() {
            return NotDelivered::Later(format!("{reason}; this node has no sink {sink:?} to pause: correct the name"));
        }
        let time = time.min(MAX_SINK_PAUSE);
        let (until, reason) = (Instant::now().into_std() + time, format!("paused for {time:.0?}: {reason}"));
        self.inner.sink_pauses.lock().extend(sink, SinkPause { until, reason: reason.as_str().into() });
        NotDelivered::Later(reason)
    }

    /// Returns the reason for the sink's pause, or `None` if the sink is not paused.
    fn pause_reason(&self, sink: &str) -> Option<String> {
        self.inner.sink_pauses.lock().get(sink, Instant::now().into_std()).map(|pause| pause.reason.to_string())
    }
}

impl Registry {
    /// The time limit for one call of this sink, if the node's settings have one.
    pub fn sink_patience(&self, sink: &str) -> Option<Duration> {
        self.local.config.get()?.sink_patience(sink)
    }

    /// The time limit for one call of a registered sink, from the settings or from the sink itself.
    pub fn sink_timeout(&self, sink: &str) -> Option<Duration> {
        self.sink_patience(sink).or_else(|| Some(self.sink_of(sink)?.patience))
    }

    /// Adds a sink that is an async function; see [`AgentsBuilder::sink_fn`](crate::AgentsBuilder::sink_fn).
    pub fn sink_fn<F: Future<Output = Result<SinkAnswer, NotDelivered>> + Send + 'static>(
        &mut self,
        name: &str,
        patience: Duration,
        sink: impl Fn(Agents, Delivery) -> F + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        self.add_sink(name, AnySink { call: pausable(name, sink), patience: allowed(patience), batches: None })
    }

    /// Adds a sink that takes batches; see [`AgentsBuilder::sink_batch_fn`](crate::AgentsBuilder::sink_batch_fn).
    pub fn sink_batch_fn<F: Future<Output = Result<(), NotDelivered>> + Send + 'static>(
        &mut self,
        name: &str,
        patience: Duration,
        max_items: usize,
        sink: impl Fn(Agents, Vec<Delivery>) -> F + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        let call =
            pausable(name, move |agents, batch: Vec<Delivery>| sink(agents, batch).map_ok(|()| SinkAnswer::done()));
        let batches = Some(Batches { call: call.clone(), max_items: max_items.clamp(1, MAX_BATCH_ITEMS) });
        let single = move |agents: &dyn Any, delivery: Delivery| -> SinkCall { call(agents, vec![delivery]) };
        self.add_sink(name, AnySink { call: Arc::new(single), patience: allowed(patience), batches })
    }
}

fn allowed(patience: Duration) -> Duration {
    patience.clamp(*SINK_PATIENCES.start(), *SINK_PATIENCES.end())
}

/// Returns a function that calls `sink` unless that sink is paused.
fn pausable<T: 'static, F: Future<Output = Result<SinkAnswer, NotDelivered>> + Send + 'static>(
    name: &str,
    sink: impl Fn(Agents, T) -> F + Send + Sync + 'static,
) -> Arc<CallSink<T>> {
    let own_name = name.to_owned();
    let call = move |agents: &dyn Any, delivery: T| -> SinkCall {
        match agents.downcast_ref::<Agents>() {
            Some(agents) => match agents.pause_reason(&own_name) {
                // The schedule begins no turn during a pause, but this turn has begun earlier.
                Some(reason) => Box::pin(async { Err(NotDelivered::Later(reason)) }),
                None => Box::pin(sink(agents.clone(), delivery)),
            },
            // Not expected: the only caller passes `Agents`.
            None => Box::pin(async { Err(NotDelivered::Later("the sink was called without agents".to_owned())) }),
        }
    };
    Arc::new(call)
}
