//! Reads a file of JSON lines, one line at a time. The file is in UTF-8, or in UTF-16 with a byte-order mark. Its lines
//! end in LF, CRLF or CR.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _, Write as _};
use std::path::Path;

use batched_comm::text::NotText;
use dist_agent_api::bodies::MAX_BODY_BYTES;
use dist_agent_core::error::IdempotencyKey;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::text_file::FileError;
use encoding_rs::{Decoder, DecoderResult, UTF_8};
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::CtlError;

/// The maximum length of a line in UTF-8. It is below the maximum size of a request's body, to leave room for the
/// idempotency key.
const MAX_LINE_BYTES: usize = MAX_BODY_BYTES - 1_024;

/// The check of a file stops after this many malformed lines.
const MAX_MALFORMED_LINES: u64 = 100;

const EXAMPLE: &str = r#"{"module": "counter", "key": "c1", "command": {"add": 1}}"#;

/// The file is decoded in pieces of this size.
const PIECE_BYTES: usize = 8 << 10;

/// The result of checking a file.
pub(super) struct Contents {
    /// The number of lines that are not empty.
    pub(super) commands: u64,
    /// A hash of these lines and their numbers. The encoding and the line ends do not affect it.
    pub(super) digest: String,
}

/// The command in one line.
pub(super) struct Line<'a> {
    pub(super) agent: AgentId,
    pub(super) command: &'a RawValue,
    pub(super) idempotency_key: Option<String>,
    pub(super) if_exists: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields<'a> {
    quota: Option<String>,
    #[serde(borrow)]
    module: Cow<'a, str>,
    key: Value,
    #[serde(borrow)]
    command: &'a RawValue,
    idempotency_key: Option<String>,
    #[serde(default)]
    if_exists: bool,
}

pub(super) struct Lines<'a> {
    path: &'a Path,
    input: BufReader<&'a File>,
    decoder: Decoder,
    /// The latest piece of text, and the offset of its next character.
    piece: (String, usize),
    /// Set once the decoder has reached the end of the file, or invalid bytes.
    end: Option<Result<(), NotText>>,
    /// The number of the line that was read last.
    number: u64,
    follows_return: bool,
}

/// Checks all lines, and reports the malformed ones. This happens before anything is sent, so that the user can still
/// correct the file. Once `ctl load` has begun to send lines, the file must stay unchanged.
pub(super) fn check(path: &Path, file: &File, quota: &str) -> Result<Contents, CtlError> {
    let (mut lines, mut hash) = (Lines::new(path, file)?, Context::new(&SHA256));
    let (mut commands, mut malformed) = (0, 0);
    while let Some((number, text)) = lines.next_line()? {
        commands += 1;
        hash.update(format!("{number} {text}\n").as_bytes());
        if let Err(reason) = parse(&text, quota) {
            report(path, number, &reason);
            malformed += 1;
            if malformed == MAX_MALFORMED_LINES {
                break;
            }
        }
    }
    if malformed > 0 {
        let lines = super::counted(malformed, "line is", "lines are");
        let at_least = if malformed == MAX_MALFORMED_LINES { "at least " } else { "" };
        return Err(CtlError::Input(format!(
            "nothing was sent, because {at_least}{lines} malformed: each line must look like {EXAMPLE}"
        )));
    }
    Ok(Contents { commands, digest: dist_agent_api::to_hex(hash.finish()) })
}

/// Prints why a line has failed. Control characters are replaced, because the reason may quote the line.
pub(super) fn report(path: &Path, line: u64, reason: &str) {
    let text = format!("{}, line {line}: {}\n", path.display(), reason.replace(char::is_control, " "));
    // A closed pipe must not stop the load.
    let _ = io::stderr().write_all(text.as_bytes());
}

pub(super) fn parse<'a>(text: &'a str, quota: &str) -> Result<Line<'a>, String> {
    // serde would also take the fields from an array, by their order.
    if !text.starts_with('{') {
        return Err("it is not a JSON object".to_owned());
    }
    let Fields { quota: named, module, key, command, idempotency_key, if_exists } =
        serde_json::from_str(text).map_err(|error| error.to_string().replace(" at line 1 column ", " at column "))?;
    if let Some(named) = named.filter(|named| named != quota) {
        return Err(format!("it is meant for the quota {named:?}, not for {quota:?}: load the file into that one"));
    }
    let key = match key {
        Value::String(key) => key,
        Value::Number(number) if !number.is_f64() => number.to_string(),
        other => return Err(format!("the key {other} is neither a string nor a 64-bit integer: put it in quotes")),
    };
    if let Some(given) = &idempotency_key {
        given.parse::<IdempotencyKey>().map_err(|error| error.to_string())?;
    }
    let agent = AgentId::of(quota, &module, &key).map_err(|error| error.to_string())?;
    Ok(Line { agent, command, idempotency_key, if_exists })
}

impl<'a> Lines<'a> {
    /// Begins at the start of the file.
    pub(super) fn new(path: &'a Path, mut file: &'a File) -> Result<Self, FileError> {
        file.rewind().map_err(|error| FileError::new(path, error))?;
        // The decoder switches to UTF-16 if the file begins with its byte-order mark.
        let (input, decoder) = (BufReader::new(file), UTF_8.new_decoder());
        Ok(Self { path, input, decoder, piece: (String::new(), 0), end: None, number: 0, follows_return: false })
    }

    pub(super) fn skip_through(&mut self, line: u64) -> Result<(), FileError> {
        while self.number < line && self.any_line()?.is_some() {}
        Ok(())
    }

    /// Returns the number and the text of the next line that is not empty.
    pub(super) fn next_line(&mut self) -> Result<Option<(u64, String)>, FileError> {
        while let Some(text) = self.any_line()? {
            // If several files were joined, any line may begin with a byte-order mark. DOS files may end in Ctrl-Z.
            let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{1a}'));
            if text.len() > MAX_LINE_BYTES {
                return Err(self.too_long());
            }
            if !text.is_empty() {
                return Ok(Some((self.number, text.to_owned())));
            }
        }
        Ok(None)
    }

    /// Returns the next line, without its end.
    fn any_line(&mut self) -> Result<Option<String>, FileError> {
        let mut line = String::with_capacity(128);
        self.number += 1;
        while let Some(character) = self.next_character()? {
            let follows_return = std::mem::replace(&mut self.follows_return, character == '\r');
            match character {
                '\n' if follows_return => {}
                '\n' | '\r' => return Ok(Some(line)),
                // NUL characters indicate UTF-32, or UTF-16 without a byte-order mark.
                '\0' => return Err(self.not_text()),
                _ if line.len() >= MAX_BODY_BYTES => return Err(self.too_long()),
                _ => line.push(character),
            }
        }
        Ok((!line.is_empty()).then_some(line))
    }

    fn next_character(&mut self) -> Result<Option<char>, FileError> {
        loop {
            if let Some(character) = self.piece.0[self.piece.1..].chars().next() {
                self.piece.1 += character.len_utf8();
                return Ok(Some(character));
            } else if let Some(end) = self.end {
                return end.map(|()| None).map_err(|NotText| self.not_text());
            }
            let bytes = self.input.fill_buf().map_err(|error| FileError::new(self.path, error))?;
            let (is_last, mut text) = (bytes.is_empty(), String::with_capacity(PIECE_BYTES));
            let (result, read) = self.decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
            self.input.consume(read);
            self.piece = (text, 0);
            self.end =
                if let DecoderResult::Malformed(..) = result { Some(Err(NotText)) } else { is_last.then_some(Ok(())) };
        }
    }

    fn not_text(&self) -> FileError {
        self.error(format!("{NotText}. The file must be uncompressed, with one JSON object in each line"))
    }

    fn too_long(&self) -> FileError {
        self.error(format!("the line has more than {MAX_LINE_BYTES} bytes: put one smaller command in each line"))
    }

    /// Returns an error about the line that was read last.
    pub(super) fn error(&self, reason: impl ToString) -> FileError {
        FileError::in_line(self.path, self.number as usize, reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Vec<(u64, String)>, String> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        let mut lines = Lines::new(Path::new("f"), &file).map_err(|error| error.to_string())?;
        std::iter::from_fn(|| lines.next_line().map_err(|error| error.to_string()).transpose()).collect()
    }

    #[test]
    fn all_encodings_and_line_ends_give_the_same_lines() {
        // In UTF-16, one byte of U+010A looks like a line feed.
        let expected = vec![(1, "ü\u{10a}".to_owned()), (4, "😀".to_owned())];
        for end in ["\n", "\r\n", "\r"] {
            for last in ["", end] {
                let text = format!("\u{feff}ü\u{10a}{end}{end} \t{end}😀{last}");
                let utf_16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
                let (marked, plain) = (text.as_bytes(), &text.as_bytes()[3..]);
                for bytes in [marked, plain, &utf_16(u16::to_le_bytes), &utf_16(u16::to_be_bytes)] {
                    assert_eq!(read(bytes).as_ref(), Ok(&expected), "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn characters_and_line_ends_may_span_two_pieces() {
        let text = format!("\u{feff}{}", "a😀\r\n".repeat(2 * PIECE_BYTES));
        let expected = Vec::from_iter((1..=2 * PIECE_BYTES as u64).map(|number| (number, "a😀".to_owned())));
        for bytes in [text.as_bytes(), &text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()] {
            assert_eq!(read(bytes).as_ref(), Ok(&expected));
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        let long = [b"a\n".as_slice(), &vec![b'x'; MAX_LINE_BYTES + 1]].concat();
        let files: [(&[u8], &str); 5] = [
            (b"\xff\xfea\0\n\0\0\xd8b\0", "f, line 2: the text is neither UTF-8"),
            (b"a\n\xfc\n", "f, line 2: the text is neither UTF-8"),
            (b"a\0\n\0", "f, line 1: the text is neither UTF-8"),
            (b"\xff\xfea\0b", "f, line 1: the text is neither UTF-8"),
            (&long, "f, line 2: the line has more than"),
        ];
        for (bytes, expected) in files {
            assert!(read(bytes).is_err_and(|error| error.starts_with(expected)), "{expected}");
        }
        let lines = [
            (r#"["q", "m", "k", 1, null]"#, "not a JSON object"),
            ("{", "EOF while parsing an object at column 1"),
            ("{“module”: 1}", "key must be a string"),
            (r#"{"module": "m", "key": "k"}"#, "missing field `command`"),
            (r#"{"module": "m", "key": 1.5, "command": 1}"#, "in quotes"),
            (r#"{"quota": "p", "module": "m", "key": "k", "command": 1}"#, "meant for the quota \"p\""),
            (r#"{"tenant": "q", "module": "m", "key": "k", "command": 1}"#, "unknown field `tenant`"),
        ];
        for (line, expected) in lines {
            assert!(parse(line, "q").is_err_and(|error| error.contains(expected)), "{line}");
        }
        let line = parse(r#"{"module": "m", "key": 17, "command": null}"#, "q").unwrap();
        assert_eq!((line.agent.key(), line.command.get()), ("17", "null"));
    }

    #[test]
    fn a_file_in_another_format_gets_an_error_that_names_the_expected_format() {
        let long_array = format!("\u{feff}[{}1]", "1,".repeat(MAX_BODY_BYTES / 2));
        let files: [(&[u8], &str); 8] = [
            (b"name,credits\r\nann,5\r\n", EXAMPLE),
            (b"\n\"name\";\"credits\"\n", EXAMPLE),
            (b"name\tcredits\n", EXAMPLE),
            (b"[\n{},\n{}\n]", EXAMPLE),
            (long_array.as_bytes(), "one smaller command in each line"),
            (b"PK\x03\x04\x14\0", "save it as UTF-8. The file must be uncompressed, with one JSON object"),
            (b"\xfd7zXZ\0\0", "save it as UTF-8. The file must be uncompressed, with one JSON object"),
            (b"{\n\"key\": 1,\n", "nothing was sent, because 2 lines are malformed"),
        ];
        for (bytes, expected) in files {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(bytes).unwrap();
            let error = check(Path::new("f"), &file, "q").err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
