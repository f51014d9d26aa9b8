//! The value of `ctl query-all --top`.

use std::str::FromStr;

/// The maximum number of agents in a ranking. `ctl` keeps their answers in memory.
const MAX_RANKED: usize = 10_000;

/// Selects the agents whose answers have the largest numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ranking {
    /// The path to the number in an agent's JSON answer: field names, joined by dots. The path is empty if the answer
    /// itself is the number.
    pub(crate) path: String,
    /// How many agents to select.
    pub(crate) count: usize,
}

impl FromStr for Ranking {
    type Err = String;

    fn from_str(given: &str) -> Result<Self, String> {
        let (path, count) = given.rsplit_once(':').unwrap_or(("", given));
        let count = count.trim().parse().ok().filter(|count| (1..=MAX_RANKED).contains(count)).ok_or_else(|| {
            format!(
                "write FIELD:COUNT with a count from 1 to {MAX_RANKED}, such as tokens.used:20; if the answer is a \
                 number, write only the count"
            )
        })?;
        // Accept a dot at the start, as in the paths of `jq`.
        let path = path.trim();
        Ok(Self { path: path.strip_prefix('.').unwrap_or(path).to_owned(), count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ranking_has_a_path_and_a_count() {
        for (given, path) in [("a.b:20", "a.b"), (" .a.b : 20 ", "a.b"), ("20", ""), (".:20", ""), ("a:b:20", "a:b")] {
            assert_eq!(given.parse(), Ok(Ranking { path: path.to_owned(), count: 20 }), "{given}");
        }
        for wrong in ["", "a.b", "a:0", "a:10001", "a:-1", "20:a"] {
            assert!(wrong.parse::<Ranking>().is_err(), "{wrong}");
        }
    }
}
