//! The entry points of the fuzz targets in `fuzz/`. They read valid samples that a script has damaged (rafted-value's
//! `damage.rs`). This module is not part of normal builds.
#![allow(clippy::unwrap_used, reason = "a panic reports a failure to the fuzzer")]

use std::io::Read as _;
use std::path::Path;
use std::sync::LazyLock;

use rafted_value::blocks::frame;
use serde_json::json;

use crate::damage::{self, Parts};
use crate::format::{self, BLOCK_HEAD_BYTES, Block};
use crate::points::{self, Layer, sample};
use crate::repository::{Manifest, Name, layers};
use crate::store::{Memory, Store as _};
use crate::{Counts, file};

/// A part of a backup file is the body of a block.
static BODIES: LazyLock<Parts> =
    LazyLock::new(|| sample::blocks(0).iter().map(|block| block.to_bytes().split_off(BLOCK_HEAD_BYTES)).collect());

/// The mode of a script also selects the compression.
fn read_backup(script: &[u8]) -> Option<Vec<Block>> {
    let seal = |bodies: &[Vec<u8>]| {
        let plain = Vec::from_iter(format::head().into_iter().chain(bodies.iter().flat_map(|body| frame(body))));
        let mut packed = Vec::new();
        match script.first().map(|mode| mode / 2 % 8) {
            Some(6) => _ = flate2::read::GzEncoder::new(&plain[..], <_>::default()).read_to_end(&mut packed).unwrap(),
            Some(7) => packed = zstd::bulk::compress(&plain, 1).unwrap(),
            _ => packed = plain,
        }
        vec![packed]
    };
    let (bytes, mut blocks) = (damage::apply(script, &BODIES, seal).concat(), Vec::new());
    let mut take = |block: Block, _: &[u8]| {
        check(&block);
        blocks.push(block);
        Ok(())
    };
    file::read(Path::new("sample"), &mut &bytes[..], &mut take).ok()?;
    blocks.push(Block::End);
    Some(blocks)
}

/// Checks the round trip of a block, and parses the fields that a restore looks at.
fn check(block: &Block) {
    assert_eq!(Block::from_bytes(&block.to_bytes()).as_ref(), Ok(block));
    Counts::default().add(block, None);
    match block {
        Block::Keyspace { .. } => drop((block.clone().take_histories(), block.clone().take_types())),
        Block::Rows { rows, .. } | Block::Requests { requests: rows, .. } => rows.iter().for_each(drop),
        _ => {}
    }
}

/// Reads a backup file that `script` has damaged.
///
/// # Panics
/// If the reader panics, or returns a block that changes in a round trip.
pub fn backup(script: &[u8]) {
    read_backup(script);
}

fn name(number: usize) -> Name {
    serde_json::from_value(json!(format!("{number:010}-0000000100000002"))).unwrap()
}

/// A chain of two points. Each has three parts: the JSON of its manifest, its index and its values.
static POINTS: LazyLock<Parts> = LazyLock::new(|| {
    let (store, mut chain, mut parts) = (Memory::default(), Vec::<Layer>::new(), Parts::new());
    for number in 0..2 {
        let layer = sample::write(&store, &name(number).folder(), &chain, number as u8);
        let summary = json!({
            "name": name(number), "base": number.checked_sub(1).map(name), "cluster": "c", "moment": 1, "clock": 1,
            "millis": 1, "items": 1, "follows_break": false,
        });
        let manifest = json!({"version": 1, "summary": summary, "layer": layer, "lineage": "", "listing": ""});
        parts.push(manifest.to_string().into_bytes());
        parts.extend(sample::streams(&store, &layer));
        chain.push(layer);
    }
    parts
});

/// Returns the names and the contents of the objects. The manifests get the new lengths of the streams.
fn seal_points(parts: &[Vec<u8>]) -> (Vec<String>, Parts) {
    let store = Memory::default();
    for (number, (point, intact)) in parts.as_chunks::<3>().0.iter().zip(POINTS.as_chunks::<3>().0).enumerate() {
        let mut json = String::from_utf8_lossy(&point[0]).into_owned();
        for (at, field) in [(1, "index_bytes"), (2, "value_bytes")] {
            let [old, new] = [intact, point].map(|parts| format!("\"{field}\":{}", parts[at].len()));
            json = json.replace(&old, &new);
        }
        let (object, manifest) = Manifest::seal(name(number), &json);
        store.put(&object, &manifest).unwrap();
        sample::put_streams(&store, &name(number).folder(), [&point[1], &point[2]]);
    }
    let objects = ["data/", "points/"].into_iter().flat_map(|folder| store.list(folder).unwrap());
    objects.map(|object| (object.name.clone(), store.get(&object.name).unwrap().unwrap())).unzip()
}

fn read_point(script: &[u8]) -> Option<Vec<Block>> {
    let (store, mut names) = (Memory::default(), Vec::new());
    let objects = damage::apply(script, &POINTS, |parts| {
        let objects;
        (names, objects) = seal_points(parts);
        objects
    });
    names.iter().zip(objects).for_each(|(name, bytes)| store.put(name, &bytes).unwrap());
    let chain = layers(&Manifest::read_chain(&store, name(1)).ok()?.ok()?);
    let is_verified = chain.iter().all(|layer| points::verify(&store, layer).is_ok_and(|faults| faults.is_empty()));
    let (mut reader, mut blocks) = (points::read(&store, &chain).ok()?, Vec::new());
    while blocks.last() != Some(&Block::End) {
        blocks.push(reader.next_block().ok().inspect(check)?);
    }
    is_verified.then_some(blocks)
}

/// Verifies and reads a chain of points that `script` has damaged.
///
/// # Panics
/// If a reader panics, or returns a block that changes in a round trip.
pub fn point(script: &[u8]) {
    read_point(script);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Damage without correct checksums may be harmless, such as padding. But it must never yield other blocks.
    fn check_scripts(count: u64, read: fn(&[u8]) -> Option<Vec<Block>>, intact: &[Block]) {
        let (mut refused, mut changed) = (0, 0);
        for script in damage::scripts(count) {
            let mut found = None;
            let bytes = allocation_counter::measure(|| found = read(&script)).bytes_max;
            assert!(bytes < 72 << 20, "{script:?} needs {bytes} bytes");
            let is_changed = found.as_ref().is_some_and(|found| found != intact);
            assert!(!is_changed || damage::is_sealed(&script), "{script:?}");
            refused += u64::from(found.is_none());
            changed += u64::from(is_changed);
        }
        assert!(refused > count / 2 && changed > count / 100, "{refused} were refused, and {changed} changed");
    }

    #[test]
    fn a_damaged_backup_yields_no_other_blocks_unless_its_checksums_are_correct() {
        for mode in 0..16 {
            assert_eq!(read_backup(&[mode]), Some(sample::blocks(0)));
        }
        check_scripts(3_000, read_backup, &sample::blocks(0));
    }

    #[test]
    fn a_damaged_point_yields_no_other_blocks_unless_its_checksums_are_correct() {
        assert_eq!(read_point(&[]), Some(sample::blocks(1)));
        check_scripts(1_000, read_point, &sample::blocks(1));
    }

    #[test]
    fn a_manifest_with_impossible_sizes_is_damaged() {
        for field in ["object_bytes", "index_bytes", "value_bytes"] {
            let mut manifest: serde_json::Value = serde_json::from_slice(&POINTS[0]).unwrap();
            manifest["layer"][field] = json!(1_u64 << 50);
            let (store, (object, bytes)) = (Memory::default(), Manifest::seal(name(0), &manifest.to_string()));
            store.put(&object, &bytes).unwrap();
            assert!(Manifest::read(&store, name(0)).unwrap().is_err_and(|damage| damage.contains("sizes")), "{field}");
        }
    }
}
