//! Moves nodes between the old and the new executable, and releases the upgrade.

use std::sync::atomic::Ordering;

use anyhow::{Context, Result};

use super::FaultInjector;
use crate::cluster::{
    chaos::{faults::Fault, health},
    client::Request,
};

impl FaultInjector<'_, '_> {
    /// Upgrades the remaining nodes, and makes the upgrade irreversible. Does nothing if no upgrade is under way.
    pub(super) fn release(&mut self) -> Result<()> {
        let Some(old_nodes) = self.old_nodes.clone() else { return Ok(()) };
        for node in old_nodes {
            if self.members.contains(&node) {
                self.begin(&Fault::Upgrade(node))?;
                self.heal()?;
            } else {
                self.set_program(&node, false)?;
            }
        }
        health::settle(self.plan.client, &self.members, self.groups)?;
        self.plan.client.send(&Request::post("/v1/upgrade/release", b"").idempotent(), || false)?;
        // Wait until every node knows that the upgrade is released. Until then, a node refuses requests that use the
        // new executable's features.
        for member in &self.members {
            self.run.wait_until(&format!("{member} knows of the release"), || {
                let Ok(answer) = self.plan.client.send_to(member, &Request::get("/v1/upgrade")) else {
                    return Ok(false);
                };
                let upgrade = answer.json()?;
                Ok(upgrade["forms"] == upgrade["newest_forms"])
            })?;
        }
        self.log("the upgrade is released");
        self.old_nodes = None;
        self.run.is_upgrading.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Chooses the old or the new executable for a node's next starts.
    pub(super) fn set_program(&mut self, node: &str, is_old: bool) -> Result<()> {
        let (new, old_nodes) = self.plan.upgrade_to.zip(self.old_nodes.as_mut()).context("no upgrade is under way")?;
        if is_old {
            old_nodes.insert(node.to_owned());
        } else {
            old_nodes.remove(node);
        }
        let program = if is_old { self.plan.nodes.program() } else { new }.to_owned();
        self.plan.nodes.set_program(node, &program)
    }
}
