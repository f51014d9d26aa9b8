//! Records the restores that have begun and not ended. The quota group stores them, because each command already
//! depends on this group's answers. So blocking the clients costs a command no further request.
//!
//! ```text
//!   a new cluster that awaits a restore --Begin of a whole backup--> unfinished, blocks clients --End--> gone
//!   any cluster --Begin--> unfinished --End--> gone
//! ```
//!
//! During a *drill*, the cluster has a copy of another cluster's data, and must not act on it. A drill begins only while
//! clients are blocked, and outlasts the restore. Only `EndDrill` ends it.
//!
//! A restore has a name, so that the end of one restore cannot hide another one that was interrupted.

use rafted_value::rkyv::with::Skip;

use super::{QuotaGroup, QuotaGroupAnswer, RateLimit};

/// The maximum number of unfinished restores. Beyond it, the oldest ones are combined under the name [`COMBINED`].
const MAX_UNFINISHED: usize = 16;
const COMBINED: &str = "several backups";

/// While a new cluster awaits a restore, `QuotaGroup::rates` has this key, which is no valid name of a quota. The mark
/// must be in the group's first snapshot, which has the oldest format. Earlier releases never look the key up.
const AWAITED: &str = "(awaits a restore)";

rafted_value::messages! {
    /// A restore that is running, or was interrupted.
    pub struct UnfinishedRestore {
        /// Describes the restored data, such as "the backup of 2026-01-31T02:00:00.000Z".
        pub name: String,
        /// The time of the first attempt, in ms since 1970.
        pub since: u64,
        /// Whether the writes of clients are refused until the restore has ended.
        pub blocks_clients: bool,
    }

    /// The restores for which a cluster waits.
    #[derive(Default)]
    pub struct Restores {
        /// Whether the cluster was created for a restore that has not begun yet. If so, clients are blocked.
        pub is_awaited: bool,
        /// The restores that have begun, the oldest first.
        pub unfinished: Vec<UnfinishedRestore>,
        /// How often a restore has begun or ended. By this number, a backup notices a restore since the previous one.
        pub steps: u64,
        /// If the cluster is in a drill, the time at which it began, in ms since 1970. The released layout has no room
        /// for it, so only the answer to a query carries it.
        #[rkyv(with = Skip)]
        pub drill_since: Option<u64>,
    }

    /// A change of the unfinished restores. It is safe to repeat.
    pub enum RestoreStep {
        /// A restore begins, or begins again. If an earlier attempt has blocked the clients, they stay blocked.
        Begin {
            /// The same text for each attempt.
            name: String,
            /// Whether a whole backup is restored.
            is_whole: bool,
            /// Whether to refuse the writes of clients.
            blocks_clients: bool,
        },
        /// The restore with this name has ended.
        End(String),
        /// The operator gives up all unfinished or awaited restores.
        EndAll,
        /// A drill begins, if the clients are blocked. So a late copy of this step cannot stop a serving cluster.
        BeginDrill,
        /// The cluster goes live.
        EndDrill,
    }
}

impl RestoreStep {
    pub(super) fn is_of_drill(&self) -> bool {
        matches!(self, Self::BeginDrill | Self::EndDrill)
    }
}

impl Restores {
    /// Whether the writes of clients are refused.
    pub fn blocks_clients(&self) -> bool {
        self.is_awaited || self.unfinished.iter().any(|restore| restore.blocks_clients)
    }

    pub(super) fn into_answer(self) -> QuotaGroupAnswer {
        match self.drill_since {
            Some(since) => QuotaGroupAnswer::Drill(Box::new((self, since))),
            None => QuotaGroupAnswer::Restores(Box::new(self)),
        }
    }
}

impl QuotaGroup {
    /// Returns the state of a new cluster that blocks its clients until a backup is restored.
    pub(crate) fn awaiting_restore() -> Self {
        let mut first = Self::first();
        first.rates.insert(AWAITED.to_owned(), RateLimit { nanos_per_token: 0, max_tokens: 0 });
        first
    }

    pub(super) fn restores(&self) -> Restores {
        Restores {
            is_awaited: self.rates.contains_key(AWAITED),
            unfinished: self.restores.clone(),
            steps: self.restore_steps,
            drill_since: self.drill_since,
        }
    }

    pub(super) fn change_restores(&mut self, step: RestoreStep, now: u64) -> Restores {
        let was_blocking = self.restores().blocks_clients();
        self.restore_steps += u64::from(!step.is_of_drill());
        match step {
            RestoreStep::Begin { name, is_whole, blocks_clients } => {
                let was_awaited = is_whole && self.rates.remove(AWAITED).is_some();
                self.add_restore(UnfinishedRestore { name, since: now, blocks_clients: blocks_clients || was_awaited });
            }
            RestoreStep::End(name) => self.restores.retain(|restore| restore.name != name),
            RestoreStep::EndAll => {
                self.rates.remove(AWAITED);
                self.restores.clear();
            }
            RestoreStep::BeginDrill => self.drill_since = self.drill_since.or(was_blocking.then_some(now)),
            RestoreStep::EndDrill => self.drill_since = None,
        }
        let restores = self.restores();
        if restores.blocks_clients() != was_blocking {
            self.term_changes.record_all();
        }
        restores
    }

    fn add_restore(&mut self, new: UnfinishedRestore) {
        match self.restores.iter_mut().find(|known| known.name == new.name) {
            Some(known) => known.blocks_clients |= new.blocks_clients,
            None => self.restores.push(new),
        }
        if self.restores.len() > MAX_UNFINISHED {
            let second = self.restores.remove(1);
            self.restores[0].name = COMBINED.to_owned();
            self.restores[0].blocks_clients |= second.blocks_clients;
        }
    }
}
