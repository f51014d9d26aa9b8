//! The upgrade state that this node reports, and the data formats that its groups may write. After an upgrade, the
//! groups keep writing the old formats until the new formats are "released". From then on, a downgrade is impossible.
//! An operator can put upgrades "on hold" to keep a downgrade possible.

use checked_locks::Mutex;
use rafted_value::Forms;
use rafted_value::requests::ClientSession;

use super::{Agreed, UpgradeState};

/// The upgrade state of this process.
pub(crate) struct OwnUpgradeState {
    /// The state that the node reports. Its initial value depends on the node's last report before the restart. So the
    /// field is `None` until the node has read that report from the cluster.
    state: Mutex<Option<UpgradeState>>,
    /// If true, the node is treated as if it had been upgraded from an older program, regardless of what it has
    /// reported. Tests set this.
    pub(crate) is_upgraded: bool,
    /// The data formats that the node's groups may write.
    pub(crate) forms: Forms,
    /// Locked while this node handles a request to hold or release upgrades, so that only one is handled at a time.
    pub(crate) request_lock: tokio::sync::Mutex<()>,
    /// The client session for this node's registrations. A *registration* is the command by which a node reports its
    /// state to the cluster. Registrations are sent one at a time, so that a delayed duplicate of an old registration
    /// never overwrites a newer one.
    pub(crate) session: tokio::sync::Mutex<ClientSession>,
}

impl OwnUpgradeState {
    pub(crate) fn new(forms: Forms, is_upgraded: bool) -> Self {
        let session = tokio::sync::Mutex::new(ClientSession::random());
        Self { state: Mutex::default(), is_upgraded, forms, request_lock: tokio::sync::Mutex::default(), session }
    }

    pub(crate) fn get(&self) -> Option<UpgradeState> {
        self.state.lock().clone()
    }

    /// Sets the initial state and its formats. Does nothing if the state is already set.
    pub(crate) fn begin(&self, state: UpgradeState) {
        self.state.lock().get_or_insert_with(|| {
            // These formats were released before this process started, so `apply_agreed` must not log their release.
            self.set_forms(&state.agreed);
            state
        });
    }

    /// Changes the state. The node reports the change in its next registration.
    pub(crate) fn change(&self, change: impl FnOnce(&mut UpgradeState)) {
        if let Some(state) = &mut *self.state.lock() {
            change(state);
        }
    }

    /// Applies the state that the cluster has agreed on. Does nothing until `begin` has set the initial state. Until
    /// then, `agreed` may be stale: for example, it may be missing a recent hold.
    pub(crate) fn apply_agreed(&self, agreed: &Agreed) {
        if self.get().is_none() {
            return;
        }
        let before = self.forms.number();
        self.set_forms(agreed);
        if agreed.released > before {
            tracing::info!(
                forms = agreed.released,
                "released new data formats: a downgrade to an older program is no longer possible"
            );
        }
        self.change(|state| state.agreed = state.agreed.clone().with(agreed.clone()));
    }

    fn set_forms(&self, agreed: &Agreed) {
        // Set the hold before raising the format number. During a hold, each group keeps its current format, even if
        // the number rises. If the number were raised first, a group could see it before the hold, and conclude that no
        // downgrade is possible any more.
        self.forms.hold(agreed.hold.is_held);
        self.forms.raise(agreed.released);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upgrade::Hold;

    #[test]
    fn nothing_is_released_before_it_is_known_what_was_agreed() {
        let own = OwnUpgradeState::new(Forms::new(Forms::FIRST), false);
        let released = Agreed { released: Forms::NEWEST, ..Agreed::default() };
        own.apply_agreed(&released);
        assert!(own.forms.has_way_back(), "upgrades may have been put on hold since");
        let held = Agreed { hold: Hold { turn: 1, is_held: true, ..Hold::default() }, ..released.clone() };
        own.begin(UpgradeState::first(None, held.clone(), false));
        assert_eq!(own.forms.number(), Forms::NEWEST, "a later rise would be logged as a release");
        own.apply_agreed(&held);
        assert!(own.forms.has_way_back() && own.forms.number() == Forms::NEWEST);
        own.apply_agreed(&released);
        assert!(!own.forms.has_way_back());
    }
}
