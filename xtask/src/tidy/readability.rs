//! Two readability rules. In a comment, only a question may begin with "Who", "Whoever" or "What". A struct may have at
//! most `MAX_FIELDS` fields.

use super::source::{Source, Violation, find_word, line_of};

/// The maximum number of fields in a struct; structs in tests are exempt. A larger struct usually mixes several pieces
/// of state that change independently.
const MAX_FIELDS: usize = 25;

/// A sentence may begin with one of these words only if it is a question. In other sentences, these words force the
/// reader to guess the subject.
const FORBIDDEN_FIRST_WORDS: [&str; 3] = ["Who", "Whoever", "What"];

/// Returns the violations of one file.
pub fn check(source: &Source) -> Vec<Violation> {
    let mut violations = Vec::new();
    comments(source, &mut violations);
    if source.is_rust() && source.in_src().is_some_and(|path| !path.contains("tests")) {
        structs(source, &mut violations);
    }
    violations
}

fn comments(source: &Source, violations: &mut Vec<Violation>) {
    // If the current sentence begins with one of the `FORBIDDEN_FIRST_WORDS`, this holds the line number and the word.
    let mut open: Option<(usize, &str)> = None;
    let mut is_start = true;
    let mut is_code = false;
    let mut report = |open: Option<(usize, &str)>| {
        if let Some((line, word)) = open {
            let message = format!("a sentence begins with \"{word}\" but is not a question: begin with a noun");
            violations.push(source.violation(line, message));
        }
    };
    for (index, line) in source.text.lines().enumerate() {
        let text = comment_of(line);
        let text = text.filter(|text| !text.is_empty() && !text.starts_with(['|', '#']));
        let is_fence = text.is_some_and(|text| text.starts_with("```"));
        is_code ^= is_fence;
        let Some(text) = text.filter(|_| !is_fence && !is_code) else {
            report(open.take());
            is_start = true;
            continue;
        };
        for word in text.split_whitespace() {
            if is_start && FORBIDDEN_FIRST_WORDS.contains(&word) {
                open = Some((index + 1, word));
            }
            is_start = word == "-" || word.ends_with(['.', '!', '?']);
            if word.ends_with('?') {
                open = None;
            } else if word.ends_with(['.', '!']) {
                report(open.take());
            }
        }
    }
    report(open);
}

/// Returns the comment's text if the line contains only a comment, or begins a Python docstring.
fn comment_of(line: &str) -> Option<&str> {
    let text = ["//", "/**", "* ", "# ", "\"\"\""].iter().find_map(|mark| line.trim_start().strip_prefix(mark))?;
    Some(text.trim_start_matches(['/', '!']).trim_end_matches(['*', '/', '"']).trim())
}

fn structs(source: &Source, violations: &mut Vec<Violation>) {
    let code = &source.shipped;
    for at in find_word(code, "struct") {
        let Some(start) = code[at..].find(['{', ';', '(']).filter(|start| code.as_bytes()[at + start] == b'{') else {
            continue;
        };
        let body = code[at + start..].lines().skip(1);
        let fields = body.take_while(|line| !line.trim_start().starts_with('}')).filter(|line| is_field(line)).count();
        if fields > MAX_FIELDS {
            let message = format!("{fields} fields, but the limit is {MAX_FIELDS}: group related fields into structs");
            violations.push(source.violation(line_of(code, at), message));
        }
    }
}

/// Whether a line in a struct's body starts a field. Counting lines works because rustfmt puts each field of a long
/// struct on its own line.
fn is_field(line: &str) -> bool {
    let line = line.trim_start();
    let line = line.strip_prefix("pub").map_or(line, |rest| rest.split_once(' ').map_or("", |(_, field)| field));
    line.split_once(':').is_some_and(|(name, rest)| {
        rest.starts_with(' ') && !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, text: &str) -> Vec<String> {
        check(&Source::new(path, text)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_questions_begin_with_who_or_what() {
        for fine in [
            "//! Nodes say what they have.\n",
            "/** What runs here? */\n",
            "/// Is it known what runs? What runs here?\n",
            "// What does a node do when it\n// is alone? It waits.\n",
            "/// ```text\n/// What an example says\n/// ```\n",
            "/// `What` is a type.\nlet text = \"What it is\";\n",
        ] {
            assert_eq!(found("a/src/x.rs", fine), Vec::<String>::new(), "{fine}");
        }
        for wrong in [
            "/// What a node has.\n",
            "//! A list. Who is in it\n//! may vote.\n",
            "    // Whoever asks gets an answer\n    ask();\n",
            "/// - What a node has\n",
            "# What a script has.\n",
            "/** What a client has. */\n",
            "    \"\"\"What a client has.\"\"\"\n",
        ] {
            let found = found("a/tests/x.rs", wrong);
            assert_eq!(found.len(), 1, "{wrong}: {found:?}");
            assert!(found[0].starts_with("a/tests/x.rs:1: a sentence begins with"), "{found:?}");
        }
    }

    #[test]
    fn a_struct_of_the_product_has_a_limited_number_of_fields() {
        let of = |fields: usize| {
            let fields: String = (0..fields).map(|n| format!("    pub(crate) field_{n}: Vec<a::B>,\n")).collect();
            format!("//! A.\npub struct Large<T: C> {{\n    /// A field.\n{fields}}}\n")
        };
        assert_eq!(found("a/src/x.rs", &of(MAX_FIELDS)), Vec::<String>::new());
        assert_eq!(found("a/src/tests.rs", &of(MAX_FIELDS + 1)), Vec::<String>::new());
        let found = found("a/src/x.rs", &of(MAX_FIELDS + 1));
        assert_eq!(found, ["a/src/x.rs:2: 26 fields, but the limit is 25: group related fields into structs"]);
    }
}
