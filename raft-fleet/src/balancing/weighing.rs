//! Measures a node for the planner. This wakes no group.

use std::num::NonZeroUsize;
use std::time::Duration;

use rafted_value::hosting::spawn_blocking;
use rafted_value::{Role, Store, stable_hash};
use tokio::time::Instant;

use crate::balancing_state::Weigher;
use crate::info::LedGroup;
use crate::messages::balancing::{DiskSpace, GroupWeight, Weights};
use crate::node_context::Node;
use crate::replicas::Hosted;

/// The maximum number of groups in one answer, which must fit into a message.
const MAX_GROUPS: usize = 16_384;
/// No replica moves for this long after a node has restarted.
const PAUSE_AFTER_RESTART: Duration = Duration::from_secs(60);

pub(crate) async fn weigh(node: &Node) -> Weights {
    let weighers = node.local.lock().balancing.weighers.clone();
    let mut led = node.replicas.all();
    led.retain(|hosted| !hosted.is_cluster() && hosted.replica.leads());
    // The standard library knows the limit of a cgroup, and reads files for it.
    let measure = move || {
        let groups = led.iter().filter_map(|hosted| weigh_group(hosted, &weighers)).take(MAX_GROUPS).collect();
        (std::thread::available_parallelism().map_or(1, NonZeroUsize::get) as u32, groups)
    };
    let (cores, groups) = spawn_blocking(measure).await.unwrap_or_else(|_| (1, Vec::new()));
    let is_recent =
        node.local.lock().balancing.first_weighed.get_or_insert_with(Instant::now).elapsed() < PAUSE_AFTER_RESTART;
    let has_restarted = is_recent && node.store.starts().iter().len() > 1;
    Weights { has_restarted, cores, disk: disk_space(&node.store).await, groups }
}

fn weigh_group(hosted: &Hosted, weighers: &[Weigher]) -> Option<GroupWeight> {
    let status = Some(hosted.replica.status()).filter(|status| status.role == Role::Leader)?;
    let led = LedGroup { name: hosted.group().to_owned(), type_name: hosted.type_name.to_string(), term: status.term };
    let weight = weighers.iter().find_map(|weigh| weigh(&led))?;
    let voters = status.members.replicas.iter().filter(|(id, _)| status.members.is_voter(**id));
    let busy = hosted.replica.processor_time().saturating_add(weight.work);
    Some(GroupWeight {
        incarnation: hosted.incarnation(),
        term: status.term,
        voters: voters.map(|(_, member)| member.name.clone()).collect(),
        bytes: weight.bytes,
        busy_micros: u64::try_from(busy.as_micros()).unwrap_or(u64::MAX),
        family: stable_hash(led.type_name.bytes().chain(weight.family.to_le_bytes())),
        is_pinned: weight.is_pinned,
        group: led.name,
    })
}

async fn disk_space(store: &Store) -> Option<DiskSpace> {
    let mut free = store.space().free_disk_bytes().await?;
    let reserve = store.table_stats().unwrap_or_default().reserve_bytes();
    if free < reserve {
        // The reserve exists for temporary files, so they never make a disk nearly full.
        free += store.space().temporary_disk_bytes().await;
    }
    #[cfg(feature = "test-net")]
    if HAS_ENDLESS_ROOM.get() {
        free = u64::MAX;
    }
    Some(DiskSpace { used: store.space().data_disk_bytes().await, free, reserve })
}

#[cfg(feature = "test-net")]
thread_local! {
    static HAS_ENDLESS_ROOM: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Plants a bug: the planner believes that all simulated nodes of this thread have room.
#[cfg(feature = "test-net")]
pub fn plant_endless_room() {
    HAS_ENDLESS_ROOM.set(true);
}
