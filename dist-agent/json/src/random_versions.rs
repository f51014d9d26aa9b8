//! Tests versioning with randomly generated types: each version of a type must read the data that every other version
//! wrote. To get the expected result, a test writes the value as JSON, and parses it as the other version. This works
//! because JSON identifies fields by name.

mod generator;
mod types;
mod values;

use dist_agent_core::agent::versions::{Detail, Part, Versioned};
use rafted_value::{decode, encode};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::values::Values;

/// The number of random values that are tested per type and pair of versions.
const VALUES: u64 = 40;

#[test]
fn the_types_are_those_of_the_generator() {
    expect_test::expect_file!["random_versions/types.rs"].assert_eq(&generator::source());
}

/// Whether the newer value has everything that the older one has.
fn is_part(older: &Value, newer: &Value) -> bool {
    match (older, newer) {
        (Value::Object(older), Value::Object(newer)) => {
            older.iter().all(|(name, older)| newer.get(name).is_some_and(|newer| is_part(older, newer)))
        }
        (Value::Array(older), Value::Array(newer)) => {
            older.len() == newer.len() && older.iter().zip(newer).all(|(older, newer)| is_part(older, newer))
        }
        _ => older == newer,
    }
}

fn json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).unwrap()
}

/// Checks the conversions between two versions of a type. Returns how many of the random `Newer` values were converted
/// to the format of `Older` without loss.
fn check<Older, Newer>(version: u32) -> u64
where
    Older: Versioned + DeserializeOwned + Serialize + PartialEq + std::fmt::Debug,
    Newer: Versioned + DeserializeOwned + Serialize + PartialEq + std::fmt::Debug,
{
    let newer_type = Part::<Newer>::NEW;
    let older_type = Part::<Older>::NEW;
    assert_eq!(
        newer_type.describe(version, Detail::Released),
        older_type.describe(version, Detail::Released),
        "{}",
        std::any::type_name::<Newer>()
    );
    let mut had_older_form = 0;
    for seed in 0..VALUES {
        let mut random = StdRng::seed_from_u64(seed);
        let older = Older::deserialize(&mut Values(&mut random)).unwrap();
        let bytes = encode(&older).unwrap();
        let read = newer_type.read(version, &bytes).unwrap();
        assert_eq!(read, serde_json::from_value(json(&older)).unwrap(), "{older:?}");
        let back = newer_type.write(version, &read).unwrap();
        assert_eq!(decode::<Older>(&back).unwrap(), older, "{read:?}");

        let newer = Newer::deserialize(&mut Values(&mut random)).unwrap();
        if let Ok(bytes) = newer_type.write(version, &newer) {
            had_older_form += 1;
            let older: Older = decode(&bytes).unwrap();
            assert_eq!(newer, serde_json::from_value(json(&older)).unwrap(), "{older:?}");
        }
        if let Ok(bytes) = newer_type.write_lossy(version, &newer) {
            let older: Older = decode(&bytes).unwrap();
            assert!(is_part(&json(&older), &json(&newer)), "{older:?} of {newer:?}");
        }
    }
    had_older_form
}

macro_rules! each_pair {
    ($($family:ident: $one:ident $two:ident $three:ident $four:ident $five:ident;)*) => {
        $(
            #[test]
            fn $family() {
                let found = [
                    each_pair!(of $one, 1, $two $three $four $five),
                    each_pair!(of $two, 2, $three $four $five),
                    each_pair!(of $three, 3, $four $five),
                    each_pair!(of $four, 4, $five),
                ];
                assert!(found.iter().sum::<u64>() > 0, "no newer value could be written in an older format");
            }
        )*
    };
    (of $older:ident, $version:literal, $($newer:ident)*) => {
        0 $(
            + check::<types::$older::Part, types::$newer::Part>($version)
            + check::<types::$older::Kind, types::$newer::Kind>($version)
            + check::<types::$older::State, types::$newer::State>($version)
        )*
    };
}

each_pair! {
    family_0: family_0_version_1 family_0_version_2 family_0_version_3 family_0_version_4 family_0_version_5;
    family_1: family_1_version_1 family_1_version_2 family_1_version_3 family_1_version_4 family_1_version_5;
}
