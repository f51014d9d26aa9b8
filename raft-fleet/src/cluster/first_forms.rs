//! Tests that this program can read the cluster state in the format of the project's first release. After an upgrade
//! from that release, this program must also keep writing the old format, so that the upgrade can be rolled back. The
//! program may write newer formats only after the cluster has decided that the upgrade is final. `Forms::FIRST` selects
//! the formats of the first release.

use rafted_value::{Forms, PieceReader, PieceWriter, Value};

use super::Cluster;
use crate::forms::MIN_REPLICAS_FORMS;

const STORED: &str = include_str!("first_forms.txt");

#[test]
fn with_the_first_forms_the_bytes_of_the_first_release_are_written() {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let bytes = |hex: &str| hex.as_bytes().chunks(2).map(byte).collect::<Vec<u8>>();
    let version = Cluster::version_in(Forms::FIRST);
    assert_eq!(version, 4, "while an upgrade can be rolled back, the first release's format must be written");
    assert_eq!([2, 3].map(Cluster::version_in), [4, 4], "the next two releases write the same format version");
    assert_eq!(Cluster::version_in(MIN_REPLICAS_FORMS), 5, "programs that ignore the minimum must stop");
    for line in STORED.lines().skip(1) {
        let [_, kind, found, hex] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        assert_eq!(found, version.to_string());
        let mut again = Vec::new();
        if kind == "snapshot" {
            let stored = Cluster::read_pieces(version, &mut PieceReader::of_list(&mut vec![bytes(hex)].into_iter()));
            assert!(stored.unwrap().write_pieces_as(version, &mut PieceWriter::to_list(&mut again)).unwrap());
        } else {
            let command = Cluster::upgrade_command(version, &bytes(hex)).unwrap();
            again.push(Cluster::downgrade_command(version, &command).unwrap());
        }
        assert!(again == [bytes(hex)], "{kind}");
    }
}
