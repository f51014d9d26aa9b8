//! Explains errors in TOML files.

use std::ops::Range;
use std::path::Path;

use dist_agent_api::{MIN_TOKEN_BYTES, without_secrets};
use dist_agent_core::node_support::text_file::FileError;

/// Converts an error of the TOML parser. Only its message is used, because its `Display` output would quote the
/// line. The message may still quote a misplaced key or value, which is hidden if it is long enough to be a token.
pub fn wrong_toml(path: &Path, text: &str, error: &toml::de::Error) -> FileError {
    let Range { start, end } = error.span().unwrap_or_default();
    let given = text.get(start..end).unwrap_or_default().trim_matches(['"', '\'']).trim();
    let message = without_secrets(error.message(), Some(given).filter(|given| given.len() >= MIN_TOKEN_BYTES));
    FileError::at(path, text, start, message)
}

#[cfg(test)]
mod tests {
    use dist_agent_core::node_support::text_file::line_of;

    use super::*;

    #[test]
    fn errors_name_the_line_and_quote_nothing() {
        let text = "a = 1\nb = \"secret\nc = 2\n";
        let error = toml::from_str::<toml::Table>(text).unwrap_err();
        let error = wrong_toml(Path::new("f.toml"), text, &error).to_string();
        assert!(error.starts_with("f.toml, line 2: ") && !error.contains("secret"), "{error}");
        assert_eq!(FileError::new(Path::new("f"), "why").to_string(), "f: why");
        assert_eq!((line_of(text, 0), line_of(text, 5), line_of(text, 6), line_of(text, 999)), (1, 1, 2, 4));
    }
}
