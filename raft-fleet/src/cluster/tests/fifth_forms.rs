//! Tests an unfinished import against the bytes that the release of forms 5 has written. Never record
//! `fifth_forms.txt` again, because only that release can show what it has written.

use rafted_value::{Context, LogTime, PieceReader, Value, decode, encode_to_vec};

use crate::cluster::imports::ImportSource;
use crate::cluster::{Cluster, Command, Registration, Reply};

const STORED: &str = include_str!("fifth_forms.txt");

/// Returns the samples of one kind.
fn stored(kind: &str) -> Vec<Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = STORED.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let samples = Vec::from_iter(lines.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()));
    assert!(!samples.is_empty(), "{kind}");
    samples
}

fn source() -> ImportSource {
    ImportSource { node: "n1".into(), id: 0x0102_0304_0506_0708 }
}

/// Returns the commands that begin an import, and the one that cancels it.
fn commands() -> [Command; 3] {
    let value = Some(source().to_value());
    [
        Command::Register(Registration {
            node: "n1".into(),
            node_id: 1,
            starts: vec![(1, 101)],
            start: 10,
            zone: "z".into(),
            address: "127.0.0.1:7001".into(),
            attributes: Default::default(),
            types: ["int".to_owned()].into(),
            replace: false,
        }),
        Command::AddGroup { group: "g".into(), type_name: "int".into(), replicas: 1, value },
        Command::CancelImport { group: "g".into(), incarnation: 2 },
    ]
}

fn run(cluster: &mut Cluster, index: u64, command: Command) {
    let context = Context::new(LogTime::from_millis(index * 1_000), index, None).with_version(Cluster::version_in(5));
    let reply = cluster.command_in(&context, command);
    assert!(matches!(reply, Reply::Done { .. }), "command {index}: {reply:?}");
}

fn importing() -> Cluster {
    let mut cluster = Cluster::default();
    (1..3).zip(commands()).for_each(|(index, command)| run(&mut cluster, index, command));
    cluster
}

#[test]
fn the_commands_of_an_import_keep_their_bytes() {
    assert_eq!(Cluster::version_in(5), 5);
    assert_eq!(Vec::from_iter(stored("command").iter().map(|bytes| decode::<Command>(bytes).unwrap())), commands());
    assert_eq!(stored("command"), commands().map(|command| encode_to_vec(&command).unwrap()));
}

#[test]
fn a_snapshot_has_an_unfinished_import_that_can_be_cancelled() {
    let mut cluster = Cluster::read_pieces(5, &mut PieceReader::of_list(&mut stored("snapshot").into_iter())).unwrap();
    assert_eq!(cluster.imports(), [("g".to_owned(), 2, source())]);
    assert_eq!(cluster, importing());
    run(&mut cluster, 3, decode(&stored("command")[2]).unwrap());
    assert!(cluster.group("g").is_none() && cluster.imports().is_empty());
}
