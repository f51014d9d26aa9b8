//! Sinks that are async functions. A *sink* passes data from agents to an external system. Unlike a
//! [`Sink`](crate::Sink), such a function gets the node's [`Agents`], and can answer the agent that sent the data.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use super::Agents;
use crate::agent::effect::{AnySink, Delivery, NotDelivered, SinkAnswer, SinkCall};
use crate::agent::module_registry::{RegisterError, Registry};
use crate::config::SINK_PATIENCES;

impl Registry {
    /// Adds a sink that is an async function; see [`AgentsBuilder::sink_fn`](crate::AgentsBuilder::sink_fn).
    pub fn sink_fn<F: Future<Output = Result<SinkAnswer, NotDelivered>> + Send + 'static>(
        &mut self,
        name: &str,
        patience: Duration,
        sink: impl Fn(Agents, Delivery) -> F + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        let call = move |agents: &dyn Any, delivery| -> SinkCall {
            match agents.downcast_ref::<Agents>() {
                Some(agents) => Box::pin(sink(agents.clone(), delivery)),
                // Not expected: the only caller passes `Agents`.
                None => Box::pin(async { Err(NotDelivered::Later("the sink was called without agents".to_owned())) }),
            }
        };
        let patience = patience.clamp(*SINK_PATIENCES.start(), *SINK_PATIENCES.end());
        self.add_sink(name, AnySink { call: Arc::new(call), patience })
    }
}
