//! An earlier version must have exactly the bytes that rkyv writes for the earlier types.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use versioned_types::rkyv::rancor::Error;
use versioned_types::rkyv::with::{AsBox, AsVec, Map, Skip};
use versioned_types::wire::{decode, encode_to_vec};
use versioned_types::{Detail, Part, Versioned, messages, rkyv};

/// Declares the same containers around the `Line` of the module.
macro_rules! containers {
    () => {
        messages! {
            pub struct All {
                flag: bool,
                list: Vec<Line>,
                queue: VecDeque<Option<Line>>,
                pair: (u8, [Line; 2], u128),
                boxed: Result<Box<Line>, Choice>,
                tree: BTreeMap<String, Line>,
                shared: Vec<Arc<Line>>,
                names: (Arc<str>, Vec<(String, Arc<str>)>, BTreeSet<Arc<str>>),
                opaque: Ipv4Addr,
                #[rkyv(with = AsBox)] wrapped: Line,
                #[rkyv(with = AsVec)] listed: BTreeMap<u8, Line>,
                #[rkyv(with = Map<AsBox>)] mapped: Vec<Line>,
                #[rkyv(with = Skip)] cache: Option<Line>,
                #[foreign] path: std::path::PathBuf,
            }
            pub enum Choice { Nothing, Small(u8, u16), Large { line: Line, number: u64 }, Many(Vec<Choice>) }
        }

        fn choice(random: &mut StdRng) -> Choice {
            match random.random_range(0..4) {
                0 => Choice::Nothing,
                1 => Choice::Small(random.random(), random.random()),
                2 => Choice::Large { line: line(random), number: random.random() },
                _ => Choice::Many(some(random, choice)),
            }
        }

        pub fn all(random: &mut StdRng) -> All {
            let (shared, name) = (Arc::new(line(random)), Arc::<str>::from(text(random)));
            All {
                flag: random.random(),
                list: some(random, line),
                queue: some(random, |random| random.random::<bool>().then(|| line(random))),
                pair: (random.random(), [line(random), line(random)], random.random()),
                boxed: if random.random() { Ok(Box::new(line(random))) } else { Err(choice(random)) },
                tree: some(random, |random| (text(random), line(random))),
                shared: vec![shared.clone(), Arc::new(line(random)), shared],
                names: (name.clone(), vec![(text(random), name.clone())], [name].into()),
                opaque: random.random::<u32>().into(),
                wrapped: line(random),
                listed: some(random, |random| (random.random(), line(random))),
                mapped: some(random, line),
                cache: None,
                path: text(random).into(),
            }
        }
    };
}

fn text(random: &mut StdRng) -> String {
    (0..random.random_range(0..20)).map(|_| random.random_range('a'..='z')).collect()
}

fn some<T, C: FromIterator<T>>(random: &mut StdRng, one: fn(&mut StdRng) -> T) -> C {
    (0..random.random_range(0..4)).map(|_| one(random)).collect()
}

mod old {
    use super::*;
    messages! { pub struct Line { small: u8, text: String, count: u16 } pub struct Byte(pub u8); }
    containers!();

    pub fn line(random: &mut StdRng) -> Line {
        Line { small: random.random(), text: text(random), count: random.random() }
    }
}

mod new {
    use super::*;
    messages! {
        pub struct Line { small: u8, #[since(2)] wide: u128, text: String, #[changed(4, from = u16)] count: u64 }
        pub struct Byte(#[changed(2, from = u8)] pub u64);
    }
    containers!();

    pub fn line(random: &mut StdRng) -> Line {
        Line { small: random.random(), wide: 0, text: text(random), count: random.random::<u16>().into() }
    }
}

fn seeded(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

fn check<Old: Versioned, New: Versioned + PartialEq + Debug>(old: &Old, new: &New, seed: u64) {
    let (bytes, part) = (encode_to_vec(old).unwrap(), Part::<New>::NEW);
    assert_eq!(part.read(1, &bytes).as_ref(), Ok(new), "seed {seed}");
    assert_eq!(part.write(1, new), Ok(bytes), "seed {seed}");
    assert_eq!(part.read(3, &part.write(3, new).unwrap()).as_ref(), Ok(new), "seed {seed}");
}

#[test]
fn all_containers_of_a_type_from_another_block() {
    assert_eq!((old::All::NUMBER, new::All::NUMBER, new::Choice::NUMBER), (1, 4, 4));
    assert_eq!(Part::<new::All>::NEW.describe(1, Detail::Full), versioned_types::describe::<old::All>());
    (0..200).for_each(|seed| check(&old::all(&mut seeded(seed)), &new::all(&mut seeded(seed)), seed));
}

#[test]
fn trees_of_each_size() {
    for size in (0..80).chain(212..230).chain([1_295, 1_296, 2_000]) {
        let old = BTreeMap::from_iter((0..size).map(|key| (key, old::line(&mut seeded(key)))));
        check(&old, &BTreeMap::from_iter((0..size).map(|key| (key, new::line(&mut seeded(key))))), size);
        let old = BTreeMap::from_iter((0..size as u8).map(|key| (key, old::Byte(key))));
        check(&old, &BTreeMap::from_iter((0..size as u8).map(|key| (key, new::Byte(key.into())))), size);
    }
}

/// The bytes of a hash map depend on the order of its entries, so this test looks up each key instead.
#[test]
fn hash_maps_of_each_size() {
    type Old = HashMap<String, old::Line>;
    for size in (0..70).chain([1_000]) {
        let old: Old = (0..size).map(|key| (key.to_string(), old::line(&mut seeded(key)))).collect();
        let new: HashMap<_, _> = (0..size).map(|key| (key.to_string(), new::line(&mut seeded(key)))).collect();
        assert_eq!(Part::NEW.read(1, &encode_to_vec(&old).unwrap()).as_ref(), Ok(&new));
        let mut bytes = rkyv::util::AlignedVec::<16>::new();
        bytes.extend_from_slice(&Part::NEW.write(1, &new).unwrap());
        assert_eq!(decode::<Old>(&bytes).as_ref(), Ok(&old));
        let archived = rkyv::access::<rkyv::Archived<Old>, Error>(&bytes).unwrap();
        assert!(old.keys().all(|key| archived.contains_key(key.as_str())));
        if size < 2 {
            check(&old, &new, size);
        }
    }
}

#[test]
fn damaged_bytes_give_an_error_or_a_value_but_no_panic() {
    let (random, mut refused) = (&mut seeded(1), 0);
    for _ in 0..2_000 {
        let mut bytes = encode_to_vec(&HashMap::from([(1_u8, old::all(random))])).unwrap();
        let at = random.random_range(0..bytes.len());
        if random.random_ratio(1, 10) {
            bytes.truncate(at)
        } else {
            bytes[at] = random.random()
        }
        refused += u32::from(Part::<HashMap<u8, new::All>>::NEW.read(1, &bytes).is_err());
    }
    assert!(refused > 300, "{refused}");
}
