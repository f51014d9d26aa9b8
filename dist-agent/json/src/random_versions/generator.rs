//! Generates the source code of random types, in five successive versions.

use std::fmt::Write as _;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

const FAMILIES: u64 = 2;
const VERSIONS: u32 = 5;

/// The names of the generated types. A type's fields may use the types that come before it in this list.
const TYPES: [&str; 3] = ["Part", "Kind", "State"];

/// Field types, each with a value that differs from the type's default.
const PLAIN: [(&str, &str); 8] = [
    ("u8", "7"),
    ("u64", "1 << 40"),
    ("i16", "-3"),
    ("bool", "true"),
    ("String", "\"new\".to_owned()"),
    ("Vec<u16>", "vec![1, 2]"),
    ("Option<String>", "Some(String::new())"),
    ("(u32, bool)", "(9, true)"),
];

struct Field {
    name: String,
    ty: String,
    since: u32,
    default: Option<String>,
}

struct Variant {
    name: String,
    since: u32,
    fields: Vec<Field>,
}

pub(super) fn source() -> String {
    let mut text = "//! Random types in five versions each. `generator.rs` writes this file.\n".to_owned();
    for family in 0..FAMILIES {
        let mut random = StdRng::seed_from_u64(family);
        let types = TYPES.map(|name| variants(&mut random, name));
        for version in 1..=VERSIONS {
            write!(text, "\npub mod family_{family}_version_{version} {{\n    dist_agent::messages! {{\n").unwrap();
            for (name, variants) in TYPES.iter().zip(&types) {
                declare(&mut text, name, variants, version);
            }
            text.push_str("    }\n}\n");
        }
    }
    text
}

/// Generates the variants of the type `of`. A struct is represented as a single variant without a name.
fn variants(random: &mut StdRng, of: &str) -> Vec<Variant> {
    if of != "Kind" {
        let fields = fields(random, of, 1, 2..=6);
        return vec![Variant { name: String::new(), since: 1, fields }];
    }
    let mut variants = Vec::new();
    for number in 0..random.random_range(3..=6) {
        let since = if number == 0 { 1 } else { random.random_range(1..=VERSIONS) };
        variants.push(Variant { name: format!("Kind{number}"), since, fields: fields(random, of, since, 0..=3) });
    }
    // A new variant may be at any position.
    let index = random.random_range(0..variants.len());
    variants.swap(0, index);
    variants
}

fn fields(random: &mut StdRng, of: &str, first: u32, count: std::ops::RangeInclusive<u32>) -> Vec<Field> {
    let count = random.random_range(count);
    let field = |number| {
        let since = if number == 0 { first } else { random.random_range(first..=VERSIONS) };
        let others = TYPES.iter().take_while(|name| **name != of).collect::<Vec<_>>();
        let (ty, default) = match others.choose(random) {
            Some(other) if random.random() => {
                let forms = ["Vec<_>", "Option<_>", "std::collections::BTreeMap<String, _>", "Box<_>", "_"];
                // If a later version adds the field, its type must implement `Default`. The last two forms, `Box<_>`
                // and `_`, might not implement it.
                let forms = if since > first { &forms[..3] } else { &forms[..] };
                (forms.choose(random).unwrap().replace('_', other), None)
            }
            _ => {
                let (ty, value) = PLAIN.choose(random).unwrap();
                ((*ty).to_owned(), random.random::<bool>().then(|| (*value).to_owned()))
            }
        };
        Field { name: format!("field{number}"), ty, since, default }
    };
    let mut fields: Vec<Field> = (0..count).map(field).collect();
    if let Some(last) = fields.len().checked_sub(1) {
        fields.swap(0, random.random_range(0..=last));
    }
    fields
}

fn declare(text: &mut String, name: &str, variants: &[Variant], version: u32) {
    let is_enum = variants.iter().any(|variant| !variant.name.is_empty());
    let indent = if is_enum { "            " } else { "        " };
    if is_enum {
        writeln!(text, "        pub enum {name} {{").unwrap();
    }
    for variant in variants.iter().filter(|variant| variant.since <= version) {
        if variant.since > 1 {
            writeln!(text, "{indent}#[since({})]", variant.since).unwrap();
        }
        match is_enum {
            true => writeln!(text, "{indent}{} {{", variant.name).unwrap(),
            false => writeln!(text, "{indent}pub struct {name} {{").unwrap(),
        }
        for field in variant.fields.iter().filter(|field| field.since <= version) {
            let default = field.default.as_ref().map_or(String::new(), |value| format!(", default = {value}"));
            if field.since > variant.since {
                writeln!(text, "{indent}    #[since({}{default})]", field.since).unwrap();
            }
            let public = if is_enum { "" } else { "pub " };
            writeln!(text, "{indent}    {public}{}: {},", field.name, field.ty).unwrap();
        }
        writeln!(text, "{indent}}}{}", if is_enum { "," } else { "" }).unwrap();
    }
    if is_enum {
        text.push_str("        }\n");
    }
}
