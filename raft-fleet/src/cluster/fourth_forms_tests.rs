//! Tests the cluster's commands, its state and the newer messages between nodes against the bytes that the release of
//! forms 4 has written. That release must also read this program's bytes, so both directions are checked.

use batched_comm::Message;
use rafted_value::{Context, LogTime, PieceReader, Value, Wire, decode, encode_to_vec};

use super::replica_report::{LogEnd, MemberRecord, Recovery, Survivor};
use super::{Cluster, Command, GroupPhase, NodePhase, Registration, Reply, min_replicas, placement};
use crate::messages::{AskPurge, DiskReport, PurgeProgress};

const STORED: &str = include_str!("fourth_forms.txt");
const VERSION: u32 = 5;

/// Returns the samples of one kind.
fn stored(kind: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = STORED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    lines.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()).collect()
}

fn assert_stored<T: Wire + PartialEq + std::fmt::Debug>(kind: &str, values: &[T]) {
    assert_eq!(stored(kind).iter().map(|bytes| decode(bytes).unwrap()).collect::<Vec<T>>(), values);
    assert!(values.iter().map(|value| encode_to_vec(value).unwrap()).eq(stored(kind)), "{kind}");
}

/// Returns every kind of command. Only the node `n1` publishes a minimum of five replicas.
fn commands() -> Vec<Command> {
    let name = |id: u64| format!("n{id}");
    let register = |node_id: u64| {
        Command::Register(Registration {
            node: name(node_id),
            node_id,
            starts: vec![(1, 100 + node_id)],
            start: 10,
            zone: format!("z{}", node_id % 2),
            address: format!("127.0.0.1:700{node_id}"),
            attributes: (node_id == 1).then(|| (min_replicas::ATTRIBUTE.into(), "5".into())).into_iter().collect(),
            types: ["int".to_owned()].into(),
            replace: false,
        })
    };
    let add = |group: &str, replicas, value| Command::AddGroup {
        group: group.into(),
        type_name: "int".into(),
        replicas,
        value,
    };
    let mut commands: Vec<Command> = (1..=5).map(register).collect();
    // A group's incarnation is the log index of its creation.
    let (group, incarnation, last) = (|| "g".to_owned(), 6, Some(LogEnd { term: 2, index: 9 }));
    let member = MemberRecord { replica: 71, node: name(1), node_id: 1, zone: "z1".into(), decided_at: 6 };
    let survivors = vec![Survivor { member, last }];
    let recovery = Recovery { ended: incarnation, term: 2, chosen: 71, last, survivors };
    let nodes = [("n1", "z1"), ("n2", "z0"), ("n3", "z1"), ("n4", "z0"), ("n5", "z1")];
    let places = placement::place("g", nodes, 5).into_iter().map(|name| name[1..].parse().unwrap());
    let founders = places.map(|id: u64| (name(id), id, 70 + id)).collect();
    // Any value will do, and only the release can encode this one.
    let initial_value = stored("command").iter().find_map(|bytes| match decode(bytes) {
        Ok(Command::AddGroup { value, .. }) => value,
        _ => None,
    });
    commands.extend([
        add("g", 3, None),
        Command::Found { group: group(), incarnation, replicas: founders },
        Command::SetRunning { group: group(), incarnation },
        add("removed", 1, None),
        Command::RemoveGroup { group: "removed".into() },
        Command::CleanedUp { node: name(1), groups: vec![("removed".into(), 9)] },
        add("forming", 3, initial_value),
        register(6),
        register(7),
        Command::Reform { group: "forming".into(), incarnation: 12, without: vec![name(2)] },
        Command::SetReplicas { group: group(), replicas: 4 },
        Command::Drain { node: name(3) },
        Command::Activate { node: name(3) },
        Command::Drain { node: name(4) },
        Command::ReportDrain { node: name(4), node_id: 4, replicas: 2, leaderships: 1 },
        Command::SetReachable { node: name(5), node_id: 5, reachable: false },
        Command::Purge { node: name(5), node_id: 5 },
        Command::Recover { group: group(), recovery, absent: vec![(name(5), 5)] },
        Command::RemoveNode { node: name(5) },
    ]);
    commands
}

#[test]
fn the_commands_of_forms_4_give_the_stored_state() {
    assert_eq!(Cluster::version_in(4), VERSION);
    assert_stored("command", &commands());
    let mut replayed = Cluster::default();
    for (index, command) in (1..).zip(commands()) {
        let reply = replayed.command_in(&Context::new(LogTime::from_millis(index * 1_000), index, None), command);
        assert!(matches!(reply, Reply::Done { .. }), "command {index}: {reply:?}");
    }
    let cluster =
        Cluster::read_pieces(VERSION, &mut PieceReader::of_list(&mut stored("snapshot").into_iter())).unwrap();
    assert_eq!(cluster, replayed);
    let GroupPhase::Forming { founders } = &cluster.group("forming").unwrap().phase else { panic!("{cluster:?}") };
    assert_eq!((cluster.min_replicas(), founders.len()), (5, 5), "the minimum raises the number of founders");
    assert_eq!(cluster.group("g").unwrap().phase, GroupPhase::Recovering);
    let phases = ["n3", "n4", "n5"].map(|name| cluster.node(name).map(|node| node.phase));
    assert_eq!(phases, [Some(NodePhase::Active), Some(NodePhase::Draining), None]);
}

#[test]
fn the_messages_about_disks_and_purges_have_the_bytes_of_forms_4() {
    assert_eq!((DiskReport::TYPE, AskPurge::TYPE), (23, 24));
    let reports = [None, Some("no space".to_owned())].map(|failure| DiskReport { failure, waited_ms: 1_500 });
    assert_stored("disk-report", &reports);
    assert_stored("ask-purge", &[AskPurge { id: 77 }]);
    assert_stored(
        "purge-progress",
        &[PurgeProgress::Running, PurgeProgress::Done, PurgeProgress::Failed("why".into())],
    );
}
