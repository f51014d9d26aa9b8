//! serde accepts a former name only if its value keeps its meaning. MessagePack with names stands in for JSON.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use versioned_types::messages;

fn parse<T: DeserializeOwned>(value: impl Serialize) -> Result<T, String> {
    rmp_serde::from_slice(&rmp_serde::to_vec_named(&value).unwrap()).map_err(|error| error.to_string())
}

fn object<T>(name: &str, value: T) -> BTreeMap<&str, T> {
    BTreeMap::from([(name, value)])
}

#[test]
fn a_field_with_a_new_meaning_refuses_its_former_name() {
    messages! {
        #[derive(Deserialize)]
        struct Gift { #[was("euros")] #[changed(2, from = u64, with = |euros| euros * 100)] cents: u64 }
        #[derive(Deserialize)]
        struct Tip {
            #[was("euros")] #[changed(2, from = Option<u64>, with = |old| old.map(|n| n * 100))] cents: Option<u64>,
        }
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Fee { #[was("euros")] #[changed(2, from = u64, back = |new| Some(new.0 / 100))] cents: Cents }
        #[derive(Deserialize)]
        struct Cents(u64);
        impl From<u64> for Cents {
            fn from(euros: u64) -> Self { Self(euros * 100) }
        }
    }
    let old = object("euros", 5);
    for error in [parse::<Gift>(&old).unwrap_err(), parse::<Tip>(&old).unwrap_err(), parse::<Fee>(&old).unwrap_err()] {
        assert!(error.contains("unknown field `euros`, expected `cents`"), "{error}");
    }
    assert_eq!(parse(object("cents", 500)), Ok(Gift { cents: 500 }));
}

#[test]
fn a_field_with_the_same_meaning_accepts_its_former_name() {
    messages! {
        #[derive(Deserialize)]
        struct Seat {
            #[was("a")] #[changed(2, from = u32)] wider: u64,
            #[was("b")] #[changed(2, from = u32, back = |new| new)] optional: Option<u32>,
            #[was("c")] #[changed(2, from = u32, with = |old| old.into())] #[serde(alias = "c")] by_hand: u64,
        }
        #[derive(Deserialize)]
        struct Lenient { #[changed(2, from = u32, with = |old| old.into())] a: u64 }
    }
    let old = BTreeMap::from([("a", 1), ("b", 2), ("c", 3)]);
    assert_eq!(parse(&old), Ok(Seat { wider: 1, optional: Some(2), by_hand: 3 }));
    assert_eq!(parse(&old), Ok(Lenient { a: 1 }));
}

#[test]
fn a_variant_refuses_its_former_name_unless_the_field_shows_the_meaning() {
    messages! {
        #[derive(Deserialize)]
        enum Command {
            #[was("Pay")] PayCents(#[changed(2, from = u64, with = |euros| euros * 100)] u64),
            #[was("Give")] Donate { #[was("euros")] #[changed(2, from = u64, with = |euros| euros * 100)] cents: u64 },
        }
    }
    assert!(parse::<Command>(object("Pay", 5)).unwrap_err().contains("unknown variant `Pay`"));
    assert!(parse::<Command>(object("Give", object("euros", 5))).unwrap_err().contains("unknown field `euros`"));
    assert_eq!(parse(object("Give", object("cents", 500))), Ok(Command::Donate { cents: 500 }));
}

#[test]
fn a_type_that_needs_unknown_fields_still_reads_its_own_output() {
    messages! {
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "kind")]
        struct Tagged { #[was("euros")] #[changed(2, from = u64, with = |euros| euros * 100)] cents: u64 }
        #[derive(Serialize, Deserialize)]
        struct Flat {
            #[was("euros")] #[changed(2, from = u64, with = |euros| euros * 100)] cents: u64,
            #[serde(flatten)] others: BTreeMap<String, u8>,
        }
    }
    let (tagged, flat) = (Tagged { cents: 5 }, Flat { cents: 5, others: [("a".to_owned(), 1)].into() });
    assert_eq!((parse(&tagged), parse(&flat)), (Ok(tagged), Ok(flat)));
    assert!(parse::<Flat>(object("euros", 5)).unwrap_err().contains("missing field `cents`"));
}
