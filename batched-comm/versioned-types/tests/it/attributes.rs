//! Removes and retypes members, and then retires the attributes.

use versioned_types::wire::{decode, encode_to_vec};
use versioned_types::{ConversionError, Detail, Part, Versioned, describe};

mod first {
    versioned_types::messages! {
        pub struct Seat { pub note: String, pub price: u32, pub state: State }
        pub enum State { Free, Held { by: String }, Lent(String), Sold(String) }
        pub enum Command { Import(u128, String), Ping, Take(u8) }
    }
}

mod second {
    versioned_types::messages! {
        pub struct Seat { #[removed(2)] pub note: String, #[changed(2, from = u32)] pub price: u64, pub state: State }
        pub enum State {
            Free,
            #[removed(2, becomes = Self::Sold(by))] Held { by: String },
            #[removed(2, becomes = Self::Sold(_0))] Lent(String),
            Sold(String),
        }
        pub enum Command { #[removed(2)] Import(u128, String), #[removed(2)] Ping, Take(u8) }
    }
}

mod retired {
    versioned_types::messages! {
        pub struct Seat { pub price: u64, pub state: State }
        pub enum State { Free, Sold(String) }
        pub enum Command { Take(u8) }
    }
}

fn convert<From: Versioned, To: Versioned>(version: u32, value: &From) -> To {
    Part::NEW.read(version, &Part::NEW.write(version, value).unwrap()).unwrap()
}

fn old_seat(note: &str, price: u32) -> first::Seat {
    first::Seat { note: note.into(), price, state: first::State::Free }
}

fn new_seat(price: u64) -> second::Seat {
    second::Seat { note: Default::default(), price, state: second::State::Free }
}

#[test]
fn a_removed_field_follows_its_value_back_and_a_new_value_has_the_default() {
    let mut seats: Vec<second::Seat> = convert(1, &vec![old_seat("aisle", 1), old_seat("window", 2)]);
    assert_eq!(seats, [new_seat(1), new_seat(2)]);
    seats.reverse();
    seats.insert(0, new_seat(3));
    let back: Vec<first::Seat> = convert(1, &seats);
    assert_eq!(back, [old_seat("", 3), old_seat("window", 2), old_seat("aisle", 1)]);
}

#[test]
fn only_a_value_that_cannot_go_back_is_refused() {
    let (part, large) = (Part::NEW, new_seat(1 << 32));
    let refusal = Err(ConversionError::TooOld { member: "Seat::price", needs: 2 });
    assert_eq!([part.write(1, &large), part.write_lossy(1, &large)], [refusal.clone(), refusal]);
    assert_eq!([new_seat(1), large].map(|seat| part.write_from(1, &seat).unwrap().0), [1, 2]);
}

#[test]
fn a_removed_variant_is_replaced_or_can_only_be_read() {
    for old in [first::State::Held { by: "ann".into() }, first::State::Lent("ann".into())] {
        assert_eq!(convert::<_, second::State>(1, &old), second::State::Sold("ann".into()));
    }
    for old in [first::Command::Import(7, "x".into()), first::Command::Ping] {
        let read: second::Command = convert(1, &old);
        assert_eq!(convert::<_, first::Command>(1, &read), old);
        assert!(encode_to_vec(&read).unwrap_err().to_string().contains("was removed in version 2"));
    }
    assert!(decode::<second::Command>(&[1, 0]).is_err());
    assert_eq!([second::Seat::FACTS, second::Command::FACTS].map(|facts| facts.keeps_removed_variant), [false, true]);
}

#[test]
fn the_newest_format_is_that_of_the_types_without_attributes() {
    assert_eq!(describe::<(second::Seat, second::Command)>(), describe::<(retired::Seat, retired::Command)>());
    assert_eq!(Part::<second::Seat>::NEW.describe(1, Detail::Full), describe::<first::Seat>());
    let seat = second::Seat { state: second::State::Sold("ann".into()), ..convert(1, &old_seat("a secret note", 5)) };
    let retired = (retired::Seat { price: 5, state: retired::State::Sold("ann".into()) }, retired::Command::Take(1));
    assert_eq!(encode_to_vec(&(seat, second::Command::Take(1))), encode_to_vec(&retired));
}

#[test]
fn changes_follow_each_other_and_a_lossy_way_back_is_noticed() {
    versioned_types::messages! {
        struct Empty {}
        struct Euros { price: u8 }
        struct Cents {
            #[since(2, default = 5)]
            #[changed(3, from = u8, with = |euros| u32::from(euros) * 100, back = |cents| (cents / 100).try_into().ok())]
            #[changed(7, from = u32, back = |price| price)]
            price: Option<u32>,
        }
    }
    assert_eq!(convert::<_, Cents>(1, &Empty {}).price, Some(500));
    assert_eq!(convert::<_, Cents>(2, &Euros { price: 3 }).price, Some(300));
    let oldest = |price| Part::NEW.write_from(1, &Cents { price }).unwrap().0;
    assert_eq!([Some(500), Some(300), Some(350), None].map(oldest), [1, 2, 3, 7]);
}

#[test]
fn explicit_tags_and_foreign_fields_convert() {
    versioned_types::messages! {
        enum Old { Low = 5, High }
        enum New { #[since(2)] None, Low = 5, #[since(2)] Middle, High }
        struct Foreign { #[foreign] text: String }
        struct Native { #[changed(2, from = String, was_foreign)] text: String }
    }
    assert_eq!((convert(1, &Old::High), convert(1, &New::Low)), (New::High, Old::Low));
    assert_eq!(convert::<Native, Foreign>(1, &convert(1, &Foreign { text: "tea".into() })).text, "tea");
}

/// Earlier releases have stored `High` with the tag 1 in version 1 of this enum.
#[test]
fn a_released_enum_keeps_its_counted_tags_and_a_new_addition_is_refused_with_advice() {
    versioned_types::generated::declare! {
        (versioned_types) released,
        enum First { Low = 1, High = 2 }
        enum Released { Low = 1, High = 2, #[since(2)] Urgent = 3 }
        #[explicit_tags(1)]
        enum Advised { Low = 1, High = 2, #[since(2)] Urgent = 3 }
    }
    assert_eq!((Part::NEW.read(1, &[1]), convert(1, &First::High)), (Ok(Released::High), Advised::High));
    let differences = describe::<First>().differences(&Part::<Released>::NEW.describe(1, Detail::Full));
    assert!(differences[0].advice(2).contains("#[explicit_tags(N)]"), "{differences:?}");
    assert!(describe::<First>().is_same(&Part::<Advised>::NEW.describe(1, Detail::Full)));
}
