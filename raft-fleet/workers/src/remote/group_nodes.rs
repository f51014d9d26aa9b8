//! Tracks which nodes have members of a worker group, and chooses the node for the next message. Each node sends
//! periodic *reports*, which list its members and say how busy they are. This module uses no clock and does no I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use checked_locks::RwLock;
use raft_fleet::batched_comm::NodeName;

use crate::on_drop::OnDrop;
use crate::sizing::Load;

/// A group's kind and name.
pub(crate) type GroupId = (String, String);

/// Scales a node's load, so that an integer can express fractions of a message per member:
/// `load = (busy + waiting) * LOAD_SCALE / members`.
const LOAD_SCALE: usize = 16;

/// The part of a group on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Share {
    /// Whether the group was created on that node, for example with `Workers::make_group`. This matters when a message
    /// is sent to a group without members. If the group has been created, the message fails. If not, the message waits
    /// for the first member.
    pub(crate) is_made: bool,
    /// The numbers of the members, sorted.
    pub(crate) members: Arc<[u64]>,
    pub(crate) load: u32,
}

impl Share {
    pub(crate) fn new(is_made: bool, members: Vec<u64>, load: Load) -> Self {
        Self { is_made, members: members.into(), load: coarse(busyness(load)) }
    }
}

fn busyness(load: Load) -> u32 {
    let each = (load.busy + load.waiting) * LOAD_SCALE / load.members.max(1);
    u32::try_from(each).unwrap_or(u32::MAX)
}

/// Rounds the load down to its two most significant bits, so that a small change does not trigger a report.
fn coarse(load: u32) -> u32 {
    let shift = (u32::BITS - load.leading_zeros()).saturating_sub(2);
    load >> shift << shift
}

/// A node that has a part of a group.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) node: NodeName,
    pub(crate) instance: u64,
    pub(crate) is_here: bool,
    pub(crate) share: Share,
    /// Whether the node is reachable.
    pub(crate) is_reachable: AtomicBool,
    /// The number of unanswered messages that were sent to this host. The reported load may not include them. Each
    /// report from the node replaces this `Host` with a new one. The old and the new `Host` share this counter, because
    /// a message may be sent before the report and answered after it.
    pending: Arc<AtomicU32>,
    /// The most recently reported or measured load.
    load: AtomicU32,
}

impl Host {
    pub(crate) fn new(node: NodeName, instance: u64, is_here: bool, share: Share) -> Self {
        let (is_reachable, pending, load) = (AtomicBool::new(true), Arc::default(), AtomicU32::new(share.load));
        Self { node, instance, is_here, share, is_reachable, pending, load }
    }

    /// Counts a message to this host as pending, until the returned guard is dropped.
    pub(crate) fn count_pending(&self) -> OnDrop<impl FnOnce() + use<>> {
        let pending = self.pending.clone();
        pending.fetch_add(1, Ordering::Relaxed);
        OnDrop::new(move || {
            pending.fetch_sub(1, Ordering::Relaxed);
        })
    }

    /// Stores a fresh measurement of the local members' load, which replaces the value from the last report.
    pub(crate) fn update_load(&self, load: Load) {
        self.load.store(busyness(load), Ordering::Relaxed);
    }

    fn busyness(&self) -> u64 {
        let pending = u64::from(self.pending.load(Ordering::Relaxed)) * LOAD_SCALE as u64;
        u64::from(self.load.load(Ordering::Relaxed)) + pending / self.share.members.len().max(1) as u64
    }

    fn may_take(&self, tried: &[NodeName]) -> bool {
        !self.share.members.is_empty() && self.is_reachable.load(Ordering::Relaxed) && !tried.contains(&self.node)
    }
}

/// All nodes that have a part of a group.
#[derive(Debug, Default)]
pub(crate) struct GroupNodes {
    hosts: RwLock<Vec<Arc<Host>>>,
    /// The number of `RemoteGroup` handles to the group on this node.
    pub(crate) users: AtomicUsize,
}

impl GroupNodes {
    /// The other nodes.
    pub(crate) fn others(&self) -> Vec<Arc<Host>> {
        self.hosts.read().iter().filter(|host| !host.is_here).cloned().collect()
    }

    pub(crate) fn here(&self) -> Option<Arc<Host>> {
        self.hosts.read().iter().find(|host| host.is_here).cloned()
    }

    pub(crate) fn is_elsewhere(&self) -> bool {
        self.hosts.read().iter().any(|host| !host.is_here)
    }

    pub(crate) fn is_used(&self) -> bool {
        self.users.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.hosts.read().is_empty()
    }

    pub(crate) fn get(&self, node: &NodeName) -> Option<Arc<Host>> {
        self.hosts.read().iter().find(|host| host.node == *node).cloned()
    }

    /// Sets a node's part of the group, or removes that part if `host` is `None`. Returns whether anything other than
    /// the load has changed.
    pub(crate) fn set(&self, node: &NodeName, host: Option<Host>) -> bool {
        let mut hosts = self.hosts.write();
        let at = hosts.iter().position(|host| host.node == *node);
        let known = |host: &Host| (host.instance, host.share.is_made, host.share.members.clone());
        let (before, after) = (at.map(|at| known(&hosts[at])), host.as_ref().map(known));
        match (at, host) {
            (Some(at), Some(mut host)) => {
                host.pending = hosts[at].pending.clone();
                hosts[at] = Arc::new(host);
            }
            (Some(at), None) => drop(hosts.remove(at)),
            (None, Some(host)) => hosts.push(Arc::new(host)),
            (None, None) => {}
        }
        before != after
    }

    /// Picks two random nodes, and returns the less busy one. If every caller chose the least busy of all nodes, that
    /// node would be flooded before it could report its load.
    pub(crate) fn choose(&self, random: u64, tried: &[NodeName]) -> Option<Arc<Host>> {
        let hosts = self.hosts.read();
        let able: Vec<&Arc<Host>> = hosts.iter().filter(|host| host.may_take(tried)).collect();
        let count = able.len() as u64;
        if count < 2 {
            return able.first().map(|host| (*host).clone());
        }
        let first = random % count;
        let second = (first + 1 + (random >> 32) % (count - 1)) % count;
        let (first, second) = (able[first as usize], able[second as usize]);
        Some(if second.busyness() < first.busyness() { second } else { first }.clone())
    }

    /// Chooses the node for a key. Every node makes the same choice, so all messages with this key go to the same node
    /// as long as that node has members.
    pub(crate) fn choose_by_key(&self, key: u64, tried: &[NodeName]) -> Option<Arc<Host>> {
        let hosts = self.hosts.read();
        let able = hosts.iter().filter(|host| host.may_take(tried)).map(|host| (host.node.as_str(), ""));
        let chosen = raft_fleet::place(&format!("{key:016x}"), able, 1).first().copied()?;
        hosts.iter().find(|host| host.node.as_str() == chosen).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    fn host(name: &str, members: usize, busy: usize, waiting: usize) -> Host {
        let share = Share::new(true, (0..members as u64).collect(), Load { members, busy, waiting });
        Host::new(node(name), 1, name == "n1", share)
    }

    fn group_nodes(hosts: impl IntoIterator<Item = Host>) -> GroupNodes {
        let group_nodes = GroupNodes::default();
        assert!(hosts.into_iter().all(|host| group_nodes.set(&host.node.clone(), Some(host))), "each host is new");
        group_nodes
    }

    /// How many of a thousand messages each node gets, if they are answered immediately.
    fn spread(group_nodes: &GroupNodes, tried: &[NodeName]) -> Vec<(String, usize)> {
        let mut counts: Vec<(String, usize)> =
            group_nodes.hosts.read().iter().map(|host| (host.node.to_string(), 0)).collect();
        for turn in 0..1_000 {
            let Some(chosen) = group_nodes.choose(crate::supervisor::scatter(turn), tried) else { continue };
            counts.iter_mut().filter(|(name, _)| *name == chosen.node.as_str()).for_each(|(_, count)| *count += 1);
        }
        counts
    }

    #[test]
    fn messages_spread_over_nodes_and_avoid_busy_unreachable_and_already_tried_nodes() {
        let idle = group_nodes([host("n1", 5, 0, 0), host("n2", 5, 0, 0), host("n3", 5, 0, 0)]);
        assert!(spread(&idle, &[]).iter().all(|(_, count)| (250..420).contains(count)), "{:?}", spread(&idle, &[]));
        assert_eq!(spread(&idle, &[node("n2"), node("n1")])[2].1, 1_000);
        assert!(idle.choose(7, &[node("n1"), node("n2"), node("n3")]).is_none());
        idle.hosts.read()[0].is_reachable.store(false, Ordering::Relaxed);
        assert_eq!(spread(&idle, &[])[0].1, 0);
        let busy = group_nodes([host("n1", 5, 5, 9), host("n2", 5, 1, 0), host("n3", 0, 0, 0), host("n4", 5, 0, 0)]);
        let counts = spread(&busy, &[]);
        assert!(counts[0].1 == 0 && counts[2].1 == 0 && counts[3].1 > counts[1].1, "{counts:?}");
    }

    #[test]
    fn messages_without_an_answer_count_as_load() {
        let group_nodes = group_nodes([host("n1", 10, 0, 0), host("n2", 1, 0, 0)]);
        let choose = |turn| group_nodes.choose(crate::supervisor::scatter(turn), &[]).unwrap();
        let sent: Vec<_> = (0..110).map(|turn| choose(turn).count_pending()).collect();
        let pending = || group_nodes.get(&node("n2")).unwrap().pending.load(Ordering::Relaxed);
        let small = pending();
        assert!((8..13).contains(&small), "{small} of 110 messages went to the node with 1 of the 11 members");
        group_nodes.set(&node("n2"), Some(host("n2", 1, 1, 0)));
        assert_eq!(pending(), small, "a report does not reset the count of pending messages");
        drop(sent);
        assert_eq!(pending(), 0);
    }

    #[test]
    fn messages_of_one_key_go_to_one_node_that_changes_only_when_it_leaves() {
        let group_nodes = group_nodes([host("n1", 1, 0, 0), host("n2", 9, 0, 0), host("n3", 1, 1, 9)]);
        let places = |tried: &[NodeName]| -> Vec<String> {
            (0..300).map(|key| group_nodes.choose_by_key(key, tried).unwrap().node.to_string()).collect()
        };
        let (before, after) = (places(&[]), places(&[node("n2")]));
        assert!(["n1", "n2", "n3"].iter().all(|name| before.iter().filter(|place| place == name).count() > 60));
        assert!(before.iter().zip(&after).all(|(before, after)| before == after || before == "n2"));
    }

    #[test]
    fn a_change_of_load_alone_is_no_change_of_the_group() {
        let group_nodes = group_nodes([host("n1", 2, 0, 0)]);
        assert!(!group_nodes.set(&node("n1"), Some(host("n1", 2, 2, 9))));
        assert!(group_nodes.set(&node("n1"), Some(host("n1", 3, 0, 0))));
        assert!(group_nodes.set(&node("n1"), None) && !group_nodes.set(&node("n1"), None) && group_nodes.is_empty());
        let loads = [0, 1, 2, 3, 4, 5, 6, 7, 8, 11, 12, 100, u32::MAX].map(coarse);
        assert_eq!(loads, [0, 1, 2, 3, 4, 4, 6, 6, 8, 8, 12, 96, 3 << 30]);
    }
}
