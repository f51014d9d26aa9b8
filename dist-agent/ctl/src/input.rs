//! Reads the body of a request from the arguments, from a file, or from standard input.

use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::path::Path;

use batched_comm::text;
use dist_agent_api::Code;
use dist_agent_api::bodies::MAX_BODY_BYTES;
use dist_agent_core::node_support::text_file::FileError;
use dist_agent_dev::command::json_or_word;

use super::CtlError;
use crate::arguments::{JsonArgs, ValueArgs};

/// The most bytes that are read from a file or from standard input. This exceeds the limit of a body, because JSON
/// shrinks when it is trimmed, or converted from UTF-16.
const MAX_INPUT_BYTES: usize = 4 * MAX_BODY_BYTES;

/// Reads JSON.
pub(super) fn json(given: &JsonArgs) -> Result<Vec<u8>, CtlError> {
    if !given.words.is_empty() {
        return json_of("the argument", &given.words.join(" "));
    }
    let (source, bytes) = read(given.file.as_deref())?;
    let text = text::decode(&bytes).map_err(|error| CtlError::Input(format!("{source}: {error}")))?;
    json_of(&source, &text).and_then(sendable)
}

/// Reads JSON from the arguments or from a file. If neither is given, returns `None` instead of reading standard input.
pub(super) fn optional_json(given: &JsonArgs) -> Result<Option<Vec<u8>>, CtlError> {
    if given.words.is_empty() && given.file.is_none() { Ok(None) } else { json(given).map(Some) }
}

/// Reads a value as raw bytes.
pub(super) fn value(given: &ValueArgs) -> Result<Vec<u8>, CtlError> {
    match &given.value {
        Some(value) => Ok(value.clone().into_encoded_bytes()),
        None => sendable(read(given.file.as_deref())?.1),
    }
}

/// Rejects a body that is too large. This check cannot be left to the node. The node would close the connection while
/// the body is still being sent, so the node's error message would be lost.
fn sendable(body: Vec<u8>) -> Result<Vec<u8>, CtlError> {
    if body.len() <= MAX_BODY_BYTES { Ok(body) } else { Err(too_large(&body.len().to_string())) }
}

fn too_large(bytes: &str) -> CtlError {
    let message = format!("too_large: {bytes} bytes were given, and the limit is {MAX_BODY_BYTES} bytes");
    CtlError::Refused { code: Some(Code::TooLarge), detail: None, message }
}

/// Reads the file, or standard input. Returns the name of the source, and its content.
fn read(file: Option<&Path>) -> Result<(String, Vec<u8>), CtlError> {
    if let Some(path) = file.filter(|path| *path != Path::new("-")) {
        return read_to_limit(path, File::open(path).map_err(|error| FileError::new(path, error))?);
    }
    let input = std::io::stdin();
    if file.is_none() && input.is_terminal() {
        let message = "there is nothing to send: give it as the last argument, with --file FILE, or on standard input";
        return Err(CtlError::Input(message.to_owned()));
    }
    read_to_limit(Path::new("standard input"), input)
}

fn read_to_limit(name: &Path, input: impl Read) -> Result<(String, Vec<u8>), CtlError> {
    let mut bytes = Vec::new();
    input.take(MAX_INPUT_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(|error| FileError::new(name, error))?;
    if bytes.len() > MAX_INPUT_BYTES {
        return Err(too_large(&format!("more than {MAX_INPUT_BYTES}")));
    }
    Ok((name.display().to_string(), bytes))
}

/// Checks JSON. `source` names its origin in an error.
pub(super) fn json_of(source: &str, text: &str) -> Result<Vec<u8>, CtlError> {
    match json_or_word(text.trim()) {
        Ok(json) => Ok(json.into_bytes()),
        Err(_) if text.trim().is_empty() => Err(CtlError::Input(format!("{source} has no JSON: it is empty"))),
        Err(error) => Err(CtlError::Input(format!(
            "{source} is not valid JSON: {error}; JSON looks like {{\"add\": 1}}, and the shell needs single \
             quotes around it"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_sent_as_it_is_and_a_word_gets_its_quotes() {
        for text in ["{\"add\": 1}", "null", "-7", "\"get\"", "1e400", "{\"a\":1,\"a\":2}", " [1]\r\n"] {
            assert_eq!(json_of("x", text).unwrap(), text.trim().as_bytes(), "{text}");
        }
        for word in ["get", "check_out", "_a1"] {
            assert_eq!(json_of("x", word).unwrap(), format!("\"{word}\"").into_bytes());
        }
    }

    #[test]
    fn errors_of_json_name_the_fault_and_the_expected_format() {
        let rows = [
            ("", "empty"),
            ("{add: 1}", "shell"),
            ("{'add': 1}", "key must be a string"),
            ("{“add”: 1}", "key must be a string"),
            ("```json\n{\"add\": 1}\n```", r#"looks like {"add": 1}"#),
            ("// later\n{\"add\": 1}", "line 1 column 1"),
            ("{\"add\": 1,}", "trailing comma"),
            ("{\"add\": 1} 2", "trailing characters"),
            ("two words", "expected"),
            ("a-b", "expected"),
        ];
        for (text, cause) in rows {
            let error = json_of("f.json", text).unwrap_err().to_string();
            assert!(
                error.starts_with("f.json ") && error.contains(" JSON: ") && error.contains(cause),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn reading_stops_at_the_limit() {
        let given = 2 * MAX_INPUT_BYTES as u64;
        let mut input = std::io::repeat(b'1').take(given);
        let error = read_to_limit(Path::new("f"), &mut input).err().unwrap().to_string();
        assert!(error.starts_with("too_large: more than"), "{error}");
        assert_eq!(given - input.limit(), MAX_INPUT_BYTES as u64 + 1);
    }
}
