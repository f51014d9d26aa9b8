//! Compares chains of points with full backups, and counts the bytes that a point stores.

mod model;

use raft_kv::KeyHash;

use self::model::{Cluster, Content, Nodes};
use super::layer::Digest;
use super::layout::entry_name;
use super::reading::BLOCK_BYTES;
use super::*;
use crate::format::Block;
use crate::store::Memory;

/// Two keys with the same hash. A million keys have about 100 such pairs.
const TWINS: [&str; 2] = ["45500", "88274"];

struct Repository {
    store: Memory,
    object_bytes: u64,
    chain: Vec<Layer>,
    attempts: u32,
    /// The number of rows that the nodes have sent for the last point.
    sent_rows: u64,
}

impl Repository {
    fn new(object_bytes: u64) -> Self {
        Self { store: Memory::default(), object_bytes, chain: Vec::new(), attempts: 0, sent_rows: 0 }
    }

    fn write(&mut self, backup: &[Block]) -> Result<Written, PointError> {
        self.attempts += 1;
        let layer = Layer::new(&format!("{}/", self.attempts), self.object_bytes);
        let mut nodes = Nodes { rest: backup, rows: &[], sent_rows: 0 };
        let written = writing::write(&self.store, layer, &self.chain, &mut nodes)?;
        self.sent_rows = nodes.sent_rows;
        self.chain.push(written.layer.clone());
        Ok(written)
    }

    fn read(&self) -> Result<Vec<Block>, PointError> {
        let (mut reader, mut blocks) = (read(&self.store, &self.chain)?, Vec::new());
        while blocks.last() != Some(&Block::End) {
            blocks.push(reader.next_block()?);
        }
        Ok(blocks)
    }

    /// Adds a point, compares it with the full backup, and returns its size.
    fn add(&mut self, cluster: &mut Cluster) -> u64 {
        let backup = cluster.backup();
        let Written { layer, not_restorable, .. } = self.write(&backup).unwrap();
        assert!(not_restorable.is_empty(), "{not_restorable:?}");
        assert!(Content::of(&self.read().unwrap()) == Content::of(&backup), "point {} differs", self.attempts);
        let objects = self.store.list(&layer.folder).unwrap();
        assert!(objects.iter().map(|object| object.name.clone()).eq(layer.objects()));
        assert_eq!(objects.iter().map(|object| object.bytes).sum::<u64>(), layer.bytes);
        layer.bytes
    }
}

fn change_at_random(cluster: &mut Cluster) {
    let key = cluster.random.of(&["", "a", "a\0", "a/b", "ab", "é", "\u{10FFFF}", TWINS[0], TWINS[1]]).unwrap();
    let [kind, part, first, count, bytes] = [16, 3, 12, 6, 40].map(|bound| cluster.random.below(bound));
    match kind {
        0 => cluster.set(key, bytes),
        1 => cluster.set(key, 4_070 + bytes),
        // Earlier values return, and the longest one has equal pieces.
        2 => cluster.item(key).value = vec![0; if bytes < 3 { 40_000 } else { count as usize }],
        3 => cluster.items.retain(|(_, other), _| other != key),
        4..=6 => cluster.set_rows(key, part, first..first + count, bytes),
        7 => cluster.rows(key, part).retain(|number, _| !(first..first + count).contains(number)),
        8 => cluster.item(key).parts.retain(|number, _| *number != part),
        9..=11 => {
            let mut name = entry_name(if first < 6 { 3 } else { 255 }, key);
            name.resize(name.len() + part as usize, 0);
            let contents = (0..count).map(|_| cluster.noise(bytes)).collect();
            cluster.requests.insert(name, contents);
        }
        12 => cluster.quotas.entry(key.to_owned()).or_default().push(1),
        13 => cluster.quotas.retain(|other, _| other != key),
        14 => (cluster.shards, cluster.upgraded_below) = (1 + count, (first as u32) << 28),
        _ => {
            cluster.keyspaces = vec!["a", "agents", "own", "own-2"];
            cluster.keyspaces.retain(|_| cluster.random.below(4) > 0);
        }
    }
}

fn check_random_chains(seeds: std::ops::Range<u64>, points: u32) {
    for seed in seeds {
        println!("seed {seed}");
        let (mut cluster, mut repository) = (Cluster::new(seed), Repository::new(1_001 + seed));
        cluster.keyspaces = vec!["a", "agents", "own"];
        for _ in 0..points {
            (0..cluster.random.below(12)).for_each(|_| change_at_random(&mut cluster));
            if cluster.random.below(10) == 0 {
                repository.chain.truncate(cluster.random.below(5) as usize);
            }
            repository.add(&mut cluster);
        }
    }
}

#[test]
fn a_chain_has_exactly_the_content_of_a_full_backup() {
    assert_eq!(KeyHash::of(TWINS[0]), KeyHash::of(TWINS[1]));
    check_random_chains(0..4, 15);
}

#[test]
#[ignore = "long"]
fn heavy_chains_have_exactly_the_content_of_full_backups() {
    check_random_chains(4..60, 40);
}

#[test]
#[ignore = "long"]
fn a_chain_of_hundreds_of_points_reads_back() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(CHANGES_OBJECT_BYTES));
    for number in 0..250_u64 {
        cluster.set_rows("list", 0, number..number + 1, 20);
        cluster.rows("list", 0).retain(|row, _| *row >= number / 4);
        assert!(repository.write(&cluster.backup()).unwrap().layer.bytes < 600);
    }
    repository.add(&mut cluster);
}

/// The data is a thousandth of that in the benchmark `disk`.
#[test]
fn one_percent_of_the_agents_and_an_append_take_two_percent_of_the_bytes() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(CHANGES_OBJECT_BYTES));
    (0..2_000).for_each(|number| cluster.set(&format!("q/register/{number}"), 250));
    cluster.set_rows("unchanged", 0, 0..100, 10_000);
    cluster.set_rows("large", 0, 0..100, 10_000);
    let full = repository.write(&cluster.backup()).unwrap().layer.bytes;
    (0..20).for_each(|number| cluster.set(&format!("q/register/{number}"), 250));
    cluster.set_rows("large", 0, 100..101, 10_000);
    let changes = repository.add(&mut cluster);
    assert!(changes * 50 <= full, "{changes} of {full} bytes");
    assert_eq!(repository.sent_rows, 101);
    assert!(repository.read().unwrap().iter().all(|block| block.to_bytes().len() < BLOCK_BYTES * 11 / 10));
}

#[test]
fn small_changes_of_large_data_take_few_bytes() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(CHANGES_OBJECT_BYTES));
    cluster.keyspaces.push("own");
    cluster.set_rows("large", 7, 0..400, 30);
    for number in 0..100_usize {
        let reply = cluster.noise(30);
        cluster.requests.insert(entry_name([3, 255][number % 2], &number.to_string()), vec![reply]);
    }
    assert!(repository.add(&mut cluster) > 20_000);
    let mut check = |name: &str, sent_rows: u64, change: &dyn Fn(&mut Cluster)| {
        change(&mut cluster);
        let bytes = repository.add(&mut cluster);
        assert!(bytes < 800, "{name}: {bytes} bytes");
        assert_eq!(repository.sent_rows, sent_rows, "{name}");
    };
    check("a split", 0, &|cluster| cluster.shards = 5);
    check("the state", 0, &|cluster| cluster.set("large", 10));
    check("one row", 400, &|cluster| cluster.set_rows("large", 7, 200..201, 30));
    check("a trim", 100, &|cluster| cluster.rows("large", 7).retain(|row, _| *row >= 300));
    check("a deleted keyspace", 0, &|cluster| cluster.keyspaces.truncate(1));
    check("a new backlog", 1, &|cluster| cluster.set_rows("large", 3, 0..1, 30));
    check("the end", 0, &|cluster| cluster.items.clear());
}

#[test]
fn rows_inside_a_cell_are_not_stored_again() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(CHANGES_OBJECT_BYTES));
    cluster.set("room", 250_000);
    let full = repository.add(&mut cluster);
    cluster.item("room").value.rotate_left(101);
    let changes = repository.add(&mut cluster);
    assert!(changes * 10 < full, "{changes} of {full} bytes");
}

#[test]
fn a_missing_damaged_or_misplaced_object_is_named() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(1_000));
    cluster.set_rows("list", 0, 0..20, 100);
    repository.add(&mut cluster);
    cluster.set_rows("list", 0, 20..21, 100);
    let layer = repository.chain[0].clone();
    let names = Vec::from_iter(layer.objects());
    for (name, other) in names.iter().zip(names.iter().cycle().skip(1)) {
        let [intact, other] = [name, other].map(|name| repository.store.get(name).unwrap().unwrap());
        let mut flipped = intact.clone();
        *flipped.last_mut().unwrap() ^= 1;
        for wrong in [None, Some(flipped), Some(Vec::new()), Some(other)] {
            let fault = format!("the object {name} is {}", if wrong.is_some() { "damaged" } else { "missing" });
            wrong.map_or_else(|| repository.store.delete(name), |wrong| repository.store.put(name, &wrong)).unwrap();
            assert_eq!(verify(&repository.store, &layer).unwrap(), [fault.as_str()]);
            assert_eq!(repository.read().unwrap_err().to_string(), fault);
            if name.contains("index") {
                assert!(matches!(repository.write(&cluster.backup()), Err(PointError::Damaged(text)) if text == fault));
            }
        }
        repository.store.put(name, &intact).unwrap();
    }
    assert!(verify(&repository.store, &layer).unwrap().is_empty());
}

#[test]
fn a_chain_with_a_gap_or_a_newer_format_is_refused() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(1_000));
    for key in ["a", "b", "c"] {
        cluster.set(key, 10);
        repository.add(&mut cluster);
    }
    repository.chain.remove(1);
    assert!(matches!(repository.read(), Err(PointError::Damaged(_))));
    assert!(matches!(repository.write(&cluster.backup()), Err(PointError::Damaged(_))));
    repository.chain[1].format += 1;
    assert!(repository.read().unwrap_err().to_string().contains("use the program that wrote it"));
}

#[test]
fn wrong_answers_of_nodes_are_noticed() {
    let (mut cluster, mut repository) = (Cluster::new(1), Repository::new(1_000));
    cluster.set_rows("list", 0, 0..1, 10);
    let mut backup = cluster.backup();
    backup.retain(|block| !matches!(block, Block::Rows { .. }));
    for _ in 0..2 {
        assert_eq!(repository.write(&backup).unwrap().not_restorable, ["list: the nodes have sent 0 of its 1 rows"]);
    }
    backup.insert(3, backup[3].clone());
    assert!(repository.write(&backup).unwrap_err().to_string().contains("order"));
    backup[3] = Block::Agents { version: 99, agents: Vec::new() };
    assert!(repository.write(&backup).unwrap_err().to_string().contains("version 99"));
}

#[test]
fn chains_stay_within_their_bounds() {
    let layer = |bytes: u64, object_bytes: u64| Layer {
        bytes,
        index_bytes: bytes / 8,
        value_bytes: bytes,
        ..Layer::new("", object_bytes)
    };
    for (changed, expected_full_points) in [(1_000_u64, 1_u32), (5 << 20, 1), (10 << 30, 50)] {
        let (mut chain, mut numbers, mut full_points, mut stored) = (Vec::new(), Vec::<u64>::new(), 0_u32, 0_u64);
        for number in 0..600_u64 {
            chain.truncate(base_length(&chain));
            numbers.truncate(chain.len());
            let bytes = numbers.last().map(|base| (number - base) * changed);
            chain.push(bytes.map_or(layer(100 << 30, FULL_OBJECT_BYTES), |bytes| layer(bytes, CHANGES_OBJECT_BYTES)));
            numbers.push(number);
            full_points += u32::from(bytes.is_none());
            stored += bytes.unwrap_or(0);
            assert!(chain.len() <= MAX_LAYERS && chain.iter().map(Layer::memory_bytes).sum::<u64>() < 130 << 20);
        }
        assert_eq!(full_points, expected_full_points);
        assert!(stored < 4 * 600 * changed, "{stored} bytes for changes of {changed}");
    }
}

/// Users keep backups for years, so old points must stay readable.
#[test]
fn the_format_of_points_is_stable() {
    let (store, head) = (Memory::default(), Block::Keyspace { name: "d".into(), policy: Vec::new() });
    let keys = Block::of_keys("d".into(), vec![("a".into(), b"v".to_vec(), Some(7))]);
    let quotas = Block::Quotas(vec![("q".into(), b"{}".to_vec())]);
    let full = write(&store, "1/", &[], &mut vec![quotas, head.clone(), Block::End].into_iter()).unwrap().layer;
    let layer = write(&store, "2/", &[full], &mut vec![head, keys, Block::End].into_iter()).unwrap().layer;
    assert_eq!(Vec::from_iter(layer.objects()), ["2/index-000000", "2/values-000000"]);
    let [index, values] = layer.series().map(|series| series.get(&store, 0).unwrap());
    assert_eq!(values, b"\x07\0\0\0\0\0\0\0v");
    let deletion = b"\x03\0\0\0\x01r\0\x01\x03\0\0\0\x01r\0";
    let put = b"\x0b\0\0\0\x02e\0\x01\x82\xa2\xa9\x58b\0\x04\0\x09\0\0\0";
    assert_eq!(index, [&deletion[..], &put[..], &values[..], &[0; 7][..]].concat());
    assert_eq!(Digest::of(&[0; 32]).to_bytes()[..8], *b"\x20\0\0\0\x66\x68\x7a\xad");
}

#[test]
fn a_wrong_length_in_an_index_allocates_no_memory() {
    let store = Memory::default();
    sample::put_streams(&store, "1/", [&[0, 0, 0, 16], &[]]);
    for index_bytes in [4, 1 << 30] {
        let layer = Layer { index_bytes, ..Layer::new("1/", 1_000) };
        let read = || assert!(matches!(read(&store, &[layer]), Err(PointError::Damaged(_))));
        assert!(allocation_counter::measure(read).bytes_max < 1 << 20, "{index_bytes}");
    }
}

#[test]
fn a_list_of_pieces_cannot_exceed_a_block() {
    let assembled = |count: usize| pieces::assemble(&[vec![0; 16 << 10]], vec![0; 4 * count]).map(|value| value.len());
    assert_eq!([63 << 6, (63 << 6) + 1].map(assembled), [Some(63 << 20), None]);
}

#[test]
fn a_verification_reports_a_limited_number_of_faults() {
    let layer = Layer { value_bytes: 5_000, ..Layer::new("1/", 1) };
    assert_eq!(verify(&Memory::default(), &layer).unwrap().len(), 1_000);
}
