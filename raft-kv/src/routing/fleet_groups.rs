//! Implements the dispatcher's `Groups` trait for a real *fleet*: the Raft groups of a cluster. Both nodes and clients
//! use this implementation.

use std::any::TypeId;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use rafted_value::routing::{BoxFuture, GroupClient};
use rafted_value::{Clock, LogTime};

use crate::routing::dispatcher::{AnswerFuture, CommandFuture, Groups, Reading};

/// Access to all groups of a fleet. The closure `forms` returns the version number of the newest data formats that the
/// cluster allows this process to write. On a node, the closure also owns a `Fleet`, the handle that keeps the node
/// running. A `Keyspace` or similar handle keeps this struct alive. So the node keeps running as long as the user holds
/// such a handle.
pub(crate) struct FleetGroups<F> {
    pub(crate) client: GroupClient,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) forms: F,
    /// A list with a copy for each type of value that has been used. It only grows, so requests need no lock.
    pub(crate) typed: OnceLock<Box<(TypeId, Self)>>,
}

impl<F: Fn() -> u32 + Clone + Send + Sync + 'static> Groups for FleetGroups<F> {
    fn command<'a>(
        &'a self,
        group: &'a str,
        command: Bytes,
        search_time: Duration,
        timeout: Duration,
    ) -> CommandFuture<'a> {
        self.client.command_with_search_time(group, command, search_time, timeout)
    }

    fn query(&self, group: &str, query: Bytes, reading: Reading, timeout: Duration) -> AnswerFuture {
        let (client, group) = (self.client.clone(), group.to_owned());
        // Each kind has its own box, so that a plain query does not allocate the future of a larger kind.
        match reading {
            Reading::Latest => Box::pin(async move { client.query(&group, query, timeout).await }),
            Reading::Changed { known, wait } => {
                Box::pin(async move { client.query_changed(&group, query, known, wait, timeout).await })
            }
            Reading::MaxAge(age) => {
                Box::pin(async move { client.query_with_staleness(&group, query, age, timeout).await })
            }
        }
    }

    fn query_many(&self, queries: Vec<(Arc<str>, Bytes)>, timeout: Duration) -> BoxFuture<Vec<Option<Bytes>>> {
        self.client.query_many(queries, timeout)
    }

    fn typed(&self, value: TypeId, create: fn(&GroupClient) -> GroupClient) -> &dyn Groups {
        let mut next = &self.typed;
        loop {
            let (known, groups) = &**next.get_or_init(|| {
                let (client, clock, forms) = (create(&self.client), self.clock.clone(), self.forms.clone());
                Box::new((value, Self { client, clock, forms, typed: OnceLock::new() }))
            });
            if *known == value {
                return groups;
            }
            next = &groups.typed;
        }
    }

    fn knows(&self, group: &str) -> bool {
        self.client.knows(group)
    }

    fn now(&self) -> LogTime {
        self.clock.wall()
    }

    fn forms(&self) -> u32 {
        (self.forms)()
    }
}
