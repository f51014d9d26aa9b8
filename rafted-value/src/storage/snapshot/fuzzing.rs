//! Reads damaged snapshots (`damage.rs`). A part is the kind of a piece, followed by its bytes.
#![allow(clippy::unwrap_used, reason = "a panic reports a failure to the fuzzer")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use super::content::Content;
use super::file::{Source, Spool};
use super::format::{FrameReader, FrameWriter, Kind};
use super::rows::{self, NamedTree};
use super::verify::verify;
use crate::codec::{Coded, Writer};
use crate::config::GroupConfig;
use crate::damage::{self, Parts};
use crate::disk::RealDisk;
use crate::raft_types::{SnapshotMeta, StoredMembership, all_voting, log_id};
use crate::runtime::threads::Threads;
use crate::sessions::command_envelope::{CommandId, SessionId};
use crate::sessions::session_table::Sessions;
use crate::status::{Member, ReplicaId};
use crate::storage::wal::SnapshotPointer;
use crate::value::erased_value::ValueFactory;
use crate::value::table::Table;
use crate::value::{LogTime, Value};

const ID: u64 = 7;

#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Sample {
    text: String,
    #[rkyv(with = rkyv::with::Skip)]
    table: Table,
}

impl Value for Sample {
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(&mut self, (): ()) {}

    fn query(&self, (): ()) {}

    fn stored_table(&mut self) -> Option<&mut Table> {
        Some(&mut self.table)
    }
}

static FACTORY: LazyLock<ValueFactory> = LazyLock::new(|| ValueFactory::of::<Sample>(None));

static PARTS: LazyLock<Parts> = LazyLock::new(|| {
    let file = write(sample());
    let (mut frames, mut parts) = (FrameReader::begin(&file[..]).unwrap(), Parts::new());
    while let Some(kind) = frames.peek().ok().filter(|kind| *kind != Kind::End) {
        let mut piece = AlignedVec::new();
        frames.piece(kind, &mut piece).unwrap();
        parts.push([&[kind as u8], &piece[..]].concat());
    }
    parts
});

fn meta() -> SnapshotMeta {
    let addresses = ["127.0.0.1:1", "[::1]:2"].map(|address| address.parse().unwrap()).to_vec();
    let member = Member { name: "n".into(), node: 1, zone: "z".into(), decided_at: 2, addresses };
    let members = BTreeMap::from([1, 2].map(|id| (ReplicaId::new(id).unwrap(), member.clone())));
    let last_membership = StoredMembership::new(Some(log_id(1, 2)), all_voting(&members));
    SnapshotMeta { last_log_id: Some(log_id(3, 4)), last_membership }
}

fn sample() -> Content {
    let (mut sessions, mut value, log_time) = (Sessions::default(), FACTORY.create(), LogTime::from_millis(9));
    sessions.use_version(1);
    for (session, serial) in [(1, 1), (1, 2), (2, 3)] {
        let id = CommandId { session: SessionId(session), serial, low_water: 0, not_after: log_time, attempt: 0 };
        sessions.record(&id, 5, Bytes::from_static(b"reply"), serial != 2);
    }
    (0..3).for_each(|key| value.table().unwrap().write(&[key], Some(b"row")));
    Content { meta: meta(), log_time, sessions, config: Some(GroupConfig::default()), value }
}

fn write(mut content: Content) -> Bytes {
    // A spool without a folder never uses its threads.
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let handle = || runtime.handle().clone();
    let spool = Spool::new(Threads::dedicated(handle(), |_| handle()), None, String::new());
    let table = content.take_table();
    let source = rows::write(content.write(ID, spool).unwrap(), ID, &table).unwrap();
    source.read(0, source.length() as usize).unwrap()
}

fn seal(parts: &[Vec<u8>]) -> Parts {
    let mut frames = FrameWriter::begin(Vec::new(), ID).unwrap();
    for (kind, piece) in parts.iter().filter_map(|part| Some((Kind::of(*part.first()?)?, &part[1..]))) {
        frames.piece(kind, piece).unwrap();
    }
    vec![frames.end().unwrap()]
}

/// Fails for a snapshot that names a tree, because there are no files.
fn read(file: &Bytes) -> Option<Content> {
    let read_table = |frames| rows::read(frames, |_| Err(std::io::ErrorKind::NotFound.into()));
    Content::read(&Source::Inline(file.clone()), &FACTORY, read_table).ok()
}

/// Returns the content of the damaged snapshot as a new snapshot, or `None` after an error.
fn read_damaged(script: &[u8]) -> Option<Bytes> {
    let (file, mut pointed_to) = (Bytes::from(damage::apply(script, &PARTS, seal).concat()), Writer::default());
    meta().write(&mut pointed_to);
    let pointer = SnapshotPointer { position: None, meta: pointed_to.into_bytes(), file: String::new(), inline: file };
    let is_verified = matches!(verify(&RealDisk, Path::new(""), &pointer), Ok(Ok(_)));
    let content = read(&pointer.inline)?;
    assert!(is_verified || content.meta != meta(), "a readable snapshot passes the verification");
    let written = write(content);
    assert!(read(&written).is_some(), "a replica can read the next snapshot that it writes");
    Some(written)
}

/// Damages the piece that names a tree, and calls its parsers directly, because a reader would need the tree's files.
fn read_damaged_tree(script: &[u8]) {
    let (table, mut piece) = (Table::default(), Writer::default());
    [b"ac", b"eg", b"km"].iter().for_each(|gap| table.add_long_gap(&gap[..1], &gap[1..]));
    NamedTree { name: "tree".into(), flushes: 1, snapshot: ID, freed_bytes: 3 }.write(&mut piece);
    rows::write_gaps(&mut piece, &table);
    let piece = damage::apply(script, &[piece.into_bytes().to_vec()], <[_]>::to_vec).concat();
    let _ = NamedTree::decode(&piece).and_then(|tree| tree.check(2));
    let _ = rows::add_gaps(&piece, &Table::default());
}

/// Verifies and loads a snapshot that `script` has damaged.
///
/// # Panics
/// If a reader panics, the readers disagree, or the loaded content cannot be written and read again.
pub fn snapshot(script: &[u8]) {
    read_damaged(script);
    read_damaged_tree(script);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_snapshot_is_refused_unless_its_checksums_are_correct() {
        let (intact, mut changed) = (write(sample()), 0);
        assert_eq!(read_damaged(&[]), Some(intact.clone()));
        for script in damage::scripts(4_000) {
            read_damaged_tree(&script);
            let found = read_damaged(&script);
            if damage::is_sealed(&script) {
                changed += usize::from(found.is_some_and(|found| found != intact));
            } else {
                let is_intact = damage::apply(&script, &PARTS, seal).concat() == intact;
                assert_eq!(found, is_intact.then(|| intact.clone()), "{script:?}");
            }
        }
        assert!(changed > 50, "only {changed} scripts got past the checksums");
    }

    #[test]
    fn a_tree_with_the_highest_number_of_flushes_is_refused() {
        let tree = NamedTree { name: "tree".into(), flushes: u64::MAX, snapshot: ID, freed_bytes: 0 };
        assert!(tree.check(0).is_err());
    }
}
