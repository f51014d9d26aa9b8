//! Reads a file of JSON lines, one line at a time. The file is in UTF-8, or in UTF-16 with a byte-order mark. Its lines
//! end in LF, CRLF or CR.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Bytes, Read as _, Seek as _, Write as _};
use std::path::Path;

use batched_comm::text::NotText;
use dist_agent_api::bodies::MAX_BODY_BYTES;
use dist_agent_core::error::IdempotencyKey;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::compressed;
use dist_agent_core::node_support::text_file::FileError;
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use serde_json::Value;
use serde_json::error::Category;
use serde_json::value::RawValue;

use crate::{CtlError, input};

/// The maximum length of a line in UTF-8. It is below the maximum size of a request's body, to leave room for the
/// idempotency key.
const MAX_LINE_BYTES: usize = MAX_BODY_BYTES - 1_024;

/// The check of a file stops after this many malformed lines.
const MAX_MALFORMED_LINES: u64 = 100;

const EXAMPLE: &str = r#"{"module": "counter", "key": "c1", "command": {"add": 1}}"#;

const IS_ARRAY: &str = "it begins a JSON array: convert the file with `jq -c '.[]'`";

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
    bytes: Bytes<BufReader<&'a File>>,
    /// Converts two bytes to a code unit of UTF-16. `None` if the file is in UTF-8.
    utf_16: Option<fn([u8; 2]) -> u16>,
    /// The number of the line that was read last.
    number: u64,
    follows_return: bool,
}

/// Checks all lines, and reports the malformed ones. This happens before anything is sent, so that the user can still
/// correct the file. Once `ctl load` has begun to send lines, the file must stay unchanged.
pub(super) fn check(path: &Path, file: &File, quota: &str) -> Result<Contents, CtlError> {
    let (mut lines, mut hash) = (Lines::new(path, file)?, Context::new(&SHA256));
    let (mut commands, mut malformed, mut has_object) = (0, 0, false);
    while let Some((number, text)) = lines.next_line()? {
        has_object |= text.starts_with('{');
        if !has_object && let Some(format) = other_format(&text) {
            return Err(CtlError::Input(format!("{}; each line must look like {EXAMPLE}", lines.error(format))));
        }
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
    Ok(Contents { commands, digest: hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect() })
}

/// Recognizes a file in another format by one of its first lines. Such a file gets one error, not one for each line.
fn other_format(line: &str) -> Option<&'static str> {
    if line.starts_with('[') {
        return Some(IS_ARRAY);
    }
    let is_row = line.contains([',', ';', '\t']) && !line.contains('{') && input::cause(line).is_none();
    is_row.then_some("it looks like CSV: convert the file to JSON lines")
}

/// Prints why a line has failed. Control characters are replaced, because the reason may quote the line.
pub(super) fn report(path: &Path, line: u64, reason: &str) {
    let text = format!("{}, line {line}: {}\n", path.display(), reason.replace(char::is_control, " "));
    // A closed pipe must not stop the load.
    let _ = io::stderr().write_all(text.as_bytes());
}

pub(super) fn parse<'a>(text: &'a str, quota: &str) -> Result<Line<'a>, String> {
    if text.starts_with('[') {
        return Err(IS_ARRAY.to_owned());
    }
    let Fields { quota: named, module, key, command, idempotency_key, if_exists } = serde_json::from_str(text)
        .map_err(|error| {
            let hint = match error.classify() {
                Category::Eof => Some("an object must end in the line in which it begins"),
                Category::Syntax => input::cause(text),
                Category::Data | Category::Io => None,
            };
            let reason = error.to_string().replace(" at line 1 column ", " at column ");
            hint.map_or_else(|| reason.clone(), |hint| format!("{hint} ({reason})"))
        })?;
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
        let mut input = BufReader::new(file);
        let start = input.fill_buf().map_err(|error| FileError::new(path, error))?;
        compressed::refuse(start).map_err(|error| FileError::new(path, error))?;
        let utf_16: Option<fn([u8; 2]) -> u16> = match start {
            [0xff, 0xfe, ..] => Some(u16::from_le_bytes),
            [0xfe, 0xff, ..] => Some(u16::from_be_bytes),
            _ => None,
        };
        Ok(Self { path, bytes: input.bytes(), utf_16, number: 0, follows_return: false })
    }

    pub(super) fn skip_through(&mut self, line: u64) -> Result<(), FileError> {
        while self.number < line && self.next_units()?.is_some() {}
        Ok(())
    }

    /// Returns the number and the text of the next line that is not empty.
    pub(super) fn next_line(&mut self) -> Result<Option<(u64, String)>, FileError> {
        while let Some(units) = self.next_units()? {
            let text = match self.utf_16 {
                Some(_) => String::from_utf16(&units).ok(),
                None => String::from_utf8(units.iter().map(|unit| *unit as u8).collect()).ok(),
            };
            // NUL characters indicate UTF-32, or UTF-16 without a byte-order mark.
            let text = text.filter(|text| !text.contains('\0')).ok_or_else(|| self.error(NotText))?;
            // If several files were joined, any line may begin with a byte-order mark. DOS files may end in Ctrl-Z.
            let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{1a}'));
            if text.len() > MAX_LINE_BYTES {
                return Err(self.too_long(&units));
            }
            if !text.is_empty() {
                return Ok(Some((self.number, text.to_owned())));
            }
        }
        Ok(None)
    }

    /// Returns the code units of the next line, without the line's end.
    fn next_units(&mut self) -> Result<Option<Vec<u16>>, FileError> {
        let mut units = Vec::with_capacity(128);
        self.number += 1;
        while let Some(unit) = self.next_unit()? {
            let follows_return = std::mem::replace(&mut self.follows_return, unit == 0x0d);
            match unit {
                0x0a if follows_return => {}
                0x0a | 0x0d => return Ok(Some(units)),
                _ if units.len() == MAX_BODY_BYTES => return Err(self.too_long(&units)),
                _ => units.push(unit),
            }
        }
        Ok((!units.is_empty()).then_some(units))
    }

    fn next_unit(&mut self) -> Result<Option<u16>, FileError> {
        let Some(first) = self.next_byte()? else { return Ok(None) };
        let Some(unit) = self.utf_16 else { return Ok(Some(first.into())) };
        let second = self.next_byte()?.ok_or_else(|| self.error("the file ends in the middle of a character"))?;
        Ok(Some(unit([first, second])))
    }

    fn next_byte(&mut self) -> Result<Option<u8>, FileError> {
        self.bytes.next().transpose().map_err(|error| self.error(error))
    }

    fn too_long(&self, units: &[u16]) -> FileError {
        // Skip spaces and a byte-order mark.
        if units.iter().filter_map(|unit| u8::try_from(*unit).ok()).find(u8::is_ascii_graphic) == Some(b'[') {
            return self.error(IS_ARRAY);
        }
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
    fn errors_name_the_line_and_the_cause() {
        let long = [b"a\n".as_slice(), &vec![b'x'; MAX_LINE_BYTES + 1]].concat();
        let files: [(&[u8], &str); 4] = [
            (b"a\n\xfc\n", "f, line 2: the text is neither UTF-8"),
            (b"a\0\n\0", "f, line 1: the text is neither UTF-8"),
            (b"\xff\xfea\0b", "f, line 1: the file ends"),
            (&long, "f, line 2: the line has more than"),
        ];
        for (bytes, expected) in files {
            assert!(read(bytes).is_err_and(|error| error.starts_with(expected)), "{expected}");
        }
        let lines = [
            ("[{}]", "array"),
            ("{", "must end in the line"),
            ("{“module”: 1}", "straight"),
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
    fn a_file_in_another_format_gets_one_error_that_names_the_format() {
        let long_array = format!("\u{feff}[{}1]", "1,".repeat(MAX_BODY_BYTES / 2));
        let files: [(&[u8], &str); 8] = [
            (b"name,credits\r\nann,5\r\n", "f, line 1: it looks like CSV"),
            (b"\n\"name\";\"credits\"\n", "f, line 2: it looks like CSV"),
            (b"name\tcredits\n", "f, line 1: it looks like CSV"),
            (b"[\n{},\n{}\n]", "f, line 1: it begins a JSON array"),
            (long_array.as_bytes(), "f, line 1: it begins a JSON array"),
            (b"PK\x03\x04\x14\0", "f: it is compressed with zip"),
            (b"\xfd7zXZ\0\0", "f: it is compressed with xz"),
            (b"{\n\"key\": 1,\n", "nothing was sent, because 2 lines are malformed"),
        ];
        for (bytes, expected) in files {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(bytes).unwrap();
            let error = check(Path::new("f"), &file, "q").err().unwrap().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
