//! Searches the parked agents that wait for sinks or have dead letters, without waking them. There may be millions, so
//! a *pass* reads them in pages, at a limited rate. It runs beside the search in memory, which it does not delay.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use raft_kv::{BeingRead, KeyedValue, Kv, Shard, run_blocking};
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};

use super::{Found, LANES_PER_STEP, SEARCH_INTERVAL, add_lanes, rotated};
use crate::state_machine::local_state::LocalState;
use crate::state_machine::local_state::effect_health::{KeptLetters, SinkBacklog};
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};

/// A pass pauses this long for each agent, and again for each [`BYTES_PER_PAUSE`] of its size.
const PAUSE: Duration = Duration::from_micros(100);
const BYTES_PER_PAUSE: u64 = 4 << 10;
/// A page ends early if its agents are so large that their pauses add up to this.
const MAX_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Default)]
pub(super) struct Totals {
    pub(super) backlogs: BTreeMap<String, SinkBacklog>,
    pub(super) kept: KeptLetters,
}

#[derive(Default)]
pub(super) struct ParkedSearch {
    /// The Raft groups of the shards for the next pass.
    groups: Mutex<Vec<Arc<str>>>,
    requested: Notify,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Page {
    found: Found,
    last: Option<String>,
    pause: Duration,
}

impl ParkedSearch {
    /// Asks for a pass over these shards, after the current one.
    pub(super) fn request(&self, groups: Vec<Arc<str>>) {
        *self.groups.lock() = groups;
        self.requested.notify_one();
    }

    /// Returns what the last pass has found. Some of the agents may have woken since.
    pub(super) fn totals(&self) -> Totals {
        self.totals.lock().clone()
    }

    /// Sends the lanes of each pass to `results`. Never returns.
    pub(super) async fn run(&self, kv: Kv, local: Arc<LocalState>, results: mpsc::Sender<Found>) {
        let being_read = BeingRead::default();
        for round in 0..u64::MAX {
            self.requested.notified().await;
            let groups = self.groups.lock().clone();
            let (mut totals, mut is_complete) = (Totals::default(), true);
            for group in groups {
                let mut after: Option<String> = None;
                loop {
                    // Each page has its own copy, because an old copy would keep deleted data alive.
                    let Some(copy) = copy_of(&kv, &group, being_read.clone()).await else {
                        is_complete = false;
                        break;
                    };
                    let (group, local) = (group.clone(), local.clone());
                    let page: Page;
                    (page, totals) = run_blocking(move || {
                        (read_page((&group, &copy), after.as_deref(), &local, &mut totals), totals)
                    })
                    .await;
                    after = page.last;
                    if after.is_none() {
                        break;
                    }
                    // The receiver exists as long as this future.
                    let _ = results.send(rotated(page.found, round)).await;
                    sleep(page.pause).await;
                }
            }
            if is_complete || !totals.backlogs.is_empty() || totals.kept.letters > 0 {
                *self.totals.lock() = totals;
            }
        }
    }
}

/// Returns `None` if this node no longer leads the shard, or if a slow command blocks it.
async fn copy_of(kv: &Kv, group: &str, being_read: BeingRead) -> Option<Shard<AgentCell>> {
    let shard = kv.led_shards::<AgentCell>(AGENTS_KEYSPACE).into_iter().find(|shard| shard.group() == group)?;
    let copy = move || being_read.read(shard.group(), || shard.read(|shard, _| shard.clone()));
    timeout(SEARCH_INTERVAL, run_blocking(copy)).await.ok().flatten().flatten()
}

/// Reads the next agents, and adds their deliveries and dead letters to `totals`.
fn read_page(
    (group, shard): (&Arc<str>, &Shard<AgentCell>),
    after: Option<&str>,
    local: &LocalState,
    totals: &mut Totals,
) -> Page {
    let mut page = Page::default();
    for agent in shard.parked_with_work(after, LANES_PER_STEP) {
        let visit = |cell: &AgentCell| {
            if let Some(outbox) = &cell.outbox {
                totals.kept.add(&agent, outbox);
                if outbox.has_effects_to_send() {
                    SinkBacklog::add(&mut totals.backlogs, &agent, outbox, local.config.get());
                    add_lanes(&mut page.found, group, &agent, outbox);
                }
            }
            KeyedValue::size(cell)
        };
        let bytes = shard.read_later(&agent, visit)().unwrap_or(0);
        page.pause += PAUSE * u32::try_from(1 + bytes / BYTES_PER_PAUSE).unwrap_or(u32::MAX);
        page.last = Some(agent);
        if page.pause >= MAX_PAUSE {
            break;
        }
    }
    page
}
