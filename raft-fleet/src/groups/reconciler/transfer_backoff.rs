//! The backoff for transferring a group's leadership to its *preferred* node, the node that should lead the group. The
//! pause before a transfer grows each time that the preferred node hands the leadership straight back. A node may hand
//! it back because its program is too old to run the group's commands. This module does no I/O.

use std::collections::HashMap;
use std::time::Duration;

use rafted_value::ReplicaId;
use tokio::time::Instant;

/// The initial pause before a transfer. It applies unless the preferred node has recently handed the leadership back.
pub(super) const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The factor by which the pause grows each time that the leadership comes back.
const GROWTH: u32 = 4;
/// The maximum pause before a transfer.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);
/// A transfer counts as failed if the leadership comes back within this time. If it comes back later, the other node
/// was evidently able to lead, so the backoff is reset.
const HAND_BACK_WINDOW: Duration = Duration::from_secs(60);

/// The last transfer of a group's leadership.
#[derive(Debug)]
struct Transfer {
    at: Instant,
    /// The node that should lead the group.
    to: String,
    /// The pause before this transfer.
    pause: Duration,
}

/// The recent leadership transfers from this node to other nodes.
#[derive(Debug, Default)]
pub(super) struct TransferBackoff {
    transfers: HashMap<ReplicaId, Transfer>,
}

impl TransferBackoff {
    /// Records that this node has transferred the leadership of a group to the preferred node `to`.
    pub(super) fn transferred(&mut self, id: ReplicaId, to: String, now: Instant) {
        self.transfers.retain(|_, transfer| now.duration_since(transfer.at) < 2 * LONGEST_PAUSE);
        let pause = self.transfers.get(&id).filter(|last| last.to == to).map_or(FIRST_PAUSE, |last| last.pause);
        self.transfers.insert(id, Transfer { at: now, to, pause });
    }

    /// Forgets the transfers to `node`, which has just reconnected. Returns the ids of this node's replicas in the
    /// affected groups.
    pub(super) fn forget(&mut self, node: &str) -> Vec<ReplicaId> {
        self.transfers.extract_if(|_, last| last.to == node).map(|(id, _)| id).collect()
    }

    /// Returns how long this node should wait before it transfers a group's leadership to the preferred node `place`.
    /// Call this when this node has just become the group's leader.
    pub(super) fn pause(&mut self, id: ReplicaId, place: Option<&str>, now: Instant) -> Duration {
        match self.transfers.get_mut(&id) {
            Some(last) if Some(last.to.as_str()) == place && now.duration_since(last.at) < HAND_BACK_WINDOW => {
                last.pause = (last.pause * GROWTH).min(LONGEST_PAUSE);
                last.pause
            }
            _ => {
                self.transfers.remove(&id);
                FIRST_PAUSE
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_while_the_same_node_gives_the_leadership_back_at_once() {
        let (mut transfer_backoff, mut now, id) =
            (TransferBackoff::default(), Instant::now(), ReplicaId::new(7).unwrap());
        let mut pauses = Vec::new();
        for _ in 0..7 {
            pauses.push(transfer_backoff.pause(id, Some("a"), now).as_secs());
            transfer_backoff.transferred(id, "a".to_owned(), now);
            now += Duration::from_millis(300);
        }
        assert_eq!(pauses, [1, 4, 16, 64, 256, 600, 600]);
        assert_eq!(transfer_backoff.pause(id, Some("b"), now), FIRST_PAUSE, "the preferred node has changed");
        transfer_backoff.transferred(id, "a".to_owned(), now);
        assert!(transfer_backoff.forget("b").is_empty() && transfer_backoff.forget("a") == [id]);
        assert_eq!(transfer_backoff.pause(id, Some("a"), now), FIRST_PAUSE, "the other node has restarted");
        transfer_backoff.transferred(id, "a".to_owned(), now);
        assert_eq!(
            transfer_backoff.pause(id, Some("a"), now + HAND_BACK_WINDOW),
            FIRST_PAUSE,
            "the other node kept the leadership long enough"
        );
    }
}
