//! Lists the names of a registry, and watches individual names.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::registry_node::{MovableWorker, NoAnswer, PAUSE, RegistryNode};
use super::remote_handle::ByName;
use super::{NAME_TIMEOUT, NameError, Registry, check};
use crate::everyone::all;
use crate::names::call::{Answer, Call};
use crate::names::run::{Name, ProcessId, Run};
use crate::names::slots::{Slot, View};
use crate::worker::Worker;
use crate::worker::core::Ref;

/// The maximum number of names that a node returns in one message.
const PAGE: u32 = 256;

impl<W: MovableWorker> Registry<W> {
    /// Returns an asynchronous iterator over all names, each with a reference to its worker:
    ///
    /// ```
    /// # use fleet_workers::{NameError, Registry, MovableWorker};
    /// # async fn list<Device: MovableWorker>(devices: Registry<Device>) -> Result<(), NameError> {
    /// let mut registered = devices.registered();
    /// while let Some((name, device)) = registered.next().await? {
    ///     println!("{name}: {device}");
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// Each name is returned once. A name that is registered or freed during the iteration may or may not be included.
    /// If nodes join or leave during the iteration, the iterator may also skip names that stayed registered throughout.
    pub fn registered(&self) -> Registered<W> {
        Registered { registry: self.0.clone(), last: None, view: None, pages: Vec::new() }
    }

    /// Watches a name, and reports on which node its worker runs.
    ///
    /// ```
    /// # use fleet_workers::{NameError, NameEvent, Registry, MovableWorker};
    /// # async fn watch<Device: MovableWorker>(devices: Registry<Device>) -> Result<(), NameError> {
    /// let mut watch = devices.watch("a-17")?;
    /// while let Some(event) = watch.next().await {
    ///     match event {
    ///         NameEvent::Started { node } => println!("a-17 is on {node}"),
    ///         NameEvent::Moved { node } => println!("a-17 is on {node} now"),
    ///         NameEvent::Gone => println!("nobody has this name"),
    ///         _ => {}
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, name: &str) -> Result<NameWatch<W>, NameError> {
        check(name)?;
        Ok(NameWatch { registry: self.0.clone(), name: name.into(), known: None })
    }
}

/// An asynchronous iterator over all names of a registry, from [`Registry::registered`].
pub struct Registered<W: Worker> {
    registry: Arc<RegistryNode<W>>,
    /// The last name that was returned.
    last: Option<Name>,
    /// The list of the cluster's nodes at the time when `pages` was built.
    view: Option<Arc<View>>,
    pages: Vec<Page>,
}

/// The names that one node has sent, except for those that `next` has already returned. All nodes sort their names in
/// the same order.
struct Page {
    node: ProcessId,
    names: VecDeque<Name>,
    has_more: bool,
}

impl<W: MovableWorker> Registered<W> {
    /// Returns the next name and its worker, or `None` if there are no more names. After an error, the next call
    /// continues from the same position.
    pub async fn next(&mut self) -> Result<Option<(String, Ref<W>)>, NameError> {
        let until = Instant::now() + NAME_TIMEOUT;
        while !self.has_all_pages(until).await? {
            if Instant::now() + PAUSE >= until {
                return Err(NameError::NotReached(NAME_TIMEOUT));
            }
            sleep(PAUSE).await;
        }
        let first_names = self.pages.iter().filter_map(|page| page.names.front().cloned());
        let Some(next) = first_names.min_by_key(|name| (Slot::of(name), name.clone())) else { return Ok(None) };
        // Remove the name from every page. Each node sends only the names that it is responsible for. But if that
        // responsibility moved during the iteration, two nodes may have sent this name.
        for page in self.pages.iter_mut().filter(|page| page.names.front() == Some(&next)) {
            page.names.pop_front();
        }
        let worker = ByName::reference(&self.registry, &next, None);
        self.last = Some(next.clone());
        Ok(Some((next.to_string(), worker)))
    }

    /// Fetches the next page from each node whose page is used up. Returns `false` if no nodes are known, or if a node
    /// has not sent its page. Such a node either did not answer, or is no longer responsible for its names.
    async fn has_all_pages(&mut self, until: Instant) -> Result<bool, NameError> {
        let view = self.registry.view.get();
        if self.view.as_ref().map(Arc::as_ptr) != view.as_ref().map(Arc::as_ptr) {
            let nodes = view.iter().flat_map(|view| view.reachable().filter(|node| view.serves(*node)));
            self.pages = nodes.map(|node| Page { node, names: VecDeque::new(), has_more: true }).collect();
            self.view = view;
        }
        let lacking = self.pages.iter_mut().filter(|page| page.names.is_empty() && page.has_more);
        let asked = lacking.map(|page| {
            let (registry, call) = (self.registry.clone(), Call::Names { after: self.last.clone(), limit: PAGE });
            Box::pin(async move {
                match registry.ask_node(page.node, &call, until).await {
                    Ok(Some(Answer::Names { names, has_more })) => {
                        page.names = names.into_iter().map(|(name, _)| name).collect();
                        page.has_more = has_more;
                        Ok(true)
                    }
                    Err(NoAnswer::CutOff) => Err(NameError::CutOff),
                    _ => Ok(false),
                }
            })
        });
        let answered: Result<Vec<bool>, NameError> = all(asked.collect()).await.into_iter().collect();
        let is_known = self.view.is_some() && !self.pages.is_empty();
        Ok(answered?.into_iter().all(|answered| answered) && is_known)
    }
}

/// A change of a name, from [`NameWatch::next`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum NameEvent {
    /// A worker has the name.
    Started {
        /// The node on which it runs.
        node: String,
    },
    /// The name now belongs to a different running instance: the worker has moved, was restarted after a crash of its
    /// node, or was replaced.
    Moved {
        /// The node on which it runs now.
        node: String,
    },
    /// No worker has the name.
    Gone,
}

/// Watches a name, from [`Registry::watch`].
pub struct NameWatch<W: Worker> {
    registry: Arc<RegistryNode<W>>,
    name: Name,
    known: Option<Option<Run>>,
}

impl<W: Worker> NameWatch<W> {
    /// The first call returns the name's current state. Each later call waits until this node learns of a change.
    /// Changes in quick succession may be merged into one event. Returns `None` if this node has shut down.
    pub async fn next(&mut self) -> Option<NameEvent> {
        let run = self.registry.changed(&self.name, self.known).await?;
        let before = self.known.replace(run).flatten();
        let Some(run) = run else { return Some(NameEvent::Gone) };
        let node = self.registry.node(run.host).map_or_else(String::new, |node| node.to_string());
        Some(if before.is_some() { NameEvent::Moved { node } } else { NameEvent::Started { node } })
    }
}
