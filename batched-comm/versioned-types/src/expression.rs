//! Parses the text of a type, such as `Vec<(u8, [#0; 4])>`.

use std::fmt;

/// Begins the name of a type whose inside is unknown: `?Name`, or with its size, `?16?Name`.
pub(crate) const OPAQUE: char = '?';

/// Deeper levels stay text. The limit protects the stack from the descriptions of peers.
const MAX_LEVELS: usize = 32;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Expression {
    pub(crate) name: String,
    /// The bracket that opens the arguments.
    pub(crate) bracket: Option<char>,
    pub(crate) arguments: Vec<Expression>,
}

impl Expression {
    pub(crate) fn parse(text: &str) -> Self {
        Self::parse_at(text, 0)
    }

    fn parse_at(text: &str, level: usize) -> Self {
        let text = text.trim();
        let open = text.find(['<', '(', '[']).filter(|_| level < MAX_LEVELS && text.ends_with(['>', ')', ']']));
        let Some(open) = open else { return Self { name: text.to_owned(), bracket: None, arguments: Vec::new() } };
        let mut depth = 0;
        let arguments = text[open + 1..text.len() - 1].split(|letter| {
            depth += i64::from(matches!(letter, '<' | '(' | '[')) - i64::from(matches!(letter, '>' | ')' | ']'));
            depth == 0 && matches!(letter, ',' | ';')
        });
        let arguments = arguments.filter(|one| !one.is_empty()).map(|one| Self::parse_at(one, level + 1)).collect();
        Self { name: text[..open].to_owned(), bracket: text[open..].chars().next(), arguments }
    }

    /// If this is a placeholder such as `#0`, returns its number.
    pub(crate) fn index(&self) -> Option<usize> {
        self.name.strip_prefix('#')?.parse().ok()
    }

    pub(crate) fn is_opaque(&self) -> bool {
        self.name.starts_with(OPAQUE)
    }

    pub(crate) fn opaque_size(&self) -> Option<&str> {
        Some(self.name.strip_prefix(OPAQUE)?.split_once(OPAQUE)?.0)
    }

    pub(crate) fn plain_name(&self) -> &str {
        self.name.rsplit(OPAQUE).next().unwrap_or_default()
    }
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, arguments) = (&self.name, Vec::from_iter(self.arguments.iter().map(Self::to_string)));
        match self.bracket {
            None => f.write_str(name),
            Some('<') => write!(f, "{name}<{}>", arguments.join(", ")),
            Some('(') => write!(f, "{name}({})", arguments.join(", ")),
            Some(_) => write!(f, "{name}[{}]", arguments.join("; ")),
        }
    }
}
