//! Rules that check one file at a time.

use super::source::{Source, Violation, find_word, line_of};

/// The maximum number of lines in a file, including its tests.
const MAX_LINES: usize = 700;

/// Words that are forbidden in all Rust code, including tests. Each is paired with the advice for its error message.
const FORBIDDEN_WORDS: [(&str, &str); 3] = [
    ("todo!", "finish the code, or return an error that says it is not supported yet"),
    ("unimplemented!", "finish the code, or return an error that says it is not supported yet"),
    ("#[ignore", "enable the test, or use `#[ignore = \"long\"]` to run it only in `cargo xtask test --full`"),
];

/// The only allowed form of `#[ignore`.
const LONG_TEST: &str = "#[ignore = \"long\"]";

/// Words that indicate a clock, I/O, randomness or `async`. The files listed in `pure_files.rs` are called *pure*, and
/// may contain these words only in their tests. `std::net` is not listed, because its address types are plain values.
const IMPURE: [&str; 19] = [
    "async",
    ".await",
    "Instant::now",
    "SystemTime",
    "std::fs",
    "TcpListener",
    "TcpStream",
    "UdpSocket",
    "std::thread",
    "std::process",
    "std::env",
    "rand::",
    "tokio::fs",
    "tokio::net",
    "tokio::spawn",
    "tokio::task",
    "tokio::time",
    "println!",
    "RandomState",
];

/// The path prefix of the code that runs in deterministic simulations. There, the same seed must give the same trace,
/// so `select!` must poll its branches in a fixed order.
const SIMULATED: &str = "rafted-value/src/";
/// The part of `SIMULATED` that is exempt, because it uses a real network.
const NOT_SIMULATED: &str = "rafted-value/src/quic";

/// The path prefixes of the code whose tests run in tokio's virtual time. This code must use tokio's clock. The system
/// clock does not advance with virtual time. So if the code waits until the system clock reaches a deadline, such a
/// test may hang.
const IN_VIRTUAL_TIME: [&str; 6] = [
    "batched-comm/src/",
    "rafted-value/src/",
    "raft-fleet/",
    "raft-kv/src/",
    "dist-agent/core/src/agents",
    "dist-agent/core/src/quotas",
];
/// The parts of `IN_VIRTUAL_TIME` that may use the system clock: the clock modules, and the code that measures the
/// duration of disk operations.
const IN_MACHINE_TIME: [&str; 3] =
    ["batched-comm/src/clock.rs", "rafted-value/src/clock.rs", "rafted-value/src/storage/wal/"];

/// A dependency that only certain files may use.
struct DependencyRule {
    dependency: &'static str,
    /// The path prefixes of the files that may use the dependency.
    allowed: &'static [&'static str],
    /// Whether all tests, examples and dev-dependencies may use the dependency, regardless of `allowed`.
    free_in_tests: bool,
}

const HTTP_AND_JSON: &[&str] = &[
    "dist-agent/src/node",
    "dist-agent/src/main.rs",
    "dist-agent/Cargo.toml",
    "dist-agent/api/",
    "dist-agent/app/",
    "dist-agent/auth/",
    "dist-agent/backup/",
    "dist-agent/clients/rust/",
    "dist-agent/core/src/node_support",
    "dist-agent/core/src/agent/methods",
    "dist-agent/core/src/agents/finding/by_fields",
    "dist-agent/core/src/selecting",
    "dist-agent/core/src/generated",
    "dist-agent/core/src/budget/description",
    "dist-agent/core/Cargo.toml",
    "dist-agent/ctl/",
    "dist-agent/dev/",
    "dist-agent/json/",
    "dist-agent/monitor/",
    "xtask/",
];

const DEPENDENCY_RULES: [DependencyRule; 6] = [
    // Manifests and code spell this crate's name differently.
    DependencyRule { dependency: "lsm-tree", allowed: &["rafted-value/Cargo.toml"], free_in_tests: false },
    DependencyRule {
        dependency: "lsm_tree",
        allowed: &["rafted-value/src/storage/engine/lsm.rs", "rafted-value/src/storage/engine/lsm/"],
        free_in_tests: false,
    },
    DependencyRule { dependency: "openraft", allowed: &["rafted-value/", "xtask/bench/"], free_in_tests: false },
    DependencyRule { dependency: "quinn", allowed: &["batched-comm/", "xtask/bench/"], free_in_tests: false },
    DependencyRule { dependency: "axum", allowed: HTTP_AND_JSON, free_in_tests: true },
    DependencyRule { dependency: "serde_json", allowed: HTTP_AND_JSON, free_in_tests: true },
];

/// Checks each file separately, and returns all violations.
pub fn check(sources: &[Source], pure: &[(&str, &[&str])]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for source in sources {
        dependency_rules(source, &mut violations);
        if source.is_rust() {
            first_line(source, &mut violations);
            length(source, &mut violations);
            forbidden_words(source, &mut violations);
            order(source, &mut violations);
            time(source, &mut violations);
        }
    }
    purity(sources, pure, &mut violations);
    violations
}

fn first_line(source: &Source, violations: &mut Vec<Violation>) {
    let starts = |prefix| source.text.starts_with(prefix);
    if !starts("//!") && !starts("#![cfg_attr(any(doc, doctest), doc = include_str!") {
        violations.push(source.violation(1, "a file must start with a `//!` comment that states its purpose"));
    }
}

fn length(source: &Source, violations: &mut Vec<Violation>) {
    let lines = source.text.lines().count();
    if lines > MAX_LINES {
        let message = format!("{lines} lines, but the limit is {MAX_LINES}, including tests: split it by concept");
        violations.push(source.violation(MAX_LINES + 1, message));
    }
}

fn forbidden_words(source: &Source, violations: &mut Vec<Violation>) {
    for (word, advice) in FORBIDDEN_WORDS {
        for at in find_word(&source.code, word) {
            if source.text[at..].starts_with(LONG_TEST) {
                continue;
            }
            let message = format!("`{word}` is not allowed anywhere: {advice}");
            violations.push(source.violation(line_of(&source.code, at), message));
        }
    }
}

fn order(source: &Source, violations: &mut Vec<Violation>) {
    if !source.path.starts_with(SIMULATED) || source.path.starts_with(NOT_SIMULATED) {
        return;
    }
    for at in find_word(&source.code, "select!") {
        let inside = source.code[at..].split_once('{').map_or("", |(_, inside)| inside.trim_start());
        if !inside.starts_with("biased;") {
            let message =
                "`select!` polls its branches in random order, so a seed cannot reproduce a run: add `biased;`";
            violations.push(source.violation(line_of(&source.code, at), message));
        }
    }
}

fn time(source: &Source, violations: &mut Vec<Violation>) {
    let is_in = |paths: &[&str]| paths.iter().any(|path| source.path.starts_with(path));
    let is_test = source.in_src().is_none_or(|path| path.contains("test"));
    if is_test || !is_in(&IN_VIRTUAL_TIME) || is_in(&IN_MACHINE_TIME) {
        return;
    }
    let code = &source.shipped;
    let imports = |at: usize| {
        let item = code[at..].split(';').next().unwrap_or_default();
        code[..at].trim_end().ends_with("use") && find_word(item, "Instant").next().is_some()
    };
    let is_imported = find_word(code, "std::time").any(imports);
    for at in find_word(code, "Instant::now") {
        let before = &code[..at];
        if before.ends_with("std::time::") || (is_imported && !before.ends_with("::")) {
            let message = "`std::time::Instant::now` ignores the virtual time of tests: use `tokio::time::Instant`";
            violations.push(source.violation(line_of(code, at), message));
        }
    }
}

fn dependency_rules(source: &Source, violations: &mut Vec<Violation>) {
    for rule in &DEPENDENCY_RULES {
        if rule.allowed.iter().any(|prefix| source.path.starts_with(prefix)) {
            continue;
        }
        let lines = if source.is_rust() { lines_that_name(source, rule) } else { lines_that_depend(source, rule) };
        for line in lines {
            let message = format!("`{}` may be used only in {}", rule.dependency, rule.allowed.join(", "));
            violations.push(source.violation(line, message));
        }
    }
}

fn lines_that_name(source: &Source, rule: &DependencyRule) -> Vec<usize> {
    if rule.free_in_tests && source.in_src().is_none() {
        return Vec::new();
    }
    let code = if rule.free_in_tests { &source.shipped } else { &source.code };
    let is_path = |at: &usize| {
        let after = code[at + rule.dependency.len()..].trim_start();
        let before = code[..*at].trim_end();
        let is_use = before.ends_with("use") || before.ends_with("extern crate");
        after.starts_with("::") || is_use
    };
    find_word(code, rule.dependency).filter(is_path).map(|at| line_of(code, at)).collect()
}

fn lines_that_depend(source: &Source, rule: &DependencyRule) -> Vec<usize> {
    let mut lines = Vec::new();
    let mut section = String::new();
    for (index, line) in source.text.lines().enumerate() {
        let line = line.trim();
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']).to_owned();
        }
        let is_free = rule.free_in_tests && section.contains("dev-dependencies");
        let name = line.split(['=', '.', ' ']).next().unwrap_or_default();
        let table = section.ends_with(&format!("dependencies.{}", rule.dependency)) && line.starts_with('[');
        let entry = section.ends_with("dependencies") && name == rule.dependency;
        if (table || entry) && !is_free {
            lines.push(index + 1);
        }
    }
    lines
}

fn purity(sources: &[Source], pure: &[(&str, &[&str])], violations: &mut Vec<Violation>) {
    for (crate_name, files) in pure {
        for file in *files {
            let path = format!("{crate_name}/src/{file}");
            match sources.iter().find(|source| source.path == path) {
                Some(source) => pure_file(source, violations),
                None => violations.push(Violation {
                    path: "xtask/src/tidy/pure_files.rs".to_owned(),
                    line: 1,
                    message: format!("{path} is listed but does not exist: edit the list"),
                }),
            }
        }
    }
}

fn pure_file(source: &Source, violations: &mut Vec<Violation>) {
    for word in IMPURE {
        for at in find_word(&source.shipped, word) {
            let message =
                format!("`{word}` is not allowed in a pure file: leave clocks, I/O and randomness to the caller");
            violations.push(source.violation(line_of(&source.shipped, at), message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, text: &str) -> Vec<String> {
        let pure: &[(&str, &[&str])] = &[("a", &["pure.rs"])];
        let sources = [Source::new(path, text), Source::new("a/src/pure.rs", "//! Pure.\n")];
        let sources = if path == "a/src/pure.rs" { &sources[..1] } else { &sources[..] };
        check(sources, pure).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn each_rule_finds_what_is_planted_and_nothing_else() {
        let long = "//! A.\n".repeat(701);
        // (path, text, the start of the expected violation or "" if the text is valid)
        let rows = [
            ("a/src/x.rs", "//! A.\nfn a() {}\n", ""),
            ("a/src/lib.rs", "#![cfg_attr(any(doc, doctest), doc = include_str!(\"../README.md\"))]\n", ""),
            ("a/src/x.rs", "use b;\n//! A.\n", "a/src/x.rs:1: a file must"),
            ("a/tests/it/main.rs", "fn a() {}\n", "a/tests/it/main.rs:1: a file must"),
            ("a/src/x.rs", &long, "a/src/x.rs:701: 701 lines"),
            ("a/src/x.rs", "//! A.\n\nfn a() { todo!() }", "a/src/x.rs:3: `todo!`"),
            ("a/src/x.rs", "//! A.\nfn a() { unimplemented!() }", "a/src/x.rs:2: `unimplemented!`"),
            ("a/src/x.rs", "//! A.\n#[cfg(test)]\nmod t {\n#[ignore]\nfn a() {}}", "a/src/x.rs:4: `#[ignore`"),
            ("a/tests/x.rs", "//! A.\n#[ignore = \"long\"]\nfn a() {}", ""),
            ("a/tests/x.rs", "//! A.\n#[ignore = \"slow\"]\nfn a() {}", "a/tests/x.rs:2: `#[ignore`"),
            ("a/src/x.rs", "//! todo!() and openraft::X\nfn a() { b(\"todo!()\") }", ""),
            ("a/src/x.rs", "//! A.\nuse openraft::X;", "a/src/x.rs:2: `openraft`"),
            ("a/tests/x.rs", "//! A.\nuse openraft;", "a/tests/x.rs:2: `openraft`"),
            ("rafted-value/src/x.rs", "//! A.\nuse openraft::X;", ""),
            ("rafted-value/src/x.rs", "//! A.\nuse lsm_tree::X;", "rafted-value/src/x.rs:2: `lsm_tree`"),
            ("a/Cargo.toml", "[dependencies]\nlsm-tree.workspace = true", "a/Cargo.toml:2: `lsm-tree`"),
            ("raft-kv/src/x.rs", "//! A.\nuse crate::openraft_types;", ""),
            ("a/src/x.rs", "//! A.\nfn a(b: quinn::C) {}", "a/src/x.rs:2: `quinn`"),
            ("a/src/x.rs", "//! A.\nfn a() { serde_json::b() }", "a/src/x.rs:2: `serde_json`"),
            ("a/src/x.rs", "//! A.\n#[cfg(test)]\nfn a() { serde_json::b() }", ""),
            ("a/tests/x.rs", "//! A.\nuse serde_json::X;", ""),
            ("dist-agent/src/agents.rs", "//! A.\nuse axum::X;", "dist-agent/src/agents.rs:2: `axum`"),
            ("dist-agent/src/node/http.rs", "//! A.\nuse axum::X;", ""),
            ("a/Cargo.toml", "[dependencies]\nopenraft.workspace = true", "a/Cargo.toml:2: `openraft`"),
            ("a/Cargo.toml", "[dev-dependencies]\nquinn = \"1\"", "a/Cargo.toml:2: `quinn`"),
            ("a/Cargo.toml", "[dependencies.axum]\nversion = \"1\"", "a/Cargo.toml:1: `axum`"),
            ("a/Cargo.toml", "[dev-dependencies]\nserde_json = \"1\"", ""),
            ("rafted-value/Cargo.toml", "[dependencies]\nopenraft.workspace = true", ""),
            ("rafted-value/src/x.rs", "//! A.\n\nfn a() { select! { b }}", "rafted-value/src/x.rs:3: `select!`"),
            ("rafted-value/src/x.rs", "//! A.\nfn a() { select! {\n// B.\nbiased; b }}", ""),
            ("a/src/x.rs", "//! A.\nfn a() { select! { b }}", ""),
            (
                "raft-kv/src/x.rs",
                "//! A.\nuse std::time::{Duration, Instant};\nfn a() { Instant::now() }",
                "raft-kv/src/x.rs:3: `std::time::Instant::now`",
            ),
            ("raft-kv/src/x.rs", "//! A.\nfn a() { std::time::Instant::now() }", "raft-kv/src/x.rs:2: `std::time::In"),
            (
                "raft-kv/src/x.rs",
                "//! A.\nuse std::time::Duration;\nuse tokio::time::Instant;\nfn a() { Instant::now() }",
                "",
            ),
            (
                "raft-kv/src/x.rs",
                "//! A.\nuse std::time::Instant;\nfn a() { tokio::time::Instant::now().into_std() }",
                "",
            ),
            ("raft-kv/tests/x.rs", "//! A.\nfn a() { std::time::Instant::now() }", ""),
            ("rafted-value/src/clock.rs", "//! A.\nfn a() { std::time::Instant::now() }", ""),
        ];
        for (path, text, expected) in rows {
            let found = found(path, text);
            match expected {
                "" => assert!(found.is_empty(), "{path} {text:?}: {found:?}"),
                _ => {
                    assert_eq!(found.len(), 1, "{path} {text:?}: {found:?}");
                    assert!(found[0].starts_with(expected), "{path} {text:?}: {found:?}");
                }
            }
        }
    }

    #[test]
    fn a_pure_file_has_no_clock_no_files_no_randomness_and_no_async() {
        let planted = [
            "async fn a() {}",
            "fn a() { Instant::now(); }",
            "use std::time::SystemTime;",
            "fn a() { std::fs::read(b); }",
            "use rand::Rng;",
            "fn a() { println!(); }",
        ];
        for line in planted {
            let found = found("a/src/pure.rs", &format!("//! Pure.\n\n{line}\n"));
            assert_eq!(found.len(), 1, "{line}: {found:?}");
            assert!(found[0].starts_with("a/src/pure.rs:3: "), "{found:?}");
        }
        let fine = "//! No async.\nuse std::time::Instant;\n#[cfg(test)]\nmod t { fn a() { Instant::now(); } }\n";
        assert_eq!(found("a/src/pure.rs", fine), Vec::<String>::new());
    }

    #[test]
    fn a_listed_file_must_exist() {
        let found = check(&[], &[("a", &["gone.rs"])]);
        let expected = "xtask/src/tidy/pure_files.rs:1: a/src/gone.rs is listed but does not exist: edit the list";
        assert_eq!(found[0].to_string(), expected);
    }
}
