//! The kinds of faults, and the random choice of the next fault. This file is pure: it uses no clock and no I/O.
//!
//! Two rules ensure that a correct cluster can survive the faults. The first rule concerns the *cluster group*, the
//! Raft group that stores the cluster's membership. A majority of its voters stays reachable, except when all nodes are
//! killed and restarted. The second rule is that data is deleted on only one node at a time, and only while every Raft
//! group has all its replicas. So the faults never destroy every copy of an acknowledged write.

use std::collections::BTreeSet;

use super::super::{history, random::Random};

/// The minimum cluster size. If a cluster of this size loses one node, the others can still hold all replicas of every
/// Raft group.
pub const MIN_MEMBERS: usize = 4;
/// The maximum number of voters in the cluster group.
const MAX_VOTERS: usize = 5;
/// The possible offsets of a wrong clock, in ms: 2 seconds (hard to notice), 1 hour and 30 hours, each in both
/// directions.
const CLOCK_OFFSETS_MS: [i64; 6] = [2_000, -2_000, 3_600_000, -3_600_000, 108_000_000, -108_000_000];
/// The minimum and maximum number of shards that `Fault::Reshard` requests.
const SHARDS: (u64, u64) = (1, 8);
/// The name of the keyspace that stores the agents. A keyspace is a set of keys that is divided into shards.
const AGENTS: &str = "agents";

/// A fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The node gets SIGKILL, and is restarted a while later.
    Kill(String),
    /// The node gets SIGSTOP, and SIGCONT a while later. During the pause, the other nodes consider it dead. After the
    /// pause, the node continues as if no time had passed.
    Pause(String),
    /// No datagram passes between these nodes and the others.
    Split(Vec<String>),
    /// The node's incoming datagrams are dropped, but its outgoing datagrams arrive.
    Deafen(String),
    /// The node's outgoing datagrams are dropped, but its incoming datagrams arrive.
    Silence(String),
    /// No datagram passes from the first node to the second.
    Cut(String, String),
    /// Datagrams to and from the node are delayed, and some are lost.
    Slow(String),
    /// A spare node, which is not a member yet, starts and joins the cluster.
    Join(String),
    /// The node moves all its replicas to other nodes, leaves the cluster, and is wiped. If `comes_back` is set, it
    /// immediately rejoins as a new node. Otherwise it becomes a spare, which may join later.
    Drain { node: String, comes_back: bool },
    /// The node is killed and removed from the cluster, and its directory is deleted. Then it joins as a new node.
    Wipe(String),
    /// All nodes get SIGKILL at the same time, and are restarted.
    KillAll,
    /// The wall clock of the node is wrong by this many milliseconds for a while.
    SetClock(String, i64),
    /// The node's files cannot grow for a while.
    FillDisk(String),
    /// The node is stopped gracefully, and started with the new executable.
    Upgrade(String),
    /// The node is stopped gracefully, and started with the old executable.
    RollBack(String),
    /// The keyspace's shards are split or merged until there are this many.
    Reshard(&'static str, u64),
    /// Each node is stopped gracefully and started again, one after another.
    RestartAll,
}

/// The state of the cluster, which determines the faults that are currently allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Situation {
    /// The nodes of the cluster.
    pub members: Vec<String>,
    /// The names of nodes that may join.
    pub spares: Vec<String>,
    /// The nodes that an active fault affects.
    pub busy: BTreeSet<String>,
    /// How many of the `busy` nodes count as unreachable. This number is limited, so that a majority stays reachable.
    pub unreachable_count: usize,
    /// Whether a node is joining or leaving.
    pub is_changing: bool,
    /// Whether clocks can be set and disks can be filled on this system.
    pub has_machines: bool,
    /// Whether the network can make links slow.
    pub has_relays: bool,
    /// The nodes that have the old executable. `None` if no upgrade is under way.
    pub old_nodes: Option<BTreeSet<String>>,
}

impl Fault {
    /// Returns the name of this kind of fault, for the test's statistics.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Kill(_) => "kill",
            Fault::Pause(_) => "pause",
            Fault::Split(nodes) if nodes.len() == 1 => "isolate",
            Fault::Split(_) => "split",
            Fault::Deafen(_) => "deafen",
            Fault::Silence(_) => "silence",
            Fault::Cut(..) => "cut one way",
            Fault::Slow(_) => "slow links",
            Fault::Join(_) => "join",
            Fault::Drain { .. } => "drain",
            Fault::Wipe(_) => "wipe",
            Fault::KillAll => "kill all",
            Fault::SetClock(..) => "set clock",
            Fault::FillDisk(_) => "full disk",
            Fault::Upgrade(_) => "upgrade",
            Fault::RollBack(_) => "rollback",
            Fault::Reshard(..) => "split and merge",
            Fault::RestartAll => "rolling restart",
        }
    }

    /// Whether the fault may start only after all other faults have ended.
    pub fn must_run_alone(&self) -> bool {
        matches!(self, Fault::Wipe(_) | Fault::KillAll | Fault::RestartAll)
    }

    /// Returns the nodes that the fault affects. They get no other fault meanwhile.
    pub fn nodes(&self) -> Vec<String> {
        match self {
            Fault::Split(nodes) => nodes.clone(),
            Fault::Kill(node) | Fault::Pause(node) | Fault::Deafen(node) | Fault::Silence(node) => vec![node.clone()],
            // Either end of the link may consider the other end dead, but only the source counts as unreachable.
            Fault::Cut(source, _) => vec![source.clone()],
            Fault::Join(node) | Fault::Drain { node, .. } | Fault::Wipe(node) => vec![node.clone()],
            Fault::Slow(node) | Fault::FillDisk(node) | Fault::Upgrade(node) | Fault::RollBack(node) => {
                vec![node.clone()]
            }
            // The timestamps in the Raft logs could be wrong unless most nodes have correct clocks. So a node with a
            // wrong clock counts as unreachable, which limits such nodes to a minority.
            Fault::SetClock(node, _) => vec![node.clone()],
            Fault::KillAll | Fault::RestartAll | Fault::Reshard(..) => Vec::new(),
        }
    }

    /// Whether the nodes of the fault count as unreachable while it lasts.
    pub fn makes_unreachable(&self) -> bool {
        !matches!(self, Fault::Join(_) | Fault::Drain { .. } | Fault::Reshard(..))
    }

    pub fn changes_membership(&self) -> bool {
        matches!(self, Fault::Join(_) | Fault::Drain { .. } | Fault::Wipe(_))
    }
}

impl Situation {
    /// Returns how many more nodes may become unreachable.
    fn failure_budget(&self) -> usize {
        (self.members.len().min(MAX_VOTERS).saturating_sub(1) / 2).saturating_sub(self.unreachable_count)
    }
}

/// Draws the next fault. Returns `None` if that fault is not allowed in the current situation.
pub fn choose(random: &mut Random, now: &Situation) -> Option<Fault> {
    let kind = random.below(36);
    let idle: Vec<&String> = now.members.iter().filter(|name| !now.busy.contains(*name)).collect();
    // Always draw all random values, even those that this fault does not need. Each call then consumes the same number
    // of values. So the same seed is more likely to give the same faults, even if the cluster's state differs between
    // runs.
    let (node, coin) = (random.of(&idle), random.below(2) == 0);
    let (ahead, shards) = (random.of(&CLOCK_OFFSETS_MS).unwrap_or(0), SHARDS.0 + random.below(SHARDS.1 - SHARDS.0 + 1));
    let node = node?.clone();
    let other = idle.iter().find(|other| ***other != node);
    let fault = match kind {
        0..4 => Fault::Kill(node),
        4..7 => Fault::Pause(node),
        7..9 => Fault::Split(vec![node]),
        9 | 10 => Fault::Split(vec![node, other?.to_string()]),
        11 => Fault::Deafen(node),
        12 => Fault::Silence(node),
        13 => Fault::Cut(node, other?.to_string()),
        14 | 15 => Fault::Join(now.spares.first()?.clone()),
        16 | 17 => Fault::Drain { node, comes_back: coin },
        18 => Fault::Wipe(node),
        19 => Fault::KillAll,
        20 | 21 if now.has_machines => Fault::SetClock(node, ahead),
        22 => Fault::Reshard(AGENTS, shards),
        23 => Fault::Reshard(history::KEYSPACE, shards),
        24 => Fault::RestartAll,
        25 if now.has_machines => Fault::FillDisk(node),
        26 | 27 if now.has_relays => Fault::Slow(node),
        28.. if now.old_nodes.as_ref()?.contains(&node) => Fault::Upgrade(node),
        // Rollbacks are rarer than upgrades, so that at times most nodes run the new executable.
        31.. => Fault::RollBack(node),
        _ => return None,
    };
    let leaves = matches!(fault, Fault::Drain { .. } | Fault::Wipe(_));
    let fits = !fault.makes_unreachable() || fault.must_run_alone() || fault.nodes().len() <= now.failure_budget();
    let may_change = !fault.changes_membership() || !now.is_changing;
    let leaves_enough = !leaves || now.members.len() > MIN_MEMBERS - usize::from(fault.makes_unreachable());
    (fits && may_change && leaves_enough).then_some(fault)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn situation(members: usize) -> Situation {
        let names = |range: std::ops::RangeInclusive<usize>| range.map(|n| format!("n{n}")).collect::<Vec<_>>();
        let (members, spares) = (names(1..=members), names(members + 1..=members + 2));
        Situation { members, spares, has_machines: true, has_relays: true, ..Situation::default() }
    }

    fn drawn(seed: u64, now: &Situation) -> Vec<Fault> {
        let mut random = Random(seed);
        (0..1_000).filter_map(|_| choose(&mut random, now)).collect()
    }

    #[test]
    fn a_seed_gives_the_same_faults_and_all_kinds_of_them() {
        let now = situation(5);
        assert_eq!(drawn(7, &now), drawn(7, &now));
        assert_ne!(drawn(7, &now), drawn(8, &now));
        let kinds = |now: &Situation| drawn(7, now).iter().map(Fault::kind).collect::<BTreeSet<_>>();
        let missing = |less: &Situation, more: &Situation| Vec::from_iter(&kinds(more) - &kinds(less));
        assert_eq!(kinds(&now).len(), 16, "{:?}", kinds(&now));
        assert_eq!(missing(&Situation { has_machines: false, ..now.clone() }, &now), ["full disk", "set clock"]);
        assert_eq!(missing(&Situation { has_relays: false, ..now.clone() }, &now), ["slow links"]);
        let upgrading = Situation { old_nodes: Some(BTreeSet::from(["n1".to_owned()])), ..now.clone() };
        assert_eq!(missing(&now, &upgrading), ["rollback", "upgrade"]);
    }

    #[test]
    fn at_most_a_minority_is_unreachable() {
        // (members, unreachable nodes, how many more nodes may become unreachable)
        for (members, unreachable_count, failure_budget) in
            [(4, 0, 1), (4, 1, 0), (5, 0, 2), (5, 1, 1), (5, 2, 0), (9, 0, 2), (9, 2, 0)]
        {
            let now = Situation { unreachable_count, ..situation(members) };
            let faults = drawn(1, &now);
            let leaving = faults.iter().filter(|fault| fault.makes_unreachable() && !fault.must_run_alone());
            let most = leaving.map(|fault| fault.nodes().len()).max().unwrap_or(0);
            assert_eq!(most, failure_budget, "{members} members, {unreachable_count} unreachable");
        }
    }

    #[test]
    fn one_node_joins_or_leaves_at_a_time_and_enough_stay() {
        let changing = Situation { is_changing: true, ..situation(5) };
        assert!(!drawn(1, &changing).iter().any(Fault::changes_membership));
        let leaves = |fault: &Fault| matches!(fault, Fault::Drain { .. });
        assert!(drawn(1, &situation(5)).iter().any(leaves));
        assert!(!drawn(1, &situation(MIN_MEMBERS)).iter().any(leaves));
    }

    #[test]
    fn a_busy_node_gets_no_second_fault() {
        let busy = BTreeSet::from(["n2".to_owned(), "n4".to_owned()]);
        let now = Situation { busy: busy.clone(), ..situation(5) };
        assert!(drawn(3, &now).iter().all(|fault| fault.nodes().iter().all(|node| !busy.contains(node))));
    }
}
