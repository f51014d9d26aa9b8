//! The faults that change the cluster's membership: joins, drains and wipes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};

use super::{FaultInjector, OpenFault, State};
use crate::cluster::{
    chaos::{faults::Fault, health},
    client::Request,
};

/// The timeout for removing or draining a node. Other nodes may stop and start during this time.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(180);

impl FaultInjector<'_, '_> {
    /// Stops the process of a node that has left the cluster, and deletes its data. If `comes_back` is set, starts the
    /// node again.
    pub(super) fn drained(&mut self, mut open: OpenFault, comes_back: bool) -> Result<Option<OpenFault>> {
        let Some(node) = open.nodes.first().cloned() else { return Ok(None) };
        self.plan.nodes.end(&node, self.plan.client)?;
        self.wipe(&node)?;
        self.members.retain(|member| *member != node);
        if !comes_back {
            self.log(&format!("{node} has left"));
            self.spares.push(node);
            return Ok(None);
        }
        self.plan.nodes.launch(&node)?;
        open.state = State::Starting { since: Instant::now() };
        Ok(Some(open))
    }

    /// Returns whether `node` has left the cluster. If the node is still a member and its state is one of `states`,
    /// also sends `request`, which asks the cluster to remove or drain the node.
    pub(super) fn has_left(
        &mut self,
        node: &str,
        since: Instant,
        request: &Request<'_>,
        states: &[&str],
    ) -> Result<bool> {
        let busy = self.situation().busy;
        let other = self.members.iter().find(|other| *other != node && !busy.contains(*other));
        let mut last = None;
        if let Some(other) = other {
            match health::fetch_view(self.plan.client, other).map(|view| view.nodes.get(node).cloned()) {
                Ok(None) => {
                    self.log(&format!("{node} has left the cluster after {:.1} s", since.elapsed().as_secs_f64()));
                    return Ok(true);
                }
                Ok(Some(state)) if states.contains(&state.as_str()) => {
                    // An error is not fatal, because a refusal may be temporary. The next poll shows whether the
                    // request took effect.
                    last = self.plan.client.send_to(other, request).err().map(anyhow::Error::new);
                }
                Ok(Some(state)) => last = Some(anyhow!("{other} reports the node's state as {state}")),
                Err(error) => last = Some(error),
            }
        }
        if since.elapsed() > LEAVE_TIMEOUT {
            let why = last.map_or_else(String::new, |error| format!(": {error:#}"));
            bail!("{node} has not left the cluster within {LEAVE_TIMEOUT:?}{why}");
        }
        Ok(false)
    }

    pub(super) fn wipe(&mut self, node: &str) -> Result<()> {
        let data = self.plan.directory.join(node);
        std::fs::remove_dir_all(&data).with_context(|| format!("cannot wipe {}", data.display()))?;
        self.plan.nodes.rejoin_at_next_start(node)
    }

    /// Adds and drains nodes until the cluster consists of `members`.
    pub(super) fn restore(&mut self, members: &[String]) -> Result<()> {
        for node in members.iter().filter(|node| !self.members.contains(node)).cloned().collect::<Vec<_>>() {
            self.begin(&Fault::Join(node))?;
            self.heal()?;
        }
        for node in self.members.clone().into_iter().filter(|node| !members.contains(node)) {
            self.begin(&Fault::Drain { node, comes_back: false })?;
            self.heal()?;
        }
        Ok(())
    }
}
