//! Tests `#[changed]`, `#[removed]`, `oldest` and `#[data]` with three programs for one agent.

use std::time::Duration;

use dist_agent::generated::schemars::SchemaGenerator;
use dist_agent::testing::TestAgents;
use dist_agent::versions::{Detail, Part, Versioned};
use dist_agent::wire::{decode_version, encode, encode_version};
use dist_agent::{Agent, Agents};
use serde_json::{from_value, json};

type Cents = u64;

#[dist_agent::data]
#[key]
#[derive(Debug, Clone, serde::Serialize)]
pub struct Place(u8);

#[dist_agent::data]
pub struct Seat {
    #[changed(2, from = u32)]
    price: Cents,
    legs: usize,
}

#[dist_agent::agent("show")]
mod first {
    use dist_agent::{Context, List, Map};

    pub struct Show {
        promoter: String,
        sold: usize,
        phase: Phase,
        seats: Map<Place, Seat>,
        tips: List<u32>,
        sizes: List<usize>,
        notes: List<String>,
    }

    pub struct Place(u8);
    pub struct Seat {
        price: u32,
        legs: usize,
    }
    pub enum Phase {
        Draft(u8),
        Open { door: u8, note: String },
    }

    impl Show {
        pub fn open(cx: &mut Context<Self>, promoter: String, price: u32) -> Self {
            cx.timer("sale").after(super::Duration::from_secs(5)).sell();
            let (mut seats, notes) = (Map::default(), List::from_iter([promoter.clone()]));
            seats.put(Place(1), Seat { price, legs: 4 });
            let (tips, sizes) = (List::from_iter([3]), List::from_iter([9]));
            Self { promoter, sold: 7, phase: Phase::Draft(2), seats, tips, sizes, notes }
        }

        #[internal]
        pub fn sell(&mut self) {
            self.sold += 1;
        }

        pub fn tipped(&mut self, #[reply] tip: u32) {
            self.tips.push(tip);
        }

        pub fn price(&self, place: Place) -> u32 {
            self.seats.get(&place).map_or(0, |seat| seat.price)
        }
    }
}

#[dist_agent::agent("show")]
mod second {
    use dist_agent::{List, Map};

    use super::{Cents, Place, Seat};

    pub struct Show {
        #[removed(2)]
        promoter: String,
        #[changed(2, from = usize, with = |sold| sold as u64)]
        sold: u64,
        phase: Phase,
        seats: Map<Place, Seat>,
        #[changed(2, from = List<u32>, with = |old| Cents::from(old) * 100, back = |new| (new / 100).try_into().ok())]
        tips: List<Cents>,
        #[changed(2, from = List<usize>, with = |size| size as u64)]
        sizes: List<u64>,
        #[removed(2)]
        notes: List<String>,
    }

    pub enum Phase {
        #[removed(2, becomes = Self::at(_0))]
        Draft(u8),
        Open {
            door: u8,
            #[removed(2)]
            note: String,
        },
    }

    impl Phase {
        fn at(door: u8) -> Self {
            Self::Open { door }
        }
    }

    impl Show {
        pub fn open(#[removed(2)] promoter: String, #[changed(2, from = u32)] price: Cents) -> Self {
            let mut seats = Map::default();
            seats.put(Place(1), Seat { price, legs: 4 });
            Self { sold: 0, phase: Phase::at(1), seats, tips: List::new(), sizes: List::from_iter([5]) }
        }

        #[removed(2)]
        pub fn sell(&mut self) {
            self.sold += 1;
        }

        pub fn tipped(
            &mut self,
            #[reply]
            #[changed(2, from = u32)]
            tip: Cents,
        ) {
            self.tips.push(tip);
        }

        #[changed(2, from = u32)]
        pub fn price(&self, place: Place) -> Result<Cents, String> {
            self.seats.get(&place).map(|seat| seat.price).ok_or_else(|| "no seat".to_owned())
        }

        #[since(2)]
        pub fn numbers(&self) -> Vec<u64> {
            let Phase::Open { door } = self.phase;
            assert!(matches!(self.phase, Phase::Open { door: 1.. }) && self.phase == Phase::Open { door });
            [self.sold, door.into()].into_iter().chain(&self.tips).chain(&self.sizes).collect()
        }
    }
}

/// Declares the second program without its attributes.
macro_rules! unmarked {
    ($module:ident $($options:tt)*) => {
        #[dist_agent::agent("show" $($options)*)]
        mod $module {
            use dist_agent::{List, Map};

            use super::Place;

            pub struct Show { sold: u64, phase: Phase, seats: Map<Place, Seat>, tips: List<u64>, sizes: List<u64> }
            pub struct Seat { price: u64, legs: usize }
            pub enum Phase { Open { door: u8 } }

            impl Show {
                pub fn open(price: u64) -> Self {
                    let (tips, sizes) = (List::from_iter([price]), List::new());
                    Self { sold: 0, phase: Phase::Open { door: 1 }, seats: Map::default(), tips, sizes }
                }
                pub fn tipped(&mut self, #[reply] tip: u64) { self.tips.push(tip); }
                pub fn price(&self, _place: Place) -> Result<u64, String> { Ok(self.sold) }
                pub fn numbers(&self) -> Vec<u64> { self.tips.iter().collect() }
            }
        }
    };
}

unmarked!(retired, oldest = 2);
unmarked!(careless);

#[test]
fn an_old_state_and_its_rows_are_converted_as_they_are_read() {
    let agents = TestAgents::new().with::<first::Show>();
    agents.get::<first::Show>("q", "old").open("ann".into(), 50).unwrap();
    agents.upgrade::<second::Show>();
    let (old, new) = (agents.get::<second::Show>("q", "old"), agents.get::<second::Show>("q", "new"));
    old.tipped(1).unwrap();
    assert_eq!((old.price(Place(1)), old.numbers()), (Ok(Ok(50)), Ok(vec![7, 2, 300, 1, 9])));
    new.open(Cents::MAX).unwrap();
    assert_eq!((new.price(Place(1)), new.numbers()), (Ok(Ok(Cents::MAX)), Ok(vec![0, 1, 5])));
}

#[test]
fn the_attributes_describe_the_programs_before_and_after_them() {
    fn text<T: Versioned>(version: u32) -> [String; 2] {
        [Detail::Released, Detail::Full].map(|detail| Part::<T>::NEW.describe(version, detail).text())
    }
    macro_rules! compare {
        ($($part:ident)*) => {$(
            assert_eq!(text::<second::$part>(1), text::<first::$part>(1));
            assert_eq!(text::<second::$part>(2), text::<retired::$part>(2));
        )*};
    }
    compare!(__Show ShowCommand ShowReply ShowQuery ShowAnswer);
    assert_eq!([first::Show::VERSION, second::Show::VERSION, retired::Show::VERSION], [1, 2, 2]);
}

#[test]
fn an_old_call_is_read_and_written_back_unchanged() {
    use first::ShowCommand::{Open, Sell, Tipped};
    for call in [Open { price: 5, promoter: "ann".into() }, Sell {}, Tipped { tip: None }, Tipped { tip: Some(1) }] {
        let bytes = encode(&call).unwrap().to_vec();
        assert_eq!(encode_version(1, &decode_version::<second::ShowCommand>(1, &bytes).unwrap()), Some(bytes));
    }
    assert_eq!(encode_version(1, &second::ShowCommand::Tipped { tip: Some(Cents::MAX) }), None);
}

#[test]
fn json_ignores_a_removed_argument_and_refuses_a_removed_method() {
    let open = from_value::<second::ShowCommand>(json!({"open": {"price": 5, "promoter": "ann"}})).unwrap();
    assert_eq!(json!(open), json!({"open": {"price": 5}}));
    let error = from_value::<second::ShowCommand>(json!({"sell": {}})).unwrap_err().to_string();
    assert!(error.contains("removed in version 2"), "{error}");
}

#[test]
fn the_schema_shows_shared_types_and_omits_removed_things() {
    let (described, generator) = (second::Show::METHODS_DESCRIBED.unwrap(), &mut SchemaGenerator::default());
    assert_eq!(Vec::from_iter(described.methods.iter().map(|method| method.name)), ["open", "price", "numbers"]);
    let of_retired = (retired::Show::METHODS_DESCRIBED.unwrap().commands)(generator);
    assert_eq!((described.commands)(generator), of_retired);
    assert!((described.queries)(generator).to_value().to_string().contains("#/$defs/Place"));
}

#[tokio::test]
async fn the_refusal_names_methods_and_arguments_once() {
    let data = tempfile::tempdir().unwrap();
    let node = || Agents::builder("n1").data_dir(data.path());
    node().agent::<first::Show>().start().await.unwrap().shutdown().await;
    let error = node().agent::<careless::Show>().start().await.map(drop).unwrap_err().to_string();
    for line in [
        "`Show::promoter` is missing. Put `promoter` back in its former place, and write `#[removed(2)]`",
        "`#[changed(2, from = List<u32>)]`",
        "`#[changed(2, from = List<u64>, was_foreign)]`",
        "the argument `price` of `open` was `u32`, and is `u64`",
        "the result of `price` was `u32`, and is `u64`. Write `#[changed(2, from = u32)]` before the method",
        "sell` is missing",
    ] {
        assert_eq!(error.matches(line).count(), 1, "{line}: {error}");
    }
    assert!(["__", "::Err", "ShowCommand", "ShowReply"].iter().all(|hidden| !error.contains(hidden)), "{error}");
}
