//! Reads samples of the data that earlier releases of dist-agent have stored. Each sample is decoded, and encoded in
//! forms 6. A hash shows that the results stay the same. Samples whose layout is still written must keep their bytes.
//!
//! Two kinds of data have similar tests next to their types instead: keyspace commands, and the metadata that the log
//! stores with each command.

use std::vec::IntoIter;

use dist_agent_backup::format::{BLOCK_HEAD_BYTES, Block, HEAD_BYTES, block_bytes, head};
use raft_kv::{Keyspaces, Shard, ShardReply};
use rafted_value::{Forms, PieceReader, PieceWriter, Value, Wire, decode, encode};

use crate::agents::CELL_VERSIONS;
use crate::blob::Blob;
use crate::quotas::state::QuotaGroup;
use crate::stored::message::{AgentCell, AgentReply};

/// Pairs of a data format version ("forms") and samples that were stored in that version.
const STORED: [(u32, &str); 4] = [
    (Forms::FIRST, include_str!("samples/first_forms.txt")),
    (2, include_str!("samples/second_forms.txt")),
    (3, include_str!("samples/third_forms.txt")),
    (4, include_str!("samples/fourth_forms.txt")),
];

/// One line of a file in [`STORED`].
pub(super) struct Sample {
    pub(super) forms: u32,
    pub(super) what: &'static str,
    pub(super) kind: &'static str,
    pub(super) version: u32,
    pub(super) pieces: Vec<Vec<u8>>,
}

pub(super) fn samples() -> impl Iterator<Item = Sample> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let lines = STORED.iter().flat_map(|(forms, lines)| lines.lines().skip(1).map(move |line| (*forms, line)));
    lines.map(move |(forms, line)| {
        let mut words = line.split(' ');
        let [what, kind, version] = [(); 3].map(|()| words.next().unwrap());
        let pieces = words.map(|hex| hex.as_bytes().chunks(2).map(byte).collect()).collect();
        Sample { forms, what, kind, version: version.parse().unwrap(), pieces }
    })
}

fn value_again<T: Wire>(bytes: &[u8]) -> Vec<Vec<u8>> {
    vec![encode(&decode::<T>(bytes).unwrap()).unwrap().to_vec()]
}

/// Decodes a stored snapshot or command, and encodes it in forms 6.
fn again<V: Value>(forms: u32, kind: &str, version: u32, mut pieces: IntoIter<Vec<u8>>) -> Vec<Vec<u8>> {
    assert_eq!(V::version_in(forms), version);
    let written = V::version_in(6);
    if kind != "snapshot" {
        let command = V::upgrade_command(version, &pieces.next().unwrap()).unwrap();
        return vec![match written == V::VERSION {
            true => encode(&command).unwrap().to_vec(),
            false => V::downgrade_command(written, &command).unwrap(),
        }];
    }
    let (stored, mut again) = (V::read_pieces(version, &mut PieceReader::of_list(&mut pieces)).unwrap(), Vec::new());
    let writer = &mut PieceWriter::to_list(&mut again);
    match written == V::VERSION {
        true => stored.write_pieces(writer).unwrap(),
        false => assert!(stored.write_pieces_as(written, writer).unwrap()),
    }
    again
}

pub(super) fn blocks(file: &[u8]) -> impl Iterator<Item = Block> {
    let mut rest = &file[HEAD_BYTES..];
    std::iter::from_fn(move || {
        let length = BLOCK_HEAD_BYTES + block_bytes(*rest.first_chunk()?).unwrap();
        Some(Block::from_bytes(rest.split_off(..length).unwrap()).unwrap())
    })
}

/// Decodes a backup, and encodes it again.
fn backup_again(file: &[u8]) -> Vec<u8> {
    let mut again = head();
    for mut block in blocks(file) {
        if let Block::Agents { version, agents } = &mut block {
            assert!(CELL_VERSIONS.contains(version));
            for (_, cell) in agents {
                *cell = AgentCell::from_saved(cell).unwrap().to_saved().unwrap();
            }
        }
        again.extend(block.to_bytes());
    }
    again
}

#[test]
fn the_samples_of_releases_are_read_whole() {
    let mut converted = Vec::new();
    for Sample { forms, what, kind, version, pieces } in samples() {
        let stored = pieces.clone().into_iter();
        let again = match what {
            "agents" if kind == "reply" => value_again::<ShardReply<AgentReply>>(&pieces[0]),
            "cell" => value_again::<AgentCell>(&pieces[0]),
            "block" => vec![Block::from_bytes(&pieces[0]).unwrap().to_bytes()],
            "agents" | "parked" => again::<Shard<AgentCell>>(forms, kind, version, stored),
            "keys" => again::<Shard<Blob>>(forms, kind, version, stored),
            "keyspaces" => again::<Keyspaces>(forms, kind, version, stored),
            "quotas" => again::<QuotaGroup>(forms, kind, version, stored),
            "backup" => vec![backup_again(&pieces[0])],
            other => panic!("{other}"),
        };
        if matches!(what, "agents" | "parked") && kind == "snapshot" || what == "keys" {
            converted.extend(again.concat());
        } else {
            // Later versions of the quota group have added pieces.
            assert!(again.starts_with(&pieces), "{what} {kind} of forms {forms} must re-encode to the same bytes");
        }
    }
    assert_eq!(raft_kv::fingerprint(&converted), 11_783_980_367_103_567_643, "a conversion has changed");
}
