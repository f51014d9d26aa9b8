//! The messages with which `ctl convert` counts and converts the old data of one agent.

rafted_value::messages! {
    /// The first row of a batch. The default is the first row of the agent.
    #[derive(Default)]
    pub struct RowPlace { pub(crate) collection: String, pub(crate) key: Vec<u8> }

    /// Selects one batch of the data that `module` has written before `version`.
    pub struct OldBatch { pub(crate) module: String, pub(crate) version: u32, pub(crate) from: RowPlace }

    #[derive(Copy, Eq)]
    pub enum OldKind { Agents, Rows, Timers, Effects, RemovedRows, RemovedTimers, Tasks }

    /// The old data in one batch.
    #[derive(Default)]
    pub struct OldData {
        /// The number of items of each kind and version. Removed items have the version 0.
        pub(crate) counts: Vec<(OldKind, u32, u64)>,
        /// The number of old messages for listeners.
        pub(crate) messages: u64,
        pub(crate) next: Option<RowPlace>,
    }
}

impl OldData {
    pub(crate) fn add(&mut self, kind: OldKind, version: u32, count: u64) {
        match self.counts.iter_mut().find(|known| (known.0, known.1) == (kind, version)) {
            Some(known) => known.2 += count,
            None if count > 0 => self.counts.push((kind, version, count)),
            None => {}
        }
    }
}

impl OldKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Agents => "agents",
            Self::Rows => "rows",
            Self::Timers => "timers",
            Self::Effects => "effects and dead letters",
            Self::RemovedRows => "rows of removed collections",
            Self::RemovedTimers => "timers of removed methods",
            Self::Tasks => "tasks",
        }
    }
}
