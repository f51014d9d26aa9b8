//! Turns a seed into the settings of a run. Each run leaves out some features and faults, because a rare sequence of
//! the remaining ones is then much more likely.

use std::time::Duration;

use testkit::Random;
use testkit::faults::Fault;

/// A part of the product that a run may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Rows,
    Timers,
    /// Calls and deliveries, and the workload in `exact/backlogs.rs`.
    Effects,
    Listeners,
    /// Callers send old requests again, with their idempotency keys.
    Repeats,
    /// Agents have histories, and are rewound.
    Rewind,
    /// Agents are deleted.
    End,
    Erase,
    /// Living agents forget their past.
    Forget,
    Purge,
    /// Backups are taken, and agents are restored from them.
    Restore,
    /// Shards split and merge.
    Moves,
    /// The number of replicas changes with each split or merge.
    Replicas,
    /// The workloads in `accounts.rs`, `ledger.rs` and `prices.rs`.
    Bystanders,
    /// Some splits and merges are aborted.
    Aborts,
    /// The pairs and the workload in `exact/cards.rs` search their indexes.
    Searches,
    /// Cards and tills are also searched by their fields.
    Filters,
    /// Shards end their pages early, as they do in a large index.
    ShortPages,
    /// A timer fails, because its effect has no room.
    FullOutbox,
    /// The cluster begins in the forms of the previous release, with an upgrade on hold.
    Upgrade,
    /// A release changes the cards' index method, and is rolled back (`exact/cards/refreshes.rs`).
    Refresh,
    /// The workload in `exact/diary.rs`.
    App,
    /// The workloads in `exact/deploys.rs` and `exact/errands.rs`.
    Deploys,
}

/// The seeds from this one on have an app. It is not drawn, because a further module changes the whole run of a seed.
const FIRST_APP_SEED: u64 = 1_000_000;
/// The seeds from this one on also deploy releases of their app, which makes them much longer.
const FIRST_DEPLOY_SEED: u64 = 2_000_000;
/// The seeds from here on have [`Feature::Filters`]. Only the odd ones have an app.
pub const FIRST_FILTER_SEED: u64 = 6_000_000;
/// The seeds from here on have [`Feature::Forget`].
pub const FIRST_FORGET_SEED: u64 = 7_000_000;
/// The seeds from here on have [`Feature::Refresh`] if they search.
pub const FIRST_REFRESH_SEED: u64 = 8_000_000;

const FEATURES: [Feature; 12] = {
    use Feature::*;
    [Rows, Timers, Effects, Listeners, Repeats, Rewind, End, Erase, Purge, Restore, Moves, Bystanders]
};

/// Further features, each with the feature that it needs, and its probability in percent. They are drawn last, so a new
/// row at the end keeps the rest of each seed's plan.
const WEIGHTED_FEATURES: [(Feature, Option<Feature>, usize); 5] = [
    (Feature::Searches, None, 80),
    (Feature::ShortPages, Some(Feature::Searches), 85),
    (Feature::FullOutbox, Some(Feature::Searches), 20),
    (Feature::Upgrade, Some(Feature::Searches), 25),
    (Feature::Aborts, Some(Feature::Moves), 40),
];

/// The memory of a node. Without a limit, a node has no tables in files. With the first limit, it parks every agent
/// immediately. With the second, it keeps a few kilobytes of agents in memory, and with the third all of them.
const MEMORY_BYTES: [Option<u64>; 6] =
    [None, Some(1 << 20), Some(1 << 20), Some((64 << 20) + (32 << 10)), Some((64 << 20) + (32 << 10)), Some(128 << 20)];

/// The size of what one command writes.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    pub max_rows: usize,
    pub max_row_bytes: usize,
}

/// With the last two, backups and rewinds of an agent need several steps.
const SCALES: [Scale; 6] = {
    let [small, medium] = [Scale { max_rows: 3, max_row_bytes: 300 }, Scale { max_rows: 6, max_row_bytes: 8_000 }];
    [
        small,
        small,
        medium,
        medium,
        Scale { max_rows: 8, max_row_bytes: 60_000 },
        Scale { max_rows: 1_500, max_row_bytes: 30 },
    ]
};

#[derive(Debug)]
pub struct Plan {
    /// The memory of each node.
    pub memory_bytes: Vec<Option<u64>>,
    pub features: Vec<Feature>,
    pub faults: Vec<Fault>,
    pub rounds: usize,
    /// The number of pairs of agents in the workload with the exact model.
    pub pairs: usize,
    pub scale: Scale,
    /// The longest pause between two steps of a pair, in ms.
    pub max_pause_ms: u64,
    pub snapshot_after_entries: u64,
    /// How soon an idle group hibernates.
    pub sleep_after: Option<Duration>,
    /// The node in whose tables bits flip.
    pub bad_disk: Option<usize>,
}

impl Plan {
    pub fn new(random: &mut Random) -> Self {
        let has_filters = random.0 >= FIRST_FILTER_SEED;
        let forgets = random.0 >= FIRST_FORGET_SEED;
        let refreshes = random.0 >= FIRST_REFRESH_SEED;
        let may_have_app = !has_filters || random.0 % 2 == 1;
        let [has_app, has_deploys] = [FIRST_APP_SEED, FIRST_DEPLOY_SEED].map(|first| may_have_app && random.0 >= first);
        let nodes = [3, 3, 3, 4, 5][random.below(5)];
        let mut faults = random.subset(&Fault::ALL, 50);
        faults.extend(random.pick(&Fault::ALL));
        let mut plan = Self {
            memory_bytes: (0..nodes).map(|_| MEMORY_BYTES[random.below(MEMORY_BYTES.len())]).collect(),
            features: random.subset(&FEATURES, 70),
            faults,
            rounds: 2 + random.below(4),
            pairs: 1 + random.below(4),
            scale: SCALES[random.below(SCALES.len())],
            max_pause_ms: [20, 200, 200, 1_500][random.below(4)],
            snapshot_after_entries: [16, 32, 200][random.below(3)],
            sleep_after: [None, Some(Duration::from_millis(300))][random.below(2)],
            bad_disk: random.percent(50).then(|| random.below(nodes)),
        };
        for (feature, needed, percent) in WEIGHTED_FEATURES {
            if random.percent(percent) && needed.is_none_or(|needed| plan.has(needed)) {
                plan.features.push(feature);
            }
        }
        plan.features.extend((refreshes && plan.has(Feature::Searches)).then_some(Feature::Refresh));
        plan.features.extend(has_app.then_some(Feature::App));
        plan.features.extend(has_deploys.then_some(Feature::Deploys));
        plan.features.extend(has_filters.then_some(Feature::Filters));
        plan.features.extend(forgets.then_some(Feature::Forget));
        plan
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}
