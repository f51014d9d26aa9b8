//! Formats plain-text tables, with text aligned to the left and numbers to the right.

/// Formats the rows as aligned columns below a line of titles. Missing cells are left empty.
pub fn table(titles: &[&str], rows: &[Vec<String>]) -> String {
    let is_number = |row: &Vec<String>, column: usize| row.get(column).is_some_and(|text| is_number(text));
    let titles: Vec<String> = titles.iter().map(ToString::to_string).collect();
    let all = [&[titles][..], rows].concat();
    columns(&all, |column| !rows.is_empty() && rows.iter().all(|row| is_number(row, column)))
}

/// Formats the rows as aligned columns. The first row determines the number of columns, and each column is as wide as
/// its longest cell. Columns for which `is_right` returns `true` are aligned to the right.
pub fn columns(rows: &[Vec<String>], is_right: impl Fn(usize) -> bool) -> String {
    let cell = |row: &[String], column: usize| row.get(column).map(|text| escape_controls(text)).unwrap_or_default();
    let mut lines = vec![String::new(); rows.len()];
    for column in 0..rows.first().map_or(0, Vec::len) {
        let width = rows.iter().map(|row| cell(row, column).chars().count()).max().unwrap_or(0);
        for (line, row) in lines.iter_mut().zip(rows) {
            let text = cell(row, column);
            let padded = if is_right(column) { format!("{text:>width$}") } else { format!("{text:<width$}") };
            line.push_str(if column == 0 { "" } else { "  " });
            line.push_str(&padded);
        }
    }
    lines.iter().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Escapes the characters that could control a terminal, and keeps line ends and tabs. The escapes are those of JSON,
/// so a JSON text keeps its value.
pub fn for_terminal(text: &str) -> String {
    let mut printed = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let is_layout = || matches!(character, '\n' | '\t') || text[at..].starts_with("\r\n");
        if (character.is_control() && !is_layout()) || is_bidi_control(character) {
            printed.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            printed.push(character);
        }
    }
    printed
}

/// Escapes control characters. Keys and error messages may contain them, and a line break would break the table.
pub fn escape_controls(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() || is_bidi_control(character) {
            line.extend(character.escape_default());
        } else {
            line.push(character);
        }
    }
    line
}

/// Whether this is a Unicode bidirectional control character, which can reverse the text that follows it in a terminal.
fn is_bidi_control(character: char) -> bool {
    matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether the text is a number, or the dash that stands for an unknown number.
fn is_number(text: &str) -> bool {
    text == "-" || (!text.is_empty() && text.chars().all(|c| c.is_ascii_digit() || c == ','))
}

/// Formats a number with thousands separators: `12345` becomes `12,345`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dist_agent_api::uptime;

    use super::*;

    #[test]
    fn text_is_aligned_left_and_numbers_right() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["n1", "5", "active"]), row(["n10", "1,234", "killed"]), row(["n2", "-", ""])];
        let expected = "node   keys  state\nn1        5  active\nn10   1,234  killed\nn2        -\n";
        assert_eq!(table(&["node", "keys", "state"], &rows), expected);
        assert_eq!(table(&["node", "keys"], &[]), "node  keys\n");
        let panicked = [vec!["left: 1\n right: 2".to_owned()]];
        assert_eq!(table(&["failure"], &panicked), "failure\nleft: 1\\n right: 2\n");
    }

    #[test]
    fn numbers_and_times_read_well() {
        let rows = [(0, "0"), (999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")];
        for (number, text) in rows {
            assert_eq!(grouped(number), text);
        }
        let rows = [(0, "0s"), (59, "59s"), (75, "1m15s"), (3_599, "59m59s"), (7_380, "2h03m")];
        for (seconds, text) in rows {
            assert_eq!(uptime(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn json_for_a_terminal_has_no_control_characters_and_keeps_its_value() {
        let value = "ü\\\u{7f}\u{85}\u{9b}\u{202e}";
        let printed = for_terminal(&serde_json::to_string(value).unwrap());
        assert_eq!(printed, r#""ü\\\u007f\u0085\u009b\u202e""#);
        assert_eq!(serde_json::from_str::<String>(&printed).unwrap(), value);
        assert_eq!(for_terminal("a\u{1b}[2J\r\tb\r\n"), "a\\u001b[2J\\u000d\tb\r\n");
    }
}
