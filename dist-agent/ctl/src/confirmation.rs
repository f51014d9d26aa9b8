//! Asks a person to confirm a step that cannot be undone.

use std::io::{self, IsTerminal as _};

/// Whether a person can see a question and answer it.
pub(super) fn is_possible() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prints the question, and returns whether the answer is yes.
pub(super) fn ask(question: &str) -> bool {
    eprint!("{question} Type yes: ");
    io::stdin().lines().next().and_then(Result::ok).is_some_and(|answer| answer.trim().eq_ignore_ascii_case("yes"))
}
