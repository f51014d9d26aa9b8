//! `ctl watch-keys`: prints the keys with a prefix, and then their changes. After a reconnect, the node sends all keys
//! again. This command then prints only the keys that have changed in the meantime.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::ControlFlow;

use dist_agent_api::bodies::{KeyEvent, KeyListQuery};
use dist_agent_api::routes;
use dist_agent_client::Seen;
use serde::Serialize;

use super::query_all::printable;
use super::{Client, CtlError, events, print_item};
use crate::arguments::Output;

/// One line of the output.
#[derive(Serialize)]
struct Change {
    event: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    etag: String,
}

/// The keys that have been printed, with their ETags.
#[derive(Default)]
struct Printed {
    /// The keys that the current stream has reported.
    current: BTreeMap<String, String>,
    /// The keys that only earlier streams have reported.
    earlier: BTreeMap<String, String>,
    was_ready: bool,
}

/// Runs until the program is interrupted, or until no node can continue the watch.
pub(super) fn run(client: &Client, keyspace: &str, prefix: &str, output: Output) -> Result<Infallible, CtlError> {
    events::exit_when_pipe_closes();
    let query = KeyListQuery { prefix: Some(prefix.to_owned()), watch: true, cursor: None, limit: None };
    let path = routes::KEYS.at(&[keyspace]).query(&query).target;
    let mut printed = Printed::default();
    let mut see = |seen: Seen<'_>| -> Result<(), CtlError> {
        match seen {
            Seen::Event(event) => {
                let KeyEvent { key, etag } = serde_json::from_str(&event.data)?;
                let (key, etag) = (key.unwrap_or_default(), etag.unwrap_or_default());
                for change in printed.news(Change { event: event.name.clone(), key, etag }) {
                    print_item(output, &change, || change.line())?;
                }
            }
            Seen::Lost(_) => printed.earlier.append(&mut printed.current),
        }
        Ok(())
    };
    Err(client.follow(&path, |seen| see(seen).map_or_else(ControlFlow::Break, ControlFlow::Continue))?)
}

impl Printed {
    /// Returns the changes to print for an event.
    fn news(&mut self, change: Change) -> Vec<Change> {
        match change.event.as_str() {
            "put" => {
                self.current.insert(change.key.clone(), change.etag.clone());
                let is_known = self.earlier.remove(&change.key).is_some_and(|etag| etag == change.etag);
                if is_known { Vec::new() } else { vec![change] }
            }
            "removed" => {
                self.current.remove(&change.key);
                vec![change]
            }
            "ready" => {
                let removed = |key| Change { event: "removed".to_owned(), key, etag: String::new() };
                let is_first = !std::mem::replace(&mut self.was_ready, true);
                std::mem::take(&mut self.earlier).into_keys().map(removed).chain(is_first.then_some(change)).collect()
            }
            // Skip the kinds of events that newer nodes may add.
            _ => Vec::new(),
        }
    }
}

impl Change {
    fn line(&self) -> String {
        let columns = [&self.event, &self.key, &self.etag].into_iter().filter(|text| !text.is_empty());
        columns.map(|text| printable(text)).collect::<Vec<_>>().join("\t") + "\n"
    }
}
