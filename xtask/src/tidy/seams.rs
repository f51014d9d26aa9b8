//! Rules that keep the seams between crates and threads clear: few hidden items, small types, and only checked locks.

use std::collections::BTreeMap;

use super::source::{Source, Violation, find_word, line_of};

/// The maximum number of `#[doc(hidden)]` in all crates. Lower it when you remove some.
const MAX_HIDDEN_ITEMS: usize = 145;
/// The maximum number of a type's own methods, in all its files. Methods of traits do not count.
const MAX_METHODS: usize = 80;

/// Locks that the checks of `checked-locks` cannot see, each as a path and a name in it.
const UNCHECKED: [(&str, &str); 6] = [
    ("parking_lot::", "parking_lot"),
    ("std::sync::", "Mutex"),
    ("std::sync::", "RwLock"),
    ("std::sync::", "Condvar"),
    ("tokio::sync::", "watch"),
    ("checked_locks::", "guarded"),
];
/// The path prefixes of the files that may use a name of `UNCHECKED`.
const EXEMPT: [(&str, &str); 5] = [
    ("parking_lot", "batched-comm/checked-locks/"),
    // openraft's traits demand guards.
    ("guarded", "rafted-value/src/runtime/watch_channel.rs"),
    // Two public functions return tokio's receivers, which they get from a `Mirror`.
    ("watch", "batched-comm/checked-locks/src/mirror.rs"),
    ("watch", "rafted-value/src/storage/store.rs"),
    ("watch", "raft-fleet/src/fleet/membership.rs"),
];

/// Returns the violations in all files of the product.
pub fn check(sources: &[Source]) -> Vec<Violation> {
    let is_product = |source: &&Source| {
        let is_test = |path: &str| {
            let is_test = |part: &str| part.ends_with("tests") || part == "thread_races";
            path.starts_with("testing/") && source.crate_name() == "rafted-value" || path.split(['/', '.']).any(is_test)
        };
        source.is_rust() && !source.path.starts_with("xtask/") && source.in_src().is_some_and(|path| !is_test(path))
    };
    let product: Vec<&Source> = sources.iter().filter(is_product).collect();
    let mut violations: Vec<_> = product.iter().flat_map(|source| unchecked_locks(source)).collect();
    violations.extend(hidden_items(&product));
    violations.extend(large_types(&product));
    violations
}

fn unchecked_locks(source: &Source) -> Vec<Violation> {
    let (code, mut violations) = (&source.shipped, Vec::new());
    for (path, name) in UNCHECKED {
        if EXEMPT.iter().any(|(exempt, prefix)| *exempt == name && source.path.starts_with(prefix)) {
            continue;
        }
        for at in find_word(code, path) {
            // A path ends with one name, or with a list in braces.
            let rest = &code[at + path.len()..];
            let end = if rest.starts_with('{') { rest.find(';') } else { rest.find(|c: char| !is_in_name(c)) };
            if find_word(&code[at..at + path.len() + end.unwrap_or(rest.len())], name).next().is_some() {
                let message = format!("no test can check the order of `{name}`: use the types of `checked_locks`");
                violations.push(source.violation(line_of(code, at), message));
            }
        }
    }
    violations
}

fn hidden_items(product: &[&Source]) -> Option<Violation> {
    let count = |source: &Source| source.shipped.matches("doc(hidden)").count();
    let total: usize = product.iter().map(|source| count(source)).sum();
    let worst = product.iter().max_by_key(|source| count(source)).filter(|_| total > MAX_HIDDEN_ITEMS)?;
    let message = format!(
        "all crates have {total} hidden items, but the limit is {MAX_HIDDEN_ITEMS}: document one, or make it private"
    );
    Some(worst.violation(1, message))
}

fn large_types(product: &[&Source]) -> Vec<Violation> {
    // Types with one name in one crate count together.
    let mut types: BTreeMap<(&str, &str), (usize, Violation)> = BTreeMap::new();
    for source in product {
        for at in find_word(&source.shipped, "impl") {
            if let Some((name, methods)) = own_methods(&source.shipped, at) {
                let first = || (0, source.violation(line_of(&source.shipped, at), ""));
                types.entry((source.crate_name(), name)).or_insert_with(first).0 += methods;
            }
        }
    }
    let too_large = types.into_iter().filter(|(_, (methods, _))| *methods > MAX_METHODS);
    let report = |((_, name), (methods, place)): ((&str, &str), (usize, Violation))| {
        let message = format!("`{name}` has {methods} methods, but the limit is {MAX_METHODS}: split its state by job");
        Violation { message, ..place }
    };
    too_large.map(report).collect()
}

/// Returns the type's name and the number of methods, if the word `impl` at this offset begins a block without a trait.
fn own_methods(code: &str, at: usize) -> Option<(&str, usize)> {
    let indent = code[..at].rsplit('\n').next().filter(|indent| indent.trim().is_empty())?;
    let (header, body) = code[at + "impl".len()..].split_once('{')?;
    let header = header.split("where").next()?.trim_start();
    let mut depth = 0;
    let is_after_generics = |&(at, c): &(usize, char)| {
        let was_outside = depth == 0;
        depth += i32::from(c == '<') - i32::from(c == '>' && !header[..at].ends_with('-'));
        was_outside && c.is_alphabetic()
    };
    let (start, _) = header.char_indices().find(is_after_generics)?;
    let own = &header[start..];
    if find_word(own, "for").next().is_some() || body.starts_with('}') {
        return None;
    }
    let name = own.split('<').next()?.rsplit("::").next()?.trim();
    // rustfmt indents the methods by one level, and ends the block at the level of `impl`.
    let lines = body.lines().skip(1).take_while(|line| line.strip_prefix(indent) != Some("}"));
    let is_method = |line: &&str| {
        let is_one_level_deeper = line.len() - line.trim_start().len() == indent.len() + 4;
        is_one_level_deeper && find_word(line, "fn ").next().is_some()
    };
    Some((name, lines.filter(is_method).count()))
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let sources: Vec<_> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
        check(&sources).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_the_product_needs_checked_locks() {
        for wrong in [
            "use parking_lot::Mutex;",
            "use std::sync::{\n    Arc, Mutex,\n};",
            "static A: std::sync::RwLock<u8>;",
            "use tokio::sync::{Notify, watch};",
            "let a = tokio::sync::watch::channel(1);",
        ] {
            assert_eq!(found(&[("a/src/x.rs", wrong)]).len(), 1, "{wrong}");
            assert!(found(&[("a/src/x/tests.rs", wrong), ("a/tests/x.rs", wrong)]).is_empty(), "{wrong}");
        }
        assert!(found(&[("a/src/x.rs", "let a: std::sync::Arc<Mutex<u8>>; use tokio::sync::Mutex;")]).is_empty());
    }

    #[test]
    fn hidden_items_count_across_crates() {
        let (many, one) = ("#[doc(hidden)]\n".repeat(MAX_HIDDEN_ITEMS), "#[doc(hidden)]\n");
        assert!(found(&[("a/src/x.rs", &many)]).is_empty());
        assert_eq!(found(&[("a/src/x.rs", &many), ("b/src/x.rs", one)]).len(), 1);
    }

    #[test]
    fn methods_count_across_files_but_not_those_of_traits() {
        let methods = "    pub fn a() {\n        fn inner() {}\n    }\n".repeat(MAX_METHODS);
        let many = format!("impl<F: Fn() -> u8> Large<F> {{\n{methods}}}\n");
        let others = "impl Drop for Large {\n    fn drop() {}\n}\nimpl Small {\n    fn a() {}\n}\n";
        assert!(found(&[("a/src/x.rs", &many), ("a/src/y.rs", others)]).is_empty());
        let found = found(&[("a/src/x.rs", &many), ("a/src/y.rs", "impl super::Large {\n    async fn b() {}\n}\n")]);
        assert_eq!(found, ["a/src/x.rs:1: `Large` has 81 methods, but the limit is 80: split its state by job"]);
    }
}
