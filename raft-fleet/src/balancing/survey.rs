//! Turns the nodes' measurements into the planner's input, and its result into assignments. This remembers what one
//! pass cannot see: averages, and what has just moved. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rafted_value::TableStats;
use tokio::time::Instant;

use super::imbalance::Lasting;
use super::plan::{Group, Host, plan};
use crate::cluster::assignments::Placing;
use crate::cluster::{Cluster, GroupPhase, NodePhase};
use crate::messages::balancing::{BalanceReport, DiskSpace, GroupWeight, NodeUsage, ReplicaMove, Weights};

/// The time constant of a group's average load.
const LOAD_MEMORY: Duration = Duration::from_secs(30);
/// A node's room is the highest of this period, because compactions take space for a while.
const ROOM_MEMORY: Duration = Duration::from_secs(60);
/// After a move, a group rests for a second per this many bytes, which bounds the traffic that noise can cause.
const BYTES_PER_SECOND_OF_REST: u64 = 512 << 10;
const MAX_REST: Duration = Duration::from_secs(3_600);
/// A leader that was moved for its load rests for this long.
const LEADER_REST: Duration = Duration::from_secs(60);
/// Each group counts as at least this large, so that empty groups spread by their number.
const MIN_BYTES: u64 = 1 << 10;
/// The room of nodes that keep their data in memory, unless other nodes have disks.
const UNKNOWN_ROOM: f64 = 1e15;
const MAX_REPORTED_MOVES: usize = 100;

#[derive(Default)]
pub(super) struct Survey {
    groups: BTreeMap<String, Tracked>,
    rooms: BTreeMap<String, VecDeque<(Instant, u64)>>,
    imbalance: Lasting,
}

struct Tracked {
    /// The last weight, with its leader and its time.
    weight: GroupWeight,
    leader: String,
    at: Instant,
    /// The average load in cores, which outlasts a change of the leader; `None` until there are two weights.
    load: Option<f64>,
    moves_from: Instant,
    transfers_from: Instant,
}

/// The result of a pass.
pub(super) struct Pass {
    pub(super) full: BTreeSet<String>,
    pub(super) placings: Vec<Placing>,
    pub(super) report: BalanceReport,
}

impl Survey {
    /// `weights` has the answer of each node.
    pub(super) fn plan(&mut self, cluster: &Cluster, mut weights: BTreeMap<String, Weights>, now: Instant) -> Pass {
        self.groups
            .retain(|name, tracked| cluster.group(name).is_some_and(|it| it.incarnation == tracked.weight.incarnation));
        self.rooms.retain(|name, _| cluster.node(name).is_some());
        for (node, Weights { groups, disk, .. }) in &mut weights {
            groups.drain(..).for_each(|weight| self.track(cluster, node, weight, now));
            disk.inspect(|disk| self.note_room(node, *disk, now));
        }
        let active = cluster.nodes().filter(|(_, record)| record.phase == NodePhase::Active);
        let names = Vec::from_iter(active.map(|(name, _)| name.as_str()));
        let hosts = self.hosts(cluster, &names, &weights);
        let mut before = Vec::from_iter(self.groups.values().map(|tracked| tracked.group(cluster, &names, now)));
        // In a rolling restart, the operator waits for all copies before each node.
        if weights.values().any(|weights| weights.has_restarted) {
            before.iter_mut().for_each(|group| group.may_move = false);
        }
        // A node that does not answer may come back, or be replaced. Either changes what is best.
        let is_complete = names.iter().all(|name| weights.contains_key(*name));
        let (mut after, is_paused) = (before.clone(), cluster.assignments.is_paused);
        if is_complete {
            plan(&hosts, &mut after);
        }
        let is_settled =
            before.iter().zip(&after).all(|(before, after)| after.copying.is_empty() && before.nodes == after.nodes);
        if is_paused {
            after.clone_from(&before);
        }
        let group_names = Vec::from_iter(self.groups.keys().map(String::as_str));
        let is_stuck = is_complete && (is_settled || is_paused);
        let imbalance = self.imbalance.update((&names, &hosts), (&group_names, &after), (is_stuck, !is_settled), now);
        let placings = self.placings(cluster, &names, (&before, &after), now);
        let is_full = |(name, host): (&&str, &Host)| {
            let is_full =
                if weights.contains_key(*name) { host.is_full() } else { cluster.assignments.full.contains(*name) };
            is_full.then(|| (*name).to_owned())
        };
        let nodes = weights.iter().map(|(name, weights)| self.usage(name, weights)).collect();
        let report = BalanceReport { nodes, moves: self.moves(&names, &after), imbalance };
        Pass { full: names.iter().zip(&hosts).filter_map(is_full).collect(), placings, report }
    }

    fn track(&mut self, cluster: &Cluster, leader: &str, weight: GroupWeight, now: Instant) {
        let record = cluster.group(&weight.group);
        if !record.is_some_and(|it| it.incarnation == weight.incarnation && it.phase == GroupPhase::Running) {
            return;
        }
        let (leader, at) = (leader.to_owned(), now);
        let Some(tracked) = self.groups.get_mut(&weight.group) else {
            let tracked = Tracked { weight, leader, at, load: None, moves_from: now, transfers_from: now };
            return drop(self.groups.insert(tracked.weight.group.clone(), tracked));
        };
        if weight.term == tracked.weight.term && now > tracked.at {
            let seconds = (now - tracked.at).as_secs_f64();
            let rate = weight.busy_micros.saturating_sub(tracked.weight.busy_micros) as f64 / 1e6 / seconds;
            let share = seconds / (seconds + LOAD_MEMORY.as_secs_f64());
            tracked.load = Some(tracked.load.map_or(rate, |load| load + (rate - load) * share));
        }
        if weight.term >= tracked.weight.term {
            (tracked.weight, tracked.leader, tracked.at) = (weight, leader, at);
        }
    }

    fn note_room(&mut self, node: &str, disk: DiskSpace, now: Instant) {
        let rooms = self.rooms.entry(node.to_owned()).or_default();
        let is_full = disk.free < disk.reserve;
        rooms.retain(|(at, _)| now - *at < ROOM_MEMORY && !is_full);
        // The rest of the reserve depends on the node's groups, so each move would change the room.
        let reserve = if is_full { disk.reserve } else { TableStats::LOG_RESERVE_BYTES };
        rooms.push_back((now, disk.used.saturating_add(disk.free).saturating_sub(reserve)));
    }

    fn room(&self, node: &str) -> Option<u64> {
        self.rooms.get(node)?.iter().map(|(_, room)| *room).max()
    }

    fn hosts<'a>(&self, cluster: &'a Cluster, names: &[&str], weights: &BTreeMap<String, Weights>) -> Vec<Host<'a>> {
        let rooms = Vec::from_iter(names.iter().filter_map(|name| self.room(name)).map(|room| room as f64));
        let usual = if rooms.is_empty() { UNKNOWN_ROOM } else { rooms.iter().sum::<f64>() / rooms.len() as f64 };
        let host = |name: &&str| {
            let (cores, disk) = weights.get(*name).map_or((1, None), |weights| (weights.cores, weights.disk));
            Host {
                zone: cluster.node(name).map_or("", |record| &record.zone),
                room: self.room(name).map_or(usual, |room| room as f64).max(1.0),
                spare: disk.map_or(f64::INFINITY, |disk| disk.free as f64 - disk.reserve as f64),
                cores: f64::from(cores.max(1)),
            }
        };
        names.iter().map(host).collect()
    }

    /// Returns the places that differ from the stored ones, and lets the moved groups rest.
    fn placings(
        &mut self,
        cluster: &Cluster,
        names: &[&str],
        (before, after): (&[Group], &[Group]),
        now: Instant,
    ) -> Vec<Placing> {
        let mut placings = Vec::new();
        for ((name, tracked), (before, after)) in self.groups.iter_mut().zip(before.iter().zip(after)) {
            let nodes = Vec::from_iter(after.nodes.iter().map(|&host| names[host].to_owned()));
            if after.nodes.iter().any(|host| !before.nodes.contains(host)) {
                let rest = Duration::from_secs(tracked.weight.bytes / BYTES_PER_SECOND_OF_REST);
                tracked.moves_from = now + rest.min(MAX_REST);
                tracing::info!(group = name, ?nodes, "moving a replica to balance the nodes");
            } else if after.nodes != before.nodes && after.is_busy() {
                tracked.transfers_from = now + LEADER_REST;
                tracing::info!(group = name, leader = nodes[0], "moving a leader to balance the load");
            }
            // A gap is stored only once its replica exists, so that a cancelled drain takes the other replicas back.
            let is_filling = after.nodes == before.nodes && !before.copying.is_empty();
            if cluster.assignments.of(name).is_none_or(|stored| stored != nodes && !is_filling) {
                placings.push(Placing { group: name.clone(), known_at: cluster.changed_at, nodes });
            }
        }
        placings
    }

    fn usage(&self, name: &str, weights: &Weights) -> NodeUsage {
        let held = self.groups.values().filter(|tracked| tracked.weight.voters.iter().any(|voter| voter == name));
        let led = self.groups.values().filter(|tracked| tracked.leader == name);
        NodeUsage {
            name: name.to_owned(),
            bytes: held.fold(0, |sum, tracked| tracked.weight.bytes.saturating_add(sum)),
            room: self.room(name),
            load: led.filter_map(|tracked| tracked.load).fold(0.0, |sum, load| sum + load),
            cores: weights.cores,
        }
    }

    fn moves(&self, names: &[&str], groups: &[Group]) -> Vec<ReplicaMove> {
        let mut moves = Vec::new();
        for (Tracked { weight, .. }, group) in self.groups.values().zip(groups) {
            let planned = || group.nodes.iter().map(|&host| names[host]);
            let mut leaving = weight.voters.iter().filter(|voter| planned().all(|name| name != *voter));
            moves.extend(planned().filter(|name| weight.voters.iter().all(|voter| voter != name)).map(|to| {
                let (group, from) = (weight.group.clone(), leaving.next().cloned());
                ReplicaMove { group, from, to: to.to_owned(), bytes: weight.bytes }
            }));
        }
        moves.truncate(MAX_REPORTED_MOVES);
        moves
    }
}

impl Tracked {
    /// `names` are the active nodes in sorted order.
    fn group(&self, cluster: &Cluster, names: &[&str], now: Instant) -> Group {
        let (weight, host_of) = (&self.weight, |name: &str| names.binary_search(&name).ok());
        let (replicas, type_name) = cluster.group(&weight.group).map_or((0, ""), |it| (it.replicas, &it.type_name));
        let mut nodes = Vec::from_iter(cluster.places(&weight.group, replicas).into_iter().filter_map(host_of));
        // The first entry keeps the present leader.
        if cluster.assignments.of(&weight.group).is_none()
            && let Some(at) = nodes.iter().position(|&host| names[host] == self.leader)
        {
            nodes[..=at].rotate_right(1);
        }
        let lacks_type = |host: &usize| cluster.node(names[*host]).is_none_or(|node| !node.types.contains(type_name));
        let (voters, unable) =
            (Vec::from_iter(weight.voters.iter().filter_map(|it| host_of(it))), (0..names.len()).filter(lacks_type));
        let arriving = Vec::from_iter(nodes.iter().copied().filter(|host| !voters.contains(host) && !lacks_type(host)));
        let leaving = voters.iter().copied().filter(|host| !nodes.contains(host) && !arriving.is_empty());
        let is_pinned = weight.is_pinned || self.at < now;
        Group {
            copying: arriving.iter().copied().chain(leaving).collect(),
            unable: unable.collect(),
            bytes: weight.bytes.max(MIN_BYTES) as f64,
            load: self.load,
            family: weight.family,
            is_pinned,
            may_move: now >= self.moves_from,
            may_transfer: now >= self.transfers_from,
            nodes,
        }
    }
}
