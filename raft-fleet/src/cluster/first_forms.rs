//! Tests that this program reads the cluster state of the project's first release.

use rafted_value::{Forms, PieceReader, Value, encode_to_vec};

use super::Cluster;

const STORED: &str = include_str!("first_forms.txt");

#[test]
fn the_bytes_of_the_first_release_are_read_whole() {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let bytes = |hex: &str| hex.as_bytes().chunks(2).map(byte).collect::<Vec<u8>>();
    let version = Cluster::version_in(Forms::FIRST);
    for line in STORED.lines().skip(1) {
        let [_, kind, found, hex] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        assert_eq!(found, version.to_string());
        let again = if kind == "snapshot" {
            let stored = Cluster::read_pieces(version, &mut PieceReader::of_list(&mut vec![bytes(hex)].into_iter()));
            encode_to_vec(&stored.unwrap())
        } else {
            encode_to_vec(&Cluster::upgrade_command(version, &bytes(hex)).unwrap())
        };
        assert!(again.unwrap() == bytes(hex), "{kind}");
    }
}
