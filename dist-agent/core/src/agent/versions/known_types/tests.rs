//! Tests the error messages that a developer gets after changing an agent's types without increasing the agent's
//! version.

use super::*;
use crate::agent::versions::{Detail, Part, Versioned};

fn newest<T: Versioned>(detail: Detail) -> Description {
    Part::<T>::NEW.describe(T::NUMBER, detail)
}

fn known<T: Versioned>(part: &str) -> KnownTypes {
    let mut known = KnownTypes::default();
    known.insert("ticket", 1, part, newest::<T>(Detail::Released));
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
        "`Top::priority` is new. Write `#[since(2)]` before `priority`";
    a_field_is_removed:
        { pub struct Top { title: String, priority: u8 } } => { pub struct Top { title: String } },
        "`Top::priority` is missing. Put `priority` back in its former place, and write `#[removed(2)]` before it";
    fields_are_reordered:
        { pub struct Top { low: u32, high: u32 } } => { pub struct Top { high: u32, low: u32 } },
        "`Top` had `low` before `high`. Restore the order, which is a part of the format";
    a_field_has_another_type_of_the_same_length:
        { pub struct Top { points: u32 } } => { pub struct Top { points: i32 } },
        "`Top::points` was `u32`, and is `i32`. Write `#[changed(2, from = u32)]` before it";
    a_variant_is_added:
        { pub enum Top { Open { title: String }, Close } } => { pub enum Top { Open { title: String }, Escalate(u8), Close } },
        "`Top::Escalate` is new. Write `#[since(2)]` before `Escalate`";
    variants_change_places:
        { pub enum Top { Open, Close } } => { pub enum Top { Close, Open } },
        "`Top` had `Open` before `Close`. Restore the order, which is a part of the format";
    a_field_is_added_to_a_variant:
        { pub enum Top { Open { title: String }, Close } } => { pub enum Top { Open { title: String, urgent: bool }, Close } },
        "`Top::Open::urgent` is new. Write `#[since(2)]` before `urgent`";
    a_type_in_a_list_changes:
        { pub struct Top { lines: Vec<Line> } pub struct Line { text: String } } =>
        { pub struct Top { lines: Vec<Line> } pub struct Line { text: String, at: u64 } },
        "`Line::at` is new. Write `#[since(2)]` before `at`";
    a_variant_is_removed:
        { pub enum Top { Open, Close, Escalate } } => { pub enum Top { Open, Close } },
        "`Top::Escalate` is missing. Put `Escalate` back in its former place, and write `#[removed(2)]` before it. \
         If it is a variant of stored data, add `becomes = ..` to name its successor";
    a_default_changes:
        { pub struct Top { title: String, #[since(2, default = 2)] stars: u8 } } =>
        { pub struct Top { title: String, #[since(2, default = 5)] stars: u8 } },
        "`Top::stars` was `u8 = 2`, and is `u8 = 5`. Change it back, or convert the data by hand in a new version 2";
    a_list_becomes_a_map:
        { pub struct Top { teams: Vec<(String, u8)> } } =>
        { pub struct Top { teams: std::collections::BTreeMap<String, u8> } },
        "`Top::teams` was `Vec<(String, u8)>`, and is `BTreeMap<String, u8>`. Write \
         `#[changed(2, from = Vec<(String, u8)>)]` before it";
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
    recorded.insert("ticket", 2, "state", newest::<second::Top>(Detail::Released));
    let message = known::<deleted::Top>("state").conflict_with(&recorded).unwrap();
    assert!(message.contains("Write `#[since(2)]` before `priority`"), "{message}");
    assert!(message.contains("`ctl convert`") && message.ends_with("`versions!(2..);`"), "{message}");
    let message = known::<unmarked::Top>("state").conflict_with(&recorded).unwrap();
    assert!(message.ends_with("Write `#[since(3)]` before `stars`"), "{message}");
}

#[test]
fn the_full_description_finds_changes_that_the_released_one_hides() {
    fn in_full<T: Versioned>() -> KnownTypes {
        let mut known = known::<T>("state");
        known.insert_full("ticket", 1, "state", newest::<T>(Detail::Full));
        assert_eq!(KnownTypes::parse(&known.text()), known);
        known
    }
    let (plain, boxed) = (in_full::<Vec<u8>>(), in_full::<Vec<Box<u8>>>());
    assert!(boxed.conflict_with(&plain).unwrap().contains("was `Vec<u8>`, and is `Vec<Box<u8>>`"));
    assert!(plain.conflict_with(&boxed).is_some());

    let of_release = known::<Vec<Box<u8>>>("state");
    assert_eq!((boxed.conflict_with(&of_release), boxed.are_in(&of_release)), (None, true));
    let replaced_by_release = KnownTypes::parse(&boxed.text().replace("Vec<u8>", "Vec<u16>"));
    assert_eq!(in_full::<Vec<u16>>().conflict_with(&replaced_by_release), None);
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
    assert_eq!(read.released.iter().count(), 2);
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
    let second = with(newest::<second::Top>(Detail::Released));
    let given_up = with(newest::<given_up::Top>(Detail::Released));
    given_up.write(directory.path()).unwrap();
    assert!(second.conflict_with(&KnownTypes::read(directory.path()).unwrap()).is_some());
    known::<first::Top>("state").write(directory.path()).unwrap();
    let known = KnownTypes::read(directory.path()).unwrap();
    assert_eq!((second.conflict_with(&known), second.are_in(&known)), (None, false));
    second.write(directory.path()).unwrap();
    assert!(second.are_in(&KnownTypes::read(directory.path()).unwrap()));
}
