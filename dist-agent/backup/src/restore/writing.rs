//! The pass of a restore that sends the blocks, and sums up the answers.

use std::mem::replace;
use std::sync::Arc;

use dist_agent_api::bodies::{RestoreCounts, RestoreQuery};

use super::releasing::Held;
use super::report::Report;
use super::row_check::RowCheck;
use super::window::Order;
use crate::Error;
use crate::format::Block;
use crate::nodes::{Reply, Request, unexpected};

/// The kinds of blocks, as far as their order matters.
#[derive(Debug, Clone, Copy, Default)]
enum Stage {
    #[default]
    Settings,
    Values,
    Requests,
}

impl Stage {
    fn of(block: &Block) -> Self {
        match block {
            Block::Moment { .. } | Block::Quotas(_) | Block::Keyspace { .. } | Block::End => Self::Settings,
            // These pages depend on each other, so they are sent one at a time, like settings.
            Block::TypedKeyspace { .. } | Block::TypedKeys { .. } => Self::Settings,
            Block::Rows { .. } | Block::Keys { .. } | Block::ExpiringKeys { .. } | Block::Agents { .. } => Self::Values,
            Block::Requests { .. } => Self::Requests,
        }
    }

    /// Whether the next block may be sent while this one is in flight. Otherwise it waits for all earlier blocks:
    /// values need their quotas and keyspaces, and an idempotency key must not confirm a command whose result is still
    /// missing.
    fn may_overlap(self, next: Self) -> bool {
        matches!((self, next), (Self::Values, Self::Values) | (Self::Requests, Self::Requests))
    }
}

#[derive(Debug, Default)]
pub(super) struct Writing {
    pub(super) query: RestoreQuery,
    /// Whether any agent already existed, and may have differed from the backup.
    pub(super) has_changed: bool,
    pub(super) held: Held,
    previous: Stage,
    rows: RowCheck,
}

impl Writing {
    /// Returns the request for a block. `encoded` has its bytes, if they are known.
    pub(super) fn request(&mut self, block: &Block, encoded: Option<&[u8]>) -> (Request, Order) {
        let (stage, is_agents) = (Stage::of(block), matches!(block, Block::Agents { .. }));
        let bytes = encoded.map_or_else(|| block.to_bytes().into(), Arc::<[u8]>::from);
        let order = Order {
            bytes: bytes.len(),
            follows_all: !replace(&mut self.previous, stage).may_overlap(stage),
            // An agent needs all its rows, which directly precede it. Their pages may arrive in any order.
            is_part: matches!(block, Block::Rows { .. }),
        };
        let is_single = is_agents && self.query.replace && !self.has_changed;
        (Request::Restore { query: self.query.clone(), block: bytes, is_single }, order)
    }

    /// Adds the answer to a block, in the order of the file.
    pub(super) fn add(
        &mut self,
        block: &Block,
        (result, was_repeated): (Result<Reply, Error>, bool),
        report: &mut Report,
    ) -> Result<(), Error> {
        let Reply::Restored(mut answer) = result? else { return Err(unexpected()) };
        if self.query.check {
            self.rows.add(block);
            self.rows.correct(block, &mut answer);
        }
        let RestoreCounts { restored, kept, expired, mut failed, changed, held, .. } = answer;
        match block {
            // If the type is wrong, all pages of the keyspace fail for the same reason.
            Block::TypedKeys { .. } => failed.retain(|reason| report.failed.named.last() != Some(reason)),
            Block::Agents { agents, .. } => {
                // A failed attempt may have replaced changed agents, which its retry has then found as saved.
                self.has_changed |= changed > 0 || (was_repeated && self.query.replace);
                self.held.add(agents, held, kept > 0 || !self.query.hold);
            }
            _ => {}
        }
        report.restored.add(block, Some(restored));
        report.kept.add(block, Some(kept));
        report.expired += expired;
        report.failed.extend(failed);
        Ok(())
    }
}
