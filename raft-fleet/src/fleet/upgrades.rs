//! Reports whether an upgrade can still be rolled back, and lets an operator hold or release the upgrade. To *release*
//! an upgrade is to make it irreversible, so that the cluster can write new data formats. A *hold* prevents the
//! release.

use std::time::Duration;

use futures_util::FutureExt;
use rafted_value::{Forms, LogTime};

use super::Fleet;
use crate::error::UpgradeRefused;
use crate::info::{NodeUpgrade, UpgradeInfo};
use crate::node_membership::upgrade_release;
use crate::upgrade::{self, Agreed};

impl Fleet {
    /// Returns the state of the upgrade, as far as this node knows it. The state shows whether the cluster can still be
    /// downgraded to an older program.
    pub fn upgrade(&self) -> UpgradeInfo {
        let (cluster, node) = (self.node().view.get(), self.node());
        let agreed = Agreed::of(&cluster);
        let nodes = upgrade::node_programs(&cluster).into_iter();
        let nodes =
            nodes.map(|node| NodeUpgrade { name: node.name, reads: node.reported.reads, answers: node.answers });
        let forms = &node.profile.upgrade_state.forms;
        let since = agreed.complete_since().filter(|&since| since > 0 && agreed.released < Forms::NEWEST);
        UpgradeInfo {
            forms: agreed.released.max(forms.number()),
            newest_forms: Forms::NEWEST,
            is_held: agreed.hold.is_held,
            held_since: Some(agreed.hold.since)
                .filter(|&since| agreed.hold.is_held && since > 0)
                .map(LogTime::from_millis),
            note: agreed.hold.note,
            releases_at: since.map(|since| LogTime::from_millis(since).saturating_add(node.config.release_after())),
            nodes: nodes.collect(),
            keeping_log: forms.keeping_log(),
            kept_log_bytes: forms.kept_log_bytes(),
            max_kept_log_bytes: node.config.max_kept_log_bytes(),
            past_log: forms.past_log(),
        }
    }

    /// The version of the data formats that the cluster writes, as far as this node knows. If the node has not learned
    /// that version yet, this returns the newest version that the node's program supports.
    #[doc(hidden)]
    pub fn written_forms(&self) -> u32 {
        match self.node().profile.upgrade_state.forms.number() {
            Forms::FIRST => Forms::NEWEST,
            released => released,
        }
    }

    /// Puts upgrades on hold if `is_held` is `true`, and lifts the hold otherwise.
    ///
    /// During the hold, no node starts to write a new data format, so you can still downgrade to the older program.
    /// [`Fleet::upgrade`] shows the `note`. This method returns the version of the data formats that the cluster
    /// already writes. The hold does not change that version. If another caller runs `release_upgrade` at the same
    /// time, one of the two requests succeeds, and the other returns an error.
    pub fn hold_upgrade<'a>(
        &'a self,
        is_held: bool,
        note: &'a str,
        timeout: Duration,
    ) -> impl Future<Output = Result<u32, UpgradeRefused>> + Send + 'a {
        upgrade_release::hold(self.node(), is_held, note, timeout).boxed()
    }

    /// Lets the cluster write all data formats that this program supports. This is final: afterwards, you cannot
    /// downgrade to an older program.
    ///
    /// The cluster also does this automatically, once all nodes have run the new program for the time set by
    /// [`FleetConfigBuilder::release_after`].
    ///
    /// [`FleetConfigBuilder::release_after`]: crate::FleetConfigBuilder::release_after
    pub fn release_upgrade(&self, timeout: Duration) -> impl Future<Output = Result<(), UpgradeRefused>> + Send + '_ {
        upgrade_release::release(self.node(), timeout).boxed()
    }
}
