//! Keeps the code for earlier releases in one folder of each crate.

use super::source::{Source, Violation, find_word, line_of};

/// The module that has the stored shapes of earlier releases.
pub const FOLDER: &str = "released";

/// Code that only [`FOLDER`] may contain, each with the advice for its error message.
const WORDS: [(&str, &str); 2] = [
    ("AgentCommand::", "use `Command`, and convert it with `into`"),
    ("OlderForm<AgentCell>", "move the conversion there"),
];

/// The state machine of agents compares no versions. It gets them as `Rules`.
const STATE_MACHINE: [&str; 2] = ["dist-agent/core/src/state_machine", "dist-agent/core/src/stored"];
const VERSIONS: [&str; 2] = ["written_version", "version_in_use"];

/// The names that the text of an error usually has.
const ERROR_TEXTS: [&str; 4] = ["error", "error.to_string()", "message", "reason"];
const SEARCHES: [&str; 6] = ["contains", "starts_with", "ends_with", "strip_prefix", "strip_suffix", "split_once"];

/// The files that may search the text of an error. No decision there depends on our own wording.
const MAY_SEARCH: [&str; 5] = [
    // serde reports its causes only as text.
    "dist-agent/json/src/codec.rs",
    "dist-agent/json/src/indexes.rs",
    "dist-agent/json/src/spellings.rs",
    // These only keep a message from repeating words.
    "raft-fleet/src/discovery/seeds.rs",
    "raft-fleet/workers/src/guard.rs",
];

pub fn check(source: &Source) -> Vec<Violation> {
    let is_test_code = ["xtask/", "rafted-value/src/testing/"].iter().any(|prefix| source.path.starts_with(prefix));
    let mut violations = Vec::new();
    if !source.is_rust() || is_test_code || source.in_src().is_none_or(|path| path.contains("tests")) {
        return violations;
    }
    let mut forbid = |word: &str, message: &str| {
        let lines = find_word(&source.shipped, word).map(|at| line_of(&source.shipped, at));
        violations.extend(lines.map(|line| source.violation(line, message)));
    };
    forbid("#[deprecated", "keep no former name: delete it, and put the upgrade step into CHANGELOG.md");
    if source.in_src().is_some_and(|path| path.starts_with(FOLDER)) {
        return violations;
    }
    for (word, advice) in WORDS {
        forbid(word, &format!("`{word}` is allowed only in the crate's module `{FOLDER}`: {advice}"));
    }
    if STATE_MACHINE.iter().any(|prefix| source.path.starts_with(prefix)) {
        for word in VERSIONS {
            forbid(word, "the state machine compares no versions: add a field to `Rules` in `rules.rs`");
        }
    }
    if !MAY_SEARCH.contains(&source.path.as_str()) {
        let message = format!("only `{FOLDER}` may decide by the wording of an error: give the error a typed cause");
        for (text, search) in ERROR_TEXTS.iter().flat_map(|text| SEARCHES.map(|search| (text, search))) {
            forbid(&format!("{text}.{search}("), &message);
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_folder_may_keep_a_deprecated_alias() {
        for path in ["raft-kv/src/lib.rs", "raft-kv/src/released.rs"] {
            let source = Source::new(path, "\n#[deprecated(note = \"use `New`\")] pub type Old = New;");
            assert_eq!(Vec::from_iter(check(&source).iter().map(|violation| violation.line)), [2], "{path}");
        }
    }

    #[test]
    fn code_for_earlier_releases_is_allowed_only_in_their_folder_and_in_tests() {
        for code in [
            "let command = AgentCommand::User(call);",
            "let is_new = written_version(context) >= 6;",
            "let is_full = self.reason.ends_with(FULL);",
            "let is_full = error.to_string().contains(\"full\");",
        ] {
            let lines = |path: &str, before: &str, after: &str| {
                let source = Source::new(&format!("dist-agent/core/src/{path}"), &format!("{before}\n{code}{after}"));
                Vec::from_iter(check(&source).iter().map(|violation| violation.line))
            };
            assert_eq!(lines("state_machine/jobs.rs", "", ""), [2], "{code}");
            assert_eq!(lines("released/command.rs", "", ""), [0; 0], "{code}");
            assert_eq!(lines("state_machine/tests.rs", "", ""), [0; 0], "{code}");
            assert_eq!(lines("state_machine/jobs.rs", "#[cfg(test)] mod tests {", "}"), [0; 0], "{code}");
        }
    }
}
