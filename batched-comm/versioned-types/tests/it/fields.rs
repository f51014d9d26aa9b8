//! The types that fields may have.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::SystemTime;

use versioned_types::wire::{decode, encode_to_vec};
use versioned_types::{Part, messages};

messages! {
    pub struct File { id: uuid::Uuid, #[foreign] changed: Option<SystemTime>, users: BTreeMap<User, HashSet<User>> }
    #[key] #[derive(Eq, PartialOrd, Ord, Hash)]
    pub struct User(u64);
    pub enum Rule { Is(String), Not(Box<Self>), All(Vec<Group>) }
    pub struct Group { rule: Rule, weights: Vec<(usize, Rule)> }
    #[derive(Default)]
    pub struct Sizes { one: usize, all: HashMap<String, Vec<isize>>, #[since(2)] new: u8 }
    pub struct Generic<T, const N: usize> { size: usize, values: Vec<(usize, [T; N])> }
    pub struct Unusual {
        #[cfg(windows)] handle: std::os::windows::raw::HANDLE,
        r#type: Generic<u8, 2>,
        by_address: BTreeMap<std::net::Ipv4Addr, usize>,
        #[rkyv(with = versioned_types::rkyv::with::Skip)] cache: std::path::PathBuf,
    }
}

#[test]
fn ordinary_types_are_stored() {
    let users = [(User(1), [User(2)].into())].into();
    let file = File { id: uuid::Uuid::from_u128(7), changed: Some(SystemTime::now()), users };
    let value = (file, Rule::All(vec![Group { rule: Rule::Is("red".into()), weights: Vec::new() }]));
    assert_eq!(decode(&encode_to_vec(&value).unwrap()), Ok(value));
}

#[test]
fn the_depth_of_a_recursive_value_is_limited() {
    let nested = |levels| (0..levels).fold(Rule::Is("red".into()), |rule, _| Rule::Not(Box::new(rule)));
    assert!(encode_to_vec(&nested(129)).unwrap_err().to_string().contains("more than 128 levels"));
    assert_eq!(decode(&encode_to_vec(&nested(128)).unwrap()), Ok(nested(128)));
}

#[test]
fn a_size_is_refused_instead_of_cut() {
    let large = 5_000_000_000_usize;
    let deep = Sizes { all: [(String::new(), vec![0, -(large as isize)])].into(), ..Sizes::default() };
    for sizes in [Sizes { one: large, ..Sizes::default() }, deep] {
        for version in [1, 2] {
            assert!(Part::NEW.write(version, &sizes).unwrap_err().to_string().contains("5000000000"));
        }
    }
    assert!(encode_to_vec(&large).is_err() && encode_to_vec(&Some(large)).is_err());
    assert!(encode_to_vec(&vec![1, large]).is_err() && Part::NEW.write(1, &(1_u8, large)).is_err());
    assert!(encode_to_vec(&Generic::<u8, 1> { size: large, values: Vec::new() }).is_err());
    let largest = Sizes { one: u32::MAX as usize, ..Sizes::default() };
    assert_eq!(decode(&encode_to_vec(&largest).unwrap()), Ok(largest));
}
