//! Tests the error messages that a developer gets after changing an agent's types without increasing the agent's
//! version.

use super::*;
use crate::agent::versions::Versioned;

fn known<T: Versioned>(part: &str) -> KnownTypes {
    let mut known = KnownTypes::default();
    known.insert("ticket", 1, part, Description::new::<T>(T::describe));
    known
}

/// Declares a test from the old types, the new types, and the expected error message.
macro_rules! forgotten {
    ($($name:ident: { $($before:tt)* } => { $($after:tt)* }, $message:literal;)*) => {
        $(
            #[test]
            fn $name() {
                mod before { crate::messages! { $($before)* } }
                mod after { crate::messages! { $($after)* } }
                let (before, after) = (known::<before::Top>("state"), known::<after::Top>("state"));
                let stored = KnownTypes::parse(&before.text());
                assert_eq!(stored, before);
                assert_eq!(before.conflict_with(&stored), None);
                let message = after.conflict_with(&stored).unwrap();
                let message = message.strip_prefix("version 1 of module \"ticket\" has another state than before: ").unwrap();
                assert_eq!(message, $message);
            }
        )*
    };
}

forgotten! {
    a_field_is_added:
        { pub struct Top { title: String } } => { pub struct Top { title: String, priority: u8 } },
        "Top was { title: String }, and is { title: String, priority: u8 }. Write `#[since(2)]` before `priority`";
    a_field_is_removed:
        { pub struct Top { title: String, priority: u8 } } => { pub struct Top { title: String } },
        "Top was { title: String, priority: u8 }, and is { title: String }. Change it back, and add new fields and \
         variants with `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier versions in \
         Agent::upgrade";
    fields_are_reordered:
        { pub struct Top { low: u32, high: u32 } } => { pub struct Top { high: u32, low: u32 } },
        "Top was { low: u32, high: u32 }, and is { high: u32, low: u32 }. Change it back, and add new fields and \
         variants with `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier versions in \
         Agent::upgrade";
    a_field_has_another_type_of_the_same_length:
        { pub struct Top { points: u32 } } => { pub struct Top { points: i32 } },
        "Top was { points: u32 }, and is { points: i32 }. Change it back, and add new fields and variants with \
         `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier versions in Agent::upgrade";
    a_variant_is_added:
        { pub enum Top { Open { title: String }, Close } } => { pub enum Top { Open { title: String }, Escalate(u8), Close } },
        "Top was { Open { title: String }, Close }, and is { Open { title: String }, Escalate(u8), Close }. Write \
         `#[since(2)]` before `Escalate`";
    variants_change_places:
        { pub enum Top { Open, Close } } => { pub enum Top { Close, Open } },
        "Top was { Open, Close }, and is { Close, Open }. Change it back, and add new fields and variants with \
         `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier versions in Agent::upgrade";
    a_field_is_added_to_a_variant:
        { pub enum Top { Open { title: String }, Close } } => { pub enum Top { Open { title: String, urgent: bool }, Close } },
        "Top was { Open { title: String }, Close }, and is { Open { title: String, urgent: bool }, Close }. Write \
         `#[since(2)]` before `urgent`";
    a_type_in_a_list_changes:
        { pub struct Top { lines: Vec<Line> } pub struct Line { text: String } } =>
        { pub struct Top { lines: Vec<Line> } pub struct Line { text: String, at: u64 } },
        "Line was { text: String }, and is { text: String, at: u64 }. Write `#[since(2)]` before `at`";
    a_variant_is_removed:
        { pub enum Top { Open, Close, Escalate } } => { pub enum Top { Open, Close } },
        "Top was { Open, Close, Escalate }, and is { Open, Close }. Change it back, and add new fields and variants \
         with `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier versions in Agent::upgrade";
    a_default_changes:
        { pub struct Top { title: String, #[since(2, default = 2)] stars: u8 } } =>
        { pub struct Top { title: String, #[since(2, default = 5)] stars: u8 } },
        "Top was { title: String, stars: u8 = 2 }, and is { title: String, stars: u8 = 5 }. Change it back, and add \
         new fields and variants with `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier \
         versions in Agent::upgrade";
    a_list_becomes_a_map:
        { pub struct Top { teams: Vec<(String, u8)> } } =>
        { pub struct Top { teams: std::collections::BTreeMap<String, u8> } },
        "Top was { teams: Vec<(String, u8)> }, and is { teams: BTreeMap<String, u8> }. Change it back, and add new \
         fields and variants with `#[since(2)]`. Or start again with `versions!(2..)`, and read the earlier versions \
         in Agent::upgrade";
}

#[test]
fn a_deleted_attribute_is_advised_with_its_former_version() {
    mod first {
        crate::messages! { pub struct Top { title: String } }
    }
    mod second {
        crate::messages! { pub struct Top { title: String, #[since(2)] priority: u8, #[since(2)] team: u32 } }
    }
    mod deleted {
        crate::messages! { pub struct Top { title: String, priority: u8 } }
    }
    mod unmarked {
        crate::messages! { pub struct Top { title: String, stars: u8 } }
    }
    let mut recorded = known::<first::Top>("state");
    recorded.insert("ticket", 2, "state", Description::new::<second::Top>(second::Top::describe));
    let message = known::<deleted::Top>("state").conflict_with(&recorded).unwrap();
    assert!(message.ends_with("Write `#[since(2)]` before `priority`"), "{message}");
    let message = known::<unmarked::Top>("state").conflict_with(&recorded).unwrap();
    assert!(message.ends_with("Write `#[since(3)]` before `stars`"), "{message}");
}

#[test]
fn another_name_of_a_type_changes_nothing() {
    mod before {
        crate::messages! { pub struct Ticket { next: Option<Box<Line>> } pub struct Line { text: String } }
    }
    mod after {
        crate::messages! { pub struct Case { next: Option<Box<Note>> } pub struct Note { text: String } }
    }
    assert_eq!(known::<after::Case>("state").conflict_with(&known::<before::Ticket>("state")), None);
}

#[test]
fn a_directory_keeps_what_each_program_knew() {
    mod types {
        crate::messages! { pub struct Top { title: String } pub struct Other { title: u64 } }
    }
    let directory = tempfile::tempdir().unwrap();
    assert_eq!(KnownTypes::read(directory.path()).unwrap(), KnownTypes::default());
    known::<types::Top>("state").write(directory.path()).unwrap();
    known::<types::Other>("command").write(directory.path()).unwrap();
    let read = KnownTypes::read(directory.path()).unwrap();
    assert_eq!(read.0.len(), 2);
    assert_eq!(known::<types::Top>("state").conflict_with(&read), None);
    assert!(known::<types::Other>("state").conflict_with(&read).is_some());
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "the directory contains only one file");
}

/// Existing data directories contain this text, so its format must not change.
#[test]
fn the_file_format_is_stable() {
    mod types {
        crate::messages! { pub enum Top { Open { title: Option<String> }, Say(u8, bool), Close } }
    }
    let text = "ticket\t1\tcommand\t16\t#0\n\tTop\n\t\tOpen\n\t\t\ttitle\tOption<String>\n\t\tSay\n\t\t\t\tu8\n\t\t\t\tbool\n\t\tClose\n";
    assert_eq!(known::<types::Top>("command").text().strip_prefix(HEAD).unwrap(), text);
}

#[test]
fn a_rolled_back_version_is_removed_from_the_record() {
    mod first {
        crate::messages! { pub struct Top { title: String } }
    }
    mod given_up {
        crate::messages! { pub struct Top { title: String, #[since(2)] priority: u8 } }
    }
    mod second {
        crate::messages! { pub struct Top { title: String, #[since(2)] team: u32 } }
    }
    let directory = tempfile::tempdir().unwrap();
    let with = |newest: Description| {
        let mut types = known::<first::Top>("state");
        types.insert("ticket", 2, "state", newest);
        types
    };
    let second = with(Description::new::<second::Top>(second::Top::describe));
    let given_up = with(Description::new::<given_up::Top>(given_up::Top::describe));
    given_up.write(directory.path()).unwrap();
    assert!(second.conflict_with(&KnownTypes::read(directory.path()).unwrap()).is_some());
    known::<first::Top>("state").write(directory.path()).unwrap();
    let known = KnownTypes::read(directory.path()).unwrap();
    assert_eq!((second.conflict_with(&known), second.are_in(&known)), (None, false));
    second.write(directory.path()).unwrap();
    assert!(second.are_in(&KnownTypes::read(directory.path()).unwrap()));
}
