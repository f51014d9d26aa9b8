//! Descriptions, their differences, and the advice.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use versioned_types::{Description, Detail, Difference, Part, Record, describe, messages, rkyv};

#[derive(Debug, Clone, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Opaque<T>(T);

macro_rules! differences {
    ($($name:ident: { $($then:tt)* } => { $($now:tt)* }, $is_harmless:literal, $text:literal;)*) => {
        $(#[test]
        fn $name() {
            mod then { use super::*; messages! { $($then)* } }
            mod now { use super::*; messages! { $($now)* } }
            let found = Description::parse(&describe::<Vec<then::A>>().text()).unwrap().differences(&describe::<Vec<now::A>>());
            let text = Vec::from_iter(found.iter().map(|one| format!("{one}. {}", one.advice(2)))).join("\n");
            assert!(found.len() == 1 && text.starts_with($text), "{text}");
            assert_eq!(found.iter().all(Difference::is_harmless), $is_harmless);
        })*
    };
}

differences! {
    added: { pub struct A { c: C } pub struct C; } => { pub struct A { b: B, c: C } pub struct B(u8); pub struct C; },
        false, "`A::b` is new. Write `#[since(2)]` before `b`";
    removed: { pub enum A { B, C } } => { pub enum A { C } },
        false, "`A::B` is missing. Put `B` back in its former place, and write `#[removed(2)]` before it";
    retyped: { pub enum A { B(u32) } } => { pub enum A { B(i32) } },
        false, "`A::B::0` was `u32`, and is `i32`. Write `#[changed(2, from = u32)]` before it";
    renamed: { pub struct A { a: u8 } } => { pub struct A { b: u8 } },
        false, "`A::b` replaces `a`. If this is a rename, write `#[was(\"a\")]` before `b`";
    renamed_and_moved: { pub struct A { a: u8, b: u8 } } => { pub struct A { b: u8, c: u8 } }, false, "`A::c` replaces `a`";
    swapped: { pub struct A { a: u8, b: u8 } } => { pub struct A { b: u8, a: u8 } }, false, "`A` had `a` before `b`";
    boxed: { pub struct A(u32); } => { pub struct A(Box<u32>); }, false, "`A::0` was `u32`, and is `Box<u32>`";
    rekeyed: { pub struct A(BTreeMap<u8, u8>); } => { pub struct A(BTreeMap<i8, u8>); },
        false, "`A::0` was `BTreeMap<u8, u8>`, and is `BTreeMap<i8, u8>`. A key cannot change";
    retagged: { pub enum A { B = 1 } } => { pub enum A { B = 2 } }, false, "`A::B` was `B = 1`, and is `B = 2`";
    other_default: { pub struct A { #[since(2, default = 1)] a: u8 } } => { pub struct A { #[since(2, default = 2)] a: u8 } },
        false, "`A::a` was `u8 = 1`, and is `u8 = 2`";
    inside_an_opaque_type: { pub struct A(Opaque<B>); pub struct B(u8); } => { pub struct A(Opaque<B>); pub struct B(i8); },
        false, "`B::0` was `u8`, and is `i8`. A type inside the generic type `Opaque` cannot change: change it back";
    deep_inside_a_generic_type_and_outside:
        { pub struct A(C, Vec<Opaque<B>>); pub struct B(Vec<C>); pub struct C { a: u8, b: u8 } }
        => { pub struct A(C, Vec<Opaque<B>>); pub struct B(Vec<C>); pub struct C { b: u8 } },
        false, "`C::a` is missing. A type inside the generic type `Opaque` cannot change";
    beside_a_generic_type: { pub struct A(Opaque<u8>, B); pub struct B(u8); }
        => { pub struct A(Opaque<u8>, B); pub struct B(i8); },
        false, "`B::0` was `u8`, and is `i8`. Write `#[changed(2, from = u8)]`";
    renamed_inside_a_generic_type: { pub struct A(Opaque<B>); pub struct B { a: u8 } }
        => { pub struct A(Opaque<B>); pub struct B { b: u8 } },
        false, "`B::b` replaces `a`. If this is a rename";
    opaque_and_larger: { pub struct A(B); #[unversioned] pub struct B(u8); } => { pub struct A(B); #[unversioned] pub struct B(u16); },
        false, "`A::0` was 1 bytes long, and is 2 bytes long";
    former_name_used_again: { pub struct A { a: u8 } } => { pub struct A { #[was("a")] b: u8, a: u8 } },
        false, "`A::a` is new";
    now_opaque: { pub struct A(B); pub struct B(u8); } => { pub struct A(C); #[unversioned] pub struct C(u64); },
        false, "`A::0` was `B`, and is `C`";
    other_default_of_a_type: { pub struct A { #[since(2)] b: B } #[derive(Default)] pub enum B { #[default] C, D } }
        => { pub struct A { #[since(2)] b: B } #[derive(Default)] pub enum B { C, #[default] D } },
        false, "`A::b` has another default. Restore the former default";
    size_as_it_is_stored: { pub struct A(usize); } => { pub struct A(u32); }, true, "`Vec<A>` is declared with other types";
    declared_later: { pub struct A(B); #[unversioned] pub struct B(u8); } => { pub struct A(B); pub struct B(u8); },
        true, "`Vec<A>` is declared with other types";
}

messages! {
    pub struct Line { text: String, #[since(2)] at: u64 }
    pub struct Hidden { line: Opaque<Line>, #[since(2)] more: u8 }
}

#[test]
fn a_type_has_the_same_description_with_and_without_a_bound() {
    type Root = Result<(Box<Line>, [Arc<str>; 2], (uuid::Uuid,)), HashMap<String, Option<(std::time::Duration, ())>>>;
    assert_eq!(Part::<Root>::NEW.describe(2, Detail::Full), describe::<Root>());
}

#[test]
fn a_change_that_nothing_converts_shows_in_all_versions() {
    assert!(Part::<Hidden>::NEW.describe(1, Detail::Full).text().contains("at\tu64"));
}

#[test]
fn a_concrete_type_can_replace_a_generic_one_as_advised() {
    messages! {
        struct Sale(u8);
        struct Old(Opaque<Sale>);
        struct New(#[changed(2, from = Opaque<Sale>, with = |old| old.0.0, back = |new| Some(Opaque(Sale(new))))] u8);
    }
    assert!(describe::<Old>().is_same(&Part::<New>::NEW.describe(1, Detail::Full)));
    assert_eq!(Part::NEW.read(1, &Part::NEW.write(1, &Old(Opaque(Sale(7)))).unwrap()), Ok(New(7)));
}

#[test]
fn a_shared_type_is_reported_once_with_a_number_for_all_its_users() {
    let (mut recorded, mut program) = (Record::default(), Record::default());
    for (subject, version) in [("order", 1), ("event", 4)] {
        recorded.insert(subject, version, "state", Part::<Line>::NEW.describe(1, Detail::Full));
        program.insert(subject, version, "state", describe::<Line>());
    }
    assert_eq!(Record::parse(&recorded.text().replace('\n', "\r\n")), recorded);
    let conflicts = Vec::from_iter(program.conflicts_with(&recorded).iter().map(ToString::to_string));
    assert_eq!(conflicts, ["`Line::at` is new. Write `#[since(5)]` before `at`"]);
}

#[test]
fn a_last_variant_is_tolerated_only_if_the_layout_stays() {
    let described = |root: &str, variants: &str| {
        let variants = variants.replace(' ', "\n\t\t").replace(':', "\n\t\t\t\t");
        Description::parse(&format!("{root}\n\tOrder\n\t\t{variants}\n")).unwrap()
    };
    let (whole, list) = ("8\t#0", "8\tVec<#0>");
    for (old_root, new_root, variants, expected) in [
        (whole, whole, "A:u32 B C:i16", true),
        (whole, "16\t#0", "A:u32 B C:u64", false),
        (whole, whole, "A:u32 C B", false),
        (whole, whole, "A:i32 B C", false),
        (list, list, "A:u32 B C D:u32", true),
        (list, list, "A:u32 B C:u64", false),
        (list, list, "A:u32 B C:u32:u32", false),
    ] {
        let (old, new) = (described(old_root, "A:u32 B"), described(new_root, variants));
        let found = [old.differs_only_in_last_variants(&new), new.differs_only_in_last_variants(&old)];
        assert_eq!(found, [expected; 2], "{variants}");
    }
}

#[test]
fn a_default_is_compared_by_its_value_in_the_version_that_added_its_field() {
    macro_rules! release {
        ($name:ident, $fee:literal, { $($field:tt)* }, { $($value:tt)* }) => {
            mod $name {
                fn plan() -> Plan {
                    Plan { tags: vec!["a tag that is not inline".into()], fee: $fee, $($value)* }
                }

                versioned_types::messages! {
                    pub struct Account { #[since(2, default = plan())] plan: Plan }
                    pub struct Plan { tags: Vec<String>, fee: u32, $($field)* }
                }
            }
        };
    }
    release!(first, 5, {}, {});
    release!(extended, 5, { #[since(3)] note: String }, { note: "a note that is not inline".into() });
    release!(dearer, 6, {}, {});
    let first = Description::parse(&Part::<first::Account>::NEW.describe(2, Detail::Full).text()).unwrap();
    assert_eq!(first.differences(&Part::<extended::Account>::NEW.describe(2, Detail::Full)), []);
    let found = first.differences(&describe::<dearer::Account>());
    assert_eq!(Vec::from_iter(found.iter().map(ToString::to_string)), ["`Account::plan` has another default"]);
}

#[test]
fn a_size_that_nothing_checks_is_refused() {
    type Count = usize;
    messages! {
        struct Direct { count: usize, sizes: Vec<(String, isize)>, #[rkyv(with = rkyv::with::Skip)] cache: Count }
        struct Aliased { count: Count }
        struct Mended { #[changed(2, from = Count, with = |old| old as u64)] count: u64 }
        struct Wrapped { #[rkyv(with = rkyv::with::AsVec)] counts: BTreeMap<u8, usize> }
    }
    let mended = Part::<Mended>::NEW.describe(1, Detail::Full);
    for passing in [describe::<Direct>(), describe::<Vec<usize>>(), mended] {
        assert_eq!(passing.check_sizes(), Ok(()));
    }
    for (ty, place) in [
        (describe::<Vec<Aliased>>(), "`Aliased`"),
        (describe::<Wrapped>(), "`Wrapped`"),
        (describe::<(u64, usize)>(), "`(u64, usize)`"),
    ] {
        assert!(ty.check_sizes().unwrap_err().starts_with(place), "{place}");
    }
}
