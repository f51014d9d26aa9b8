//! The module (agent type) `topic`. A topic passes each published value to its listeners.

use dist_agent_core::agent::listeners::Tells;
use dist_agent_core::agent::methods::description::Description;
use dist_agent_core::agent::{Agent, Outcome};
use dist_agent_core::generated::schemars::{self, JsonSchema};
use dist_agent_core::id::AgentId;
use dist_agent_core::stored::timers::OnTick;
use dist_agent_json::Json;
use dist_agent_json::methods::{command, described, query};

/// A topic is removed if it gets no command for this many ticks. With ticks of one second, this is one day.
const IDLE_TOPIC_TICKS: u64 = 86_400;

crate::messages! {
    /// The state of the module `topic`: the number of published values.
    pub struct Topic { published: u64 }
    /// Commands of a [`Topic`].
    #[non_exhaustive]
    #[derive(JsonSchema)]
    pub enum TopicCommand {
        /// Sends a value to the topic's listeners. The reply is the number of values that were published so far.
        Publish(Json),
    }
    /// Queries of a [`Topic`].
    #[non_exhaustive]
    #[derive(JsonSchema)]
    pub enum TopicQuery {
        /// Reads the number of values that were published so far.
        Count,
    }
    /// The message that a [`Topic`] sends to its listeners.
    #[non_exhaustive]
    #[derive(JsonSchema)]
    pub struct Published {
        /// The index of the value. The first value has index 0.
        pub index: u64,
        /// The value.
        pub value: Json,
    }
}

impl Tells for Topic {
    type Message = Published;
}

impl Agent for Topic {
    const MODULE: &'static str = "topic";
    const METHODS_DESCRIBED: Option<&'static Description> = Some(&Description {
        message: Some(&schemars::SchemaGenerator::subschema_for::<Published>),
        ..described::<TopicCommand, TopicQuery>(&[command::<u64>("publish"), query::<u64>("count")])
    });
    type Command = TopicCommand;
    type Reply = u64;
    type Query = TopicQuery;
    type Answer = u64;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: TopicCommand) -> Outcome<Self, u64> {
        let (TopicCommand::Publish(value), index) = (command, state.map_or(0, |topic| topic.published));
        let outcome = Outcome::set(Self { published: index + 1 }, index + 1).tell(Published { index, value });
        outcome.on_tick(OnTick::Deactivate { ticks: IDLE_TOPIC_TICKS })
    }

    fn handle_query(&self, _: &AgentId, TopicQuery::Count: TopicQuery) -> u64 {
        self.published
    }
}
