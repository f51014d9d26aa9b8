//! Turns any text into identifiers and string literals that are valid in both languages.

use std::collections::BTreeSet;

/// The identifiers of one scope.
pub(super) struct Names(BTreeSet<String>);

impl Names {
    /// `reserved` has the words that are never returned, separated by spaces.
    pub(super) fn without(reserved: &str) -> Self {
        Self(reserved.split(' ').map(str::to_owned).collect())
    }

    /// Returns an unused identifier: `name`, `name_`, `name_2` and so on. It begins with a letter, so the generated
    /// code's own names, which begin with an underscore, never conflict with it.
    pub(super) fn add(&mut self, text: &str) -> String {
        let mut name = text.replace(is_separator, "_").trim_start_matches('_').to_owned();
        if !name.starts_with(char::is_alphabetic) {
            name.insert(0, 'n');
        }
        let stem = name.trim_end_matches('_').to_owned();
        let mut conflicts = 0;
        while !self.0.insert(name.clone()) {
            conflicts += 1;
            name = if conflicts == 1 { format!("{stem}_") } else { format!("{stem}_{conflicts}") };
        }
        name
    }
}

fn is_separator(character: char) -> bool {
    !character.is_alphabetic() && !character.is_ascii_digit()
}

/// Turns `chat-room` into `ChatRoom`.
pub(super) fn capitalized(text: &str) -> String {
    let words = text.split(is_separator);
    words.flat_map(|word| word.chars().take(1).flat_map(char::to_uppercase).chain(word.chars().skip(1))).collect()
}

/// Whether a field of this name needs no quotes, unless the name is a keyword.
pub(super) fn is_plain(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
