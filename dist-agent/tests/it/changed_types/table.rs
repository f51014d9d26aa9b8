//! The usual changes of a type. Each row declares a type named `Item` three times:
//!
//! 1. the old type, with the value that is written;
//! 2. the unmarked new type, with the member that a refusal must name;
//! 3. the marked new type, with the value that must be read.

#![allow(dead_code, reason = "the values are decoded, and only `Debug` reads them")]

use std::collections::BTreeMap;

use dist_agent::AgentId;

use super::layers::{NAME, send};
use super::programs::{Row, program, rows};
use super::selection::Selectable;

rows! {
    field_at_the_end: struct { account: u64, cents: u64 } = Item { account: 7, cents: 500 },
        { account: u64, cents: u64, fee: u64 } => "Item::fee",
        { account: u64, cents: u64, #[since(2)] fee: u64 } => "Item { account: 7, cents: 500, fee: 0 }";

    field_in_the_middle: struct { id: u64, cents: u64 } = Item { id: 7, cents: 500 },
        { id: u64, fee: u64, cents: u64 } => "Item::fee",
        { id: u64, #[since(2, default = 3)] fee: u64, cents: u64 } => "Item { id: 7, fee: 3, cents: 500 }";

    field_in_the_padding: struct { id: u64, row: u8 } = Item { id: 7, row: 2 },
        { id: u64, row: u8, floor: u8 } => "Item::floor",
        { id: u64, row: u8, #[since(2, default = 1)] floor: u8 } => "Item { id: 7, row: 2, floor: 1 }";

    variant_at_the_end: enum { Take(u32) } = Item::Take(50),
        { Take(u32), Prefix(String) } => "Item::Prefix",
        { Take(u32), #[since(2)] Prefix(String) } => "Take(50)";

    variant_in_the_middle: enum { Free, Sold } = Item::Sold,
        { Free, Held, Sold } => "Item::Held",
        { Free, #[since(2)] Held, Sold } => "Sold";

    field_in_a_variant: enum { Free, Sold { order: u32 } } = Item::Sold { order: 7 },
        { Free, Sold { at: u64, order: u32 } } => "Item::Sold::at",
        { Free, Sold { #[since(2)] at: u64, order: u32 } } => "Sold { at: 0, order: 7 }";

    removed_field: struct { id: u64, fax: String } = Item { id: 7, fax: "+47 22 00 00 00".into() },
        { id: u64 } => "Item::fax",
        { id: u64, #[removed(2)] fax: String } => "Item { id: 7, fax: removed }";

    removed_variant_in_use: enum { Sold(u32), Gift { order: u32 } } = Item::Gift { order: 7 },
        { Sold(u32) } => "Item::Gift",
        { Sold(u32), #[removed(2, becomes = Self::Sold(order))] Gift { order: u32 } } => "Sold(7)";

    removed_earlier_variant: enum { Held, Sold, Free } = Item::Sold,
        { Sold, Free } => "Item::Held",
        { #[removed(2, becomes = Self::Free)] Held, Sold, Free } => "Sold";

    renamed_field: struct { price: u32 } = Item { price: 500 },
        { cents: u32 } => "Item::cents",
        { #[was("price")] cents: u32 } => "Item { cents: 500 }";

    renamed_variant: enum { Paid, Unpaid } = Item::Unpaid,
        { Paid, Open } => "Item::Open",
        { Paid, #[was("Unpaid")] Open } => "Open";

    // No attribute changes the order. So a marked swap exchanges the two names, and the values stay in their places.
    swapped_fields: struct { payer: u64, payee: u64 } = Item { payer: 1, payee: 2 },
        { payee: u64, payer: u64 } => "`payer`",
        { #[was("payer")] payee: u64, #[was("payee")] payer: u64 } => "Item { payee: 1, payer: 2 }";

    swapped_variants: enum { Debit(u32), Credit(u32) } = Item::Debit(500),
        { Credit(u32), Debit(u32) } => "`Debit`",
        { #[was("Debit")] Credit(u32), #[was("Credit")] Debit(u32) } => "Credit(500)";

    wider_number: struct { cents: u32 } = Item { cents: u32::MAX },
        { cents: u64 } => "Item::cents",
        { #[changed(2, from = u32)] cents: u64 } => "Item { cents: 4294967295 }";

    narrower_number: struct { tries: u64 } = Item { tries: 300 },
        { tries: u8 } => "Item::tries",
        { #[changed(2, from = u64, with = |old| old.min(255) as u8)] tries: u8 } => "Item { tries: 255 }";

    signed_number: struct { stock: u32 } = Item { stock: u32::MAX },
        { stock: i32 } => "Item::stock",
        { #[changed(2, from = u32, with = |old| i32::try_from(old).unwrap_or(i32::MAX))] stock: i32 }
            => "Item { stock: 2147483647 }";

    integer_to_float: struct { grams: u32 } = Item { grams: 500 },
        { grams: f32 } => "Item::grams",
        { #[changed(2, from = u32, with = |old| old as f32, back = |new| Some(new as u32))] grams: f32 }
            => "Item { grams: 500.0 }";

    optional_field: struct { limit: u32 } = Item { limit: 500 },
        { limit: Option<u32> } => "Item::limit",
        { #[changed(2, from = u32, back = |new| new)] limit: Option<u32> } => "Item { limit: Some(500) }";

    boxed_field: struct { id: u32 } = Item { id: 7 },
        { id: Box<u32> } => "Item::id",
        { #[changed(2, from = u32, back = |new| Some(*new))] id: Box<u32> } => "Item { id: 7 }";

    string_to_enum: struct { plan: String } = Item { plan: "Pro".into() },
        { plan: Plan } => "Item::plan",
        { #[changed(2, from = String, with = parse_plan, back = |new| Some(format!("{new:?}")))] plan: Plan }
            => "Item { plan: Pro }";

    list_to_map: struct { prices: Vec<(u32, u32)> } = Item { prices: vec![(2, 20), (1, 10)] },
        { prices: BTreeMap<u32, u32> } => "Item::prices",
        {
            #[changed(2, from = Vec<(u32, u32)>, with = BTreeMap::from_iter, back = |new| Some(Vec::from_iter(new)))]
            prices: BTreeMap<u32, u32>,
        } => "Item { prices: {1: 10, 2: 20} }";

    // A key cannot change. The marked type follows the refusal's advice, and adds a second map.
    other_key: struct { prices: BTreeMap<u32, u32> } = Item { prices: [(1, 10)].into() },
        { prices: BTreeMap<i32, u32> } => "Item::prices",
        { prices: BTreeMap<u32, u32>, #[since(2)] next: BTreeMap<i32, u32> } => "Item { prices: {1: 10}, next: {} }";

    inside_a_shared_type: struct { seat: Seat, row: u8 } = Item { seat: Seat { price: 10 }, row: 2 },
        { seat: Seat, row: u8 } => "Seat::price",
        { seat: Seat, row: u8 } => "Item { seat: Seat { price: 10 }, row: 2 }";

    inside_a_list: struct { seats: Vec<Seat> } = Item { seats: vec![Seat { price: 10 }, Seat { price: 20 }] },
        { seats: Vec<Seat> } => "Seat::price",
        { seats: Vec<Seat> } => "Item { seats: [Seat { price: 10 }, Seat { price: 20 }] }";

    inside_a_map: struct { seats: BTreeMap<u32, Seat> } = Item { seats: [(1, Seat { price: 10 })].into() },
        { seats: BTreeMap<u32, Seat> } => "Seat::price",
        { seats: BTreeMap<u32, Seat> } => "Item { seats: {1: Seat { price: 10 }} }";

    inside_an_option: struct { seat: Option<Seat> } = Item { seat: Some(Seat { price: 10 }) },
        { seat: Option<Seat> } => "Seat::price",
        { seat: Option<Seat> } => "Item { seat: Some(Seat { price: 10 }) }";
}

pub mod old_types {
    rafted_value::messages! { pub struct Seat { pub price: u32 } }
}

pub mod unmarked_types {
    rafted_value::messages! { pub struct Seat { pub price: u64 } }
}

pub mod marked_types {
    rafted_value::messages! { pub struct Seat { #[changed(2, from = u32)] pub price: u64 } }
}

rafted_value::messages! { pub enum Plan { Basic, Pro } }

fn parse_plan(name: String) -> Plan {
    if name == "Pro" { Plan::Pro } else { Plan::Basic }
}
