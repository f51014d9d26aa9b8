//! Maps worker names to slots, and slots to nodes. The mapping is based on the committed list of nodes. That list is
//! stored by the *cluster group*, the Raft group that manages the cluster. All nodes with the same list get the same
//! result.
//!
//! A *slot* is a hash range of names. Three nodes are *assigned* to it: one registrar and two nodes that keep copies of
//! the registrar's records. The *registrar* decides which worker has each name in the slot.

use std::sync::OnceLock;

use raft_fleet::place;

use super::run::{Name, ProcessId};
use crate::fnv;

/// The number of nodes per slot: the registrar, and two nodes with copies.
pub(crate) const NODES_PER_SLOT: usize = 3;

/// The number of slots in each separately allocated piece of the cache `View::assignments`.
const SLOTS_PER_PIECE: usize = 256;

wire! {
    /// The names whose hashes begin with the same 16 bits.
    #[derive(Copy, Default, Eq, PartialOrd, Ord, Hash)]
    pub(crate) struct Slot(pub(crate) u16);
}

impl Slot {
    pub(crate) const COUNT: usize = 1 << 16;

    pub(crate) fn of(name: &str) -> Slot {
        Slot((hash(name.bytes()) >> 48) as u16)
    }
}

/// Computes 64-bit FNV-1a, followed by the 64-bit finalizer of MurmurHash3, because FNV mixes the high bits poorly.
/// This function must never change, because nodes with different versions must get the same hashes.
pub(super) fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    let hash = fnv::extend(fnv::EMPTY, bytes);
    let hash = (hash ^ (hash >> 33)).wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    let hash = (hash ^ (hash >> 33)).wrapping_mul(0xC4CE_B9FE_1A85_EC53);
    hash ^ (hash >> 33)
}

/// A node that takes part in a registry (a set of named workers).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Participant {
    pub(crate) process: ProcessId,
    pub(crate) name: Name,
    pub(crate) zone: Name,
    /// Whether the node may run workers. That is the case if the registry's settings select this node, and the node is
    /// not about to leave.
    pub(crate) serves: bool,
    /// Whether the node has just joined, and will serve in a moment. The stamp leaves this out, like earlier releases.
    pub(crate) is_starting: bool,
    /// Whether the node is recorded as reachable.
    pub(crate) is_reachable: bool,
    /// The version of this entry in the list. All nodes see the same number, and it changes with each relevant change
    /// of the entry.
    ///
    /// A node needs this number to detect changes that it has missed. Suppose that the list briefly shows node A as
    /// unreachable or as not serving, and that A never sees that revision. During that time, other nodes act as the
    /// registrars of A's names. Afterwards, A's entry is the same as before, except for this number. From the new
    /// number, A learns that other nodes may have made decisions about its names.
    pub(crate) changed: u64,
    /// A number that changes when the process replaces its [`Directory`](super::directory::Directory) with a new one.
    /// All data that the old directory had received is then lost.
    pub(crate) generation: u64,
}

impl Participant {
    fn bytes(&self) -> impl Iterator<Item = u8> + '_ {
        let ProcessId { node_id, boot } = self.process;
        let numbers = [node_id, boot, self.changed, u64::from(self.serves), u64::from(self.is_reachable)];
        // 0xFF is a safe separator, because it never occurs in UTF-8.
        let texts = self.name.bytes().chain([0xFF]).chain(self.zone.bytes()).chain([0xFF]);
        numbers.into_iter().flat_map(u64::to_le_bytes).chain(texts)
    }
}

/// The nodes in one revision of the committed list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct List {
    pub(crate) revision: u64,
    pub(crate) members: Vec<Participant>,
    /// Whether a node may run the previous release, whose leases are longer.
    pub(crate) has_long_leases: bool,
}

impl List {
    pub(crate) fn is_reachable(&self, process: ProcessId) -> bool {
        self.members.iter().any(|member| member.process == process && member.is_reachable)
    }

    /// Whether the process has certainly ended, because a later process has locked the same data directory.
    pub(crate) fn has_ended(&self, process: ProcessId) -> bool {
        self.members
            .iter()
            .any(|member| member.process.node_id == process.node_id && member.process.boot > process.boot)
    }
}

/// The set of nodes on which this node bases its decisions.
#[derive(Debug)]
pub(crate) struct View {
    /// A hash of the members. Other changes of the list, such as a new revision, do not affect it.
    pub(crate) stamp: u64,
    members: Vec<Participant>,
    /// A cache of the nodes that are assigned to each slot. When full, it takes less than a megabyte. It is filled only
    /// on demand, because a node keeps many old views, each with its own cache.
    assignments: Box<[OnceLock<Piece>]>,
}

type Piece = Box<[OnceLock<Assignment>]>;

/// The nodes of one slot, as indices into `View::members`. A valid index is always below [`NO_MEMBER`].
type Assignment = [u16; NODES_PER_SLOT];

const NO_MEMBER: u16 = u16::MAX;

impl View {
    pub(crate) fn new(list: &List) -> View {
        // Nodes of all releases compare stamps, so the shift must stay.
        let stamp = hash(list.members.iter().flat_map(Participant::bytes)) << 1;
        View { stamp, members: list.members.clone(), assignments: empty(Slot::COUNT / SLOTS_PER_PIECE) }
    }

    /// Returns the slot's registrar, followed by the nodes with copies. If there are too few nodes, the last entries
    /// are `None`.
    pub(crate) fn nodes_of(&self, slot: Slot) -> [Option<ProcessId>; NODES_PER_SLOT] {
        self.numbers(slot).map(|number| self.process(number))
    }

    fn numbers(&self, slot: Slot) -> &Assignment {
        let (piece, at) = (usize::from(slot.0) / SLOTS_PER_PIECE, usize::from(slot.0) % SLOTS_PER_PIECE);
        self.assignments[piece].get_or_init(|| empty(SLOTS_PER_PIECE))[at].get_or_init(|| self.find(slot))
    }

    fn process(&self, number: u16) -> Option<ProcessId> {
        self.members.get(usize::from(number)).map(|member| member.process)
    }

    fn find(&self, slot: Slot) -> Assignment {
        let is_serving = |member: &Participant| member.serves && member.is_reachable;
        let serving = self.members.iter().filter(|member| is_serving(member));
        let names =
            place(&format!("slot {}", slot.0), serving.map(|member| (&*member.name, &*member.zone)), NODES_PER_SLOT);
        let number = |name: &str| self.members.iter().position(|member| is_serving(member) && *member.name == *name);
        let number = |at: usize| u16::try_from(number(names.get(at)?)?).ok();
        std::array::from_fn(|at| number(at).unwrap_or(NO_MEMBER))
    }

    pub(crate) fn registrar(&self, slot: Slot) -> Option<ProcessId> {
        self.process(self.numbers(slot)[0])
    }

    pub(crate) fn is_reachable(&self, process: ProcessId) -> bool {
        self.members.iter().any(|member| member.process == process && member.is_reachable)
    }

    pub(crate) fn serves(&self, process: ProcessId) -> bool {
        self.members.iter().any(|member| member.process == process && member.serves)
    }

    /// Whether the view has a reachable node whose `serves` flag is false. Such a node is about to leave, or is
    /// excluded by the registry's settings. Its workers move immediately.
    pub(crate) fn has_leaving_node(&self) -> bool {
        self.members.iter().any(|member| member.is_reachable && !member.serves)
    }

    /// Returns the processes that have replaced their [`Directory`](super::directory::Directory) since the view
    /// `before`.
    pub(crate) fn reset_since(&self, before: &View) -> Vec<ProcessId> {
        let is_new = |member: &&Participant| {
            before.members.iter().any(|other| other.process == member.process && other.generation != member.generation)
        };
        self.members.iter().filter(is_new).map(|member| member.process).collect()
    }

    /// The version of a process's entry. See [`Participant::changed`].
    pub(crate) fn changed(&self, process: ProcessId) -> Option<u64> {
        self.members.iter().find(|member| member.process == process).map(|member| member.changed)
    }

    pub(crate) fn lists(&self, process: ProcessId) -> bool {
        self.members.iter().any(|member| member.process == process)
    }

    /// Returns the reachable nodes.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = ProcessId> + '_ {
        self.members.iter().filter(|member| member.is_reachable).map(|member| member.process)
    }
}

fn empty<T>(count: usize) -> Box<[OnceLock<T>]> {
    (0..count).map(|_| OnceLock::new()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::collections::BTreeSet;

    use super::*;

    fn list(count: u64) -> List {
        let member = |n: u64| Participant {
            process: ProcessId { node_id: n, boot: 1 },
            name: format!("n{n}").into(),
            zone: format!("z{}", n % 3).into(),
            serves: true,
            is_starting: false,
            is_reachable: true,
            changed: 0,
            generation: 0,
        };
        List { revision: 7, members: (0..count).map(member).collect(), has_long_leases: false }
    }

    #[test]
    fn slots_and_their_nodes_never_change() {
        let view = View::new(&list(7));
        let table = [
            ("", (61_392, [1, 0, 2])),
            ("a-17", (3_247, [0, 2, 4])),
            ("device", (47_567, [6, 2, 4])),
            ("\u{fc}", (39_567, [6, 4, 5])),
        ];
        for (name, (slot, assigned)) in table {
            let found = view.nodes_of(Slot::of(name)).map(|process| process.unwrap().node_id);
            assert_eq!((Slot::of(name).0, found), (slot, assigned), "{name}");
        }
    }

    #[test]
    fn names_spread_over_nodes() {
        let view = View::new(&list(10));
        let mut counts = BTreeMap::<_, u32>::new();
        for n in 0..10_000 {
            *counts.entry(view.registrar(Slot::of(&format!("device-{n}")))).or_default() += 1;
        }
        assert!(counts.len() == 10 && counts.values().all(|count| (800..1_200).contains(count)), "{counts:?}");
    }

    #[test]
    fn only_lists_with_equal_members_have_the_same_stamp() {
        let first = list(3);
        let stamp = |list: &List| View::new(list).stamp;
        let changes: [fn(&mut Participant); 7] = [
            |member| member.process.boot += 1,
            |member| member.name = "another".into(),
            |member| member.zone = "another".into(),
            |member| member.serves = false,
            |member| member.is_reachable = false,
            |member| member.changed += 1,
            |member| (member.name, member.zone) = ("n1z".into(), "1".into()),
        ];
        assert_eq!(stamp(&List { revision: 8, ..first.clone() }), stamp(&first));
        for (number, change) in changes.into_iter().enumerate() {
            let mut other = first.clone();
            change(&mut other.members[1]);
            assert_ne!(stamp(&other), stamp(&first), "{number}");
        }
    }

    #[test]
    fn only_reachable_serving_nodes_get_slots() {
        let mut listed = list(4);
        listed.members[0].serves = false;
        listed.members[1].is_reachable = false;
        let view = View::new(&listed);
        for slot in 0..100 {
            let numbers = |view: &View| {
                view.nodes_of(Slot(slot)).into_iter().flatten().map(|s| s.node_id).collect::<BTreeSet<_>>()
            };
            assert_eq!(numbers(&view), BTreeSet::from([2, 3]));
        }
        assert_eq!(View::new(&list(0)).registrar(Slot(0)), None);
    }
}
