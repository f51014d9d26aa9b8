//! Tests how entries, the hash and the zones choose a group's nodes, and how entries are copied and stored.

use rafted_value::{PieceReader, PieceWriter, Value, decode, encode_to_vec};

use super::*;
use crate::cluster::tests::cluster_of;
use crate::cluster::{Command, NodePhase};
use crate::messages::Followed;

/// Returns a cluster with a node in each of these zones, and with the group "g".
fn cluster(zones: &str) -> Cluster {
    let mut cluster = cluster_of(&vec![(true, "t"); zones.len()]);
    cluster.nodes.values_mut().zip(zones.chars()).for_each(|(node, zone)| Arc::make_mut(node).zone = zone.into());
    add(&mut cluster, "g");
    cluster
}

fn add(cluster: &mut Cluster, group: &str) {
    cluster.command(Command::AddGroup { group: group.into(), type_name: "t".into(), replicas: 3, value: None });
}

fn names(cluster: &Cluster, numbers: &[usize]) -> Vec<String> {
    numbers.iter().map(|&number| cluster.nodes.keys().nth(number).unwrap().clone()).collect()
}

fn assign(cluster: &mut Cluster, known_at: u64, numbers: &[usize]) {
    let placing = Placing { group: "g".into(), known_at, nodes: names(cluster, numbers) };
    cluster.command(Command::Assign(Box::new(Assign::Groups(vec![placing]))));
}

fn places(cluster: &Cluster, group: &str, replicas: u32) -> Vec<usize> {
    let number = |name: &str| cluster.nodes.keys().position(|node| node == name).unwrap();
    cluster.places(group, replicas).into_iter().map(number).collect()
}

#[test]
fn an_entry_counts_as_far_as_the_zones_and_the_nodes_allow() {
    let mut cluster = cluster("aabbcc");
    assign(&mut cluster, u64::MAX, &[5, 0, 3]);
    assert_eq!((places(&cluster, "g", 3), places(&cluster, "g", 2)), (vec![5, 0, 3], vec![5, 0]));
    assert_eq!(places(&cluster, "g", 5)[..3], [5, 0, 3]);
    assign(&mut cluster, 0, &[1, 2, 4]);
    assert_eq!(places(&cluster, "g", 3), [5, 0, 3], "a plan from an older state is ignored");
    Arc::make_mut(cluster.nodes.values_mut().last().unwrap()).phase = NodePhase::Draining;
    assert_eq!(places(&cluster, "g", 3), [0, 3, 4]);
    assign(&mut cluster, u64::MAX, &[1, 0, 2]);
    assert_eq!(places(&cluster, "g", 3), [1, 2, 4]);
}

#[test]
fn new_groups_avoid_full_nodes() {
    let mut cluster = cluster("abcdef");
    let (before, full) = (places(&cluster, "g", 3), BTreeSet::from_iter(names(&cluster, &[0, 1, 2])));
    cluster.command(Command::Assign(Box::new(Assign::Full(full))));
    for group in ["h", "i", "j", "k"] {
        add(&mut cluster, group);
        assert!(places(&cluster, group, 3).iter().all(|node| *node > 2));
    }
    assert_eq!(places(&cluster, "g", 3), before);
}

#[test]
fn entries_reach_copies_and_snapshots_and_end_with_their_group() {
    let (mut cluster, mut copy) = (cluster("abcdef"), Cluster::default());
    let mut follow = |cluster: &Cluster| {
        let sent = Followed::Assigned(Box::new(cluster.delta(copy.changed_at).unwrap().split()));
        let Ok(Followed::Assigned(changes)) = decode(&encode_to_vec(&sent).unwrap()) else { panic!() };
        copy.apply(changes.0.with(changes.1));
        assert_eq!(copy.assignments, cluster.assignments);
    };
    follow(&cluster);
    assign(&mut cluster, u64::MAX, &[5, 0, 3]);
    follow(&cluster);
    let mut pieces = Vec::new();
    cluster.write_pieces(&mut PieceWriter::to_list(&mut pieces)).unwrap();
    assert_eq!(Cluster::read_pieces(6, &mut PieceReader::of_list(&mut pieces.into_iter())).unwrap(), cluster);
    cluster.command(Command::RemoveGroup { group: "g".into() });
    follow(&cluster);
    assert_eq!(cluster.assignments.of("g"), None);
    assert_eq!(Cluster::downgrade_command(5, &Command::Assign(Box::new(Assign::Paused(true)))), None);
}
